//! Tells mirrors the restrictions of their source, and keeps restricted data from sites that cannot enforce them.

use std::collections::BTreeSet;

use weft_core::ids::{Epoch, VolumeId};
use weft_core::mirror::frame::{MirrorRequest, MirrorResponse};
use weft_core::mirror::read_state;
use weft_core::mirror::restrictions::{changes, check_erased, check_inherited_after, check_unrestricted};
use weft_core::namespace::moves;
use weft_core::refusal::Refusal;
use weft_core::site::peers::PeerSite;

use super::Mirrors;
use super::link::unexpected;
use crate::meta::Group;

/// The most snapshots whose last check a node remembers.
const MAX_CHECKED: usize = 4096;

impl Mirrors {
    pub(super) async fn serve_restrictions(
        &self,
        peer: &PeerSite,
        volume: VolumeId,
        ask: MirrorRequest,
    ) -> Result<MirrorResponse, Refusal> {
        let volume = self.numbered(peer, volume)?;
        let group = match self.group_if_leader(&volume) {
            Ok(group) => group,
            Err(elsewhere) => return elsewhere,
        };

        match ask {
            MirrorRequest::Restrictions { after, .. } => {
                let (list, next) = group.read(|view| changes(view, volume.space, after)).await?;
                let site = self.groups.map().get().site;
                let inodes = list.iter().map(|(inode, _)| *inode);
                let moves = group.query(|view| moves::for_mirror(view, site, volume.id, inodes)).await??;
                Ok(match moves.is_empty() {
                    true => MirrorResponse::Restrictions { list, next },
                    false => MirrorResponse::RestrictionsAndMoves { list, moves, next },
                })
            }
            MirrorRequest::CheckUnrestricted { from, to, .. } => {
                group.read(|view| check_unrestricted(view, volume.id, from, to)).await??;
                Ok(MirrorResponse::Done)
            }
            MirrorRequest::CheckErased { trees, .. } => {
                group.read(|view| check_erased(view, volume.id, &trees)).await??;
                Box::pin(super::erased::check_copies(&group, volume.space, &trees)).await?;
                Ok(MirrorResponse::Done)
            }
            _ => Err(unexpected()),
        }
    }

    /// Checks a request of an earlier release. Data may inherit a policy after its snapshot was offered.
    pub(super) fn check_older_peer(&self, peer: &PeerSite, ask: &MirrorRequest) -> Result<(), Refusal> {
        let volume = match ask {
            MirrorRequest::Page { volume, .. }
            | MirrorRequest::Later { volume, .. }
            | MirrorRequest::Chunk { volume, .. } => self.numbered(peer, *volume)?,
            MirrorRequest::ChunkByOrigin { volume, .. } => self.named(peer, volume)?,
            _ => return Ok(()),
        };

        // A node without a replica serves none of these.
        let Some(group) = self.groups.group(volume.group) else { return Ok(()) };
        if let MirrorRequest::Page { to, .. } | MirrorRequest::Later { to, .. } = ask {
            return self.check_snapshot(&group, volume.id, *to).map_err(restart_transfer);
        }

        // A request for a chunk names neither a mirror nor a snapshot. A transfer needs the newest that is held for the
        // site, and a lazy mirror also the oldest, which it shows.
        let mut followers = group.read_local(|view| read_state(view, volume.id))?.followers;
        followers.retain(|follower| follower.site == peer.site);
        let held: BTreeSet<Epoch> = followers.iter().flat_map(|each| &each.held).map(|point| point.epoch).collect();
        let Some((oldest, newest)) = held.first().zip(held.last()) else { return Ok(()) };

        self.check_snapshot(&group, volume.id, *newest).or_else(|refusal| match ask {
            MirrorRequest::Chunk { .. } => Err(refusal),
            _ => self.check_snapshot(&group, volume.id, *oldest),
        })
    }

    fn check_snapshot(&self, group: &Group, volume: VolumeId, epoch: Epoch) -> Result<(), Refusal> {
        let after = self.fleet.checked_restrictions.lock().get(&(volume, epoch)).copied().unwrap_or(0);
        let position = match group.read_local(|view| check_inherited_after(view, volume, epoch, after))? {
            // This replica serves nothing of a snapshot that it lacks.
            Err(Refusal::NoSnapshot { .. } | Refusal::NoVolume { .. }) => return Ok(()),
            position => position?,
        };

        let mut checked = self.fleet.checked_restrictions.lock();
        if checked.len() >= MAX_CHECKED {
            checked.clear();
        }
        checked.insert((volume, epoch), position);
        Ok(())
    }
}

/// Makes a mirror give up a snapshot that it may not have. The next offer says why, or has a snapshot that it may have.
pub(super) fn restart_transfer(refusal: Refusal) -> Refusal {
    match refusal {
        Refusal::Invalid { why } => Refusal::NoSnapshot { name: format!("for this mirror, since {why}") },
        other => other,
    }
}
