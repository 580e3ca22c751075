//! Keeps implicitly created directories off the paths of deleted volumes that can still come back.
//!
//! A directory there would take files outside the volume's policies and quota, and block the undelete. Only `/NAME` is
//! at risk: a junction at any other path outlasts the deletion, and refuses writes.

use std::path::Path;

use weft_client::fs::Fs;
use weft_client::{Ino, Volume, Whoami, site};

use crate::error::{At, Error, Result, optional};
use crate::path::name;

/// Checks the first directory that creating `path` and its parents would make.
pub(crate) async fn check(fs: &Fs, path: &str) -> Result<()> {
    let mut missing = None;
    for dir in Path::new(path).ancestors() {
        match (optional(fs.locate(dir).await)?, missing) {
            (None, _) => missing = dir.file_name().and_then(|entry| entry.to_str()),
            (Some(parent), Some(entry)) => return check_entry(fs, &parent.volume, parent.found.ino, entry).await,
            (Some(_), None) => break,
        }
    }
    Ok(())
}

/// Checks an entry that is about to be created, unless it exists.
pub(crate) async fn check_entry(fs: &Fs, volume: &Volume, parent: Ino, entry: &str) -> Result<()> {
    if parent != Ino::ROOT || volume.info().name != site::ROOT_VOLUME {
        return Ok(());
    }
    let Some(kept) = Box::pin(kept_at(fs, entry)).await? else { return Ok(()) };
    if optional(volume.lookup(fs.cred(), parent, name(entry)?).await.at("/"))?.is_some() {
        return Ok(());
    }

    Err(Error::Invalid(format!(
        "/{entry} is reserved for the deleted volume {entry}, which is still kept: bring that back with \
         `weft volume undelete {entry}`, remove it with `weft volume delete {} --now`, or run `weft mkdir /{entry}` \
         to write outside its policies",
        kept.id
    )))
}

/// Only a volume's administrators can learn whether it was attached at `/NAME`. For other users its name decides.
async fn kept_at(fs: &Fs, entry: &str) -> Result<Option<site::Volume>> {
    let client = fs.client();
    let mut kept = client.volumes().await?;
    kept.retain(|volume| volume.is_retained() && volume.name == entry);
    if kept.is_empty() {
        return Ok(None);
    }

    let is_admin = match client.whoami().await? {
        Whoami::User(user) => user.is_admin(),
        Whoami::Plain => true,
    };
    // Without an answer, the path stays reserved.
    if is_admin && let Ok(trash) = client.trash().await {
        kept.retain(|volume| trash.volumes.iter().all(|each| each.volume.id != volume.id || each.had_junction));
    }
    Ok(kept.pop())
}
