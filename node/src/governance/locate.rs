//! Answers where directories and junctions are, from a group's index of names.

use std::time::Duration;

use tokio::time::Instant;
use weft_core::access::guard::{DirLookup, Junctions};
use weft_core::entry::Cred;
use weft_core::ids::Ino;
use weft_core::level::FeatureLevel;
use weft_core::namespace::inode::SlotRef;
use weft_core::namespace::lease::Requester;
use weft_core::namespace::names;
use weft_core::refusal::Refusal;
use weft_core::site::Volume;
use weft_core::view::{View, ViewError};

use super::Request;
use crate::meta::Group;

/// The most directories or slots of one request.
const MAX_ASKED: u64 = 1024;
/// After this long the client gets `Busy`, and asks again.
const RECALL_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_AFTER_MS: u32 = 100;

impl Request<'_> {
    pub(super) async fn find_directories(
        &self,
        group: &Group,
        cred: &Cred,
        dirs: &[Ino],
    ) -> Result<Vec<DirLookup>, Refusal> {
        Refusal::check_size("the list of directories", dirs.len() as u64, MAX_ASKED)?;
        require_index(group)?;

        read_written_back(group, |view| self.judging(view, cred, |judge| judge.find_directories(dirs))).await
    }

    /// `cred` is not confined yet, since that depends on the volume that has a junction.
    pub(super) async fn find_junctions(
        &self,
        group: &Group,
        cred: &Cred,
        mut slots: Vec<SlotRef>,
    ) -> Result<Junctions, Refusal> {
        Refusal::check_size("the list of slots", slots.len() as u64, MAX_ASKED)?;
        require_index(group)?;

        // An older map could lack a volume that has one.
        self.await_map().await;
        let map = self.enforcer.map.index();
        if map.map().version < self.map_version {
            return Err(Refusal::Busy { retry_after_ms: RETRY_AFTER_MS });
        }

        let is_visible = |volume: &Volume| self.user.sees(volume.tenant);
        slots.retain(|slot| map.volumes_of(slot.space).any(is_visible));

        let find = |view: &dyn View| -> Result<Result<Junctions, Refusal>, ViewError> {
            let mut found = Junctions::new(view)?;
            for (space, candidates) in names::junction_candidates(view, &slots)? {
                for holder in map.volumes_of(space).filter(|holder| holder.is_live() && is_visible(holder)) {
                    let request = self.for_volume(holder.id);
                    let cred = request.confined(cred);
                    let added = request.judging(view, &cred, |judge| judge.add_junctions(&candidates, &mut found))?;
                    if let Err(refusal) = added {
                        return Ok(Err(refusal));
                    }
                }
            }
            Ok(Ok(found))
        };
        read_written_back(group, find).await
    }
}

fn require_index(group: &Group) -> Result<(), Refusal> {
    group.cluster_level().require(FeatureLevel::REFERENCES)?;
    if group.level()? < FeatureLevel::REFERENCES {
        // The cluster has reached the level, and this group will shortly.
        return Err(Refusal::Busy { retry_after_ms: RETRY_AFTER_MS });
    }
    Ok(())
}

/// Runs a linearizable query, and recalls each write lease that it meets.
async fn read_written_back<T>(
    group: &Group,
    query: impl Fn(&dyn View) -> Result<Result<T, Refusal>, ViewError>,
) -> Result<T, Refusal> {
    let deadline = Instant::now() + RECALL_TIMEOUT;
    loop {
        let (volume, dir) = match group.read(&query).await? {
            Err(Refusal::Leased { volume, dir }) => (volume, dir),
            answer => return answer,
        };
        group.recall_dir(volume, dir, Requester::READER, deadline).await?;
    }
}
