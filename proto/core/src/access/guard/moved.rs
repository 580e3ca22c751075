//! What has moved under a policy since a snapshot has that policy in the snapshot too. A clone of the snapshot, and so a
//! rollback, has it in its former place, and needs bindings to keep it closed.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::paths::{names_to, text};
use super::{Judge, Subject, seen, split};
use crate::access::principal::Principal;
use crate::entry::Cred;
use crate::governance::{Right, Rules};
use crate::ids::{Epoch, Ino, TenantId, VolumeId};
use crate::keys;
use crate::name::Name;
use crate::namespace::bindings::Bound;
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Dirent, Kind};
use crate::namespace::labels::Guard;
use crate::namespace::{records, snapshot};
use crate::refusal::Refusal;
use crate::view::{View, ViewError};

/// If more files of one directory need a policy, the directory gets it.
const MAX_FILES: usize = 64;

/// A search through the entries that have changed since a snapshot.
pub struct MovedSearch {
    volume: VolumeId,
    epoch: Epoch,
    cursor: Bytes,
    /// By policy and directory.
    found: BTreeMap<(String, Ino), Needed>,
}

struct Needed {
    on_dir: Bound,
    /// Those that need the policy. `None` if the directory does itself.
    files: Option<BTreeSet<Name>>,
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
        let mut bounds = Vec::new();
        for Needed { on_dir, files } in self.found.into_values() {
            let on_file = |name| Bound { path: [&on_dir.path[..], &[name]].concat(), dir: None, ..on_dir.clone() };
            match files {
                Some(files) => bounds.extend(files.into_iter().map(on_file)),
                None => bounds.push(on_dir),
            }
        }
        bounds.into_iter().map(|bound| (text(&bound.path), bound)).collect()
    }

    fn read_page(&mut self, judge: &Judge<'_>) -> Result<bool, Fail> {
        let (volume, epoch) = (self.volume, Some(self.epoch));
        let then = seen(judge.view, volume, epoch)?;
        let now = seen(judge.view, volume, None)?;

        let (changed, next) = snapshot::changed_entries(judge.view, volume, self.epoch, &self.cursor)?;
        for key in changed {
            let Some(Dirent::Inode { ino, kind }) = records::get_born(&then, &key)? else { continue };
            if records::inode_if(&now, volume, ino)?.is_none_or(|today| today.nlink == 0) {
                continue;
            }

            let (parent, rest) = keys::ino_and_rest(&key).map_err(|err| records::damaged(&key, &err))?;
            let name = keys::name_rest(rest).map_err(|err| records::damaged(&key, &err))?;
            let (dir, file) =
                if kind == Kind::Directory { (ino, None) } else { (parent, Some(Name::parse(name.to_vec())?)) };

            let (with_today, alone) = (judge.place(epoch, ino)?, judge.place_in(volume, epoch, ino)?);
            for policy in with_today.deciding(Right::Read).difference(&alone.deciding(Right::Read)) {
                self.add(&then, policy, dir, file.clone())?;
            }
        }

        self.cursor = next;
        Ok(!self.cursor.is_empty())
    }

    fn add(&mut self, then: &dyn View, policy: &str, dir: Ino, file: Option<Name>) -> Result<(), Fail> {
        let Needed { files, .. } = match self.found.entry((policy.into(), dir)) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                let path = names_to(then, self.volume, dir)?;
                let dir = Some((dir, records::inode(then, self.volume, dir)?.btime));
                new.insert(Needed { on_dir: Bound { policy: policy.into(), path, dir }, files: Some(BTreeSet::new()) })
            }
        };

        *files = files.take().zip(file).and_then(|(mut files, file)| {
            files.insert(file);
            (files.len() <= MAX_FILES).then_some(files)
        });
        Ok(())
    }
}
