//! The records of a ledger's history, and what follows from them. Pure.

use serde::{Deserialize, Serialize};

use super::reference::{LATEST, parse_version};

/// What a history record did.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    /// The path was created.
    Create,
    /// A version was published.
    Publish,
    /// An alias was set or removed.
    Alias,
    /// An alias was rolled back.
    Rollback,
    /// A version was retired or erased.
    Retire,
}

/// One change of a path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Event {
    /// The number of its record in `.history`.
    pub number: u64,
    /// In RFC 3339, by the cluster's clock.
    pub time: String,
    /// The user's name, as the client gave it.
    pub user: String,
    /// The id of the user's credential, as the cluster verified it; 0 without TLS.
    pub user_id: u64,
    /// The user id of the process.
    pub uid: u32,
    /// What happened.
    pub action: Action,
    /// The alias that changed.
    pub alias: Option<String>,
    /// The version that was published or retired, or the alias's new version.
    pub version: Option<u64>,
    /// The alias's previous version.
    pub previous: Option<u64>,
}

/// A record as the server writes it.
#[derive(Deserialize)]
pub(super) struct Record {
    time: String,
    uid: u32,
    user: u64,
    name: Option<String>,
    old: Option<Target>,
    new: Option<Target>,
    note: String,
}

#[derive(Deserialize)]
struct Target {
    symlink: Option<String>,
    directory: Option<u64>,
}

pub(super) const ROLLBACK: &str = "rollback";
pub(super) const ERASE: &str = "erase";

/// The note of a record: a verb, or the kind in the first record, and the user's name.
pub(super) fn note(verb: &str, user: &str) -> String {
    format!("{verb} by {user}")
}

impl Record {
    /// The verb and the user of the note.
    pub(super) fn note(&self) -> (&str, &str) {
        self.note.split_once(" by ").unwrap_or((&self.note, ""))
    }

    /// The inode number of the version that it took away.
    pub(super) fn removed_directory(&self) -> Option<u64> {
        self.old.as_ref()?.directory
    }

    pub(super) fn event(&self, number: u64) -> Event {
        let (verb, user) = self.note();
        let target = |target: &Option<Target>| parse_version(target.as_ref()?.symlink.as_ref()?.as_bytes());
        let alias = self.name.as_deref().and_then(|name| name.strip_prefix('@'));
        let (action, version) = match (&self.name, alias) {
            (None, _) => (Action::Create, None),
            (_, Some(_)) => (if verb == ROLLBACK { Action::Rollback } else { Action::Alias }, target(&self.new)),
            (Some(name), None) if self.new.is_some() => (Action::Publish, parse_version(name.as_bytes())),
            (Some(name), None) => (Action::Retire, parse_version(name.as_bytes())),
        };
        Event {
            number,
            time: self.time.clone(),
            user: user.into(),
            user_id: self.user,
            uid: self.uid,
            action,
            alias: alias.map(String::from),
            version,
            previous: target(&self.old),
        }
    }
}

impl Event {
    /// Whether it only follows a publication or a retirement.
    pub(super) fn is_of_latest(&self) -> bool {
        self.alias.as_deref() == Some(LATEST)
    }
}

/// Finds the changes that rollbacks can undo. They work like an undo stack, so a second one goes further back, and never
/// returns to the version that the first one left.
#[derive(Default)]
pub(super) struct Undo {
    /// The versions that later rollbacks have returned to. Each has undone all changes back to one that left it.
    targets: Vec<Option<u64>>,
}

impl Undo {
    /// Takes the events from the newest to the oldest, and returns true for those that are not undone yet.
    pub(super) fn is_next(&mut self, alias: &str, event: &Event) -> bool {
        match (event.alias.as_deref() == Some(alias), event.action, self.targets.last()) {
            (false, ..) => {}
            (true, Action::Rollback, _) => self.targets.push(event.version),
            (true, _, None) => return true,
            (true, _, Some(target)) if *target == event.previous => _ = self.targets.pop(),
            (true, ..) => {}
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn event(verb: &str, alias: &str, old: Option<u64>, new: u64) -> Event {
        let old = old.map_or("null".into(), |old| format!(r#"{{"symlink":"{old}"}}"#));
        let text = format!(
            r#"{{"time":"","uid":0,"user":0,"name":"@{alias}","old":{old},"new":{{"symlink":"{new}"}},"note":"{verb} by a"}}"#
        );
        serde_json::from_str::<Record>(&text).unwrap().event(1)
    }

    proptest! {
        /// Versions above 5 are retired, and a rollback passes over them.
        #[test]
        fn rollback_pops_a_stack(steps in proptest::collection::vec(proptest::option::of(1..9u64), 0..30)) {
            let mut stack: Vec<u64> = Vec::new();
            let mut events = Vec::new();
            for step in steps {
                events.push(event("alias", "other", None, 1));
                let current = stack.last().copied();
                let is_usable = |version: &u64| *version <= 5 && Some(*version) != current;

                let mut undo = Undo::default();
                let changes = events.iter().rev().filter(|event| undo.is_next("a", event));
                let found = changes.filter_map(|event| event.previous).find(is_usable);
                let expected = stack.iter().rposition(is_usable);
                prop_assert_eq!(found, expected.map(|at| stack[at]));

                match (step, expected) {
                    (Some(version), _) => {
                        events.push(event("alias", "a", current, version));
                        stack.push(version);
                    }
                    (None, Some(at)) => {
                        events.push(event(ROLLBACK, "a", current, stack[at]));
                        stack.truncate(at + 1);
                    }
                    (None, None) => {}
                }
            }
        }
    }
}
