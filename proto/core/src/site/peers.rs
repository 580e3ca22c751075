//! Trusted peer sites: their CA certificates and addresses.
//!
//! Trust is one-way. Once two sites have each other's trust bundle, either may mirror the other's volumes, and either
//! may open the connection.

use bytes::Bytes;

use super::apply::invalid;
use super::records::{SiteHead, get, table};
use super::trust::Authority;
use crate::codec;
pub use crate::deprecated::site_peers::*;
use crate::ids::SiteId;
use crate::keys;
use crate::level::FeatureLevel;
use crate::machine;
use crate::namespace::fail::Fail;
use crate::refusal::Refusal;
use crate::view::{Overlay, View, ViewError};

/// The maximum number of trusted sites.
pub const MAX_PEERS: usize = 64;
/// Replaces [`MAX_PEERS`] from [`FeatureLevel::LOCATORS`] on.
pub const MAX_FLEET: usize = 1024;
/// The maximum number of CAs, of addresses and of allowed volumes for one peer.
const MAX_EACH: usize = 64;
/// The maximum length in bytes of each of these.
const MAX_LEN: usize = 8192;

/// A trusted peer site.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerSite {
    /// The peer's id.
    pub site: SiteId,
    /// The local name of the peer.
    pub name: String,
    /// Its CA certificates, in DER.
    pub authorities: Vec<Bytes>,
    /// The addresses of its nodes, as `host:port`; empty if only the peer opens connections.
    pub addrs: Vec<String>,
    /// Whether this site keeps an outbound connection open for the peer's requests. For sites that accept no inbound
    /// connections.
    pub call: bool,
    /// The names of the volumes that the peer may mirror; empty for all.
    pub only: Vec<String>,
}

impl PeerSite {
    /// The entry of [`PeerSite::only`] for a peer that may mirror nothing. No volume can have this name, so nodes of
    /// every release enforce it.
    pub const NO_VOLUME: &'static str = "/";

    /// Whether the peer may mirror every volume.
    pub fn reads_everything(&self) -> bool {
        self.only.is_empty()
    }

    /// Checks that trusting this site would not replace another that has the same id. Ids have only 24 bits, so a large
    /// fleet may have such a pair.
    ///
    /// # Errors
    /// One of `known` has its id, and none of its CAs.
    pub fn check_distinct(&self, known: &[PeerSite]) -> Result<(), Refusal> {
        let is_other = |other: &&PeerSite| !other.authorities.iter().any(|ca| self.authorities.contains(ca));
        let Some(other) = known.iter().filter(|other| other.site == self.site).find(is_other) else { return Ok(()) };

        let PeerSite { name, site, .. } = other;
        Err(invalid(&format!(
            "the trusted site {name} has the same id, {site}, but another CA. If it is the same site, run `weft site trust \
             remove {name}` first; otherwise create the new site's cluster again, to give it another id"
        )))
    }

    /// Whether the peer may mirror no volume.
    pub fn reads_nothing(&self) -> bool {
        self.only == [PeerSite::NO_VOLUME]
    }
}

/// A command that changes the trusted peer sites.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerCommand {
    /// Sets the CA with which a plaintext cluster authenticates to its peers. Ignored if one is already set.
    Face(Authority),
    /// Adds or updates a peer.
    Trust(PeerSite),
    /// Removes a peer.
    Forget(SiteId),
}

/// The CA with which a plaintext cluster authenticates to its peers, if it has created one.
///
/// # Errors
/// The store failed.
pub fn plaintext_ca(view: &dyn View) -> Result<Option<Authority>, ViewError> {
    get(view, &keys::site_face())
}

/// The name that a site had when it was last removed or replaced, from [`FeatureLevel::HANDOVER`] on. Its mirrors
/// follow a successor of that name; their own records have only the name from their creation.
///
/// # Errors
/// The store failed.
pub fn former_name(view: &dyn View, site: SiteId) -> Result<Option<String>, ViewError> {
    get(view, &keys::site_former_name(site))
}

pub(crate) fn all(view: &dyn View) -> Result<Vec<PeerSite>, ViewError> {
    table(view, &keys::site_peer(SiteId(0)))
}

pub(crate) fn apply(out: &mut Overlay<'_>, head: &mut SiteHead, command: &PeerCommand) -> Result<(), Fail> {
    match command {
        PeerCommand::Face(authority) => {
            if plaintext_ca(out)?.is_none() {
                out.put(keys::site_face(), codec::encode(authority));
            }
            return Ok(());
        }
        PeerCommand::Trust(peer) => {
            let known = all(out)?;
            let lens =
                peer.authorities.iter().map(Bytes::len).chain(peer.addrs.iter().chain(&peer.only).map(String::len));
            let many =
                [peer.authorities.len(), peer.addrs.len(), peer.only.len()].into_iter().any(|len| len > MAX_EACH);
            if peer.authorities.is_empty() || many || lens.max().unwrap_or(0) > MAX_LEN {
                return Err(invalid(
                    "the peer site has no CA certificate, or too many or too long certificates, addresses or \
                 volume names",
                )
                .into());
            }
            if peer.site == head.site {
                return Err(invalid("a site cannot be its own peer").into());
            }
            if peer.name.is_empty() || peer.name.len() > 64 || peer.name.contains([':', '/']) {
                return Err(invalid(
                    "a site name must be 1 to 64 bytes long, without `:` or `/`: choose one with --as NAME",
                )
                .into());
            }
            if known.iter().any(|other| other.name == peer.name && other.site != peer.site) {
                return Err(invalid(&format!(
                    "another trusted site is already named {}: choose a different name with --as NAME",
                    peer.name
                ))
                .into());
            }
            let fresh = known.iter().all(|other| other.site != peer.site);
            let limit = if machine::has_level(out, FeatureLevel::LOCATORS)? { MAX_FLEET } else { MAX_PEERS };
            if fresh && known.len() >= limit {
                return Err(Refusal::NoSpace { why: format!("the limit of {limit} trusted sites is reached") }.into());
            }
            out.put(keys::site_peer(peer.site), codec::encode(peer));
        }
        PeerCommand::Forget(site) => {
            let Some(former) = all(out)?.into_iter().find(|known| known.site == *site) else {
                return Err(invalid("that site is not trusted").into());
            };
            if out.get(&keys::site_subscription(*site))?.is_some() {
                let why = "it is subscribed to: first run `weft site unsubscribe`, which deletes its lazy mirrors";
                return Err(invalid(why).into());
            }
            out.remove(keys::site_peer(*site));
            out.remove(keys::site_standby(*site));
            if machine::has_level(out, FeatureLevel::HANDOVER)? {
                out.put(keys::site_former_name(*site), codec::encode(&former.name));
            }
        }
    }
    head.version += 1;
    Ok(())
}
