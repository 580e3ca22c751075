//! The conditional rename. In a ledger it also appends to the history.

use bytes::Bytes;

use super::ledger::{self, Change};
use super::{rename, symlink, xattr};
use crate::access::{self, EXECUTE, WRITE};
use crate::broken::{self, Variant};
use crate::ids::Ino;
use crate::limits::{MAX_INLINE, MAX_PUT_FILES, MAX_SWITCH_XATTRS, MAX_SWITCHES};
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::namespace::flags::Flags;
use crate::namespace::inode::{Dirent, Extent, ExtentBody, Inode, Kind};
use crate::namespace::moves;
use crate::namespace::op::XattrMode;
use crate::namespace::outcome::Outcome;
use crate::namespace::switch::{Expect, FileMetadata, Revision, Source, Switch};
use crate::namespace::tx::{Tx, junction_busy};
use crate::namespace::{map, records};
use crate::refusal::Refusal;

type Entry = (Ino, Inode);

pub(super) fn switch(tx: &mut Tx<'_>, switch: &Switch) -> Result<Outcome, Fail> {
    let Switch { parent, name, source, note, .. } = switch;
    let dir = changeable(tx, *parent, name)?;
    let old = match tx.lookup(*parent, &dir, name)? {
        None => None,
        Some(Dirent::Junction(_)) => return Err(junction_busy().into()),
        Some(Dirent::Inode { .. }) => Some(tx.entry(*parent, &dir, name)?),
    };
    access::may(tx.cred, &dir, WRITE | EXECUTE)?;
    if !broken::is(Variant::SwitchUnchecked) {
        check_condition(tx, switch, old.as_ref())?;
    }
    if let Some((ino, inode)) = &old {
        access::may_remove(tx.cred, &dir, inode)?;
        if inode.kind == Kind::Directory {
            return Err(Refusal::IsDirectory { ino: *ino }.into());
        }
        tx.remove_name(*parent, name, Dirent::Inode { ino: *ino, kind: inode.kind })?;
    }
    let mut new = take_source(tx, switch, &dir, old.as_ref())?;
    if dir.flags().has(Flags::LEDGER) {
        match (source, &mut new) {
            (Source::Symlink { .. }, Some((_, link))) => link.set_flags(Flags::SEALED),
            (Source::Entry { .. }, Some((_, tree))) if tree.kind == Kind::Directory && tree.is_sealed_tree() => {}
            // Removals are bounded by earlier additions, and a full volume needs them to make room.
            (Source::Nothing, _) => tx.unlimited = true,
            _ => {
                return Err(Refusal::Invalid { why: "a ledger holds only sealed trees and new symlinks".into() }.into());
            }
        }
        let [old, new] = [&old, &new].map(|entry| entry.as_ref().map(|(ino, inode)| (*ino, inode)));
        ledger::append(tx, *parent, Some(Change { name, old, new }), note)?;
    }
    let replaced = old.map(|(ino, inode)| tx.drop_link(*parent, name, ino, inode)).transpose()?;
    let Some((ino, inode)) = new else {
        return replaced.map(|attr| Outcome::Removed { attr }).ok_or_else(|| Refusal::NoEntry.into());
    };
    tx.add_name(*parent, name, Dirent::Inode { ino, kind: inode.kind })?;
    let mut attr = rename::moved_to(tx, ino, inode, *parent);
    if let Source::Entry { parent, name } = source {
        moves::note_move(tx, &attr, Some((*parent, name)))?;
    }
    if let Source::Unnamed { metadata, .. } | Source::Inline { metadata, .. } = source
        && !metadata.xattrs.is_empty()
    {
        Refusal::check_size("the list of attributes", metadata.xattrs.len() as u64, MAX_SWITCH_XATTRS as u64)?;
        for (name, value) in &metadata.xattrs {
            xattr::set(tx, ino, name, value, XattrMode::Set)?;
        }
        attr = tx.attr(ino, &tx.inode(ino)?);
    }
    Ok(Outcome::Renamed { attr, replaced: replaced.map(Box::new) })
}

