//! Finds the versions of releases that a mirror would lose if it published its head.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::check::scan_batch;
use crate::access::guard::split;
use crate::governance::hints::Birth;
use crate::governance::holds::FORCE;
use crate::ids::{Ino, VolumeId};
use crate::keys;
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::namespace::flags::{Flags, HISTORY, record_name};
use crate::namespace::inode::{Dirent, ExtentBody, Inode, Kind};
use crate::namespace::layers::Layers;
use crate::namespace::records::{self, damaged};
use crate::namespace::snapshot::{self, NONE};
use crate::refusal::Refusal;
use crate::view::{View, ViewError};

/// Only this many of a ledger's latest history records are searched.
const MAX_RECORDS: usize = 4096;

/// A version that the published snapshot has, and the head lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Removal {
    /// Its directory.
    pub version: Birth,
    ledger: Ino,
}

/// Appends the removals in the next batch of changes after the cursor `after`, and returns the next cursor.
///
/// # Errors
/// The store failed. The inner error: the volume does not exist.
pub fn find(
    view: &dyn View,
    volume: VolumeId,
    after: &Bytes,
    found: &mut Vec<Removal>,
) -> Result<Result<Option<Bytes>, Refusal>, ViewError> {
    let mut search = || -> Result<Option<Bytes>, Fail> {
        let shown = records::head(view, volume)?.shown;
        if shown == NONE {
            return Ok(None);
        }
        let published = Layers::at(view, volume, shown)?;
        if !records::inode(&published, volume, Ino::ROOT)?.flags().holds_ledger() {
            return Ok(None);
        }

        let mut changed = Vec::new();
        let next = scan_batch(view, keys::changed_between(volume, shown, None), after, |mark, _| {
            let (_, key) = keys::changed_parts(mark).map_err(|err| damaged(mark, &err))?;
            if keys::is_inode(&key) {
                changed.push(keys::ino_and_rest(&key).map_err(|err| damaged(&key, &err))?.0);
            }
            Ok(())
        })?;

        for ino in changed {
            let Some(was) = records::inode_if(&published, volume, ino)? else { continue };
            if was.kind != Kind::Directory || was.nlink == 0 || !was.flags().has(Flags::SEALED) {
                continue;
            }

            let is_in_place = |now: Inode| now.nlink > 0 && now.btime == was.btime && now.parent == was.parent;
            if records::inode(&published, volume, was.parent)?.flags().has(Flags::LEDGER)
                && !records::inode_if(view, volume, ino)?.is_some_and(is_in_place)
            {
                found.push(Removal { version: Birth { ino, time: was.btime }, ledger: was.parent });
            }
        }
        Ok(next)
    };
    split(search())
}

/// The name of a mirror's published snapshot.
///
/// # Errors
/// The store failed. The inner error: the volume is not a mirror.
pub fn published_name(view: &dyn View, volume: VolumeId) -> Result<Result<Name, Refusal>, ViewError> {
    split(records::head(view, volume).and_then(|head| Ok(snapshot::of_epoch(view, volume, head.shown)?.name)))
}

impl Removal {
    /// Whether the history in the head proves that the version was erased, or retired by force.
    ///
    /// # Errors
    /// The store failed.
    pub fn overrides_dependents(&self, view: &dyn View, volume: VolumeId) -> Result<bool, ViewError> {
        // The text of a record is part of the format, and quotes within its values are escaped.
        let removal = format!(r#""old":{{"directory":{}}},"new":null,"note":""#, self.version.ino.0);

        let search = || -> Result<bool, Fail> {
            let (history, dir) = child(view, volume, self.ledger, HISTORY.into())?;
            for number in (1..=dir.size).rev().take(MAX_RECORDS) {
                let record = read_record(view, volume, history, number)?;
                if let Some((_, note)) = record.split_once(&removal) {
                    return Ok(matches!(note.split_once(" by "), Some((FORCE | "erase", _))));
                }
            }
            Ok(false)
        };
        Ok(split(search())?.unwrap_or(false))
    }
}

fn child(view: &dyn View, volume: VolumeId, dir: Ino, name: String) -> Result<(Ino, Inode), Fail> {
    match records::dirent(view, volume, dir, &Name::parse(name)?)? {
        Some(Dirent::Inode { ino, .. }) => Ok((ino, records::inode(view, volume, ino)?)),
        _ => Err(Refusal::NoEntry.into()),
    }
}

fn read_record(view: &dyn View, volume: VolumeId, history: Ino, number: u64) -> Result<String, Fail> {
    let (ino, inode) = child(view, volume, history, record_name(number))?;

    let mut text = String::new();
    records::extents(view, volume, ino, inode.generation, 0, |extent| {
        if let ExtentBody::Inline(data) = extent.body {
            text = String::from_utf8_lossy(&data).into_owned();
        }
        ControlFlow::Break(())
    })?;
    Ok(text)
}
