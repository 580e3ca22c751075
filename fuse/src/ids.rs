//! Id mapping for a credential from `weft login`, whose uid and gid are not those of the local user.
//!
//! The kernel checks permissions against the owners that the mount reports, so the person's files must appear as the
//! local user's. Each pair of ids is swapped, which keeps another person's files from appearing so too.

use bytes::Bytes;
use weft_client::Client;
use weft_core::access::principal::NOBODY;
use weft_core::entry::Cred;
use weft_core::namespace::inode::Attr;

const ACL_NAMES: [&[u8]; 2] = [b"system.posix_acl_access", b"system.posix_acl_default"];
const ACL_HEADER_BYTES: usize = 4;
/// The tags of ACL entries that name a user and a group.
const ACL_USER: u16 = 2;
const ACL_GROUP: u16 = 8;

/// The ids of the user that mounted, and those of the credential.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IdMap {
    uid: Pair,
    gid: Pair,
}

#[derive(Clone, Copy, Debug)]
struct Pair {
    local: u32,
    cluster: u32,
}

impl Pair {
    fn outward(self, id: u32) -> u32 {
        match id {
            id if id == self.cluster => self.local,
            // The kernel checks no permissions for root, so root's files can stay root's.
            id if id == self.local && id != 0 => self.cluster,
            id => id,
        }
    }

    fn inward(self, id: u32) -> u32 {
        if id == self.local { self.cluster } else { self.outward(id) }
    }
}

impl IdMap {
    /// `None` for any other credential, whose ids are passed on as they are.
    pub(crate) fn of(client: &Client) -> Option<IdMap> {
        let (uid, gid) = client.federated_ids()?;
        Some(IdMap {
            uid: Pair { local: rustix::process::geteuid().as_raw(), cluster: uid },
            gid: Pair { local: rustix::process::getegid().as_raw(), cluster: gid },
        })
    }

    /// The cluster takes any uid for the person, so the machine's other users must come as `nobody`.
    pub(crate) fn cred(self, cred: Cred) -> Cred {
        match cred.uid == self.uid.local {
            true => Cred { uid: self.uid.cluster, gid: self.gid.cluster, gids: Vec::new(), ..cred },
            false => Cred { uid: NOBODY, gid: NOBODY, gids: Vec::new(), ..cred },
        }
    }

    /// Attributes as the kernel gets them.
    pub(crate) fn show(self, attr: Attr) -> Attr {
        Attr { uid: self.uid.outward(attr.uid), gid: self.gid.outward(attr.gid), ..attr }
    }

    /// The owner that a `chown` means.
    pub(crate) fn owner(self, uid: Option<u32>, gid: Option<u32>) -> (Option<u32>, Option<u32>) {
        (uid.map(|uid| self.uid.inward(uid)), gid.map(|gid| self.gid.inward(gid)))
    }

    /// An extended attribute as the kernel gets it.
    pub(crate) fn show_xattr(self, name: &[u8], value: Bytes) -> Bytes {
        self.map_acl(name, value, Pair::outward)
    }

    /// An extended attribute as the cluster gets it.
    pub(crate) fn store_xattr(self, name: &[u8], value: Bytes) -> Bytes {
        self.map_acl(name, value, Pair::inward)
    }

    fn map_acl(self, name: &[u8], value: Bytes, map: fn(Pair, u32) -> u32) -> Bytes {
        if !ACL_NAMES.contains(&name) || value.len() < ACL_HEADER_BYTES {
            return value;
        }

        let mut value = value.to_vec();
        for [low, high, _, _, id @ ..] in value[ACL_HEADER_BYTES..].as_chunks_mut::<8>().0 {
            let pair = match u16::from_le_bytes([*low, *high]) {
                ACL_USER => self.uid,
                ACL_GROUP => self.gid,
                _ => continue,
            };
            *id = map(pair, u32::from_le_bytes(*id)).to_le_bytes();
        }
        value.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAP: IdMap = IdMap { uid: Pair { local: 1000, cluster: 7000 }, gid: Pair { local: 100, cluster: 7000 } };

    #[test]
    fn only_the_persons_files_appear_as_the_local_users() {
        assert_eq!([7000, 1000, 5].map(|uid| MAP.uid.outward(uid)), [1000, 7000, 5]);
        assert_eq!([1000, 7000, 5].map(|uid| MAP.uid.inward(uid)), [7000, 1000, 5]);

        let root = Pair { local: 0, cluster: 7000 };
        assert_eq!([root.outward(7000), root.outward(0), root.inward(0)], [0, 0, 7000]);
    }

    #[test]
    fn other_local_users_are_nobody() {
        let uid = |uid| MAP.cred(Cred { uid, ..Cred::default() }).uid;
        assert_eq!([1000, 1001, 7000, 0].map(uid), [7000, NOBODY, NOBODY, NOBODY]);
    }

    #[test]
    fn the_named_entries_of_an_acl_are_mapped() {
        let acl = |uid: u32, gid: u32| {
            let entries = [(1u16, 1000), (ACL_USER, uid), (ACL_GROUP, gid)];
            let entries = entries.map(|(tag, id)| [&tag.to_le_bytes()[..], &[6, 0], &id.to_le_bytes()].concat());
            Bytes::from([vec![2, 0, 0, 0], entries.concat()].concat())
        };
        assert_eq!(MAP.store_xattr(ACL_NAMES[1], acl(1000, 100)), acl(7000, 7000));
        assert_eq!(MAP.show_xattr(ACL_NAMES[0], acl(7000, 7000)), acl(1000, 100));
        assert_eq!(MAP.show_xattr(b"user.note", acl(7000, 7000)), acl(7000, 7000));
    }
}
