//! Reading the audit trail.

mod follow;
mod matcher;
mod merge;
mod mirrors;
mod subject;
mod unnamed;
mod unplaced;
mod warnings;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::Serialize;
use weft_client::VolumeId;
use weft_client::fs::Fs;
use weft_client::governance::{Event, action};
use weft_core::governance::audit::RING_EVENTS;
use weft_core::site::NodeStatus;

pub use self::follow::{Cursor, Followed, Follower};
use self::matcher::{Doubts, Matcher};
use self::subject::Subject;
use self::unplaced::LastPaths;
use super::time;
use crate::error::Result;
use crate::locate::{Outage, Route, VolumePaths, find_paths};
use crate::path;

/// Which records to return. All conditions must hold.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Filter {
    /// Only this user's.
    pub user: Option<String>,
    /// Only those about this path or `PATH@REF`, or something below it, also in snapshots and under former names.
    /// Reads of the same data in clones count too.
    ///
    /// Those of a volume that may be there count too, if its
    /// junction is removed, hidden from the caller, not recorded yet, or may be in a group that is down; their
    /// paths are `VOLUME:/path`.
    pub path: Option<String>,
    /// Only those that are at most this old, by the cluster's clock. Reads count from the start of that minute,
    /// since one record stands for a minute's repeats.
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
    /// What it concerns. `VOLUME:/path` if the volume has no junction that the caller sees.
    pub path: String,
    /// The rest, in words.
    pub detail: String,
}

/// The result of a [`search`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Findings {
    /// Oldest first.
    pub records: Vec<Traced>,
    /// Why the filter's path may have further readers, and how to find them.
    pub warnings: Vec<&'static str>,
}

/// A record with its origin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Traced {
    /// The record.
    #[serde(flatten)]
    pub record: Record,
    /// Where its request came from.
    #[serde(flatten)]
    pub origin: Origin,
}

/// Where a request came from. A field is empty if the record lacks it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Origin {
    /// Such as `command`, `mount` or `s3`.
    pub protocol: String,
    /// The id of the access key.
    pub access_key: String,
    /// The user's IP address.
    pub address: String,
    /// The IP address of the gateway that has stated `address`.
    pub gateway: String,
}

impl Origin {
    /// A record's detail, followed by this origin in words.
    pub fn after(&self, detail: &str) -> String {
        let parts =
            [("by", &self.protocol), ("key", &self.access_key), ("from", &self.address), ("via", &self.gateway)];
        let mut text = detail.to_string();
        for (word, value) in parts.into_iter().filter(|(_, value)| !value.is_empty()) {
            let comma = if text.is_empty() { "" } else { ", " };
            text = format!("{text}{comma}{word} {value}");
        }
        text
    }
}

impl Filter {
    /// Whether a record was returned only because its volume may be at the filter's path.
    pub fn is_unsure_of(&self, record: &Record) -> bool {
        self.path.is_some() && !record.path.starts_with('/')
    }

    fn admits(&self, event: &Event) -> bool {
        self.user.as_ref().is_none_or(|user| *user == event.user)
            && (!self.denied || [action::DENIED, action::WOULD_DENY].contains(&event.action.as_str()))
    }
}

/// The records that the caller may see, oldest first: its own, or all of the tenants that it governs.
pub async fn read(fs: &Fs, filter: &Filter) -> Result<Vec<Record>> {
    Ok(search(fs, filter).await?.records.into_iter().map(|traced| traced.record).collect())
}

/// As [`read`], with each record's origin.
pub async fn search(fs: &Fs, filter: &Filter) -> Result<Findings> {
    if let Some(path) = &filter.path {
        crate::iceberg::paths::check_is_directory(fs, path).await?;
    }
    let mut selector = Selector::new(filter)?;
    let limit = filter.limit.unwrap_or(usize::MAX);

    let accesses = selector.newest(fs, false, limit).await?;
    let changes = if filter.denied { Vec::new() } else { selector.newest(fs, true, limit).await? };

    let mut found = merge::merge(accesses, changes);

    let standbys = Box::pin(fs.client().read_only_copies()).await?;
    if standbys.deferred > 0 {
        let deferred = Box::pin(selector.deferred(fs, limit)).await?;
        found = merge::merge(found.into_iter().rev().map(|event| (0, event)).collect(), deferred);
    }

    let mut warnings = selector.doubts.warnings();
    if fs.client().cluster_map().nodes.iter().any(|node| node.meta && node.status == NodeStatus::Away) {
        warnings.push(warnings::NODE_DOWN);
    }
    if !standbys.sites.is_empty() {
        warnings.push(warnings::STANDBYS);
    }
    if Box::pin(mirrors::any(fs, selector.subject.as_deref())).await? {
        warnings.push(warnings::MIRRORED);
    }
    if let Some(path) = &filter.path
        && Box::pin(crate::iceberg::outlying::any(fs, &path::normalize(path)?)).await?
    {
        warnings.push(warnings::OUTLYING_TABLES);
    }
    if standbys.deferred >= RING_EVENTS {
        warnings.push(warnings::DEFERRED_FULL);
    }

    let records = found.split_off(found.len().saturating_sub(limit)).into_iter().map(trace).collect();
    Ok(Findings { records, warnings })
}

