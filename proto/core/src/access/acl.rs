//! POSIX ACLs, as specified in acl(5) and evaluated by Linux.
//!
//! An inode has an *access ACL* only if its mode bits cannot express the same permissions; the group bits of its mode
//! then show the mask. A directory may also have a *default ACL*, which new inodes in it inherit.

use bytes::{BufMut, Bytes, BytesMut};

use super::group_gids::GROUP_GIDS;
use super::{EXECUTE, in_group};
use crate::entry::Cred;
use crate::limits::MAX_ACL;

/// The format version in the extended attribute's value.
const VERSION: u32 = 2;
/// The id of entries that have no qualifier (`ACL_UNDEFINED_ID`).
const UNDEFINED_ID: u32 = u32::MAX;

/// The tag and qualifier of an ACL entry. Variants are in the order in which entries are sorted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Who {
    /// The owner.
    Owner,
    /// A named user.
    User(u32),
    /// The owning group.
    OwningGroup,
    /// A named group.
    Group(u32),
    /// The upper bound on the permissions of named users, named groups and the owning group.
    Mask,
    /// All other users.
    Others,
}

/// A valid ACL: sorted, without duplicate [`Who`] entries, and with entries for the owner, the owning group and others.
/// It has a mask if it has a named user or group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acl(Vec<(Who, u8)>);

impl Acl {
    /// The minimal ACL of a mode.
    pub fn from_mode(mode: u16) -> Acl {
        Acl(vec![(Who::Owner, 0), (Who::OwningGroup, 0), (Who::Others, 0)]).with_mode(mode)
    }

    /// The permissions of an entry, less those that the mask withholds.
    pub fn effective(&self, who: Who) -> Option<u8> {
        let mask = if is_masked(who) { self.rights(Who::Mask).unwrap_or(7) } else { 7 };
        Some(self.rights(who)? & mask)
    }

    /// Sets an entry, or removes a named one, and recomputes the mask. Unlike with `setfacl`, the other entries keep
    /// their effective permissions.
    #[must_use]
    pub fn with_entry(self, who: Who, rights: Option<u8>) -> Acl {
        let others = self.0.iter().map(|entry| entry.0).filter(|other| *other != who);
        let mut acl = Acl(others.map(|other| (other, self.effective(other).unwrap_or(0))).collect());
        if rights.is_some() || !matches!(who, Who::User(_) | Who::Group(_)) {
            acl.0.push((who, rights.unwrap_or(0) & 7));
        }

        acl.0.retain(|entry| entry.0 != Who::Mask);
        if acl.has_named_entries() {
            let mask = acl.0.iter().filter(|entry| is_masked(entry.0)).fold(0, |mask, entry| mask | entry.1);
            acl.0.push((Who::Mask, mask));
        }
        acl.0.sort_unstable();
        acl
    }

    /// The uids that it names.
    pub fn users(&self) -> impl Iterator<Item = u32> {
        self.0.iter().filter_map(|(who, _)| if let Who::User(uid) = who { Some(*uid) } else { None })
    }

    /// The gids that it names.
    pub fn groups(&self) -> impl Iterator<Item = u32> {
        self.0.iter().filter_map(|(who, _)| if let Who::Group(gid) = who { Some(*gid) } else { None })
    }

    /// The mode for a copy that loses this ACL, and must admit no more users. The group bits of `mode` are the mask, and
    /// in the copy the named users and groups count as the owning group or as others.
    pub fn narrow_mode(&self, mode: u16) -> u16 {
        let rights = |who| u16::from(self.effective(who).unwrap_or(0));
        let users = self.users().fold(7, |least, uid| least & rights(Who::User(uid)));
        let groups = self.groups().fold(7, |least, gid| least & rights(Who::Group(gid)));

        let group = rights(Who::OwningGroup) & users;
        let others = mode & users & groups;
        (mode & !0o077) | (group << 3) | others
    }

    /// Parses the value of `system.posix_acl_access` or `_default`. Returns `None` if the ACL is invalid or has more
    /// than [`MAX_ACL`] entries. A value without entries means "no ACL"; the caller handles that case.
    pub fn parse(value: &[u8]) -> Option<Acl> {
        let (version, rest) = value.split_first_chunk::<4>()?;
        let (entries, left) = rest.as_chunks::<8>();
        if u32::from_le_bytes(*version) != VERSION || !left.is_empty() || entries.len() > MAX_ACL {
            return None;
        }
        let mut list = entries
            .iter()
            .map(|[t0, t1, r0, r1, id @ ..]| {
                let tag = u16::from_le_bytes([*t0, *t1]);
                let id = u32::from_le_bytes(*id);
                let rights = u8::try_from(u16::from_le_bytes([*r0, *r1])).ok().filter(|rights| *rights <= 7)?;
                Some((who(tag, id)?, rights))
            })
            .collect::<Option<Vec<_>>>()?;
        list.sort_unstable();
        let acl = Acl(list);
        acl.is_valid().then_some(acl)
    }

