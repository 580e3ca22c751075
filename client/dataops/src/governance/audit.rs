//! Reading the audit trail.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use serde::Serialize;
use weft_client::VolumeId;
use weft_client::fs::Fs;
use weft_client::governance::{Event, action};

use super::{junctions, now_s, time};
use crate::error::Result;
use crate::path;

/// Which records to return. All conditions must hold.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Filter {
    /// Only this user's.
    pub user: Option<String>,
    /// Only those about this path, or something below it.
    pub path: Option<String>,
    /// Only those that are at most this old.
    pub since: Option<Duration>,
    /// Only denials, and would-be denials.
    pub denied: bool,
    /// Only this many of the newest.
    pub limit: Option<usize>,
}

/// Something that a user did or tried.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Record {
    /// In RFC 3339.
    pub time: String,
    /// Its user's name.
    pub user: String,
    /// Such as `read`, `denied`, `would-deny` or `policy-changed`.
    pub action: String,
    /// What it concerns. `VOLUME:/path` if the volume has no junction.
    pub path: String,
    /// The rest, in words.
    pub detail: String,
}

/// The records that the caller may see, oldest first: its own, or all of the tenants that it governs.
pub async fn read(fs: &Fs, filter: &Filter) -> Result<Vec<Record>> {
    let below = filter.path.as_deref().map(path::normalize).transpose()?;
    let since_ms = filter.since.map_or(0, |since| now_s().saturating_sub_unsigned(since.as_secs()).max(0) * 1000);
    let (limit, mut prefixes, mut found) = (filter.limit.unwrap_or(usize::MAX), BTreeMap::new(), Vec::new());
    let mut seen = BTreeSet::new();
    prefixes.insert(VolumeId(0), String::new());
    for changes in [false, true].into_iter().filter(|changes| !(*changes && filter.denied)) {
        let (mut before, others) = (u64::MAX, found.len());
        while before > 0 && found.len() - others < limit {
            let (mut events, earlier) = fs.client().audit_page(changes, before, since_ms).await?;
            events.retain(|event| filter.admits(event));
            let unknown = events.iter().map(|event| event.volume).filter(|volume| !prefixes.contains_key(volume));
            prefixes.extend(junctions::prefixes(fs, unknown.collect()).await?);
            for event in events.iter_mut().filter(|event| event.volume.0 != 0) {
                event.path = junctions::join(&prefixes[&event.volume], &event.path);
            }
            events.retain(|event| below.as_ref().is_none_or(|dir| concerns(event, dir)));
            // The servers record an access by name and one by inode apart.
            let same =
                |event: &Event| (event.time_ms / 60_000, event.user.clone(), event.action.clone(), event.path.clone());
            let is_access =
                |event: &Event| [action::READ, action::WRITE].contains(&event.action.as_str()) && !event.is_count();
            events.retain(|event| !is_access(event) || seen.insert(same(event)));
            found.extend(events.into_iter().rev());
            before = earlier;
        }
    }
    found.reverse();
    found.sort_by_key(|event| event.time_ms);
    let newest = found.split_off(found.len().saturating_sub(limit)).into_iter();
    let record = |Event { time_ms, user, action, path, detail, .. }| Record {
        time: time(time_ms / 1000),
        user,
        action,
        path,
        detail,
    };
    Ok(newest.map(record).collect())
}

/// A count is of paths anywhere in a volume.
fn concerns(event: &Event, dir: &str) -> bool {
    Path::new(&event.path).starts_with(dir) || event.is_count() && Path::new(dir).starts_with(&event.path)
}

impl Filter {
    fn admits(&self, event: &Event) -> bool {
        self.user.as_ref().is_none_or(|user| *user == event.user)
            && (!self.denied || [action::DENIED, action::WOULD_DENY].contains(&event.action.as_str()))
    }
}
