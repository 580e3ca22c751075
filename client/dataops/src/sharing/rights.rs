//! Computes an inode's new ACLs, without I/O.

use weft_client::{Attr, Flags, Kind};
use weft_core::access::principal::NOBODY;
use weft_core::access::{Acl, EXECUTE, READ, SGID, WRITE, Who};

use super::Access;

/// The ACLs of an inode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Acls {
    pub(super) access: Acl,
    /// `None` also for a sealed directory, in which nothing is created.
    pub(super) default: Option<Acl>,
}

impl Acls {
    pub(super) fn of(attr: &Attr) -> Acls {
        let access = attr.acl.clone().unwrap_or_else(|| Acl::from_mode(attr.mode));
        let default = if is_sealed(attr) { None } else { attr.default_acl.clone() };
        Acls { access, default }
    }

    /// `tree_owner` keeps access to the files that a writer creates.
    pub(super) fn grant(mut self, attr: &Attr, who: Who, access: Access, tree_owner: u32) -> Acls {
        let wanted = wanted(attr, access);
        let others = (attr.mode & 7) as u8;
        // An entry hides the rights of others, and a share must take none of them away.
        let is_settled = match self.access.effective(who) {
            Some(has) if is_sealed(attr) => has & wanted == wanted,
            Some(has) => has == wanted | others,
            None => is_open_to_all(attr, access) && (is_sealed(attr) || others != wanted),
        };
        if !is_settled {
            self.access = self.access.with_entry(who, Some(wanted | others));
        }
        if attr.kind != Kind::Directory || is_sealed(attr) {
            return self;
        }

        let mut default = self.default.unwrap_or_else(|| first_default(attr));
        if default.effective(who) != Some(wanted) {
            // In a team's tree the owner writes as a member, and an entry of its own would outlast that.
            let is_teams = default.groups().any(|gid| default.effective(Who::Group(gid)).unwrap_or(0) & WRITE != 0);
            default = default.with_entry(who, Some(wanted));
            if access == Access::Write && !is_teams && ![0, NOBODY].contains(&tree_owner) {
                default = default.with_entry(Who::User(tree_owner), Some(wanted));
            }
        }
        Acls { access: self.access, default: Some(default) }
    }

    pub(super) fn remove(mut self, who: Who) -> Acls {
        // A reader of a directory that everyone may write to has only a default entry, and now needs its own.
        if who == Who::Others
            && self.access.effective(who).is_some_and(|rights| rights & WRITE != 0)
            && let Some(default) = &self.default
        {
            for reader in named(default) {
                if self.access.effective(reader).is_none() {
                    self.access = self.access.with_entry(reader, default.effective(reader));
                }
            }
        }

        self.map(|acl| match who {
            Who::Others => acl.with_entry(Who::Others, Some(0)).with_entry(Who::OwningGroup, Some(0)),
            _ if acl.effective(who).is_some() => acl.with_entry(who, None),
            _ => acl,
        })
    }

    /// The access that remains if the inode is reached only through the directory `gate`.
    pub(super) fn behind(mut self, attr: &Attr, gate: &Attr) -> Acls {
        let outer = Acls::of(gate).access;
        for barred in outer.users().map(Who::User).filter(|who| outer.effective(*who) == Some(0)) {
            self.access = self.access.with_entry(barred, Some(0));
        }
        if is_open_to_all(gate, Access::Read) {
            return self;
        }

        let passing = |who: Who| {
            let own = outer.effective(who).unwrap_or(0);
            match who {
                Who::User(uid) if uid == gate.uid => READ | EXECUTE,
                Who::Group(gid) if gid == gate.gid => own | outer.effective(Who::OwningGroup).unwrap_or(0),
                _ => own,
            }
        };
        let is_admitted = |who: Who, rights: u8| rights & (READ | EXECUTE) & !passing(who) == 0;

        let inner = self.access.clone();
        let groups = inner.groups().map(Who::Group).chain([Who::OwningGroup, Who::Others]);
        let common = groups.filter_map(|who| inner.effective(who)).fold(0, |all, rights| all | rights);
        for who in named(&inner) {
            let rights = inner.effective(who).unwrap_or(0);
            if !is_admitted(who, rights) {
                // A user's entry may be what keeps it from the rights of its groups.
                let is_limit = matches!(who, Who::User(_)) && common & !rights != 0;
                self.access = self.access.with_entry(who, is_limit.then_some(0));
            }
        }
        if !is_admitted(Who::Group(attr.gid), inner.effective(Who::OwningGroup).unwrap_or(0)) {
            self.access = self.access.with_entry(Who::OwningGroup, Some(0));
        }

        // Those who pass keep the rights that they had as others.
        let others = inner.effective(Who::Others).unwrap_or(0);
        if !is_admitted(Who::Others, others) {
            for who in named(&outer).chain([Who::User(gate.uid), Who::Group(gate.gid)]) {
                if who != Who::User(attr.uid) && is_admitted(who, others) && inner.effective(who).is_none() {
                    self.access = self.access.with_entry(who, Some(others));
                }
            }
            self.access = self.access.with_entry(Who::Others, Some(0));
        }
        self
    }

