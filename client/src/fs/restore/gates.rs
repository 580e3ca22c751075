//! Keeps a restore from showing data to more users through a directory that has been recreated with wider permissions.
//!
//! A directory that is still the snapshot's does not count: its owner has opened it, with all that belongs in it.

use std::path::Path;

use weft_core::access::{EXECUTE, READ, Who};
use weft_core::namespace::inode::{Attr, Kind};
use weft_core::refusal::Refusal;

use super::Job;
use super::attributes::{admits_more_readers, principals, reading_rights};
use crate::Result;

const REOPENED: &str = "a directory above it has been recreated with another owner or wider permissions, and may show it \
    to more users: restrict that directory, or choose a place with --to, which may be the same path";

/// A directory on the way to restored entries.
pub(super) struct Gate {
    /// The snapshot's directory, if another has taken its place.
    replaced: Option<Attr>,
    now: Attr,
}

impl Job<'_> {
    /// Records a directory that existed. `place` is the path of `source` in the snapshot.
    pub(super) fn note_existing(&self, place: &Path, source: &Attr, existing: &Attr) {
        let replaced = (source.ino != existing.ino).then(|| source.clone());
        self.gates.lock().insert(place.to_path_buf(), Gate { replaced, now: existing.clone() });
    }

    /// Records a directory that has the permissions of `source`.
    pub(super) fn note_made(&self, place: &Path, source: &Attr) {
        self.note_existing(place, source, source);
    }

    /// Precedes the filling of a directory that existed. One that is to be overwritten is restricted first.
    pub(super) async fn enter(&self, place: &Path, source: &Attr, existing: &Attr, path: &Path) -> Result<()> {
        let mut existing = existing.clone();
        if self.options.overwrite && source.ino != existing.ino && admits_more_readers(&existing, source) {
            let writable = Attr { mode: source.mode | 0o700, ..source.clone() };
            self.reset_attributes(&writable, &existing, path).await?;
            existing = self.now.getattr(&self.fs.cred, existing.ino).await?;
        }

        self.note_existing(place, source, &existing);
        Ok(())
    }

    /// Refuses a copy that would gain readers, unless the caller has chosen its place.
    pub(super) fn check_readers(&self, place: &Path, copy: &Attr) -> Result<()> {
        if self.options.to.is_some() {
            return Ok(());
        }

        let caller = self.fs.client().effective_cred(&self.fs.cred)?.uid;
        let gates = self.gates.lock();
        let way: Vec<&Gate> = place.ancestors().skip(1).filter_map(|above| gates.get(above)).collect();
        if gains_readers(&way, copy, caller) {
            return Err(Refusal::Invalid { why: REOPENED.into() }.into());
        }
        Ok(())
    }
}

/// Whether users whom a replaced directory kept out can reach and read the copy. Its owner and the caller do not count.
fn gains_readers(way: &[&Gate], copy: &Attr, caller: u32) -> bool {
    let reading = if copy.kind == Kind::Directory { READ | EXECUTE } else { READ };

    way.iter().filter_map(|gate| gate.replaced.as_ref()).any(|former| {
        let inodes: Vec<&Attr> = way.iter().map(|gate| &gate.now).chain([former, copy]).collect();
        let mut outsiders = principals(&inodes);
        outsiders.retain(|who| *who != Who::User(caller) && *who != Who::User(copy.uid));
        outsiders.retain(|who| reading_rights(former, *who) & EXECUTE == 0);

        // A user may be in several groups, and pass each directory by another.
        let admits = |inode: &Attr, rights: u8| outsiders.iter().any(|who| reading_rights(inode, *who) & rights != 0);
        admits(copy, reading) && way.iter().all(|gate| admits(&gate.now, EXECUTE))
    })
}
