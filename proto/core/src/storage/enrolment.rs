//! Single-use tokens with which a site becomes trusted.

use bytes::Bytes;

use crate::ids::SiteId;
use crate::level::FeatureLevel;
use crate::machine::has_level;
use crate::namespace::fail::Fail;
use crate::refusal::Refusal;
use crate::site::peers::{self, PeerCommand, PeerSite};
use crate::site::records::{self, SiteHead};
use crate::time::Timestamp;
use crate::view::Overlay;
use crate::{codec, keys};

/// The most tokens that have not expired, and the most volumes that one names.
const MAX_INVITATIONS: usize = 1024;
const MAX_VOLUMES: u64 = 64;

/// What the cluster keeps of a token.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Invitation {
    /// A random number.
    pub id: u64,
    /// The SHA-256 of its secret.
    pub hash: Bytes,
    /// When it expires, in Unix seconds.
    pub until: i64,
    /// The volumes that the site may read. It may read none if this is empty.
    pub volumes: Vec<String>,
    /// The name that the site gets here, in place of its own.
    pub name: Option<String>,
    /// The site that has spent it.
    pub used_by: Option<SiteId>,
}

fn refused(why: &str) -> Fail {
    Refusal::NotTrusted { why: why.into() }.into()
}

pub(super) fn invite(out: &mut Overlay<'_>, now: Timestamp, new: &Invitation) -> Result<(), Fail> {
    Refusal::check_size("the number of volumes", new.volumes.len() as u64, MAX_VOLUMES)?;
    let known: Vec<Invitation> = records::table(out, &keys::site_invitation(0))?;
    let (open, expired): (Vec<_>, Vec<_>) = known.into_iter().partition(|known| known.until > now.secs);
    if open.iter().any(|known| known.id == new.id) {
        return Ok(());
    }
    if open.len() >= MAX_INVITATIONS {
        return Err(Refusal::NoSpace { why: format!("{MAX_INVITATIONS} tokens have not expired yet") }.into());
    }

    // The clock may be wrong, so expired tokens stay until their room is needed.
    if open.len() + expired.len() >= MAX_INVITATIONS || !has_level(out, FeatureLevel::HANDOVER)? {
        expired.iter().for_each(|old| out.remove(keys::site_invitation(old.id)));
    }
    out.put(keys::site_invitation(new.id), codec::encode(new));
    Ok(())
}

pub(super) fn redeem(
    out: &mut Overlay<'_>,
    head: &mut SiteHead,
    now: Timestamp,
    id: u64,
    hash: &Bytes,
    site: &PeerSite,
) -> Result<(), Fail> {
    let invitation: Option<Invitation> = records::get(out, &keys::site_invitation(id))?;
    let invitation = invitation.filter(|known| known.hash == *hash && known.until > now.secs);
    let invitation = invitation.ok_or_else(|| refused("the token has expired, or is not of that site"))?;

    let known = peers::all(out)?;
    let before = known.iter().find(|known| known.site == site.site);
    if invitation.used_by.is_some() {
        // The reply to the first attempt may have been lost.
        let is_repeated =
            invitation.used_by == Some(site.site) && before.is_some() && site.check_distinct(&known).is_ok();
        return if is_repeated { Ok(()) } else { Err(refused("the token has been used already")) };
    }
    site.check_distinct(&known)?;

    let name =
        invitation.name.clone().or(before.map(|before| before.name.clone())).unwrap_or_else(|| site.name.clone());
    if name == head.name || known.iter().any(|other| other.name == name && other.site != site.site) {
        let why = format!("another site is named {name}: make a token with `weft site token --name NAME`");
        return Err(Refusal::Invalid { why }.into());
    }

    let only =
        if invitation.volumes.is_empty() { vec![PeerSite::NO_VOLUME.into()] } else { invitation.volumes.clone() };
    let authorities = site.authorities.clone();
    let peer = PeerSite { site: site.site, name, authorities, only, ..before.cloned().unwrap_or_default() };
    peers::apply(out, head, &PeerCommand::Trust(peer))?;
    out.put(keys::site_invitation(id), codec::encode(&Invitation { used_by: Some(site.site), ..invitation }));
    Ok(())
}
