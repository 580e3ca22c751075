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

    /// Those that an inode would have if it had been created in `parent`, with the usual umask.
    pub(super) fn inherited(attr: &Attr, parent: &Attr) -> Acls {
        let is_directory = attr.kind == Kind::Directory;
        let mut template = parent.default_acl.clone().unwrap_or_else(|| Acl::from_mode(0o755));
        if attr.gid != parent.gid {
            let [group, others] = [Who::OwningGroup, Who::Others].map(|who| template.effective(who).unwrap_or(0));
            template = template.with_entry(Who::OwningGroup, Some(group & others));
        }

        let (mode, acl) = template.inherited(if is_directory { 0o777 } else { 0o666 });
        let has_default = is_directory && (parent.default_acl.is_some() || attr.default_acl.is_some());
        Acls { access: acl.unwrap_or_else(|| Acl::from_mode(mode)), default: has_default.then_some(template) }
    }

    /// `tree_owner` keeps access to the files that a writer creates.
    pub(super) fn grant(mut self, attr: &Attr, who: Who, access: Access, tree_owner: u32) -> Acls {
        let wanted = wanted(attr, access);
        let others = (attr.mode & 7) as u8;
        // An entry hides the rights of others, so it repeats them. Only a directory's default ACL tells a later closing
        // whether the right to write was theirs.
        let rights = wanted | if attr.kind == Kind::Directory { others } else { others & !WRITE };
        let is_settled = match self.access.effective(who) {
            Some(has) if is_sealed(attr) => has & wanted == wanted,
            Some(has) => has == rights,
            None => is_open_to_all(attr, access) && (is_sealed(attr) || others != wanted),
        };
        if !is_settled {
            self.access = self.access.with_entry(who, Some(rights));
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
        // A reader of a directory that everyone may write to has no entry there, or one that repeats that right.
        if who == Who::Others
            && self.access.effective(who).is_some_and(|rights| rights & WRITE != 0)
            && let Some(default) = &self.default
        {
            for reader in default.users().map(Who::User).chain(default.groups().map(Who::Group)) {
                let shared = default.effective(reader);
                if self.access.effective(reader).is_none_or(|has| has & !shared.unwrap_or(0) & WRITE != 0) {
                    self.access = self.access.with_entry(reader, shared);
                }
            }
        }

        self.map(|acl| match who {
            Who::Others => acl.with_entry(Who::Others, Some(0)).with_entry(Who::OwningGroup, Some(0)),
            _ if acl.effective(who).is_some() => acl.with_entry(who, None),
            _ => acl,
        })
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
