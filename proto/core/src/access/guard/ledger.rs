//! What a leader must know of a directory of releases, to protect its aliases and to act in it for a user.

use std::ops::ControlFlow;

use super::paths::{names_to, text};
use super::{seen, split};
use crate::access::{self, EXECUTE, WRITE};
use crate::entry::Cred;
use crate::governance::hints::Birth;
use crate::governance::protection::Protection;
use crate::ids::{Ino, VolumeId};
use crate::name::{Name, XattrName};
use crate::namespace::bindings::mirror_token;
use crate::namespace::fail::Fail;
use crate::namespace::flags::Flags;
use crate::namespace::inode::{Dirent, ExtentBody, Kind};
use crate::namespace::records;
use crate::refusal::Refusal;
use crate::view::{View, ViewError};

pub(super) const MANIFEST: &str = "weft-release.json";
/// A longer manifest is not searched.
const MAX_SEARCHED_BYTES: usize = 64 << 10;

/// A directory of releases, as one caller finds it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LedgerFacts {
    /// From the root of its volume, for which it is empty.
    pub path: String,
    /// Its owner's uid.
    pub owner: u32,
    /// Whether its permissions let the caller change its names.
    pub is_writable: bool,
    /// Whether the caller owns it or is the superuser, and no team's volume withholds that.
    pub is_owner: bool,
    /// Whether its volume follows another site's.
    pub is_mirrored: bool,
}

/// `None` unless `dir` holds releases.
///
/// # Errors
/// The store failed.
pub fn ledger_facts(
    view: &dyn View,
    volume: VolumeId,
    dir: Ino,
    cred: &Cred,
) -> Result<Option<LedgerFacts>, ViewError> {
    let find = || {
        let layers = seen(view, volume, None)?;
        let inode = records::inode(&layers, volume, dir)?;
        if !inode.flags().has(Flags::LEDGER) {
            return Err(Refusal::NoEntry.into());
        }

        let is_shared = access::teams::allows_writing(view, volume, cred, dir)?;
        Ok::<_, Fail>(LedgerFacts {
            path: text(&names_to(&layers, volume, dir)?),
            owner: inode.uid,
            is_writable: is_shared && access::may(cred, &inode, WRITE | EXECUTE).is_ok(),
            is_owner: is_shared && access::owns(cred, inode.uid),
            is_mirrored: mirror_token(view, volume)?.is_some(),
        })
    };
    Ok(split(find())?.ok())
}

/// The directory for the links to a version's dependents, and the version's name.
///
/// # Errors
/// The store failed.
pub fn dependents_of(
    view: &dyn View,
    volume: VolumeId,
    version: Ino,
) -> Result<Result<(Ino, Name), Refusal>, ViewError> {
    let find = || {
        let layers = seen(view, volume, None)?;
        let ledger = records::inode(&layers, volume, version)?.parent;
        let is_ledger = records::inode(&layers, volume, ledger)?.flags().has(Flags::LEDGER);
        let links = records::dirent(&layers, volume, ledger, &Name::parse(".dependents")?)?;
        match (links, names_to(&layers, volume, version)?.pop()) {
            (Some(Dirent::Inode { ino, .. }), Some(name)) if is_ledger => Ok((ino, name)),
            _ => Err(Refusal::NoEntry.into()),
        }
    };
    split(find())
}

/// The birth of the version in a directory; `None` if that is no version, or has been retired.
///
/// # Errors
/// The store failed.
pub fn version_birth(view: &dyn View, volume: VolumeId, dir: Ino) -> Result<Option<Birth>, ViewError> {
    let find = || {
        let layers = seen(view, volume, None)?;
        let inode = records::inode(&layers, volume, dir)?;
        let is_version = records::inode(&layers, volume, inode.parent)?.flags().has(Flags::LEDGER);
        Ok::<_, Fail>(is_version.then_some(Birth { ino: dir, time: inode.btime }))
    };
    Ok(split(find())?.ok().flatten())
}

/// As [`version_birth`], for the entry `name` of a directory.
///
/// # Errors
/// The store failed.
pub fn version_named(view: &dyn View, volume: VolumeId, dir: Ino, name: &Name) -> Result<Option<Birth>, ViewError> {
    let Ok(layers) = split(seen(view, volume, None))? else { return Ok(None) };
    match records::dirent(&layers, volume, dir, name)? {
        Some(Dirent::Inode { ino, kind: Kind::Directory }) => version_birth(view, volume, ino),
        _ => Ok(None),
    }
}

/// The version of a ledger's `@latest`, or 0 without one. `None` unless that version was published for the catalog.
///
/// # Errors
/// The store failed.
pub fn latest_listed(view: &dyn View, volume: VolumeId, dir: Ino) -> Result<Option<u64>, ViewError> {
    let find = || -> Result<Option<u64>, Fail> {
        let layers = seen(view, volume, None)?;
        let entry = |name: &[u8]| -> Result<Option<Ino>, Fail> {
            let found = records::dirent(&layers, volume, dir, &Name::parse(name.to_vec())?)?;
            Ok(if let Some(Dirent::Inode { ino, .. }) = found { Some(ino) } else { None })
        };
        if !records::inode(&layers, volume, dir)?.flags().has(Flags::LEDGER) {
            return Ok(None);
        }

        let Some(link) = entry(b"@latest")? else { return Ok(Some(0)) };
        let number = records::inode(&layers, volume, link)?.target;
        let Some(tree) = entry(&number)? else { return Ok(None) };
        if records::xattr(&layers, volume, tree, &XattrName::parse("user.weft.listed")?)?.as_deref() != Some(b"1") {
            return Ok(None);
        }
        Ok(String::from_utf8_lossy(&number).parse().ok())
    };
    Ok(split(find())?.unwrap_or_default())
}

