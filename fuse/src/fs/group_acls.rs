//! Shows the kernel the rights that the credential's groups give to the user who mounted.
//!
//! No local process has the gids of those groups, so the kernel's own check would deny it. An ACL that names one
//! therefore appears with an entry for that user. The user's own files get none, so `setfacl` never stores it.

use bytes::Bytes;
use rustix::process::{getegid, geteuid};
use weft_client::{Ino, Volume};
use weft_core::access::group_gids::GROUP_GIDS;
use weft_core::access::{Acl, EXECUTE, Object, READ, WRITE, Who, verdict};

use super::{FsResult, State};
use crate::request::Process;

impl State {
    /// `shown` is an access ACL with local ids.
    pub(super) async fn with_group_rights(&self, volume: &Volume, ino: Ino, shown: Bytes) -> FsResult<Bytes> {
        let Some(acl) = Acl::parse(&shown) else { return Ok(shown) };
        let mounter = Process { uid: geteuid().as_raw(), gid: getegid().as_raw(), pid: std::process::id() };
        // The kernel checks nothing for root.
        if mounter.uid == 0 {
            return Ok(shown);
        }

        // A user that the credential does not allow has no rights to show.
        let Ok(cred) = volume.client().effective_cred(&self.cred(mounter)) else { return Ok(shown) };
        if !acl.groups().any(|gid| GROUP_GIDS.contains(&gid) && cred.gids.contains(&gid)) {
            return Ok(shown);
        }

        let attr = volume.getattr(&cred, ino).await?;
        if attr.uid == cred.uid {
            return Ok(shown);
        }

        let granted = [READ, WRITE, EXECUTE].into_iter();
        let rights: u8 = granted.filter(|right| verdict(&cred, Object::from(&attr), *right).is_allowed()).sum();
        Ok(acl.with_entry(Who::User(mounter.uid), Some(rights)).to_value())
    }
}
