//! Policies, requests for access, the audit trail and tenants, by path and name. The servers enforce all of it; these
//! functions only ask and report.

pub mod access;
pub mod audit;
pub mod below;
pub(crate) mod consumers;
mod derived;
pub mod inbox;
pub mod inheritance;
pub(crate) mod inputs;
pub mod junctions;
pub mod lifts;
pub(crate) mod name_index;
pub mod origins;
mod other_sites;
pub mod policies;
pub mod proposals;
mod read_files;
pub mod requests;
pub(crate) mod resolved;
pub mod strict;
pub mod tenants;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use weft_client::fs::Fs;
use weft_client::governance::{Governance, Inspection};
use weft_client::{Ino, Volume};

use crate::error::{At, Error, Result};

/// The most inodes of one `inspect` request.
pub(crate) const INSPECTED: usize = 1024;

async fn governance(fs: &Fs) -> Result<Governance> {
    Ok(fs.client().governance().await?)
}

/// What governs the object at a path.
pub(crate) async fn inspect(fs: &Fs, path: &str) -> Result<(Volume, Inspection)> {
    let resolved = fs.locate(path).await?;
    let inspection = resolved.volume.inspect(fs.cred(), vec![resolved.found.ino]).await.at(path)?.pop().flatten();
    let gone = || Error::NotFound(format!("{path} exists only in a snapshot: ask about a directory that still exists"));
    Ok((resolved.volume, inspection.ok_or_else(gone)?))
}

/// [`Volume::inspect`] for any number of inodes.
pub(crate) async fn inspect_all(fs: &Fs, volume: &Volume, inos: &[Ino]) -> Result<Vec<Option<Inspection>>> {
    let mut all = Vec::new();
    for some in inos.chunks(INSPECTED) {
        all.extend(volume.inspect(fs.cred(), some.to_vec()).await?);
    }
    Ok(all)
}

pub(crate) fn now_s() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs() as i64)
}

/// RFC 3339, in UTC.
pub(crate) fn time(secs: i64) -> String {
    const END_OF_9999: i64 = 253_402_300_799;
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(secs.clamp(0, END_OF_9999) as u64)).to_string()
}
