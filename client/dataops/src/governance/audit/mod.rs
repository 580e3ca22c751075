//! Reading the audit trail.

mod follow;
mod merge;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use serde::Serialize;
use weft_client::VolumeId;
use weft_client::fs::Fs;
use weft_client::governance::{Event, action};

pub use self::follow::{Cursor, Followed, Follower};
use super::{junctions, time};
use crate::error::Result;
use crate::path;

/// Which records to return. All conditions must hold.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Filter {
    /// Only this user's.
    pub user: Option<String>,
    /// Only those about this path, or something below it.
    pub path: Option<String>,
    /// Only those that are at most this old, by the cluster's clock.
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

    let accesses = selector.newest(fs, false, limit).await?;
    let changes = if filter.denied { Vec::new() } else { selector.newest(fs, true, limit).await? };

    let mut found = merge::merge(accesses, changes);
    Ok(found.split_off(found.len().saturating_sub(limit)).into_iter().map(record).collect())
}

fn record(Event { time_ms, user, action, path, detail, .. }: Event) -> Record {
    Record { time: time(time_ms / 1000), user, action, path, detail }
}

/// Applies a filter to pages of events, and makes their paths those of the cluster.
struct Selector {
    filter: Filter,
    /// `None` until the cluster has told its time.
    since_ms: Option<i64>,
    prefixes: BTreeMap<VolumeId, String>,
    /// By minute, each with its user, action and path. The servers record an access by name and one by inode apart.
    accesses: BTreeMap<i64, BTreeSet<[String; 3]>>,
}

impl Selector {
    fn new(filter: &Filter) -> Result<Selector> {
        let path = filter.path.as_deref().map(path::normalize).transpose()?;
        let filter = Filter { path, ..filter.clone() };
        Ok(Selector { filter, since_ms: None, prefixes: BTreeMap::new(), accesses: BTreeMap::new() })
    }

    /// The earliest time to select. The first call fixes it.
    async fn since_ms(&mut self, fs: &Fs) -> Result<i64> {
        let since_ms = match (self.since_ms, self.filter.since) {
            (Some(known), _) => known,
            (None, None) => 0,
            (None, Some(age)) => {
                let now = fs.client().cluster_time().await?;
                now.secs.saturating_sub_unsigned(age.as_secs()).max(0) * 1000
            }
        };
        self.since_ms = Some(since_ms);
        Ok(since_ms)
    }

    /// At least `limit` selected events of a ring, if it has them, newest first and with their ranks.
    async fn newest(&mut self, fs: &Fs, changes: bool, limit: usize) -> Result<Vec<(u64, Event)>> {
        let since_ms = self.since_ms(fs).await?;
        let mut found = Vec::new();
        let mut before = u64::MAX;
        while before > 0 && found.len() < limit {
            let (events, earlier) = fs.client().ranked_audit_page(changes, before, since_ms).await?;
            found.extend(self.select(fs, events).await?.into_iter().rev());
            before = earlier;
        }
        Ok(found)
    }

    fn forget_volumes(&mut self) {
        self.prefixes.clear();
    }

    /// Each event keeps its tag.
    async fn select<T>(&mut self, fs: &Fs, mut events: Vec<(T, Event)>) -> Result<Vec<(T, Event)>> {
        let since_ms = self.since_ms(fs).await?;
        events.retain(|(_, event)| event.time_ms >= since_ms && self.filter.admits(event));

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
