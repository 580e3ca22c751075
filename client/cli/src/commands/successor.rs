//! Puts a site in the place of the trusted site that it continues, for `weft site enrol` and `weft site trust import`.
//!
//! The proof needs a connection, so the new site is first trusted under an interim name, and may read nothing.

use weft_client::site::peers::PeerSite;
use weft_client::storage::StorageCommand;
use weft_client::{Client, Error};
use weft_core::ids::SiteId;

use crate::failure::{Doing, Failure};

/// The trusted sites, without those that an interrupted command has left under their interim names.
pub(super) fn settled(peers: &[PeerSite]) -> Vec<PeerSite> {
    peers.iter().filter(|peer| peer.name != interim_name(peer.site)).cloned().collect()
}

/// The other trusted site that has the name given with `--as`. A site chooses its own name and states its own lineage,
/// so without that option it replaces none.
pub(super) fn namesake<'a>(peers: &'a [PeerSite], site: SiteId, given: Option<&str>) -> Option<&'a PeerSite> {
    let name = given?;
    peers.iter().find(|peer| peer.name == name && peer.site != site)
}

/// The record of `site` until it has given its proof. `known` is the one that it had before.
pub(super) fn interim(site: &PeerSite, known: Option<&PeerSite>) -> PeerSite {
    let mut record = site.clone();
    record.name = known.map_or_else(|| interim_name(site.site), |known| known.name.clone());
    record.only = known.map_or_else(|| vec![PeerSite::NO_VOLUME.into()], |known| known.only.clone());
    record
}

fn interim_name(site: SiteId) -> String {
    format!("unproven-{site}")
}

/// Replaces `former` with `site`, which has its [`interim`] record. Without the proof, it takes that trust back.
pub(super) async fn replace(
    client: &Client,
    former: &PeerSite,
    site: SiteId,
    known: Option<&PeerSite>,
) -> Result<(), Failure> {
    let name = &former.name;
    let unproven = match client.contact_site(site).await {
        Ok(predecessors) if predecessors.contains(&former.site) => None,
        Ok(_) => Some("it has not, or runs an older release".to_string()),
        Err(error) => Some(error.to_string()),
    };
    if let Some(why) = unproven {
        take_back(client, site, known).await;
        let what = format!("another trusted site is already named {name}: choose a different name with --as NAME");
        return Err(Failure::new(what).hint(format!(
            "to replace {name}, the new site must trust this one, and have taken over from {name} by a failover, a \
             switchover or a restore: {why}"
        )));
    }

    let replaced = client.change_storage(StorageCommand::ReplaceSite { old: former.site, new: site }).await;
    // After any other error the change may have been made.
    if matches!(replaced, Err(Error::Refused(_))) {
        take_back(client, site, known).await;
    }
    replaced.map(drop).doing(format!("replace site {name}"))
}

/// Restores the record that a site had before this command.
pub(super) async fn take_back(client: &Client, site: SiteId, known: Option<&PeerSite>) {
    // The error that has led here matters more than one of this request.
    let _ = match known {
        Some(known) => client.trust_site(known).await,
        None => client.untrust_site(site).await,
    };
}
