//! The numbers that people type, after a restore.

use weft_core::site::numbers::NumberSkip;

use crate::client::Client;
use crate::error::Result;

impl Client {
    /// The latest occasion on which the cluster may have forgotten the numbers of versions, if there was any.
    ///
    /// # Errors
    /// No node replied within the deadline.
    pub async fn number_skip(&self) -> Result<Option<NumberSkip>> {
        let shared = &self.shared;
        shared.at_any_node(|addr, call| async move { shared.servers.numbering(&addr, call).await }).await
    }

    /// Makes the next version of every release and the next access request skip some numbers. Call it after the
    /// cluster has returned to a snapshot of its disks.
    ///
    /// # Errors
    /// The caller is no administrator; the feature level is below 6; no node replied within the deadline.
    pub async fn skip_numbers(&self) -> Result<NumberSkip> {
        let shared = &self.shared;
        shared.at_any_node(|addr, call| async move { shared.servers.skip_numbers(&addr, call).await }).await
    }
}