    /// Encodes the ACL as an extended attribute value.
    pub fn to_value(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(4 + 8 * self.0.len());
        out.put_u32_le(VERSION);
        for (who, rights) in &self.0 {
            let (tag, id) = tag(*who);
            out.put_u16_le(tag);
            out.put_u16_le(u16::from(*rights));
            out.put_u32_le(id);
        }
        out.freeze()
    }

    fn is_valid(&self) -> bool {
        let once = self.0.windows(2).all(|pair| pair[0].0 < pair[1].0);
        let base = [Who::Owner, Who::OwningGroup, Who::Others].iter().all(|who| self.rights(*who).is_some());
        once && base && (!self.has_named_entries() || self.rights(Who::Mask).is_some())
    }

    fn has_named_entries(&self) -> bool {
        self.0.iter().any(|(who, _)| matches!(who, Who::User(_) | Who::Group(_)))
    }

    pub(super) fn rights(&self, wanted: Who) -> Option<u8> {
        self.0.iter().find(|(who, _)| *who == wanted).map(|(_, rights)| *rights)
    }

    /// The permission bits of the corresponding mode. The group bits are the mask, if there is one.
    pub fn mode(&self) -> u16 {
        let of = |who| u16::from(self.rights(who).unwrap_or(0));
        let group = self.rights(Who::Mask).or(self.rights(Who::OwningGroup)).unwrap_or(0);
        of(Who::Owner) << 6 | u16::from(group) << 3 | of(Who::Others)
    }

    /// Whether this is a minimal ACL, which mode bits alone can express.
    pub fn is_mode(&self) -> bool {
        self.0.len() == 3
    }

    /// Applies a chmod: the owner, mask and others entries take the mode's bits. Without a mask, the owning group takes
    /// the group bits.
    pub fn with_mode(mut self, mode: u16) -> Acl {
        let group = if self.rights(Who::Mask).is_some() { Who::Mask } else { Who::OwningGroup };
        for (who, rights) in &mut self.0 {
            if *who == Who::Owner {
                *rights = (mode >> 6 & 7) as u8;
            } else if *who == group {
                *rights = (mode >> 3 & 7) as u8;
            } else if *who == Who::Others {
                *rights = (mode & 7) as u8;
            }
        }
        self
    }

    /// The mode and access ACL of an inode created with `mode` in a directory that has this default ACL. The ACL is
    /// `None` if the mode alone expresses it.
    pub fn inherited(&self, mode: u16) -> (u16, Option<Acl>) {
        let bits = mode & self.mode() & 0o777;
        let acl = self.clone().with_mode(bits);
        (mode & !0o777 | bits, (!acl.is_mode()).then_some(acl))
    }

    /// The permissions in `mask` that the ACL does not grant to the caller, who must not be the owner.
    pub(super) fn missing(&self, cred: &Cred, owning_group: u32, mask: u8) -> u8 {
        let max = self.rights(Who::Mask).unwrap_or(7);
        // A guest's passage must not hide the shares of a group that the user joins later.
        let has_share = || self.groups().any(|gid| GROUP_GIDS.contains(&gid) && in_group(cred, gid));
        if let Some(rights) = self.rights(Who::User(cred.uid))
            && !(rights == EXECUTE && has_share())
        {
            return mask & !(rights & max);
        }
        let mine = |who: &Who| match who {
            Who::OwningGroup => in_group(cred, owning_group),
            Who::Group(gid) => in_group(cred, *gid),
            _ => false,
        };
        let groups = self.0.iter().filter(|(who, _)| mine(who)).map(|(_, rights)| mask & !(rights & max));
        // A single group entry must grant all permissions. The others entry applies only if no group entry matches.
        groups.min_by_key(|missing| missing.count_ones()).unwrap_or(mask & !self.rights(Who::Others).unwrap_or(0))
    }
}

fn is_masked(who: Who) -> bool {
    matches!(who, Who::User(_) | Who::OwningGroup | Who::Group(_))
}

fn who(tag: u16, id: u32) -> Option<Who> {
    Some(match tag {
        0x01 => Who::Owner,
        0x02 if id != UNDEFINED_ID => Who::User(id),
        0x04 => Who::OwningGroup,
        0x08 if id != UNDEFINED_ID => Who::Group(id),
        0x10 => Who::Mask,
        0x20 => Who::Others,
        _ => return None,
    })
}

