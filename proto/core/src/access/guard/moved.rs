//! A directory that has moved under a policy since a snapshot has that policy in the snapshot too. A clone of the
//! snapshot, and so a rollback, has it in its former place, and needs a binding to keep it closed.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::paths::{names_to, text};
use super::{Judge, Subject, seen, split};
use crate::access::principal::Principal;
use crate::entry::Cred;
use crate::governance::{Right, Rules};
use crate::ids::{Epoch, Ino, TenantId, VolumeId};
use crate::namespace::bindings::Bound;
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Dirent, Kind};
use crate::namespace::labels::Guard;
use crate::namespace::{records, snapshot};
use crate::refusal::Refusal;
use crate::view::{View, ViewError};

/// A search through the entries that have changed since a snapshot.
pub struct MovedSearch {
    volume: VolumeId,
    epoch: Epoch,
    cursor: Bytes,
    /// By directory and policy.
    found: BTreeMap<(Ino, String), Bound>,
}

impl MovedSearch {
    /// Begins a search.
    pub fn new(volume: VolumeId, epoch: Epoch) -> MovedSearch {
        MovedSearch { volume, epoch, cursor: Bytes::new(), found: BTreeMap::new() }
    }

    /// Reads one page, and returns whether there are more.
    ///
    /// # Errors
    /// The store failed. The inner error: the volume or the snapshot is gone.
    pub fn step(&mut self, view: &dyn View) -> Result<Result<bool, Refusal>, ViewError> {
        let Some((_, guard)) = Guard::of_volume(view, self.volume)? else { return Ok(Ok(false)) };
        let (user, cred, rules) = (Principal::default(), Cred::root(), Rules::default());
        let nobody = Subject { user: &user, cred: &cred, rules: &rules, tenant: TenantId(0), now: 0, gateway: false };
        split(self.read_page(&Judge::new(view, self.volume, &guard, nobody)))
    }

    /// The bindings that a clone needs, each with its path.
    pub fn finish(self) -> Vec<(String, Bound)> {
        self.found.into_values().map(|bound| (text(&bound.path), bound)).collect()
    }

    fn read_page(&mut self, judge: &Judge<'_>) -> Result<bool, Fail> {
        let (volume, epoch) = (self.volume, Some(self.epoch));
        let then = seen(judge.view, volume, epoch)?;
        let now = seen(judge.view, volume, None)?;

        let (changed, next) = snapshot::changed_entries(judge.view, volume, self.epoch, &self.cursor)?;
        for key in changed {
            let Some(Dirent::Inode { ino, kind: Kind::Directory }) = records::get_born(&then, &key)? else { continue };
            // One that is gone has had its policies bound to it.
            if records::inode_if(&now, volume, ino)?.is_none_or(|today| today.nlink == 0) {
                continue;
            }

            let (with_today, alone) = (judge.place(epoch, ino)?, judge.place_in(volume, epoch, ino)?);
            for policy in with_today.deciding(Right::Read).difference(&alone.deciding(Right::Read)) {
                let (path, dir) = (names_to(&then, volume, ino)?, Some((ino, alone.inode().btime)));
                self.found.insert((ino, policy.to_string()), Bound { policy: policy.to_string(), path, dir });
            }
        }

        self.cursor = next;
        Ok(!self.cursor.is_empty())
    }
}
