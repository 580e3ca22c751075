//! In a *team's volume*, shares bound all other rights. Its root is closed to others, and shared with a group for writing.
//!
//! A former member still owns files there, and a copy may have a mode that admits everyone. Neither may count for a
//! caller who enters as a reader, or through a passage to one shared directory. The leader checks this before it answers
//! or proposes, as it does policies.

use super::group_gids::GROUP_GIDS;
use super::guard::{seen, split};
use super::{EXECUTE, Object, READ, STICKY, WRITE, Who, in_group};
use crate::entry::Cred;
use crate::ids::{Epoch, Ino, VolumeId};
use crate::namespace::fail::Fail;
use crate::namespace::op::Op;
use crate::namespace::query::Query;
use crate::namespace::records;
use crate::namespace::switch::{Source, Switch};
use crate::refusal::Refusal;
use crate::view::{View, ViewError};

/// The directory beside the experiments that has their names. A guest of one experiment needs a passage there.
pub const EXPERIMENT_NAMES: &str = "by-name";

const ALL: u8 = READ | WRITE | EXECUTE;
const PUBLIC: u16 = STICKY | WRITE as u16;
/// Bounds a walk to the root.
const MAX_DEPTH: usize = 4096;

type Decided = Result<Result<(), Refusal>, ViewError>;

/// Whether this root is that of a team's volume.
pub fn is_team_root(root: Object<'_>) -> bool {
    let Some(acl) = root.acl.filter(|_| root.mode & 0o007 == 0) else { return false };
    acl.groups().any(|gid| GROUP_GIDS.contains(&gid) && acl.effective(Who::Group(gid)).unwrap_or(0) & WRITE != 0)
}

