//! Tells mirrors the restrictions of their source, and keeps restricted data from sites that cannot enforce them.

use weft_core::ids::{Epoch, VolumeId};
use weft_core::mirror::frame::{MirrorRequest, MirrorResponse};
use weft_core::mirror::restrictions::{changes, check_unrestricted};
use weft_core::refusal::Refusal;
use weft_core::site::peers::PeerSite;

use super::Mirrors;
use super::link::unexpected;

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
                Ok(MirrorResponse::Restrictions { list, next })
            }
            MirrorRequest::CheckUnrestricted { from, to, .. } => {
                group.read(|view| check_unrestricted(view, volume.id, from, to)).await??;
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
        group.read_local(|view| check_unrestricted(view, volume.id, Epoch(0), Epoch(0)))?
    }
}
