//! Creates volumes in their metadata group, and sets their quotas.

use crate::codec;
use crate::ids::{Epoch, Ino, SpaceId, VolumeId};
use crate::keys;
use crate::limits::STEP_RECORDS;
use crate::namespace::fail::Fail;
use crate::namespace::garbage;
use crate::namespace::inode::{Inode, Kind};
use crate::namespace::lease;
use crate::namespace::outcome::Outcome;
use crate::namespace::records;
use crate::namespace::tx::empty_inode;
use crate::record::Head;
use crate::refusal::Refusal;
use crate::site::identities;
use crate::time::Timestamp;
use crate::view::Overlay;

/// A command that creates a volume's header and root directory in its metadata group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AttachVolume {
    /// The volume.
    pub volume: VolumeId,
    /// Its space, which belongs to this group.
    pub space: SpaceId,
    /// Mode of the root directory.
    pub mode: u16,
    /// Owner of the root directory.
    pub uid: u32,
    /// Group of the root directory.
    pub gid: u32,
}

/// Creates the records. Idempotent: an existing volume is left unchanged, and a deleted one stays deleted.
pub(crate) fn attach(out: &mut Overlay<'_>, now: Timestamp, attach: &AttachVolume) -> Result<Outcome, Fail> {
    if records::get::<Head>(out, &keys::head(attach.volume))?.is_some() {
        return Ok(Outcome::Done);
    }
    if records::get::<Option<Head>>(out, &keys::dropped(attach.volume))?.is_some() {
        return Err(Refusal::NoVolume { what: attach.volume.to_string() }.into());
    }
    // A deleted space cannot be reused, because garbage collection may be deleting any of its chunks.
    if garbage::is_gone(out, attach.space)? {
        return Err(Refusal::NoVolume { what: format!("of space {}, which is gone", attach.space) }.into());
    }
    let head = Head {
        space: attach.space,
        epoch: Epoch(1),
        next_ino: Ino(Ino::ROOT.0 + 1),
        bytes: 0,
        inodes: 1,
        max_bytes: 0,
        max_inodes: 0,
        soft_bytes: 0,
        soft_inodes: 0,
        nameless: None,
        origin: None,
        shown: Epoch(0),
    };
    let root = Inode {
        mode: attach.mode & 0o7777,
        uid: attach.uid,
        gid: attach.gid,
        nlink: 2,
        parent: Ino::ROOT,
        ..empty_inode(Kind::Directory, now)
    };
    out.put(keys::inode(attach.volume, Ino::ROOT), codec::encode_born(head.epoch, &root));
    out.put(keys::head(attach.volume), codec::encode(&head));
    out.put(keys::space(attach.space), codec::encode(&true));
    Ok(Outcome::Done)
}

/// Skips a random number of inode numbers in each volume. A mount that outlives a restore then finds the files that
/// were lost missing, and does not take new files for them.
pub(crate) fn skip_inodes(out: &mut Overlay<'_>, volumes: &[VolumeId], random: u64) -> Result<Outcome, Fail> {
    Refusal::check_size("the list of volumes", volumes.len() as u64, STEP_RECORDS as u64)?;
    for volume in volumes {
        if let Some(head) = records::get::<Head>(out, &keys::head(*volume))? {
            let next_ino = Ino(identities::skipped(head.next_ino.0, Ino::MAX.0, random));
            out.put(keys::head(*volume), codec::encode(&Head { next_ino, ..head }));
        }
    }
    Ok(Outcome::Stepped { more: false })
}

/// Sets a volume's hard quotas. Write leases are recalled first, because their write-backs might not fit.
pub(crate) fn set_quota(
    out: &mut Overlay<'_>,
    volume: VolumeId,
    max_bytes: u64,
    max_inodes: u64,
) -> Result<Outcome, Fail> {
    let head = records::head(out, volume)?;
    if (max_bytes, max_inodes) != (0, 0)
        && let Some(dir) = lease::first_write_leased(out, volume)?
        && !keeps_leases(out, volume, &head, (max_bytes, max_inodes))?
    {
        return Err(Refusal::Leased { volume, dir }.into());
    }
    out.put(keys::head(volume), codec::encode(&Head { max_bytes, max_inodes, ..head }));
    Ok(Outcome::Done)
}

/// After a rollback, the kept volume gets a share of its tenant's quota. That must not revoke the leases that have
/// outlasted the fence, which their reservations still bound.
fn keeps_leases(out: &Overlay<'_>, volume: VolumeId, head: &Head, quota: (u64, u64)) -> Result<bool, Fail> {
    let replaces_quota = ![(0, 0), quota].contains(&(head.max_bytes, head.max_inodes));
    if replaces_quota || !super::fence::has_swapped_settings(out, volume)? {
        return Ok(false);
    }

    for held in lease::write_leases(out, Some(volume))? {
        if !lease::has_reservation(out, volume, held.dir)? && !lease::is_for_removal(out, volume, held.dir)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Sets a volume's soft quotas. Exceeding them is reported, but no operation fails.
pub(crate) fn set_soft_limits(
    out: &mut Overlay<'_>,
    volume: VolumeId,
    soft_bytes: u64,
    soft_inodes: u64,
) -> Result<Outcome, Fail> {
    let head = records::head(out, volume)?;
    out.put(keys::head(volume), codec::encode(&Head { soft_bytes, soft_inodes, ..head }));
    Ok(Outcome::Done)
}
