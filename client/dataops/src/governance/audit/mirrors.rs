//! Whether other sites have trails of their own for what a search covers.

use std::collections::BTreeSet;

use futures::{StreamExt, TryStreamExt, stream};
use weft_client::fs::Fs;
use weft_client::{VolumeId, Whoami};

use super::subject::Subject;
use crate::error::{Result, visible};
use crate::locate::{Outage, Route, VolumePaths, find_paths};

const CONCURRENCY: usize = 64;

/// Whether a volume at or below the subject is a mirror, or has one. Without a subject, all volumes count.
pub(super) async fn any(fs: &Fs, subject: Option<&Subject>) -> Result<bool> {
    let anchor = subject.and_then(|subject| subject.anchor.as_ref());
    if let Some(anchor) = anchor {
        if is_mirrored(fs, anchor.volume).await? {
            return Ok(true);
        }
        if !anchor.is_plain_directory() {
            return Ok(false);
        }
    }

    // A tenant's map has no peers.
    let map = fs.client().refresh_map().await?;
    if map.peers.is_empty() && !matches!(fs.client().whoami().await?, Whoami::User(user) if user.tenant.0 != 0) {
        return Ok(false);
    }

    let live: Vec<VolumeId> = map.volumes.iter().filter(|volume| volume.is_live()).map(|volume| volume.id).collect();
    let asks = stream::iter(live).map(|id| async move { is_mirrored(fs, id).await.map(|is| is.then_some(id)) });
    // A group that does not answer may have a mirror.
    let answers = asks.buffer_unordered(CONCURRENCY).try_collect::<Vec<_>>();
    let Some(answers) = Outage::Tolerated.answer(answers).await? else { return Ok(true) };
    let mirrored: BTreeSet<VolumeId> = answers.into_iter().flatten().collect();

    let Some(Subject { path, .. }) = subject else { return Ok(!mirrored.is_empty()) };
    // Without an anchor, the subject's own volume is one of those above it.
    let counts = |route: &Route| route.agrees_with(path) && (anchor.is_none() || route.depth() >= path.depth());
    let may_count = |volume: &VolumePaths| volume.is_unknown || volume.routes.iter().any(counts);
    Ok(find_paths(fs, &mirrored, Some(path.clone()), Outage::Tolerated).await?.values().any(may_count))
}

/// Only a user who is no governor may be denied the answer.
async fn is_mirrored(fs: &Fs, volume: VolumeId) -> Result<bool> {
    let ask = async { Ok(fs.client().volume_by_id(volume).await?.mirror_state(fs.cred()).await?) };
    Ok(visible(ask.await)?.is_some_and(|state| state.target.is_some() || !state.followers.is_empty()))
}