fn tag(who: Who) -> (u16, u32) {
    match who {
        Who::Owner => (0x01, UNDEFINED_ID),
        Who::User(id) => (0x02, id),
        Who::OwningGroup => (0x04, UNDEFINED_ID),
        Who::Group(id) => (0x08, id),
        Who::Mask => (0x10, UNDEFINED_ID),
        Who::Others => (0x20, UNDEFINED_ID),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(entries: &[(Who, u8)]) -> Acl {
        let value = Acl(entries.to_vec()).to_value();
        Acl::parse(&value).expect("a valid ACL")
    }

    #[test]
    fn a_copy_without_its_acl_admits_no_more_users() {
        let shared = Acl::from_mode(0o600).with_entry(Who::Group(7), Some(6));
        assert_eq!(shared.narrow_mode(0o660), 0o600);

        let excluding = Acl::from_mode(0o644).with_entry(Who::User(7), Some(0));
        assert_eq!(excluding.narrow_mode(0o644), 0o600);

        let open = Acl::from_mode(0o644).with_entry(Who::User(7), Some(6));
        assert_eq!(open.narrow_mode(0o664), 0o644);
    }

    fn cred(uid: u32, gid: u32) -> Cred {
        Cred { uid, gid, ..Cred::default() }
    }

    #[test]
    fn valid_acls_round_trip_and_invalid_ones_are_rejected() {
        let base = [(Who::Owner, 7), (Who::OwningGroup, 5), (Who::Others, 0)];
        let long = [(Who::Owner, 6), (Who::User(7), 6), (Who::OwningGroup, 4), (Who::Mask, 4), (Who::Others, 0)];
        for good in [&base[..], &long] {
            assert_eq!(list(good).0, good);
        }
        let bad: [&[(Who, u8)]; 4] = [
            &base[..2],
            &[(Who::Owner, 6), (Who::User(7), 6), (Who::OwningGroup, 4), (Who::Others, 0)],
            &[(Who::Owner, 6), (Who::Owner, 6), (Who::OwningGroup, 4), (Who::Others, 0)],
            &[(Who::Owner, 8), (Who::OwningGroup, 4), (Who::Others, 0)],
        ];
        for bad in bad {
            assert_eq!(Acl::parse(&Acl(bad.to_vec()).to_value()), None, "{bad:?}");
        }
        let value = list(&base).to_value();
        assert!((0..value.len()).all(|len| Acl::parse(&value[..len]).is_none()));
        let crowd: Vec<_> = (0..=MAX_ACL as u32).map(|uid| (Who::User(uid), 4)).collect();
        assert_eq!(Acl::parse(&Acl([&base[..], &[(Who::Mask, 7)], &crowd].concat()).to_value()), None);
    }

    #[test]
    fn mode_and_acl_stay_in_sync() {
        let acl = list(&[(Who::Owner, 6), (Who::User(7), 6), (Who::OwningGroup, 4), (Who::Mask, 5), (Who::Others, 1)]);
        assert_eq!(acl.mode(), 0o651);
        let changed = acl.with_mode(0o740);
        assert_eq!((changed.rights(Who::Mask), changed.rights(Who::OwningGroup)), (Some(4), Some(4)));
        assert_eq!(changed.mode(), 0o740);
        let base = list(&[(Who::Owner, 7), (Who::OwningGroup, 5), (Who::Others, 5)]);
        assert_eq!(base.inherited(0o2666), (0o2644, None), "a minimal ACL is dropped");
        assert_eq!(changed.inherited(0o666).0, 0o640);
        assert!(changed.inherited(0o666).1.is_some());
    }

    #[test]
    fn a_new_entry_does_not_unmask_the_others() {
        let private = Acl::from_mode(0o640).with_entry(Who::User(7), Some(6)).with_mode(0o600);
        let shared = private.with_entry(Who::Group(9), Some(6));
        assert!(shared.is_valid());

        let rights = [Who::User(7), Who::OwningGroup, Who::Group(9)].map(|who| shared.effective(who));
        assert_eq!(rights, [Some(0), Some(0), Some(6)]);
        assert_eq!(shared.with_entry(Who::Group(9), None).with_entry(Who::User(7), None), Acl::from_mode(0o600));
    }

    #[test]
    fn the_first_matching_entry_decides() {
        let acl = list(&[
            (Who::Owner, 7),
            (Who::User(7), 6),
            (Who::OwningGroup, 4),
            (Who::Group(20), 2),
            (Who::Mask, 6),
            (Who::Others, 7),
        ]);
        assert_eq!(acl.missing(&cred(7, 10), 10, 6), 0, "the named user entry takes precedence over groups");
        assert_eq!(acl.missing(&cred(7, 10), 10, 1), 1, "the mask limits the permissions");
        assert_eq!(acl.missing(&cred(8, 10), 10, 4), 0);
        assert_eq!(acl.missing(&cred(8, 20), 10, 2), 0);
        let both = Cred { gids: vec![20], ..cred(8, 10) };
        assert_eq!(acl.missing(&both, 10, 6).count_ones(), 1, "no single group grants both");
        assert_eq!(acl.missing(&cred(8, 20), 10, 1), 1, "the others entry does not apply to a group member");
        assert_eq!(acl.missing(&cred(9, 9), 10, 7), 0);
    }
}
