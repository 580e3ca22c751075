//! Clearing the set-id bits of a file whose data is changed by a caller without `CAP_FSETID`.
//!
//! `HANDLE_KILLPRIV_V2` leaves this to the mount. The servers do it for every user but root, whose capabilities they
//! cannot know. The kernel flags such a caller's writes and truncations, but not `fallocate` or `copy_file_range`.

use weft_client::{Cred, File, Ino, SetAttr, Volume};
use weft_core::access::{SGID, SUID};

use super::{FsResult, State};
use crate::request::{NodeId, Process};

const GROUP_EXECUTE: u16 = 0o010;

/// The mode that a truncation flagged with `kill_suid` must set, if the servers would leave set-id bits.
pub(super) async fn cleared_mode(volume: &Volume, cred: &Cred, ino: Ino) -> FsResult<Option<u16>> {
    if cred.uid != 0 {
        return Ok(None);
    }

    let mode = volume.getattr(cred, ino).await?.mode;
    // Without group execute, set-group-id grants nothing, and the protocol keeps it.
    let cleared = if mode & GROUP_EXECUTE == 0 { mode & !SUID } else { mode & !(SUID | SGID) };
    Ok((cleared != mode).then_some(cleared))
}

impl State {
    /// Precedes a change of data that the kernel does not flag.
    pub(super) async fn clear_set_id(&self, process: Process, node: NodeId, file: &File) -> FsResult<()> {
        if !process.is_root_without_fsetid() {
            return Ok(());
        }

        let cred = self.cred(process);
        if let Some(mode) = cleared_mode(file.volume(), &cred, file.ino()).await? {
            let set = SetAttr { mode: Some(mode), ..SetAttr::default() };
            file.volume().setattr(&cred, file.ino(), set).await?;
            self.inodes.changed(node);
        }
        Ok(())
    }

    /// Follows a change of data whose reply has no attributes, so that the kernel does not keep showing cleared bits.
    pub(super) fn refresh_set_id(&self, node: NodeId) {
        if self.inodes.sent_mode(node) & (SUID | SGID) != 0 {
            self.drop_attributes_now(node);
        }
    }
}
