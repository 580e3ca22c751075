//! Where volumes are attached, as text. [`crate::locate`] also says why a volume has no path.

use std::collections::{BTreeMap, BTreeSet};

use weft_client::VolumeId;
use weft_client::fs::Fs;

use crate::error::Result;
use crate::locate::{Route, volume_paths};

/// What to put before a path in each of the `wanted` volumes: the path of its junction, or `NAME:` if none is known.
pub async fn prefixes(fs: &Fs, wanted: BTreeSet<VolumeId>) -> Result<BTreeMap<VolumeId, String>> {
    let found = volume_paths(fs, &wanted).await?;
    Ok(found.into_iter().map(|(id, paths)| (id, paths.shown(&Route::default()).trim_end_matches('/').into())).collect())
}
