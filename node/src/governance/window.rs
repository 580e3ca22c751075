//! Coalesces accesses for the audit trail: in each window the first paths are listed, and the others are counted.
//! Reads are counted by directory, and the first in each is always listed.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use weft_core::governance::audit::{Event, action};
use weft_core::ids::{PrincipalId, VolumeId};

/// The same access is recorded once in this time.
const WINDOW_S: i64 = 60;
/// The paths that are listed in one window for one stream.
const LISTED_PATHS: usize = 64;
/// The same for reads. Naming a file takes a search of its directory.
const LISTED_READS: usize = 256;
/// Beyond this many paths in all streams, a repeated access to a further path counts again.
const REMEMBERED_PATHS: usize = 1 << 20;

/// A user, a volume, an action and the policies.
pub(super) type Stream = (PrincipalId, VolumeId, &'static str, String);

pub(super) struct Access {
    pub(super) stream: Stream,
    /// The [`fingerprint`] of its target and its origin.
    pub(super) path: u64,
    /// For a read, that of its directory and its origin.
    pub(super) directory: Option<u64>,
    /// How many levels the target is below that directory.
    pub(super) depth: usize,
}

#[derive(Default)]
pub(super) struct Window {
    /// Its number, and the version of the rules: after a change, the same access is news again.
    id: (i64, u64),
    streams: BTreeMap<Stream, Seen>,
    remembered: usize,
}

#[derive(Default)]
struct Seen {
    paths: BTreeSet<u64>,
    count: usize,
    /// By [`Access::directory`].
    tallies: BTreeMap<Option<u64>, Tally>,
}

#[derive(Default)]
struct Tally {
    unlisted: u64,
    last_listed: Option<Event>,
    /// Its [`Access::depth`].
    depth: usize,
}

impl Window {
    /// Counts an access unless it repeats one, and returns whether to list it.
    pub(super) fn admit(&mut self, access: &Access) -> bool {
        let seen = self.streams.entry(access.stream.clone()).or_default();
        // A share may have been given again in between.
        if seen.paths.contains(&access.path) && access.stream.2 != action::SHARE {
            return false;
        }

        seen.count += 1;
        let limit = if access.directory.is_some() { LISTED_READS } else { LISTED_PATHS };
        let is_listed = seen.count <= limit || !seen.tallies.contains_key(&access.directory);
        seen.tallies.entry(access.directory).or_default().unlisted += u64::from(!is_listed);

        if is_listed || self.remembered < REMEMBERED_PATHS {
            seen.paths.insert(access.path);
            self.remembered += 1;
        }
        is_listed
    }

    /// Keeps a listed event as the pattern of its count. Returns whether its request waits until it is durable: a
    /// deletion does, as do the first write or share, and the first read in each directory.
    pub(super) fn listed(&mut self, access: &Access, event: &Event) -> bool {
        let seen = self.streams.entry(access.stream.clone()).or_default();
        let tally = seen.tallies.entry(access.directory).or_default();
        tally.depth = access.depth;
        let is_first = tally.last_listed.replace(event.clone()).is_none();

        match event.action.as_str() {
            action::DELETE => true,
            action::WRITE | action::SHARE => is_first,
            _ => is_first && access.directory.is_some(),
        }
    }

    pub(super) fn has_shares_of(&self, volume: VolumeId) -> bool {
        self.streams.keys().any(|stream| stream.1 == volume && stream.2 == action::SHARE)
    }

    /// Begins a new window if this one is over, and returns an event for each of its counts.
    pub(super) fn advance(&mut self, now: i64, rules: u64) -> Vec<Event> {
        let id = (now / WINDOW_S, rules);
        if self.id == id {
            return Vec::new();
        }

        let ended = std::mem::replace(self, Window { id, ..Window::default() });
        let tallies = ended.streams.into_values().flat_map(|seen| seen.tallies);
        tallies.filter_map(|(directory, tally)| tally.into_event(directory.is_some())).collect()
    }
}

impl Tally {
    fn into_event(self, is_of_directory: bool) -> Option<Event> {
        if self.unlisted == 0 {
            return None;
        }

        let mut event = self.last_listed?;
        if !is_of_directory {
            // The accesses may have had several.
            event.take_origin();
            return Some(event.for_further(self.unlisted));
        }

        // The root keeps its slash, since an empty path means the whole volume.
        let (end, _) = event.path.rmatch_indices('/').take(self.depth).last()?;
        let path = event.path[..end.max(1)].to_string();
        Some(Event { path, ..event.for_further(self.unlisted) })
    }
}

pub(super) fn fingerprint(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use weft_core::governance::audit::action::READ;

    use super::*;

    fn is_listed(window: &mut Window, path: u64, directory: Option<u64>) -> bool {
        let access = Access { stream: (PrincipalId(1), VolumeId(1), READ, String::new()), path, directory, depth: 1 };
        let is_listed = window.admit(&access);
        if is_listed {
            let path = format!("/{}/{path}", directory.unwrap_or(0));
            window.listed(&access, &Event { path, detail: "under policy p".into(), ..Event::default() });
        }
        is_listed
    }

    #[test]
    fn each_path_is_listed_or_counted_once() {
        let mut window = Window::default();
        let listed = (0..200).chain(0..200).filter(|path| is_listed(&mut window, *path, None)).count();

        assert_eq!((listed, window.advance(59, 0)), (64, Vec::new()));
        let counts = window.advance(60, 0);
        assert!(counts.len() == 1 && counts[0].is_count());
        assert_eq!(counts[0].detail, "136 further paths: under policy p");
    }

    #[test]
    fn a_repeated_change_of_a_share_is_listed_again() {
        let mut window = Window::default();
        let stream = (PrincipalId(1), VolumeId(1), action::SHARE, "uid 7: nothing".into());
        let access = Access { stream, path: 1, directory: None, depth: 1 };
        assert!(window.admit(&access) && window.admit(&access));
        assert!(window.has_shares_of(VolumeId(1)) && !window.has_shares_of(VolumeId(2)));
    }

    #[test]
    fn each_directory_that_is_read_is_named_in_each_minute() {
        let mut window = Window::default();
        assert_eq!((0..300).filter(|path| is_listed(&mut window, *path, Some(1))).count(), LISTED_READS);
        assert!(is_listed(&mut window, 300, Some(2)));

        let counts: Vec<_> = window.advance(60, 0).into_iter().map(|count| [count.path, count.detail]).collect();
        assert_eq!(counts, [["/1", "44 further paths: under policy p"]]);
        assert!(is_listed(&mut window, 300, Some(2)));
    }
}
