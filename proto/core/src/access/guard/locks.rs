//! Who may hold a file's [reserved locks](crate::namespace::reserved_lock), in guarded spaces and others.
//!
//! A lock update speaks for all processes of a client, so it is judged by every uid and gid that its user may act as.

use super::{Judge, split};
use crate::access::group_gids::carried;
use crate::access::principal::{NOBODY, Principal};
use crate::access::{Acl, Object, WRITE, verdict};
use crate::entry::Cred;
use crate::governance::Right;
use crate::ids::Ino;
use crate::limits::MAX_INLINE;
use crate::namespace::flags::Flags;
use crate::namespace::inode::Inode;
use crate::view::ViewError;

/// How far a staged manifest is below its ledger.
const MAX_DEPTH_IN_LEDGER: usize = 3;

/// What a user's locks on one file count for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockRights {
    /// Whether the user may change the file, or what its lock guards: its directory, or its ledger.
    pub is_writer: bool,
    /// Writers wait for a delegation to be returned, so a reader gets none on what may be a lock file.
    pub may_delegate: bool,
}

impl LockRights {
    /// Those of a writer.
    pub const ALL: LockRights = LockRights { is_writer: true, may_delegate: true };
}

impl Judge<'_> {
    /// The caller's rights on a file. A missing file restricts nothing, since it cannot be locked.
    ///
    /// # Errors
    /// The store failed.
    pub fn lock_rights(&self, ino: Ino, is_root_squashed: bool) -> Result<LockRights, ViewError> {
        let Ok(place) = split(self.place(None, ino))? else { return Ok(LockRights::ALL) };
        let ledger = depth_in_ledger(&place.chain);

        let mut guarded = place.chain.iter().take(1 + ledger.unwrap_or(1));
        let is_permitted = guarded.any(|(_, inode)| could_write(self.subject.user, is_root_squashed, inode.into()));
        let is_shared = sole_ids(self.subject.user).is_none_or(|cred| place.is_within_shares(&cred, WRITE));
        let is_writer = is_permitted && is_shared && self.allows(&place, Right::Write);

        let may_be_lock_file = ledger.is_some() || place.inode().size < u64::from(MAX_INLINE);
        Ok(LockRights { is_writer, may_delegate: is_writer || !may_be_lock_file })
    }
}

/// The position of the ledger among a file's ancestors, if the file is in its history or its staging area.
fn depth_in_ledger(chain: &[(Ino, Inode)]) -> Option<usize> {
    let mut steps = chain.windows(2).take(MAX_DEPTH_IN_LEDGER);
    let below = steps.position(|step| step[1].1.flags().has(Flags::LEDGER) && !step[0].1.is_sealed_tree())?;
    Some(below + 1)
}

/// The ids of a user that has one uid, and no range of gids.
fn sole_ids(user: &Principal) -> Option<Cred> {
    let [(uid, last)] = user.uids.0[..] else { return None };
    if uid != last || user.gids.0.iter().any(|(first, last)| first < last) {
        return None;
    }

    let own = user.gids.0.iter().filter(|(first, last)| first == last).map(|(gid, _)| *gid);
    Some(Cred { uid, gid: NOBODY, gids: own.chain(carried(user)).collect(), ..Cred::default() })
}

/// Whether a user owns an inode, or may write to it, with any of the ids that it may act as.
fn could_write(user: &Principal, is_root_squashed: bool, object: Object<'_>) -> bool {
    let has_uid = |uid: &u32| *uid == NOBODY || (user.uids.contains(*uid) && (*uid != 0 || !is_root_squashed));
    let memberships = carried(user);
    let has_gid = |gid: &u32| *gid == NOBODY || user.gids.contains(*gid) || memberships.contains(gid);
    if has_uid(&0) || has_uid(&object.uid) {
        return true;
    }

    let named_users = object.acl.into_iter().flat_map(Acl::users).filter(has_uid);
    let groups = object.acl.into_iter().flat_map(Acl::groups).chain([object.gid]).filter(has_gid);
    // No inode has this id, so it matches no entry.
    let stranger = Cred { uid: u32::MAX, gid: u32::MAX, ..Cred::default() };

    let as_users = named_users.map(|uid| Cred { uid, ..stranger.clone() });
    let as_members = groups.map(|gid| Cred { gid, ..stranger.clone() });
    let mut creds = as_users.chain(as_members).chain([stranger.clone()]);
    creds.any(|cred| verdict(&cred, object, WRITE).is_allowed())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::{Who, group_gids};
    use crate::namespace::inode::Kind;

    fn user(uids: &str, gids: &str) -> Principal {
        Principal { uids: uids.parse().unwrap(), gids: gids.parse().unwrap(), ..Principal::default() }
    }

    fn dir(mode: u16, acl: Option<&Acl>) -> Object<'_> {
        Object { kind: Kind::Directory, mode, uid: 7, gid: 70, acl }
    }

    #[test]
    fn a_user_is_a_writer_if_any_of_its_ids_is() {
        assert!(!could_write(&user("8", "70"), false, dir(0o755, None)));
        assert!(!could_write(&user("8", "80"), false, dir(0o775, None)));
        assert!(could_write(&user("8", "60-80"), false, dir(0o775, None)));
        assert!(could_write(&user("8", "80"), false, dir(0o777, None)));
        assert!(could_write(&user("5-8", ""), false, dir(0o555, None)));

        assert!(could_write(&user("0", ""), false, dir(0o755, None)));
        assert!(!could_write(&user("0", ""), true, dir(0o755, None)));
    }

    #[test]
    fn a_member_of_a_shared_group_is_a_writer() {
        let member = Principal { groups: vec!["risk".into()], ..user("8", "8") };
        let member = group_gids::resolve(&Default::default(), &Default::default(), &member).unwrap();
        let acl = Acl::from_mode(0o700).with_entry(Who::Group(carried(&member)[0]), Some(7));

        assert!(could_write(&member, false, dir(0o770, Some(&acl))));
        assert!(!could_write(&user("8", "8"), false, dir(0o770, Some(&acl))));
    }

    #[test]
    fn named_users_and_groups_count() {
        // user::rwx, user:8:rwx, group::r-x, group:90:rwx, mask::rwx, other::r-x
        let entries: [(u16, u16, u32); 6] = [(1, 7, 0), (2, 7, 8), (4, 5, 0), (8, 7, 90), (16, 7, 0), (32, 5, 0)];
        let mut value = 2u32.to_le_bytes().to_vec();
        for (tag, rights, id) in entries {
            value.extend(tag.to_le_bytes());
            value.extend(rights.to_le_bytes());
            value.extend(id.to_le_bytes());
        }
        let acl = Acl::parse(&value).unwrap();

        let users = [user("8", ""), user("9", "90"), user("9", "70")];
        assert_eq!(users.map(|user| could_write(&user, false, dir(0o775, Some(&acl)))), [true, true, false]);
    }
}
