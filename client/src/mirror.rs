//! Peer sites and volume mirroring.

use weft_core::codec;
use weft_core::entry::Cred;
use weft_core::governance::{GovernAnswer, VolumeAsk};
use weft_core::ids::SiteId;
use weft_core::mirror::MirrorOp;
use weft_core::mirror::promotion::MirrorPromotion;
use weft_core::namespace::op::Op;
use weft_core::namespace::query::{Answer, Query};
use weft_core::refusal::Refusal;
use weft_core::site::peers::PeerSite;
use weft_proto::pb::trust_request::Ask;

use crate::MirrorState;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::governance::is_too_new;
use crate::volume::Volume;

impl Client {
    /// This site's trust bundle: the public data that other sites need to trust it.
    ///
    /// # Errors
    /// The caller is not an administrator, or no node replied within the deadline.
    pub async fn trust_bundle(&self) -> Result<PeerSite> {
        let reply = self.call_trust(Ask::ShowSite(true)).await?;
        codec::decode_peer(&reply.site).map_err(|_| Error::unexpected("a trust bundle request"))
    }

    /// Trusts another site, which allows mirroring between the two in both directions.
    ///
    /// # Errors
    /// As [`Client::trust_bundle`]; also if a different trusted site has the same name.
    pub async fn trust_site(&self, site: &PeerSite) -> Result<()> {
        self.call_trust(Ask::TrustSite(codec::encode_peer(site))).await.map(drop)
    }

    /// Stops trusting another site.
    ///
    /// # Errors
    /// As [`Client::trust_bundle`]; also if the site was not trusted.
    pub async fn untrust_site(&self, site: SiteId) -> Result<()> {
        self.call_trust(Ask::ForgetSite(site.0)).await.map(drop)
    }
}

impl Volume {
    /// Generates a random, non-zero token that identifies a new mirror.
    pub fn new_mirror_token(&self) -> u64 {
        self.client.shared.parts.dice.roll().max(1)
    }

    /// Makes the volume a mirror of a volume at another site, or reconfigures the mirror. Superuser only.
    ///
    /// # Errors
    /// The operation is not allowed in the mirror's current state. The message says what to do.
    pub async fn configure_mirror(&self, op: MirrorOp) -> Result<()> {
        self.apply(&Cred::root(), Op::Mirror(op)).await.map(drop)
    }

    /// The last promotion of a mirror among the volume and its clones. Nodes record it from feature level 12.
    ///
    /// # Errors
    /// No node replied within the deadline.
    pub async fn mirror_promotion(&self, cred: &Cred) -> Result<Option<MirrorPromotion>> {
        match self.ask(cred, VolumeAsk::MirrorPromotion).await {
            Ok(GovernAnswer::MirrorPromotion(promotion)) => Ok(promotion),
            Ok(_) => Err(Error::unexpected("a query for a promotion")),
            Err(error) if is_too_new(&error) || matches!(error.refusal(), Some(Refusal::NotServed { .. })) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The volume's mirror state: its source, if it is a mirror, and its destinations.
    ///
    /// # Errors
    /// `cred` lacks search permission on the root directory (EACCES).
    pub async fn mirror_state(&self, cred: &Cred) -> Result<MirrorState> {
        match self.client.shared.query(self.info.space, cred, self.info.id, &Query::Mirrors).await? {
            Answer::Mirrors(state) => Ok(*state),
            _ => Err(Error::unexpected("a mirror state query")),
        }
    }
}
