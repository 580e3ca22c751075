//! Places a hard link from before the guard that has outlived the name in its recorded parent.

use std::ops::ControlFlow;

use super::open_files::reaches_root;
use super::{Judge, PlaceMemory, Target};
use crate::ids::{Epoch, Ino, VolumeId};
use crate::keys;
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Dirent, Inode, Kind};
use crate::namespace::labels::ancestry;
use crate::namespace::records;
use crate::view::View;

/// The directory entries that one search reads.
const MAX_SEARCHED: usize = 1 << 20;

impl Judge<'_> {
    /// As [`ancestry`], but through a name that the file still has, if its recorded parent is known to have none.
    pub(super) fn named_ancestry(
        &self,
        layers: &dyn View,
        volume: VolumeId,
        epoch: Option<Epoch>,
        ino: Ino,
    ) -> Result<Vec<(Ino, Inode)>, Fail> {
        let mut chain = ancestry(layers, volume, ino)?;
        let file = &chain[0].1;
        let Some(memory) = self.memory else { return Ok(chain) };
        if file.kind == Kind::Directory || file.nlink == 0 {
            return Ok(chain);
        }

        // With several names, one may be in the parent.
        let has_parent = reaches_root(&chain) && chain[1].1.nlink > 0;
        if has_parent && file.nlink > 1 {
            return Ok(chain);
        }

        let target = Target { epoch, ino, name: None };
        let entry = Dirent::Inode { ino, kind: file.kind };
        let dir = match memory.link_to(volume, &target) {
            Some((dir, name)) if records::dirent(layers, volume, dir, &name)? == Some(entry) => Some(dir),
            _ if has_parent => None,
            // It was opened under another leader, or has been forgotten.
            _ => search(layers, volume, &target, entry, memory)?,
        };

        if let Some(dir) = dir {
            chain.truncate(1);
            chain.extend(ancestry(layers, volume, dir)?);
        }
        Ok(chain)
    }
}

/// Finds a directory that has `entry`. It begins where the last search ended, so that a tree is read once for all its files.
fn search(
    layers: &dyn View,
    volume: VolumeId,
    target: &Target,
    entry: Dirent,
    memory: &PlaceMemory,
) -> Result<Option<Ino>, Fail> {
    let all = keys::all_dirents(volume);
    let start = memory.searched.get(&volume).unwrap_or_else(|| all.start.clone());

    let mut left = MAX_SEARCHED;
    let mut found = None;
    for range in [start.clone()..all.end, all.start..start] {
        if range.is_empty() {
            continue;
        }
        records::scan(layers, range, |key, value| {
            left -= 1;
            let is_wanted = records::born::<Dirent>(key, value)? == entry;
            if is_wanted {
                let (dir, rest) = keys::ino_and_rest(key).map_err(|err| records::damaged(key, &err))?;
                let name = keys::name_rest(rest).map_err(|err| records::damaged(key, &err))?;
                found = Some((dir, name.to_vec()));
            }

            if is_wanted || left == 0 {
                memory.searched.insert(volume, key.to_vec().into());
                return Ok(ControlFlow::Break(()));
            }
            Ok(ControlFlow::Continue(()))
        })?;
        if found.is_some() || left == 0 {
            break;
        }
    }

    let Some((dir, name)) = found else { return Ok(None) };
    memory.links.insert((volume, target.epoch, target.ino), (dir, Name::parse(name)?));
    Ok(Some(dir))
}
