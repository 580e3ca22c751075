//! Extended attributes.

use bytes::{Bytes, BytesMut};
use weft_client::mount::{IDENTITY_XATTR, STRICT_XATTR, identity};
use weft_client::{SetAttr, XattrMode, XattrName};

use super::{AtimePolicy, FsResult, SYNC_XATTR, State};
use crate::CACHE_XATTR;
use crate::request::{Errno, NodeId, Process, Xattr};

const ACCESS_LIST: &[u8] = b"system.posix_acl_access";
const SGID: u16 = libc::S_ISGID as u16;

impl State {
    pub(super) async fn set_xattr(
        &self,
        process: Process,
        node: NodeId,
        name: Bytes,
        value: Bytes,
        flags: i32,
        kill_sgid: bool,
    ) -> FsResult<()> {
        let place = self.inode_ref(node)?;
        let mode = match flags {
            0 => XattrMode::Set,
            libc::XATTR_CREATE => XattrMode::Create,
            libc::XATTR_REPLACE => XattrMode::Replace,
            _ => return Err(Errno(libc::EINVAL)),
        };
        let cred = self.cred(process);
        // The servers do this for other users. They cannot know that root lacks CAP_FSETID.
        if cred.uid == 0 && name == ACCESS_LIST {
            let attr = place.volume.getattr(&cred, place.ino).await?;
            if attr.mode & SGID != 0 && (kill_sgid || !process.keeps_sgid(attr.gid)) {
                let set = SetAttr { mode: Some(attr.mode & !SGID), ..SetAttr::default() };
                self.made(node, &place.volume.setattr(&cred, place.ino, set).await?);
            }
        }
        let value = match self.ids {
            Some(ids) => ids.store_xattr(&name, value),
            None => value,
        };
        let result = place.volume.set_xattr(&cred, place.ino, parse(name)?, value, mode).await;
        self.inodes.changed(node);
        result?;
        Ok(())
    }

    pub(super) async fn get_xattr(&self, process: Process, node: NodeId, name: Bytes, size: u32) -> FsResult<Xattr> {
        if node == NodeId::ROOT && name == SYNC_XATTR {
            self.sync_for_unmount(process).await?;
            return sized(Bytes::new(), size);
        }
        if node == NodeId::ROOT
            && let Some(policy) = AtimePolicy::from_xattr(&name)
        {
            if !process.controls_mount() {
                return Err(Errno(libc::EPERM));
            }
            *self.atime_policy.lock() = policy;
            return sized(Bytes::new(), size);
        }

        let place = self.inode_ref(node)?;
        if name == CACHE_XATTR {
            let usage = place.volume.client().disk_cache_usage().ok_or(Errno(libc::ENODATA))?;
            return sized(format!("{} {}", usage.used_bytes, usage.limit_bytes).into(), size);
        }
        if name == IDENTITY_XATTR {
            return sized(identity(&place.volume, place.ino).into(), size);
        }
        if name == STRICT_XATTR {
            let mut governing = None;
            if place.volume.client().is_authenticated() {
                governing = Box::pin(place.volume.governing(&self.cred(process), &[place.ino])).await?.pop().flatten();
            }
            return sized(governing.unwrap_or_default().strict.pop().unwrap_or_default().into(), size);
        }
        let value = place.volume.get_xattr(&self.cred(process), place.ino, parse(name.clone())?).await?;
        let mut value = match self.ids {
            Some(ids) => ids.show_xattr(&name, value),
            None => value,
        };
        if name == ACCESS_LIST {
            value = Box::pin(self.with_group_rights(&place.volume, place.ino, value)).await?;
        }
        sized(value, size)
    }

    pub(super) async fn list_xattr(&self, process: Process, node: NodeId, size: u32) -> FsResult<Xattr> {
        let place = self.inode_ref(node)?;
        let names = place.volume.list_xattr(&self.cred(process), place.ino).await?;
        let mut list = BytesMut::with_capacity(names.iter().map(|name| name.len() + 1).sum());
        for name in names {
            list.extend_from_slice(&name);
            list.extend_from_slice(&[0]);
        }
        sized(list.freeze(), size)
    }

    pub(super) async fn remove_xattr(&self, process: Process, node: NodeId, name: Bytes) -> FsResult<()> {
        let place = self.inode_ref(node)?;
        let name = parse(name)?;
        place.volume.remove_xattr(&self.cred(process), place.ino, name).await?;
        self.inodes.changed(node);
        Ok(())
    }
}

fn parse(name: Bytes) -> FsResult<XattrName> {
    XattrName::parse(name).map_err(|refusal| Errno(refusal.errno()))
}

/// The reply for a buffer of `size` bytes: the length if `size` is zero, otherwise the value or `ERANGE`.
fn sized(bytes: Bytes, size: u32) -> FsResult<Xattr> {
    let len = bytes.len() as u32;
    match size {
        0 => Ok(Xattr::Len(len)),
        size if len <= size => Ok(Xattr::Bytes(bytes)),
        _ => Err(Errno(libc::ERANGE)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_is_returned_only_if_it_fits() {
        let value = Bytes::from_static(b"four");
        assert_eq!(sized(value.clone(), 0), Ok(Xattr::Len(4)));
        assert_eq!(sized(value.clone(), 4), Ok(Xattr::Bytes(value.clone())));
        assert_eq!(sized(value, 3), Err(Errno(libc::ERANGE)));
    }
}
