//! Reading the audit trail.

mod follow;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use serde::Serialize;
use weft_client::VolumeId;
use weft_client::fs::Fs;
use weft_client::governance::{Event, action};

pub use self::follow::{Cursor, Followed, Follower};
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
    let mut selector = Selector::new(filter)?;
    let limit = filter.limit.unwrap_or(usize::MAX);

    let mut found = Vec::new();
    for changes in [false, true].into_iter().filter(|changes| !(*changes && filter.denied)) {
        let others = found.len();
        let mut before = u64::MAX;
        while before > 0 && found.len() - others < limit {
            let (events, earlier) = fs.client().audit_page(changes, before, selector.since_ms).await?;
            let selected = selector.select(fs, events.into_iter().map(|event| ((), event)).collect()).await?;
            found.extend(selected.into_iter().map(|((), event)| event).rev());
            before = earlier;
        }
    }

    found.reverse();
    found.sort_by_key(|event| event.time_ms);
    Ok(found.split_off(found.len().saturating_sub(limit)).into_iter().map(record).collect())
}

fn record(Event { time_ms, user, action, path, detail, .. }: Event) -> Record {
    Record { time: time(time_ms / 1000), user, action, path, detail }
}

/// Applies a filter to pages of events, and makes their paths those of the cluster.
struct Selector {
    filter: Filter,
    since_ms: i64,
    prefixes: BTreeMap<VolumeId, String>,
    /// By minute, each with its user, action and path. The servers record an access by name and one by inode apart.
    accesses: BTreeMap<i64, BTreeSet<[String; 3]>>,
}

impl Selector {
    fn new(filter: &Filter) -> Result<Selector> {
        let path = filter.path.as_deref().map(path::normalize).transpose()?;
        let since_ms = filter.since.map_or(0, |since| now_s().saturating_sub_unsigned(since.as_secs()).max(0) * 1000);
        let filter = Filter { path, ..filter.clone() };
        Ok(Selector { filter, since_ms, prefixes: BTreeMap::new(), accesses: BTreeMap::new() })
    }

    fn forget_volumes(&mut self) {
        self.prefixes.clear();
    }

    /// Each event keeps its tag.
    async fn select<T>(&mut self, fs: &Fs, mut events: Vec<(T, Event)>) -> Result<Vec<(T, Event)>> {
        events.retain(|(_, event)| event.time_ms >= self.since_ms && self.filter.admits(event));

        let volumes = events.iter().map(|(_, event)| event.volume);
        let unknown: BTreeSet<_> = volumes.filter(|id| id.0 != 0 && !self.prefixes.contains_key(id)).collect();
        if !unknown.is_empty() {
            self.prefixes.extend(junctions::prefixes(fs, unknown).await?);
        }
        for (_, event) in events.iter_mut().filter(|(_, event)| event.volume.0 != 0) {
            event.path = junctions::join(&self.prefixes[&event.volume], &event.path);
        }

        events.retain(|(_, event)| self.filter.path.as_ref().is_none_or(|dir| concerns(event, dir)));
        events.retain(|(_, event)| !self.is_repeat(event));
        // Pages are nearly in order of time, so only the minutes around this one can recur.
        if let Some((_, first)) = events.first()
            && let Some((_, last)) = events.last()
        {
            self.accesses.retain(|its, _| (minute(first) - 2..=minute(last) + 2).contains(its));
        }
        Ok(events)
    }

    fn is_repeat(&mut self, event: &Event) -> bool {
        let Event { user, action, path, .. } = event;
        [action::READ, action::WRITE].contains(&action.as_str())
            && !event.is_count()
            && !self.accesses.entry(minute(event)).or_default().insert([user, action, path].map(String::clone))
    }
}

fn minute(event: &Event) -> i64 {
    event.time_ms / 60_000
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
