//! Finds the inodes that stand in for one that was deleted or moved: its restored copies, wherever they have moved, and its *namesakes*,
//! which had its path, or its name in its directory, when a share of theirs ended.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::access::guard::{Target, path_of, seen};
use crate::access::{READ, may, owns};
use crate::governance::hints::Birth;
use crate::ids::{Epoch, Ino, SpaceId, VolumeId};
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Dirent, Inode, Kind};
use crate::namespace::records;
use crate::namespace::tx::Tx;
use crate::refusal::Refusal;
use crate::view::{View, ViewError};
use crate::{codec, keys};

/// The most entries that one lookup by place reads.
const MAX_BUCKET: usize = 1024;

/// Applies [`Op::NoteRestored`](crate::namespace::op::Op::NoteRestored).
pub(crate) fn note_restored(tx: &mut Tx<'_>, ino: Ino, epoch: Epoch, original: Ino) -> Result<(), Fail> {
    let copy = tx.any_inode(ino)?;
    if !owns(tx.cred, copy.uid) {
        return Err(Refusal::NotPermitted.into());
    }

    let former = records::inode(&seen(tx.group, tx.volume, Some(epoch))?, tx.volume, original)?;
    let may_stand_in = match former.kind {
        Kind::Directory => {
            place(tx.group, tx.volume, None, ino, &copy)? == place(tx.group, tx.volume, Some(epoch), original, &former)?
        }
        // It may have had several places.
        _ => may(tx.cred, &former, READ).is_ok(),
    };
    if may_stand_in && copy.kind == former.kind {
        let first = first_of(&tx.out, tx.head.space, Birth { ino: original, time: former.btime })?;
        tx.out.put(keys::restored_original(tx.head.space, Birth { ino, time: copy.btime }), codec::encode(&first));
    }
    Ok(())
}

/// Lets [`copies`] find an inode that gets a record.
pub(super) fn index_copy(tx: &mut Tx<'_>, inode: Birth) -> Result<(), ViewError> {
    let first = first_of(&tx.out, tx.head.space, inode)?;
    if first == inode {
        return Ok(());
    }

    let key = keys::unshared_copies(tx.head.space, first);
    let mut copies: Vec<Birth> = records::get(&tx.out, &key)?.unwrap_or_default();
    if !copies.contains(&inode) {
        copies.push(inode);
        tx.out.put(key, codec::encode(&copies));
    }
    Ok(())
}

/// Lets [`namesakes`] find an inode that gets a record.
pub(super) fn index_namesake(tx: &mut Tx<'_>, ino: Ino, inode: &Inode, name: Name) -> Result<(), Fail> {
    let birth = Birth { ino, time: inode.btime };
    let entry = codec::encode(&(name, birth));
    for bucket in buckets(tx.group, tx.volume, None, ino, inode)? {
        tx.out.put(keys::unshared_entry(tx.head.space, bucket, birth), entry.clone());
    }
    Ok(())
}

/// The other inodes that restores have made of the same original, as far as they may have records, and that original.
pub(super) fn copies(view: &dyn View, space: SpaceId, inode: Birth) -> Result<Vec<Birth>, ViewError> {
    let first = first_of(view, space, inode)?;
    let copies: Option<Vec<Birth>> = records::get(view, &keys::unshared_copies(space, first))?;
    Ok(copies.into_iter().flatten().chain([first]).filter(|other| *other != inode).collect())
}

/// In doubt, all files of its directory count.
pub(super) fn namesakes(
    view: &dyn View,
    volume: VolumeId,
    epoch: Option<Epoch>,
    ino: Ino,
    inode: &Inode,
) -> Result<BTreeSet<Birth>, Fail> {
    let space = records::head(view, volume)?.space;
    let layers = seen(view, volume, epoch)?;
    let own = Some(Dirent::Inode { ino, kind: inode.kind });

    let mut found = BTreeSet::new();
    for bucket in buckets(view, volume, epoch, ino, inode)? {
        let mut entries: Vec<(Name, Birth)> = Vec::new();
        records::scan(view, keys::unshared_entries(space, bucket), |key, value| {
            entries.push(codec::decode(value).map_err(|err| records::damaged(key, &err))?);
            Ok(if entries.len() < MAX_BUCKET { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })?;

        for (name, birth) in &entries {
            if entries.len() == MAX_BUCKET || records::dirent(&layers, volume, inode.parent, name)? == own {
                found.insert(*birth);
            }
        }
    }
    Ok(found)
}

/// The first original of a restored inode, or else the inode itself.
pub(crate) fn first_of(view: &dyn View, space: SpaceId, inode: Birth) -> Result<Birth, ViewError> {
    Ok(records::get(view, &keys::restored_original(space, inode))?.unwrap_or(inode))
}

/// Hashes of an inode's place: from the volume's root, and from its directory, which may move.
fn buckets(view: &dyn View, volume: VolumeId, epoch: Option<Epoch>, ino: Ino, inode: &Inode) -> Result<Vec<u64>, Fail> {
    let path = place(view, volume, epoch, ino, inode)?;
    let mut buckets = vec![xxh3_64(path.as_bytes())];

    if let Some(parent) = records::inode_if(&seen(view, volume, epoch)?, volume, inode.parent)? {
        let first =
            first_of(view, records::head(view, volume)?.space, Birth { ino: inode.parent, time: parent.btime })?;
        let name = path.rsplit('/').next().unwrap_or_default();
        buckets.push(xxh3_64_with_seed(&codec::encode(&first), xxh3_64(name.as_bytes())));
    }
    Ok(buckets)
}

/// A directory's path in its volume or snapshot. No index has the names of files, so theirs is the parent's, with a slash.
pub(super) fn place(
    view: &dyn View,
    volume: VolumeId,
    epoch: Option<Epoch>,
    ino: Ino,
    inode: &Inode,
) -> Result<String, ViewError> {
    let path = |ino| path_of(view, volume, &Target { epoch, ino, name: None });
    let whole = if inode.kind == Kind::Directory { path(ino)? } else { path(inode.parent)? + "/" };
    Ok(whole.strip_prefix(&path(Ino::ROOT)?).unwrap_or(&whole).into())
}
