//! Proves that stored files still have their content. A manifest or a name outlives chunks that were lost.

use std::collections::HashSet;
use std::time::Duration;

use futures::{StreamExt, stream};
use weft_client::fs::Fs;

use super::content::Reader;

const READS: usize = 4;
/// A client waits for the answer, often behind a proxy that gives up after a minute.
const TIME_LIMIT: Duration = Duration::from_secs(45);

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

/// The hashes of the claims that are false, or that could not be checked in time.
pub(super) async fn unproven(fs: &Fs, claims: Vec<Claim>) -> HashSet<String> {
    let reads = stream::iter(claims.clone()).map(|claim| claim.prove(fs)).buffer_unordered(READS);
    let proofs: Vec<Option<String>> = reads.take_until(tokio::time::sleep(TIME_LIMIT)).collect().await;

    let proven: HashSet<String> = proofs.into_iter().flatten().collect();
    claims.into_iter().filter(|claim| !proven.contains(&claim.path)).map(|claim| claim.sha256).collect()
}
