//! The root of a mount of a volume other than the root volume. No junction leads to it, so it follows a rollback or a
//! promotion by itself.
//!
//! Its handle is [fenced](Volume::fenced). The first request for it after the swap therefore fails with `ESTALE`.
//! Before that reply the root moves to the new volume, and the kernel then repeats the path lookup.

use weft_client::site::ROOT_VOLUME;
use weft_client::{Cred, Resolved, Volume};

use super::State;
use crate::inodes::InodeRef;
use crate::request::NodeId;

/// The handle for the root of a mount of `volume`.
pub(super) fn handle(volume: Volume) -> Volume {
    if volume.info().name == ROOT_VOLUME { volume } else { volume.fenced() }
}

impl State {
    /// Moves the root to the volume that has replaced its own, if one has. If that lacks the directory, the root stays
    /// stale, like a directory that was removed.
    pub(super) async fn follow_root(&self) {
        let Some(root) = self.inodes.inode_ref(NodeId::ROOT).filter(|root| root.volume.is_replaced()) else { return };
        match self.find_new_root(root).await {
            Ok(new) => {
                let place = InodeRef { volume: new.volume.fenced(), ino: new.found.ino };
                self.inodes.replace_root(place, new.volume.view());
            }
            Err(error) => {
                tracing::warn!(%error, "cannot follow the mounted directory into the volume that replaced it")
            }
        }
    }

    async fn find_new_root(&self, root: InodeRef<Volume>) -> weft_client::Result<Resolved> {
        let cred = Cred::root();
        let found = match self.root_attr.get() {
            Some(attr) => attr.clone(),
            None => root.volume.unfenced().getattr(&cred, root.ino).await?,
        };

        let old = Resolved { volume: root.volume, found };
        old.follow(&cred).await
    }
}
