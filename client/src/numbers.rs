//! The numbers that people type, after a restore or a rollback.

use weft_core::ids::Ino;
use weft_core::site::numbers::NumberSkip;

use crate::client::Client;
use crate::error::Result;
use crate::volume::Volume;

impl Client {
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

impl Volume {
    /// The highest version that was published in a directory under this volume's name, even if it was rolled back, and
    /// the latest occasion on which the cluster may have forgotten numbers.
    ///
    /// # Errors
    /// No node replied within the deadline.
    pub async fn numbering(&self, ledger: Ino) -> Result<(u64, Option<NumberSkip>)> {
        let shared = &self.client.shared;
        let id = (self.info.slot, ledger);
        shared.at_any_node(|addr, call| async move { shared.servers.numbering(&addr, call, id).await }).await
    }
}
