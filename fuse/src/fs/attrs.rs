//! GETATTR and SETATTR.

use std::time::Duration;

use tokio::time::Instant;
use weft_client::{Attr, Kind, SetAttr};

use super::set_id::cleared_mode;
use super::{FsResult, MAX_ATTEMPTS, State};
use crate::request::{Attributes, HandleId, NodeId, Process, SetAttributes};

impl State {
    pub(super) async fn getattr(
        &self,
        process: Process,
        node: NodeId,
        handle: Option<HandleId>,
    ) -> FsResult<Attributes> {
        let place = self.inode_ref(node)?;
        let cred = self.cred(process);
        let began = Instant::now();
        let _refresh = self.begin_refresh(node, None);
        let mut left = MAX_ATTEMPTS;
        loop {
            left -= 1;
            let asked = self.inodes.now();
            let at = Instant::now();
            let attr = place.volume.getattr(&cred, place.ino).await?;
            if node == NodeId::ROOT {
                self.root_attr.get_or_init(|| attr.clone());
            }

            let unchanged = self.inodes.unchanged_since(node, asked);
            if unchanged || left == 0 {
                // `stat` takes the size from the reply. Calls that name a handle, such as `read`, take it from the kernel.
                if let Some(kept) = self.inodes.kept_size(node, began)
                    && attr.kind == Kind::File
                    && handle.is_some()
                {
                    self.force_size(node, kept, &attr).await?;
                }
                self.reconcile(node, &attr).await;
                let ttl = if unchanged { self.attr_ttl(node, &place.volume, &attr, at) } else { Duration::ZERO };
                return Ok(self.attributes(&place, attr, ttl));
            }
        }
    }

    pub(super) async fn setattr(
        &self,
        process: Process,
        node: NodeId,
        set: SetAttributes,
        handle: Option<HandleId>,
        kill_suid: bool,
    ) -> FsResult<Attributes> {
        let place = self.inode_ref(node)?;
        let cred = self.cred(process);
        let SetAttributes { mode, uid, gid, size, atime, mtime, ctime } = set;
        let (uid, gid) = self.ids.map_or((uid, gid), |ids| ids.owner(uid, gid));
        let mut set = SetAttr { mode, uid, gid, atime, mtime, ctime };
        // Before Linux 5.11, a write clears set-id bits by a chmod in the writer's name. The write itself clears them
        // here.
        if mode.is_some_and(|mode| self.inodes.only_clears_set_id(node, cred.uid, mode)) {
            set.mode = None;
        }
        // A chown has the flag too, but then the servers clear the bits for every user.
        if kill_suid && size.is_some() && set.mode.is_none() {
            set.mode = cleared_mode(&place.volume, &cred, place.ino).await?;
        }

        let open = handle.and_then(|handle| self.handles.file(handle)).filter(|open| open.writable);
        if set.atime.is_some() {
            self.atimes.forget(place.volume.view(), place.ino).await;
        }
        let asked = Instant::now();
        let attr = match (size, open) {
            (Some(size), Some(open)) => open.file.truncate_with(&cred, size, set).await?,
            (Some(size), None) => place.volume.truncate(&cred, place.ino, size, set).await?,
            (None, _) => place.volume.setattr(&cred, place.ino, set).await?,
        };
        if size.is_some() {
            self.made(node, &attr);
        } else {
            // The data is unchanged, so its current version may be another mount's.
            self.inodes.changed(node);
            self.claim_own_changes(node);
        }
        self.reconcile_own_change(node, &attr).await;
        let ttl = self.attr_ttl(node, &place.volume, &attr, asked);
        Ok(self.attributes(&place, attr, ttl))
    }

    /// Records a mutation through this mount that left a file with these attributes.
    pub(super) fn made(&self, node: NodeId, attr: &Attr) {
        self.inodes.changed(node);
        self.claim_own_changes(node);
        self.inodes.own_changes(node, attr.version.saturating_sub(1), attr.version);
    }

    /// Marks the versions written through open handles, including background flushes, as already known to the kernel.
    pub(super) fn claim_own_changes(&self, node: NodeId) {
        if let Some(place) = self.inodes.inode_ref(node) {
            self.inodes.invalidate_after_losses(place.volume.client().write_loss_count());
        }
        if let Some(open) = self.handles.of_node(node) {
            let (version, ours_since) = open.file.versions();
            self.inodes.own_changes(node, ours_since, version);
        }
    }
}