    /// Adds the rights of one entry to another, and removes the first.
    pub(super) fn transfer(self, from: Who, to: Who) -> Acls {
        self.map(|acl| {
            let Some(rights) = acl.effective(from) else { return acl };
            let both = rights | acl.effective(to).unwrap_or(0);
            acl.with_entry(from, None).with_entry(to, Some(both))
        })
    }

    pub(super) fn map(self, change: impl Fn(Acl) -> Acl) -> Acls {
        Acls { access: change(self.access), default: self.default.map(change) }
    }
}

fn named(acl: &Acl) -> impl Iterator<Item = Who> {
    acl.users().map(Who::User).chain(acl.groups().map(Who::Group))
}

pub(super) fn is_sealed(attr: &Attr) -> bool {
    attr.flags().has(Flags::SEALED)
}

/// Whether the mode masks all entries of its ACL.
pub(super) fn is_private(attr: &Attr) -> bool {
    attr.acl.is_some() && attr.mode & 0o077 == 0
}

/// Whether users without an entry have this access.
pub(super) fn is_open_to_all(attr: &Attr, access: Access) -> bool {
    let wanted = wanted(attr, access);
    let acl = Acls::of(attr).access;
    [Who::OwningGroup, Who::Others].into_iter().all(|who| acl.effective(who).unwrap_or(0) & wanted == wanted)
}

/// A file is writable or executable only if it is so for its owner.
fn wanted(attr: &Attr, access: Access) -> u8 {
    let write = if access == Access::Write && !is_sealed(attr) { WRITE } else { 0 };
    let limit = if attr.kind == Kind::Directory { 7 } else { (attr.mode >> 6) as u8 };
    READ | ((write | EXECUTE) & limit)
}

/// A default ACL takes the place of the umask, so it must not pass on that everyone may write to the directory. Without
/// set-group-id, a new file has its creator's group, which gets no more than others do.
fn first_default(dir: &Attr) -> Acl {
    let others = dir.mode & 0o5;
    let owning = u16::from(Acls::of(dir).access.effective(Who::OwningGroup).unwrap_or(0));
    let group = if dir.mode & SGID != 0 { owning } else { owning & others };
    Acl::from_mode(0o700 | (group << 3) | others)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use weft_client::{Cred, Ino, Timestamp, VolumeId};
    use weft_core::access::verdict;

    use super::*;

    fn directory(uid: u32, gid: u32, acl: Acl) -> Attr {
        let time = Timestamp::default();
        Attr {
            volume: VolumeId(1),
            ino: Ino(2),
            kind: Kind::Directory,
            mode: acl.mode(),
            uid,
            gid,
            nlink: 2,
            size: 0,
            allocated: 0,
            rdev: 0,
            atime: time,
            mtime: time,
            ctime: time,
            btime: time,
            generation: 0,
            version: 0,
            parent: Ino::ROOT,
            acl: Some(acl),
            default_acl: None,
            xattr_list: 0,
            extension: None,
        }
    }

    fn any_directory() -> impl Strategy<Value = Attr> {
        let who = prop_oneof![(1..4_u32).prop_map(Who::User), (1..4_u32).prop_map(Who::Group)];
        let entries = prop::collection::vec((who, prop::sample::select(vec![1, 5, 7])), 0..3);
        (1..4_u32, 1..4_u32, prop::sample::select(vec![0o700, 0o750, 0o755, 0o770]), entries).prop_map(
            |(uid, gid, mode, entries)| {
                let add = |acl: Acl, (who, rights)| acl.with_entry(who, Some(rights));
                directory(uid, gid, entries.into_iter().fold(Acl::from_mode(mode), add))
            },
        )
    }

    proptest! {
        #[test]
        fn behind_a_gate_only_the_owner_enters_without_passing_it(inner in any_directory(), gate in any_directory()) {
            let after = directory(inner.uid, inner.gid, Acls::of(&inner).behind(&inner, &gate).access);
            for (uid, gid) in (1..5).flat_map(|uid| (1..5).map(move |gid| (uid, gid))) {
                let may = |dir: &Attr, mask| verdict(&Cred { uid, gid, ..Cred::default() }, dir.into(), mask).is_allowed();
                prop_assert!(!may(&after, EXECUTE) || uid == inner.uid || may(&gate, EXECUTE));
                prop_assert!(!may(&after, WRITE) || may(&inner, WRITE));
            }
            prop_assert_eq!(Acls::of(&gate).behind(&gate, &gate), Acls::of(&gate));
        }
    }
}