/// The most that file permissions give a caller on the first of `chain`, which goes on with its ancestors to the root.
pub fn limit(cred: &Cred, chain: &[Object<'_>]) -> u8 {
    let Some(&root) = chain.last() else { return ALL };
    if !is_team_root(root) || [0, root.uid].contains(&cred.uid) {
        return ALL;
    }

    let owning = root.acl.filter(|_| in_group(cred, root.gid)).and_then(|acl| acl.effective(Who::OwningGroup));
    let shared = chain.iter().fold(owning.unwrap_or(0), |all, object| all | named_rights(cred, *object));

    // Readers register as dependents in such a directory, and S3 keeps its uploads in one.
    let is_public = chain.windows(2).any(|step| step[0].mode & PUBLIC == PUBLIC && named_rights(cred, step[1]) != 0);
    match shared {
        _ if shared & WRITE != 0 || is_public => ALL,
        _ if shared & READ != 0 => READ | EXECUTE,
        passage => passage,
    }
}

/// Decides a query.
///
/// # Errors
/// The store failed.
pub fn check_query(view: &dyn View, volume: VolumeId, cred: &Cred, query: &Query) -> Decided {
    let (epoch, query) = match query {
        Query::At { epoch, query } => (Some(*epoch), &**query),
        query => (None, query),
    };
    let (ino, mask) = match *query {
        Query::Readdir { dir, .. } | Query::Contents { dir, .. } => (dir, READ),
        Query::GetXattr { ino, ref name } if name.as_bytes().starts_with(b"user.") => (ino, READ),
        Query::Open { ino, read, write } => (ino, u8::from(read) * READ + u8::from(write) * WRITE),
        Query::Access { ino, mask } => (ino, mask),
        _ => return Ok(Ok(())),
    };
    split(check(view, volume, epoch, cred, ino, mask))
}

/// Decides a mutation. A request for several leases loses the directories on which the caller may have none. Locks and
/// aliases have their own checks, since readers take part in both.
///
/// # Errors
/// The store failed.
pub fn check_op(view: &dyn View, volume: VolumeId, cred: &Cred, op: &mut Op) -> Decided {
    let check = |ino: Ino, mask| check(view, volume, None, cred, ino, mask);
    match op {
        Op::Share { dirs } => dirs.retain(|dir| check(*dir, READ).is_ok()),
        Op::LeaseForRemoval { dirs } => dirs.retain(|dir| check(*dir, WRITE).is_ok()),
        Op::Lease { dir, .. } | Op::Reserve { dir, .. } | Op::Tmpfile { parent: dir, .. } => {
            return split(check(*dir, WRITE));
        }
        Op::Lock { .. } => return Ok(Ok(())),
        Op::Switch(switch) if moves_alias(switch) => return Ok(Ok(())),
        _ => {}
    }

    let footprint = op.footprint();
    let switched = op.switches().iter().map(|switch| switch.parent);
    split(footprint.dirs().chain(footprint.inode()).chain(switched).try_for_each(|ino| check(ino, WRITE)))
}

/// Whether a switch sets or removes an alias that may be protected.
fn moves_alias(switch: &Switch) -> bool {
    let name = switch.name.as_bytes();
    name.starts_with(b"@") && name != b"@latest" && matches!(switch.source, Source::Symlink { .. } | Source::Nothing)
}

/// Whether the shares let the caller change an inode.
///
/// # Errors
/// The store failed.
pub fn allows_writing(view: &dyn View, volume: VolumeId, cred: &Cred, ino: Ino) -> Result<bool, ViewError> {
    Ok(split(check(view, volume, None, cred, ino, WRITE))?.is_ok())
}

fn check(
    view: &dyn View,
    volume: VolumeId,
    epoch: Option<Epoch>,
    cred: &Cred,
    mut ino: Ino,
    mask: u8,
) -> Result<(), Fail> {
    if cred.uid == 0 {
        return Ok(());
    }

    // The request itself reports a missing volume, snapshot or inode.
    let Ok(layers) = split(seen(view, volume, epoch))? else { return Ok(()) };
    let Some(root) = records::inode_if(&layers, volume, Ino::ROOT)? else { return Ok(()) };
    if limit(cred, &[(&root).into()]) & mask == mask {
        return Ok(());
    }

    let mut inodes = Vec::new();
    while ino != Ino::ROOT && inodes.len() < MAX_DEPTH {
        match records::inode_if(&layers, volume, ino)? {
            Some(inode) if inode.nlink > 0 => {
                ino = inode.parent;
                inodes.push(inode);
            }
            // An unlinked file stays open.
            _ if inodes.is_empty() => return Ok(()),
            _ => break,
        }
    }

    let chain: Vec<Object<'_>> = inodes.iter().chain([&root]).map(Object::from).collect();
    if limit(cred, &chain) & mask == mask { Ok(()) } else { Err(Refusal::Denied.into()) }
}

/// The mask does not count, since an owner sets it with `chmod`.
fn named_rights(cred: &Cred, object: Object<'_>) -> u8 {
    let Some(acl) = object.acl else { return 0 };
    let groups = acl.groups().filter(|gid| in_group(cred, *gid)).map(Who::Group);
    groups.chain([Who::User(cred.uid)]).filter_map(|who| acl.rights(who)).fold(0, |all, rights| all | rights)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::Acl;
    use crate::namespace::inode::Kind;

    const TEAM: u32 = GROUP_GIDS.start;
    const READERS: u32 = TEAM + 1;
    const GUESTS: u32 = TEAM + 2;

    /// For the owner of all but the root.
    fn limit_of(gid: u32, below: &[&Acl], root: &Acl) -> u8 {
        let owned = below.iter().map(|acl| (9, *acl)).chain([(0, root)]);
        let chain: Vec<_> = owned
            .map(|(uid, acl)| Object { kind: Kind::Directory, mode: acl.mode(), uid, gid: uid, acl: Some(acl) })
            .collect();
        limit(&Cred { uid: 9, gid: 9, gids: vec![gid], ..Cred::default() }, &chain)
    }

    #[test]
    fn a_public_directory_counts_only_where_a_share_leads_to_it() {
        let closed = Acl::from_mode(0o700).with_entry(Who::Group(TEAM), Some(ALL));
        let passage = closed.clone().with_entry(Who::Group(GUESTS), Some(EXECUTE));
        let dir = |uid, mode, acl| Object { kind: Kind::Directory, mode, uid, gid: uid, acl };
        let [public, own, root] = [dir(9, 0o1777, None), dir(9, 0o770, Some(&closed)), dir(0, 0o770, Some(&passage))];

        let guest = Cred { uid: 9, gid: 9, gids: vec![GUESTS], ..Cred::default() };
        assert_eq!(limit(&guest, &[public, root]), ALL);
        assert_eq!(limit(&guest, &[public, own, root]), EXECUTE);
    }

    #[test]
    fn neither_ownership_nor_a_mode_gives_more_than_the_shares_on_the_way() {
        let entry = |acl: &Acl, gid, rights| acl.clone().with_entry(Who::Group(gid), Some(rights));
        let inherited = entry(&entry(&Acl::from_mode(0o700), TEAM, ALL), READERS, READ | EXECUTE);
        let root = entry(&inherited, GUESTS, EXECUTE);
        let copied = Acl::from_mode(0o775);

        assert_eq!(limit_of(TEAM, &[&copied], &root), ALL);
        assert_eq!(limit_of(READERS, &[&inherited], &root), READ | EXECUTE);
        assert_eq!(limit_of(GUESTS, &[&copied], &root), EXECUTE);
        assert_eq!(limit_of(GUESTS, &[&copied, &entry(&inherited, GUESTS, ALL)], &root), ALL);

        assert_eq!(limit_of(READERS, &[&inherited, &Acl::from_mode(0o777)], &root), READ | EXECUTE);

        assert_eq!(limit_of(GUESTS, &[&copied], &root.with_mode(0o775)), ALL);
    }
}
