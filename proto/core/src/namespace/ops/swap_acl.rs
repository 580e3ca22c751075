//! Compare-and-swap of an ACL, with which a tree is shared.
//!
//! Beside the inode's owner, two kinds of users change its named entries, and pass on only rights that they have:
//! - the owner of a directory above it;
//! - a member of a group that may write to it or to a directory above it, but only passages and the entries of reading
//!   groups.

use bytes::Bytes;

use crate::access::group_gids::GROUP_GIDS;
use crate::access::principal::NOBODY;
use crate::access::{self, Acl, EXECUTE, READ, SGID, WRITE, Who};
use crate::entry::Cred;
use crate::ids::Ino;
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::namespace::flags::Flags;
use crate::namespace::inode::{Dirent, Inode, Kind};
use crate::namespace::outcome::Outcome;
use crate::namespace::records;
use crate::namespace::tx::Tx;
use crate::refusal::Refusal;

/// How many directories above an inode are examined.
const MAX_DEPTH: usize = 2048;

pub(super) fn swap(
    tx: &mut Tx<'_>,
    ino: Ino,
    entry: &Bytes,
    is_default: bool,
    old: &Bytes,
    new: &Bytes,
) -> Result<Outcome, Fail> {
    let before = tx.any_inode(ino)?;
    let is_possible = if is_default { before.kind == Kind::Directory } else { before.kind != Kind::Symlink };
    let Some(new) = Acl::parse(new).filter(|_| is_possible) else {
        return Err(Refusal::Invalid { why: "not an access list for this kind of file".into() }.into());
    };

    let present = match is_default {
        true => before.default_acl.clone(),
        false => Some(before.acl.clone().unwrap_or_else(|| Acl::from_mode(before.mode))),
    };
    if present != Acl::parse(old) {
        return Err(Refusal::Changed.into());
    }
    if is_sealed(&before) && (is_default || new.mode() & 0o707 != before.mode & 0o707 || is_history(tx, &before)?) {
        return Err(Refusal::Sealed.into());
    }

    let mut after = before.clone();
    if is_default {
        after.default_acl = Some(new.clone());
    } else {
        after.mode = (after.mode & !0o777) | new.mode();
        after.acl = (!new.is_mode()).then(|| new.clone());
    }
    if after.kind != Kind::Directory && tx.cred.uid != 0 && !access::in_group(tx.cred, after.gid) {
        after.mode &= !SGID;
    }

    if !access::owns(tx.cred, before.uid) {
        let old = present.ok_or(Refusal::NotPermitted)?;
        let gains = rights(tx.cred, &after) & !rights(tx.cred, &before) & (READ | WRITE) != 0;
        if gains || !is_in_parent(tx, ino, &before, entry)? || !may_share(tx, ino, &before, &old, &new)? {
            return Err(Refusal::NotPermitted.into());
        }
    }

    match is_default {
        true => access::ended_shares::record_default(tx, ino, entry, &before, &new)?,
        false => access::ended_shares::record(tx, ino, entry, &before, &new)?,
    }

    after.ctime = tx.now;
    tx.put_inode(ino, &after);
    Ok(Outcome::Done)
}

/// Whether a user other than the inode's owner may make this change.
fn may_share(tx: &Tx<'_>, ino: Ino, inode: &Inode, old: &Acl, new: &Acl) -> Result<bool, Fail> {
    let is_shared = inode.acl.is_some() || inode.default_acl.is_some() || is_sealed(inode);
    if !is_shared || tx.cred.uid == NOBODY {
        return Ok(false);
    }

    let own = rights(tx.cred, inode);
    // A reader can run a copy of a file.
    let limit = if inode.kind != Kind::Directory && own & READ != 0 { own | EXECUTE } else { own };
    // A volume's readers are its owner's choice.
    let members_limit = if ino == Ino::ROOT { EXECUTE } else { READ | EXECUTE };

    let mut expected = old.clone();
    let mut is_for_members = true;
    let users = old.users().chain(new.users()).map(Who::User);
    let named = users.chain(old.groups().chain(new.groups()).map(Who::Group));
    for who in named.filter(|who| old.effective(*who) != new.effective(*who)) {
        let had = old.effective(who).unwrap_or(0);
        let gets = new.effective(who).unwrap_or(0);
        if gets & !(had | limit) != 0 {
            return Ok(false);
        }

        // A user's entry without rights excludes that user, so members neither add nor remove one.
        let is_passage = [old, new].iter().all(|acl| matches!(acl.effective(who), None | Some(EXECUTE)));
        is_for_members &= (matches!(who, Who::Group(_)) || is_passage) && (had | gets) & !members_limit == 0;
        expected = expected.with_entry(who, new.effective(who));
    }
    if expected != *new {
        return Ok(false);
    }

    let mut at = ino;
    let mut node = inode.clone();
    for _ in 0..MAX_DEPTH {
        if node.uid == tx.cred.uid || (is_for_members && is_writing_member(tx.cred, &node)) {
            return Ok(true);
        }
        if at == Ino::ROOT {
            break;
        }

        at = node.parent;
        node = records::inode(&tx.out, tx.volume, at)?;
        if access::may(tx.cred, &node, EXECUTE).is_err() {
            break;
        }
    }
    Ok(false)
}

fn is_writing_member(cred: &Cred, inode: &Inode) -> bool {
    let Some(acl) = &inode.acl else { return false };
    let mut groups = cred.gids.iter().filter(|gid| GROUP_GIDS.contains(*gid));
    rights(cred, inode) & WRITE != 0 && groups.any(|gid| acl.effective(Who::Group(*gid)).unwrap_or(0) & WRITE != 0)
}

/// A file's `parent` is only a hint, which any user changes with a hard link.
fn is_in_parent(tx: &Tx<'_>, ino: Ino, inode: &Inode, entry: &Bytes) -> Result<bool, Fail> {
    if inode.kind == Kind::Directory || is_sealed(inode) {
        return Ok(true);
    }

    let found = records::dirent(&tx.out, tx.volume, inode.parent, &Name::parse(entry.clone())?)?;
    Ok(inode.nlink == 1 && matches!(found, Some(Dirent::Inode { ino: linked, .. }) if linked == ino))
}

/// Whether a sealed inode is part of a ledger's history, which the author of a record must not hide.
fn is_history(tx: &Tx<'_>, inode: &Inode) -> Result<bool, Fail> {
    let mut top = inode.clone();
    for _ in 0..MAX_DEPTH {
        let parent = records::inode(&tx.out, tx.volume, top.parent)?;
        if !is_sealed(&parent) {
            return Ok(parent.flags().has(Flags::LEDGER) && !top.is_sealed_tree());
        }
        top = parent;
    }
    Ok(true)
}

fn is_sealed(inode: &Inode) -> bool {
    inode.flags().has(Flags::SEALED)
}

fn rights(cred: &Cred, inode: &Inode) -> u8 {
    [READ, WRITE, EXECUTE].into_iter().filter(|right| access::may(cred, inode, *right).is_ok()).sum()
}
