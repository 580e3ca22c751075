//! Tells whether a search by path may miss readers. The trail has every reader of a governed directory, and of a version
//! without a policy, but does not name every file that they read there.

use std::collections::BTreeSet;

use weft_client::governance::{Event, action};

use super::without_snapshot;
use crate::locate::Route;

/// The users whose records bear on one path.
#[derive(Default)]
pub(super) struct UnnamedReads {
    /// They have read at or below it.
    named: BTreeSet<String>,
    /// They have read in a version that contains it.
    around: BTreeSet<String>,
    /// They have read other files of its directory, which matters only if it is a file.
    beside: BTreeSet<String>,
    is_directory: bool,
}

impl UnnamedReads {
    /// Takes an event of a volume that is attached at `top`.
    pub(super) fn note(&mut self, event: &Event, top: &Route, wanted: &Route) {
        for below in [Route::parse(&event.path), without_snapshot(&event.path)] {
            let path = top.join(&below);
            self.is_directory |= path.agrees_with(wanted) && path.depth() > wanted.depth();
            if event.action == action::READ
                && let Some(users) = self.users_for(event, &path, wanted)
            {
                users.insert(event.user.clone());
            }
        }
    }

    pub(super) fn may_exist(&self) -> bool {
        !(self.around.is_subset(&self.named) && (self.is_directory || self.beside.is_subset(&self.named)))
    }

    fn users_for(&mut self, event: &Event, path: &Route, wanted: &Route) -> Option<&mut BTreeSet<String>> {
        let contains = |dir: &Route| dir.agrees_with(wanted) && dir.depth() < wanted.depth();
        if path.agrees_with(wanted) && path.depth() >= wanted.depth() {
            return Some(&mut self.named);
        }
        // A count follows a record that names a file.
        if event.is_count() {
            return None;
        }

        // A cached version is read as a whole. Otherwise any directory with a number for a name may be the version.
        let is_version = |dir: &Route| dir.name().is_some_and(|name| name.parse::<u64>().is_ok());
        let mut above = (1..path.depth()).map(|levels| path.split_end(levels).0);
        let has_no_policy = event.detail.starts_with("in a release");
        if contains(path) || has_no_policy && above.any(|dir| is_version(&dir) && contains(&dir)) {
            return Some(&mut self.around);
        }

        let is_sibling = path.depth() == wanted.depth() && contains(&path.split_end(1).0);
        is_sibling.then_some(&mut self.beside)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_search_within_a_directory_or_version_that_was_read_is_in_doubt() {
        for (path, detail, wanted, expected) in [
            ("/d/a", "under policy p", "/v/d/b", true),
            ("/.snapshot/s/d/a", "under policy p", "/v/d/b", true),
            ("/d/a", "under policy p", "/v/d/a", false),
            ("/d/a", "under policy p", "/v/d", false),
            ("/d/1/x/a", "under policy p", "/v/d/1/y", false),
            ("/d/1", "under policy p", "/v/d/1/y/b", true),
            ("/d/1/x/a", "in a release", "/v/d/1/y", true),
            ("/d/1/x/a", "in a release", "/v/d/2", false),
        ] {
            let event =
                Event { action: action::READ.into(), path: path.into(), detail: detail.into(), ..Event::default() };
            let mut reads = UnnamedReads::default();
            reads.note(&event, &Route::parse("/v"), &Route::parse(wanted));
            assert_eq!(reads.may_exist(), expected, "{path} for {wanted}");
        }
    }
}
