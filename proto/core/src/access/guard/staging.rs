//! Files in a ledger's `.staging` that belong to a version, and have the policies which that has inherited.
//!
//! Annotations belong to the version in their name, and uploads to the latest, on which their commit builds. Nothing is
//! stored for them, so they follow when a version is closed later, or lifted.

use std::ops::ControlFlow;

use super::place::{Place, descend};
use super::{Judge, seen};
use crate::ids::{Ino, VolumeId};
use crate::keys;
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::namespace::flags::Flags;
use crate::namespace::inode::{Dirent, Inode, Kind};
use crate::namespace::records;
use crate::namespace::restrictions::Restriction;
use crate::view::View;

impl Judge<'_> {
    /// Whether the files of a directory may have inherited policies that it lacks.
    pub(super) fn has_version_files(&self, dir: &Place) -> Result<bool, Fail> {
        if !self.is_in_restricted_ledger(&dir.chain)? {
            return Ok(false);
        }
        is_staging(&seen(self.view, self.volume, dir.target.epoch)?, self.volume, &dir.chain)
    }

    /// What the first inode of a chain takes from its version, if it is such a file.
    pub(super) fn of_version_file(
        &self,
        layers: &dyn View,
        volume: VolumeId,
        chain: &[(Ino, Inode)],
    ) -> Result<Vec<(Ino, Restriction)>, Fail> {
        let mut found = Vec::new();
        let [(ino, file), _, (ledger, _), ..] = chain else { return Ok(found) };
        let is_named_file = file.kind == Kind::File && file.nlink > 0;
        if !(is_named_file && self.is_in_restricted_ledger(&chain[1..])? && is_staging(layers, volume, &chain[1..])?) {
            return Ok(found);
        }

        for name in self.names_of_file(layers, volume, *ino, file)? {
            let name = name.as_bytes();
            let version = match name.strip_prefix(b"annotations-").and_then(|rest| rest.strip_suffix(b".jsonl")) {
                Some(number) => entry(layers, volume, *ledger, number)?,
                None if name.starts_with(b"upload-") => {
                    let Some((_, link)) = entry(layers, volume, *ledger, b"@latest")? else { continue };
                    entry(layers, volume, *ledger, &link.target)?
                }
                None => continue,
            };

            let restriction = match version {
                Some(version) => self.restrictions_of(&[version])?.pop().map(|(_, its)| its).unwrap_or_default(),
                // It has been retired, and could have had any.
                None => self.all_inherited()?,
            };
            found.push((*ino, Restriction::inheriting(restriction.inherited)));
        }
        Ok(found)
    }

    fn is_in_restricted_ledger(&self, chain: &[(Ino, Inode)]) -> Result<bool, Fail> {
        let [(_, dir), (_, parent), ..] = chain else { return Ok(false) };
        let is_candidate = parent.flags().has(Flags::LEDGER) && !dir.flags().has(Flags::SEALED);
        Ok(is_candidate && !self.all_inherited()?.inherited.is_empty())
    }

    fn names_of_file(&self, layers: &dyn View, volume: VolumeId, wanted: Ino, file: &Inode) -> Result<Vec<Name>, Fail> {
        let index = self.index()?;
        if file.nlink == 1
            && let Some(name) = index.hint(wanted)
            && descend(layers, volume, file.parent, std::slice::from_ref(&name))? == (wanted, true)
        {
            return Ok(vec![name]);
        }

        // A listing of versions opens all annotations, so one scan leaves a hint for each.
        let mut names = Vec::new();
        records::scan(layers, keys::dirents(volume, file.parent, None), |key, value| {
            let name = keys::ino_and_rest(key).and_then(|(_, rest)| keys::name_rest(rest));
            let name = Name::parse(name.map_err(|err| records::damaged(key, &err))?.to_vec());
            if let Dirent::Inode { ino, kind: Kind::File } = records::born(key, value)?
                && let Ok(name) = name
            {
                if ino == wanted {
                    names.push(name.clone());
                }
                index.set_hint(ino, name);
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(names)
    }
}

/// For the chain of a directory in a ledger.
fn is_staging(layers: &dyn View, volume: VolumeId, chain: &[(Ino, Inode)]) -> Result<bool, Fail> {
    Ok(descend(layers, volume, chain[1].0, &[Name::parse(".staging")?])? == (chain[0].0, true))
}

fn entry(layers: &dyn View, volume: VolumeId, dir: Ino, name: &[u8]) -> Result<Option<(Ino, Inode)>, Fail> {
    let Ok(name) = Name::parse(name.to_vec()) else { return Ok(None) };
    let (ino, true) = descend(layers, volume, dir, &[name])? else { return Ok(None) };
    Ok(Some((ino, records::named_inode(layers, volume, ino)?)))
}