/// Moves a version, and changes aliases with it.
pub(super) fn switch_all(tx: &mut Tx<'_>, switches: &[Switch], unchanged: Option<Revision>) -> Result<Outcome, Fail> {
    Refusal::check_size("the list of switches", switches.len() as u64, MAX_SWITCHES as u64)?;
    check_batch(tx, switches)?;
    if let Some(Revision { ino, version }) = unchanged
        && tx.unleased_directory(ino)?.version != version
    {
        return Err(Refusal::Changed.into());
    }

    // Only the removal of a version exempts the batch from the quota. That of an alias could be repeated without end.
    let mut is_exempt = false;
    for each in switches {
        tx.unlimited = false;
        switch(tx, each)?;
        is_exempt |= each.is_move() && tx.unlimited;
    }
    tx.unlimited = is_exempt;
    Ok(Outcome::Done)
}

/// The leader judges every switch by the state before the batch, so none may move what another has put in place.
fn check_batch(tx: &Tx<'_>, switches: &[Switch]) -> Result<(), Fail> {
    let invalid = || Refusal::Invalid { why: "a batch moves one entry, and changes symlinks of its ledger".into() };
    let (moves, links): (Vec<&Switch>, Vec<&Switch>) = switches.iter().partition(|each| each.is_move());
    let [Switch { parent: to, source: Source::Entry { parent: from, .. }, .. }] = moves.as_slice() else {
        return Err(invalid().into());
    };

    for link in links {
        let is_link = matches!(link.source, Source::Symlink { .. } | Source::Nothing);
        let is_involved = link.parent == *to || link.parent == *from;
        if !is_link || !is_involved || !tx.unleased_directory(link.parent)?.flags().has(Flags::LEDGER) {
            return Err(invalid().into());
        }
    }
    Ok(())
}

/// Fails the switches that depend on a directory's present revision.
pub(super) fn revise(tx: &mut Tx<'_>, ino: Ino) -> Result<Outcome, Fail> {
    tx.guard_every_lease(ino)?;
    let mut dir = tx.directory(ino)?;
    access::may(tx.cred, &dir, WRITE | EXECUTE)?;

    dir.version += 1;
    dir.ctime = tx.now;
    tx.put_inode(ino, &dir);
    Ok(Outcome::Done)
}

/// A batch of unconditional switches to inline files.
pub(super) fn put_files(tx: &mut Tx<'_>, parent: Ino, mode: u16, files: &[(Name, Bytes)]) -> Result<Outcome, Fail> {
    Refusal::check_size("the list of files", files.len() as u64, MAX_PUT_FILES as u64)?;
    tx.guard_every_lease(parent)?;
    for (name, data) in files {
        let source = Source::Inline { data: data.clone(), mode, metadata: FileMetadata::default() };
        switch(tx, &Switch { parent, name: name.clone(), expect: Expect::Any, source, note: String::new() })?;
    }
    Ok(Outcome::Done)
}

/// Reads a directory in which a switch may change `name`.
fn changeable(tx: &Tx<'_>, ino: Ino, name: &Name) -> Result<Inode, Fail> {
    let dir = tx.any_directory(ino)?;
    if dir.flags().has(Flags::SEALED) || dir.flags().has(Flags::LEDGER) && ledger::is_hidden(name.as_bytes()) {
        return Err(Refusal::Sealed.into());
    }
    Ok(dir)
}

fn check_condition(tx: &Tx<'_>, switch: &Switch, old: Option<&Entry>) -> Result<(), Fail> {
    let holds = match (switch.expect, old) {
        (Expect::Any, _) | (Expect::Absent, None) => true,
        (Expect::Absent, Some((ino, _))) => return Err(Refusal::Exists { ino: *ino }.into()),
        (Expect::Entry(expected), old) => {
            old.is_some_and(|(ino, inode)| Revision { ino: *ino, version: inode.version } == expected)
        }
        (Expect::Directory(Revision { ino, version }), _) => {
            let involved =
                ino == switch.parent || matches!(switch.source, Source::Entry { parent, .. } if parent == ino);
            involved && tx.any_directory(ino)?.version == version
        }
    };
    if holds { Ok(()) } else { Err(Refusal::Changed.into()) }
}

