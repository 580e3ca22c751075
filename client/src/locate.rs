//! Where directories and junctions are, by their identities. It needs [`crate::FeatureLevel::REFERENCES`].
//! `weft_dataops::locate` joins the answers to paths in the cluster.

pub use weft_core::access::guard::{DirLookup, Junction, Junctions, VisiblePath};
use weft_core::entry::Cred;
use weft_core::governance::{GovernAnswer, VolumeAsk};
use weft_core::ids::Ino;
use weft_core::namespace::inode::SlotRef;

use crate::error::Result;
use crate::governance::{is_too_new, unexpected};
use crate::volume::Volume;

/// The most directories of one request.
const DIRS_PER_REQUEST: usize = 1024;
/// The most slots of one request. Each may have many junctions, and all must fit into the answer.
const SLOTS_PER_REQUEST: usize = 128;

impl Volume {
    /// The path of each directory in the live volume. `None` if the cluster's feature level is too low.
    ///
    /// # Errors
    /// The volume has been deleted.
    pub async fn find_directories(&self, cred: &Cred, dirs: &[Ino]) -> Result<Option<Vec<DirLookup>>> {
        let mut all = Vec::new();
        while all.len() < dirs.len() {
            let next: Vec<Ino> = dirs[all.len()..].iter().take(DIRS_PER_REQUEST).copied().collect();
            let asked = next.len();
            match self.ask(cred, VolumeAsk::FindDirectories(next)).await {
                Ok(GovernAnswer::Directories(found)) if (1..=asked).contains(&found.len()) => all.extend(found),
                Ok(_) => return Err(unexpected()),
                Err(error) if is_too_new(&error) => return Ok(None),
                Err(error) => return Err(error),
            }
        }
        Ok(Some(all))
    }

    /// The junctions to `slots` in all the volumes of this volume's metadata group. `None` if the cluster's feature
    /// level is too low.
    ///
    /// # Errors
    /// The group does not answer.
    pub async fn find_junctions_in_group(&self, cred: &Cred, slots: &[SlotRef]) -> Result<Option<Junctions>> {
        let mut all = Junctions::default();
        all.is_complete = true;
        for some in slots.chunks(SLOTS_PER_REQUEST) {
            match self.ask(cred, VolumeAsk::FindJunctions(some.to_vec())).await {
                Ok(GovernAnswer::Junctions(found)) => {
                    all.list.extend(found.list);
                    all.is_complete &= found.is_complete;
                }
                Ok(_) => return Err(unexpected()),
                Err(error) if is_too_new(&error) => return Ok(None),
                Err(error) => return Err(error),
            }
        }
        Ok(Some(all))
    }
}