/// Whether a volume may have a release that was registered as `path@version`, and whose manifest names `digest`.
/// A ledger cannot move within its volume, so its path there is a suffix of every path that it has had.
///
/// # Errors
/// The store failed.
pub fn may_have_dependent(
    view: &dyn View,
    volume: VolumeId,
    path: &str,
    version: u64,
    digest: Option<&str>,
) -> Result<bool, ViewError> {
    let Ok(layers) = split(seen(view, volume, None))? else { return Ok(true) };
    let names: Vec<&str> = path.split('/').filter(|name| !name.is_empty()).collect();

    for start in 0..=names.len() {
        if let Some(ledger) = descend(&layers, volume, Ino::ROOT, &names[start..])?
            && records::named_inode(&layers, volume, ledger)?.flags().has(Flags::LEDGER)
            && let Some(manifest) = descend(&layers, volume, ledger, &[&version.to_string(), MANIFEST])?
        {
            match (digest, inline_text(&layers, volume, manifest)?) {
                (Some(digest), Some(text)) if !text.contains(digest) => {}
                _ => return Ok(true),
            }
        }
    }
    Ok(false)
}

/// The protected aliases that lead to another version in `volume` than in `former`: the path of each, and its change in
/// words. A volume that is gone has no aliases.
///
/// # Errors
/// The store failed.
pub fn moved_aliases(
    view: &dyn View,
    volume: VolumeId,
    former: VolumeId,
    protections: &[Protection],
) -> Result<Vec<(String, String)>, ViewError> {
    let mut moved = Vec::new();
    for protection in protections {
        let before = alias_target(view, former, protection)?;
        let now = alias_target(view, volume, protection)?;
        if before == now {
            continue;
        }

        let [from, to] = [before, now].map(|it| it.map_or("no version".into(), |(name, _)| format!("version {name}")));
        // A clone and its origin give the same numbers to different versions.
        let another = if from == to { "another " } else { "" };
        moved.push((format!("{}/@{}", protection.path, protection.alias), format!("from {from} to {another}{to}")));
    }
    Ok(moved)
}

/// The target of an alias, and the version that has this name.
fn alias_target(
    view: &dyn View,
    volume: VolumeId,
    protection: &Protection,
) -> Result<Option<(String, Option<Birth>)>, ViewError> {
    let Ok(layers) = split(seen(view, volume, None))? else { return Ok(None) };
    let names: Vec<&str> = protection.path.split('/').filter(|name| !name.is_empty()).collect();
    let Some(dir) = descend(&layers, volume, Ino::ROOT, &names)? else { return Ok(None) };
    let Some(link) = descend(&layers, volume, dir, &[&format!("@{}", protection.alias)])? else { return Ok(None) };

    let target = String::from_utf8_lossy(&records::named_inode(&layers, volume, link)?.target).into_owned();
    let version = match descend(&layers, volume, dir, &[&target])? {
        Some(version) => version_birth(view, volume, version)?,
        None => None,
    };
    Ok(Some((target, version)))
}

pub(super) fn descend(
    view: &dyn View,
    volume: VolumeId,
    mut at: Ino,
    names: &[&str],
) -> Result<Option<Ino>, ViewError> {
    for name in names {
        let Ok(name) = Name::parse(name.to_string()) else { return Ok(None) };
        let Some(Dirent::Inode { ino, .. }) = records::dirent(view, volume, at, &name)? else { return Ok(None) };
        at = ino;
    }
    Ok(Some(at))
}

/// `None` unless all of the file is in its records.
pub(super) fn inline_text(view: &dyn View, volume: VolumeId, file: Ino) -> Result<Option<String>, ViewError> {
    let inode = records::named_inode(view, volume, file)?;
    let mut bytes = Vec::new();
    records::extents(view, volume, file, inode.generation, 0, |extent| match extent.body {
        ExtentBody::Inline(part) if bytes.len() < MAX_SEARCHED_BYTES => {
            bytes.extend_from_slice(&part);
            ControlFlow::Continue(())
        }
        _ => ControlFlow::Break(()),
    })?;
    Ok(String::from_utf8(bytes).ok().filter(|text| text.len() as u64 == inode.size))
}

/// Whether the entry `link` of a directory is a symlink to `target`.
///
/// # Errors
/// The store failed.
pub fn links_to(view: &dyn View, volume: VolumeId, dir: Ino, link: &Name, target: &Name) -> Result<bool, ViewError> {
    let Ok(layers) = split(seen(view, volume, None))? else { return Ok(false) };
    match records::dirent(&layers, volume, dir, link)? {
        Some(Dirent::Inode { ino, kind: Kind::Symlink }) => {
            Ok(records::named_inode(&layers, volume, ino)?.target == target.as_bytes())
        }
        _ => Ok(false),
    }
}
