//! What a reader does about a metadata group that is down.

use std::time::Duration;

use crate::error::Result;

/// How long a reader waits for a group that it can do without.
const PATIENCE: Duration = Duration::from_secs(15);

/// The effect of a group that does not answer.
#[derive(Clone, Copy)]
pub(crate) enum Outage {
    Fails,
    /// Its part of the result is unknown. This is for results that are only shown.
    Tolerated,
}

impl Outage {
    /// `None` if the group does not answer, and that is tolerated.
    pub(crate) async fn answer<T>(self, request: impl Future<Output = Result<T>>) -> Result<Option<T>> {
        if matches!(self, Outage::Fails) {
            return request.await.map(Some);
        }

        let why = match tokio::time::timeout(PATIENCE, request).await {
            Ok(Err(error)) if error.is_transient() => error.to_string(),
            Ok(answer) => return answer.map(Some),
            Err(elapsed) => elapsed.to_string(),
        };
        tracing::warn!("a metadata group does not answer, so some paths are unknown or out of date: {why}");
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;
    use crate::error::Error;

    #[tokio::test(start_paused = true)]
    async fn only_silence_is_tolerated() {
        assert_eq!(Outage::Tolerated.answer(pending::<Result<()>>()).await.unwrap(), None);
        assert!(Outage::Tolerated.answer::<()>(ready(Err(Error::Invalid("bad".into())))).await.is_err());
        assert!(tokio::time::timeout(2 * PATIENCE, Outage::Fails.answer(pending::<Result<()>>())).await.is_err());
    }
}
