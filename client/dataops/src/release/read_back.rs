//! Proves that stored files still have their content. A manifest or a name outlives chunks that were lost.

use std::collections::HashSet;
use std::time::Duration;

use futures::{StreamExt, stream};
use tokio::time::Instant;
use weft_client::fs::Fs;

use super::content::Reader;

const READS: usize = 4;
/// `huggingface_hub` 1.0 to 1.4 waits for 10 s, and the request has more to do.
const TIME_LIMIT: Duration = Duration::from_secs(4);

/// A file in the cluster, and the content that it should have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Claim {
    pub(super) path: String,
    pub(super) size: u64,
    pub(super) sha256: String,
}

impl Claim {
    /// Its path, if the bytes match.
    async fn prove(self, fs: &Fs) -> Option<String> {
        let read = async { Reader::cluster(fs, &self.path, self.size).await?.finish().await }.await;
        match read {
            Ok(found) => (found == Some(self.sha256)).then_some(self.path),
            Err(error) => {
                tracing::warn!(%error, "a stored file cannot be read back, so its content is stored again");
                None
            }
        }
    }
}

/// When a request that begins now stops reading back. Its waits for locks and its retries count too.
pub(super) fn deadline() -> Instant {
    Instant::now() + TIME_LIMIT
}

/// The hashes of the claims that are false, or that could not be checked in time.
pub(super) async fn unproven(fs: &Fs, claims: Vec<Claim>, deadline: Instant) -> HashSet<String> {
    unproven_by(claims, deadline, |claim| claim.prove(fs)).await
}

async fn unproven_by<F>(mut claims: Vec<Claim>, deadline: Instant, prove: impl FnMut(Claim) -> F) -> HashSet<String>
where
    F: Future<Output = Option<String>>,
{
    // Files that are too large for the time must not keep the others from being read.
    claims.sort_by_key(|claim| claim.size);
    let reads = stream::iter(claims.clone()).map(prove).buffer_unordered(READS);
    let proofs: Vec<Option<String>> = reads.take_until(tokio::time::sleep_until(deadline)).collect().await;

    let proven: HashSet<String> = proofs.into_iter().flatten().collect();
    claims.into_iter().filter(|claim| !proven.contains(&claim.path)).map(|claim| claim.sha256).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn files_that_take_too_long_are_unproven_well_before_a_client_gives_up() {
        let claim = |size: u64| Claim { path: size.to_string(), size, sha256: size.to_string() };
        let seconds = [60, 61, 62, 63, 1];
        let read = |claim: Claim| async move {
            tokio::time::sleep(Duration::from_secs(claim.size)).await;
            Some(claim.path)
        };

        let began = Instant::now();
        let unproven = unproven_by(seconds.map(claim).into(), deadline(), read).await;
        assert_eq!(unproven, HashSet::from(["60", "61", "62", "63"].map(String::from)));
        assert!(began.elapsed() < Duration::from_secs(5));
    }
}
