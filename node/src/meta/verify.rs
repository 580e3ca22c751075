//! Verifies in the background the records that a node's start has not read.
//!
//! Every read checks checksums, so corrupt records are never served. This pass finds those that no request reads, while
//! other replicas can still replace them. Like any failed read it only stops the replica: reopening it verifies all
//! records, and decides on their quarantine.

use std::sync::Weak;
use std::time::Duration;

use tokio::time::Instant;
use weft_core::broken::Bug;

use super::groups::Groups;
use super::machine::Machine;

/// Elections and the replay of the log come first.
const START_DELAY: Duration = Duration::from_secs(3);
/// Each page is followed by a pause of this many times its duration.
const PAUSE_FACTOR: u32 = 3;

pub(super) async fn run(node: Weak<Groups>) {
    if Bug::RecordsTrusted.is_on() {
        return;
    }
    tokio::time::sleep(START_DELAY).await;

    let groups = node.upgrade().map(|groups| groups.all()).unwrap_or_default();
    for group in groups {
        let began = Instant::now();
        match verify(group.machine()).await {
            Ok(true) => tracing::info!(group = %group.id(), took = ?began.elapsed(), "verified the records"),
            Err(error) if group.machine().is_unverified() => {
                tracing::error!(group = %group.id(), %error, "failed to verify the records");
                group.machine().note_unreadable();
            }
            // They were verified at open, or have been replaced since.
            Ok(false) | Err(_) => {}
        }
    }
}

/// Returns whether it has read all records.
async fn verify(machine: &Machine) -> std::io::Result<bool> {
    let mut from = Vec::new();
    while machine.is_unverified() {
        let began = Instant::now();
        // A new snapshot for each page, because an old one keeps the store from freeing memory.
        let page = machine.read_page(machine.snapshot()?, from).await?;
        let Some(next) = page.next else { return Ok(true) };

        from = next;
        tokio::time::sleep(began.elapsed() * PAUSE_FACTOR).await;
    }
    Ok(false)
}