/// Detaches or creates the inode that gets the name. The caller stores it.
fn take_source(tx: &mut Tx<'_>, switch: &Switch, dir: &Inode, old: Option<&Entry>) -> Result<Option<Entry>, Fail> {
    let with = |(ino, mut inode): Entry, metadata: &FileMetadata| {
        inode.extend(|extension| extension.digest = metadata.digest);
        (ino, inode)
    };
    Ok(Some(match &switch.source {
        Source::Nothing => return Ok(None),
        Source::Entry { parent, name } => detach(tx, *parent, name, switch, old)?,
        Source::Unnamed { ino, metadata } => {
            let inode = tx.file(*ino)?;
            if inode.nlink > 0 || !tx.is_linkable_orphan(*ino)? {
                return Err(Refusal::NoEntry.into());
            }
            tx.end_orphan(*ino, &inode);
            with((*ino, Inode { nlink: 1, ..inode }), metadata)
        }
        Source::Inline { data, mode, metadata } => with(inline_file(tx, switch.parent, dir, *mode, data)?, metadata),
        Source::Symlink { target } => {
            symlink::check_target(target)?;
            symlink::new_symlink(tx, switch.parent, dir, target)?
        }
    }))
}

/// Removes the name of the entry that is moved.
fn detach(tx: &mut Tx<'_>, parent: Ino, name: &Name, switch: &Switch, old: Option<&Entry>) -> Result<Entry, Fail> {
    let dir = changeable(tx, parent, name)?;
    let (ino, inode) = tx.entry(parent, &dir, name)?;
    access::may_remove(tx.cred, &dir, &inode)?;
    let flags = inode.flags();
    match (inode.kind, old) {
        _ if flags.holds_ledger() => return Err(Refusal::Sealed.into()),
        (_, Some((other, _))) if *other == ino => {
            return Err(Refusal::Invalid { why: "both names lead to the same file".into() }.into());
        }
        (Kind::Directory, Some((other, _))) => return Err(Refusal::NotDirectory { ino: *other }.into()),
        (Kind::Directory, None) if tx.is_ancestor(ino, switch.parent)? => return Err(Refusal::Loop { ino }.into()),
        // As in a rename, a new `..` needs write permission, which nobody has on a sealed directory.
        (Kind::Directory, None) if parent != switch.parent && !flags.has(Flags::SEALED) => {
            access::may(tx.cred, &inode, WRITE)?;
        }
        (Kind::Directory, None) => {}
        _ if flags.has(Flags::SEALED) => return Err(Refusal::Sealed.into()),
        _ => {}
    }
    tx.remove_name(parent, name, Dirent::Inode { ino, kind: inode.kind })?;
    if dir.flags().has(Flags::LEDGER) {
        tx.unlimited = !records::named_inode(&tx.out, tx.volume, switch.parent)?.flags().has(Flags::LEDGER);
        ledger::append(tx, parent, Some(Change { name, old: Some((ino, &inode)), new: None }), &switch.note)?;
    }
    Ok((ino, inode))
}

/// Allocates a file with this content. The caller stores the inode and names it.
pub(super) fn inline_file(tx: &mut Tx<'_>, parent: Ino, dir: &Inode, mode: u16, data: &Bytes) -> Result<Entry, Fail> {
    Refusal::check_size("the inline content", data.len() as u64, MAX_INLINE.into())?;
    let (ino, mut inode) = tx.new_inode(parent, dir, Kind::File, mode)?;
    if !data.is_empty() {
        let extent = Extent { offset: 0, len: data.len() as u32, body: ExtentBody::Inline(data.clone()) };
        // An empty file has no extents to trim, so this cannot stop halfway.
        map::insert(tx, ino, &mut inode, &extent)?;
        inode.size = data.len() as u64;
    }
    Ok((ino, inode))
}
