//! Liveness: within a bounded simulated time after the faults stop, every pending request completes and a fresh client
//! can read all data.

use std::time::Duration;

use super::{readable, snapshots};
use crate::run::Violation;
use crate::workload::Shared;

/// The invariant's name in violation reports.
pub const INVARIANT: &str = "service recovers in time";
/// Simulated time allowed for recovery.
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Call after the last fault. Waits for `clients` workloads to finish, then reads everything back.
///
/// # Errors
/// Recovery timed out, or the data differs from what was acknowledged.
pub async fn check(shared: &Shared, clients: u64) -> Result<(), Violation> {
    let served = tokio::time::timeout(RECOVERY_TIMEOUT, async {
        while shared.borrow().finished < clients {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        loop {
            let verdict = match readable::check(shared).await {
                Ok(Ok(())) => snapshots::check(shared).await,
                verdict => verdict,
            };
            match verdict {
                Ok(verdict) => return verdict,
                Err(error) => tracing::info!(%error, "not recovered yet"),
            }
        }
    });
    served.await.unwrap_or_else(|_| {
        let what = format!("service did not recover within {} s after the last fault", RECOVERY_TIMEOUT.as_secs());
        Err(Violation { invariant: INVARIANT, what })
    })
}
