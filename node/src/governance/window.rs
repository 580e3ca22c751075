//! Coalesces accesses for the audit trail: in each window the first paths are listed, and the others are counted.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use weft_core::access::guard::{Note, Target};
use weft_core::governance::Right;
use weft_core::governance::audit::Event;
use weft_core::ids::{PrincipalId, VolumeId};

/// The same access is recorded once in this time.
const WINDOW_S: i64 = 60;
/// The paths that are listed in one window for one stream.
const LISTED_PATHS: usize = 64;
/// Beyond this many paths in all streams, a repeated access to a further path counts again.
const REMEMBERED_PATHS: usize = 1 << 20;

/// A user, a volume, an action and the policies.
pub(super) type Stream = (PrincipalId, VolumeId, &'static str, String);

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
    last_listed: Option<Event>,
}

impl Window {
    /// Counts an access unless it repeats one, and returns whether to list it.
    pub(super) fn admit(&mut self, stream: Stream, note: &Note) -> bool {
        let seen = self.streams.entry(stream).or_default();
        let path = fingerprint(note);
        if seen.paths.contains(&path) {
            return false;
        }

        seen.count += 1;
        if seen.count <= LISTED_PATHS || self.remembered < REMEMBERED_PATHS {
            seen.paths.insert(path);
            self.remembered += 1;
        }
        seen.count <= LISTED_PATHS
    }

    /// Keeps a listed event as the pattern of its stream's count.
    pub(super) fn listed(&mut self, stream: &Stream, event: &Event) {
        if let Some(seen) = self.streams.get_mut(stream) {
            seen.last_listed = Some(event.clone());
        }
    }

    /// Begins a new window if this one is over, and returns an event for each of its counts.
    pub(super) fn advance(&mut self, now: i64, rules: u64) -> Vec<Event> {
        let id = (now / WINDOW_S, rules);
        if self.id == id {
            return Vec::new();
        }

        let ended = std::mem::replace(self, Window { id, ..Window::default() });
        let counted = ended.streams.into_values().filter(|seen| seen.count > LISTED_PATHS);
        counted.filter_map(|seen| Some(seen.last_listed?.for_further((seen.count - LISTED_PATHS) as u64))).collect()
    }
}

fn fingerprint(note: &Note) -> u64 {
    let Target { epoch, ino, name } = &note.target;
    let mut hasher = DefaultHasher::new();
    (epoch.map(|epoch| epoch.0), ino.0, name.as_ref().map(|name| name.as_bytes()), note.right == Right::Read)
        .hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use weft_core::governance::audit::action::READ;
    use weft_core::ids::Ino;

    use super::*;

    #[test]
    fn each_path_is_listed_or_counted_once() {
        let mut window = Window::default();
        let stream = (PrincipalId(1), VolumeId(1), READ, String::new());
        let mut listed = 0;
        for ino in (0..200).chain(0..200) {
            let target = Target { epoch: None, ino: Ino(ino), name: None };
            if window.admit(stream.clone(), &Note { target, right: Right::Read, action: READ, policies: String::new() })
            {
                window.listed(&stream, &Event { detail: "under policy p".into(), ..Event::default() });
                listed += 1;
            }
        }

        assert_eq!((listed, window.advance(59, 0)), (64, Vec::new()));
        let counts = window.advance(60, 0);
        assert!(counts.len() == 1 && counts[0].is_count());
        assert_eq!(counts[0].detail, "136 further paths: under policy p");
    }
}
