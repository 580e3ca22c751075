//! A provider's document, cached, and fetched at a limited rate.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::error::{Error, Result};

/// How long a key that the provider has withdrawn can stay in use.
const MAX_AGE: Duration = Duration::from_secs(300);
/// The least time between two fetches, whether they succeed or not.
const MIN_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) struct Cached<T> {
    /// For errors.
    url: String,
    last: Mutex<Option<Fetch<T>>>,
    /// The last success, which neither a running fetch nor a failed one withholds.
    good: std::sync::Mutex<Option<(Instant, Arc<T>)>>,
}

/// Which earlier result will do.
#[derive(Clone, Copy)]
pub(crate) enum Age {
    /// A success of the last minutes.
    Usual,
    /// Any result of the last seconds.
    Fresh,
    /// One that is fetched after the call. Concurrent callers share it.
    Newer,
}

struct Fetch<T> {
    began: Instant,
    ended: Instant,
    result: Result<Arc<T>>,
}

impl<T> Cached<T> {
    pub(crate) fn new(url: String) -> Cached<T> {
        Cached { url, last: Mutex::default(), good: Default::default() }
    }

    /// However old it is.
    pub(crate) fn last_good(&self) -> Option<Arc<T>> {
        self.good.lock().unwrap_or_else(PoisonError::into_inner).as_ref().map(|(_, document)| document.clone())
    }

    pub(crate) async fn get(&self, age: Age, fetch: impl Future<Output = Result<T>>) -> Result<Arc<T>> {
        let good = || self.good.lock().unwrap_or_else(PoisonError::into_inner);
        if let (Age::Usual, Some((fetched, document))) = (age, &*good())
            && fetched.elapsed() < MAX_AGE
        {
            return Ok(document.clone());
        }

        let asked = Instant::now();
        let will_do = |last: &Fetch<T>| match age {
            Age::Usual | Age::Fresh => last.ended.elapsed() < MIN_INTERVAL,
            Age::Newer => last.began >= asked,
        };

        let mut last = self.last.lock().await;
        match &*last {
            Some(last) if will_do(last) => return last.result.clone(),
            Some(last) => tokio::time::sleep_until(last.ended + MIN_INTERVAL).await,
            None => {}
        }

        // A caller that gives up counts against the rate too.
        let began = Instant::now();
        let why = "the last request for it was interrupted: try again".into();
        *last = Some(Fetch { began, ended: began, result: Err(Error::Unavailable { url: self.url.clone(), why }) });

        let result = fetch.await.map(Arc::new);
        if let Ok(document) = &result {
            *good() = Some((Instant::now(), document.clone()));
        }
        *last = Some(Fetch { began, ended: Instant::now(), result: result.clone() });
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_failed_fetch_leaves_the_last_document() {
        let cached = Cached::new("issuer".into());
        assert_eq!(*cached.get(Age::Usual, async { Ok(1) }).await.unwrap(), 1);

        let outage = async { Err(Error::Config("down".into())) };
        assert!(cached.get(Age::Newer, outage).await.is_err());
        assert_eq!(*cached.get(Age::Usual, async { Ok(2) }).await.unwrap(), 1);
    }
}