fn trace(mut event: Event) -> Traced {
    let weft_client::governance::Origin { protocol, access_key, address, gateway, .. } = event.take_origin();
    let Event { time_ms, user, action, path, detail, .. } = event;
    Traced {
        record: Record { time: time(time_ms / 1000), user, action, path, detail },
        origin: Origin { protocol, access_key, address, gateway },
    }
}

/// Applies a filter to pages of events, and makes their paths those of the cluster.
struct Selector {
    filter: Filter,
    /// `None` until the cluster has told its time.
    since_ms: Option<i64>,
    volumes: BTreeMap<VolumeId, VolumePaths>,
    /// By minute, each with its user, action, path and origin. The servers record an access by name and one by inode
    /// apart.
    accesses: BTreeMap<i64, BTreeSet<[String; 4]>>,
    /// `None` until the filter's path is resolved.
    subject: Option<Box<Subject>>,
    doubts: Doubts,
    last_paths: LastPaths,
}

impl Selector {
    fn new(filter: &Filter) -> Result<Selector> {
        let path = filter.path.as_deref().map(path::normalize).transpose()?;
        let filter = Filter { path, ..filter.clone() };
        Ok(Selector {
            filter,
            since_ms: None,
            volumes: BTreeMap::new(),
            accesses: BTreeMap::new(),
            subject: None,
            doubts: Doubts::default(),
            last_paths: LastPaths::default(),
        })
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
        let since_ms = start_of_minute(self.since_ms(fs).await?);
        let mut found = Vec::new();
        let mut before = u64::MAX;
        while before > 0 && found.len() < limit {
            let (events, earlier) = fs.client().ranked_audit_page(changes, before, since_ms).await?;
            found.extend(self.select(fs, events).await?.into_iter().rev());
            before = earlier;
        }
        Ok(found)
    }

    /// As [`Selector::newest`], for the events of a read-only cluster itself. Their ranks are unknown.
    async fn deferred(&mut self, fs: &Fs, limit: usize) -> Result<Vec<(u64, Event)>> {
        let mut found = Vec::new();
        let mut before = u64::MAX;
        while before > 0 && found.len() < limit {
            let (events, earlier) = fs.client().deferred_audit_page(before).await?;
            let events: Vec<(u64, Event)> = events.into_iter().map(|event| (0, event)).collect();
            found.extend(self.select(fs, events).await?.into_iter().rev());
            before = earlier;
        }
        Ok(found)
    }

    fn forget_volumes(&mut self) {
        self.volumes.clear();
        self.subject = None;
    }

    /// Each event keeps its tag.
    async fn select<T>(&mut self, fs: &Fs, mut events: Vec<(T, Event)>) -> Result<Vec<(T, Event)>> {
        let since_ms = self.since_ms(fs).await?;
        if events.iter().any(|(_, event)| event.time_ms >= since_ms && event.is_gap()) {
            self.doubts.warnings.insert(warnings::GAP);
        }
        if events.iter().any(|(_, event)| event.time_ms >= since_ms && event.resumes_from_copy()) {
            self.doubts.warnings.insert(warnings::FROM_COPY);
        }
        events.retain(|(_, event)| is_since(event, since_ms) && self.filter.admits(event));

        Box::pin(self.last_paths.place(fs, events.as_mut_slice())).await?;
        Box::pin(self.place_all(fs, &mut events)).await?;
        events.retain(|(_, event)| !self.is_repeat(event));
        // Pages are nearly in order of time, so only the minutes around this one can recur.
        if let Some((_, first)) = events.first()
            && let Some((_, last)) = events.last()
        {
            self.accesses.retain(|its, _| (minute(first) - 2..=minute(last) + 2).contains(its));
        }
        Ok(events)
    }

    /// Keeps the events that concern the filter's path, and gives them their paths in the cluster.
    async fn place_all<T>(&mut self, fs: &Fs, events: &mut Vec<(T, Event)>) -> Result<()> {
        if let Some(path) = &self.filter.path
            && self.subject.is_none()
        {
            fs.client().refresh_map().await?;
            self.subject = Some(Box::new(Subject::resolve(fs, path).await?));
        }

        let map = fs.client().cluster_map();
        let mut unknown: BTreeSet<VolumeId> = events.iter().map(|(_, event)| event.volume).collect();
        if self.subject.is_some() {
            unknown.extend(matcher::relatives(events.as_slice(), &map));
        }
        unknown.retain(|id| id.0 != 0 && !self.volumes.contains_key(id));
        let near = self.subject.as_ref().map(|subject| subject.path.clone());
        let found = find_paths(fs, &unknown, near, Outage::Tolerated).await?;
        self.volumes.extend(found);

        let Some(subject) = &self.subject else {
            events.retain_mut(|(_, event)| {
                let volume = self.volumes.get(&event.volume);
                place(event, volume, None)
            });
            return Ok(());
        };
        let mut matcher = Matcher::new(subject, &map, &self.volumes, &mut self.doubts);
        matcher.find_moved(fs, events.as_slice()).await?;
        events.retain_mut(|(_, event)| matcher.place(event));
        Ok(())
    }

