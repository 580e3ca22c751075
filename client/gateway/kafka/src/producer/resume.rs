//! Takes a producer across the end of its credential. A pause of an hour ends its session too.

use weft_client::Refusal;

use super::Producer;
use crate::Code;
use crate::error::{Error, Result};

impl Producer {
    /// Makes it wait for a new credential when the present one has ended, without a deadline, and connect again when
    /// its session has ended. The batch in flight is still stored once. The client must
    /// [reload its credential](weft_client::CredentialFile::reloading).
    #[must_use]
    pub fn resuming(self) -> Producer {
        Producer { resumes: true, ..self }
    }

    pub(super) fn resumes_after(&self, error: &Error) -> bool {
        self.resumes && (error.reason().needs_new_credential() || error.is_session_end())
    }

    /// Returns when another attempt is worth making.
    pub(super) async fn resume(&mut self, cause: Error) -> Result<()> {
        let resumed = if cause.is_session_end() { self.reconnect().await } else { Err(cause) };
        match resumed {
            Err(error) if error.reason().needs_new_credential() => {
                self.topics.fs.client().wait_for_credential().await;
                Ok(())
            }
            resumed => resumed,
        }
    }

    /// Whether the error may only mean that the sign-in has ended. Access keys are refused a moment before the
    /// credential is, and a later attempt names that cause.
    pub(super) fn may_precede_expiry(&self, error: &Error) -> bool {
        let concerns_key =
            error.code() == Code::SaslAuthenticationFailed || matches!(error.refusal(), Some(Refusal::Invalid { .. }));
        concerns_key && self.topics.fs.client().is_credential_ending()
    }

    /// The old client must stay without a session: that fences whatever it still does under a lost lock.
    async fn reconnect(&mut self) -> Result<()> {
        let fs = self.topics.fs.reconnect().await?;
        fs.client().forbid_new_sessions();

        let mut topics = self.topics.clone();
        topics.fs = fs;
        let topic = topics.open(&self.topic.name).await?;
        if !topic.is_same_as(&self.topic) {
            topics.fs.client().close().await?;
            return Err(Error::new(Code::UnknownTopicOrPartition, format!("topic {} was replaced", topic.name)));
        }

        if let Err(error) = self.close_own_client().await {
            tracing::debug!(%error, "the ended session had unacknowledged writes");
        }
        self.topics = topics;
        self.topic = topic;
        self.has_reconnected = true;
        Ok(())
    }

    pub(super) async fn close_own_client(&self) -> Result<()> {
        if self.has_reconnected {
            self.topics.fs.client().close().await?;
        }
        Ok(())
    }
}