    fn is_repeat(&mut self, event: &Event) -> bool {
        let Event { user, action, path, .. } = event;
        let origin = event.clone().take_origin().to_string();
        [action::READ, action::OPEN, action::INSPECT, action::WRITE, action::DELETE].contains(&action.as_str())
            && !event.is_count()
            && !self.accesses.entry(minute(event)).or_default().insert([user, action, path, &origin].map(String::clone))
    }
}

/// A read stands for its repeats until the end of its minute.
fn is_since(event: &Event, since_ms: i64) -> bool {
    let start_ms = if event.action == action::READ { start_of_minute(since_ms) } else { since_ms };
    event.time_ms >= start_ms
}

fn start_of_minute(time_ms: i64) -> i64 {
    time_ms - time_ms % 60_000
}

fn minute(event: &Event) -> i64 {
    event.time_ms / 60_000
}

/// Gives an event its path in the cluster, and returns whether it may concern `dir`. Without a volume it has that path.
fn place(event: &mut Event, volume: Option<&VolumePaths>, dir: Option<&Route>) -> bool {
    let below = Route::parse(&event.path);
    // A count without a path is of paths anywhere in a volume.
    let is_count = event.is_count() && event.path.is_empty();
    let concerns = |path: &Route, dir: &Route| path.agrees_with(dir) && (is_count || path.depth() >= dir.depth());

    let Some(volume) = volume else {
        return dir.is_none_or(|dir| event.path.starts_with('/') && concerns(&below, dir));
    };
    let Some(dir) = dir else {
        event.path = volume.shown(&below);
        return true;
    };

    let live = without_snapshot(&event.path);
    let top = volume.routes.iter().find(|top| concerns(&top.join(&below), dir) || concerns(&top.join(&live), dir));

    event.path = match top.map(|top| top.join(&below)) {
        Some(path) if path.is_whole() => path.text(),
        None if !volume.is_unknown => return false,
        _ => volume.by_name(&below),
    };
    true
}

/// A file in a snapshot also counts as that of the live volume.
fn without_snapshot(path: &str) -> Route {
    let route = Route::parse(path);
    let hidden = if path.starts_with("/.snapshot/") { 2 } else { 0 };
    route.split_end(route.depth().saturating_sub(hidden)).1
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The path that a read of `/pay.csv` in a volume gets under a filter, unless it is left out.
    fn placed(tops: &[&str], is_unknown: bool, dir: &str) -> Option<String> {
        let routes = tops.iter().copied().map(Route::with_hidden).collect();
        let volume = VolumePaths { name: "loans".into(), routes, is_unknown };
        let mut event = Event { volume: VolumeId(2), path: "/pay.csv".into(), ..Event::default() };
        place(&mut event, Some(&volume), Some(&Route::parse(dir))).then_some(event.path)
    }

    #[test]
    fn a_range_has_the_reads_that_may_have_been_repeated_in_it() {
        let event = |action: &str, time_ms: i64| Event { action: action.into(), time_ms, ..Event::default() };
        assert!(is_since(&event(action::READ, 60_000), 90_000));
        assert!(!is_since(&event(action::READ, 59_999), 90_000));
        assert!(!is_since(&event("policy-changed", 60_000), 90_000));
    }

    #[test]
    fn a_filter_finds_a_volume_through_any_of_its_junctions() {
        for dir in ["/risk", "/risk/loans", "/risk/loans/pay.csv"] {
            assert_eq!(placed(&["/a", "/risk/loans"], false, dir).as_deref(), Some("/risk/loans/pay.csv"));
        }
        for dir in ["/ris", "/risk/other", "/risk/loans/pay.csv/x"] {
            assert_eq!(placed(&["/a", "/risk/loans"], false, dir), None);
        }
    }

    #[test]
    fn a_filter_leaves_out_only_the_volumes_that_are_known_to_be_elsewhere() {
        assert_eq!(placed(&["/risk/…"], false, "/risk/loans").as_deref(), Some("loans:/pay.csv"));
        assert_eq!(placed(&[], true, "/risk").as_deref(), Some("loans:/pay.csv"));
        assert_eq!(placed(&["/risk/…"], false, "/other"), None);
        assert_eq!(placed(&[], false, "/"), None);
    }
}
