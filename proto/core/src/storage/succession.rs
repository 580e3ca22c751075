//! Replaces a trusted site with the one that continues it after a failover, a switchover or a restore.
//!
//! The successor has another id and CA, but the same volumes, snapshots and chunks. The mirrors' own records are in
//! other groups, and follow with [`crate::mirror::MirrorStep::Repoint`].

use super::{LazyMirror, Subscription};
use crate::ids::{SiteId, VolumeId};
use crate::namespace::fail::Fail;
use crate::refusal::Refusal;
use crate::site::peers::{self, PeerCommand, PeerSite};
use crate::site::records::{self, SiteHead};
use crate::view::{Overlay, View};
use crate::{codec, keys};

/// The permission to be a standby gives access to every secret, and is not passed on.
pub(super) fn replace_site(out: &mut Overlay<'_>, head: &mut SiteHead, old: SiteId, new: SiteId) -> Result<(), Fail> {
    let known = peers::all(out)?;
    let Some(successor) = known.iter().find(|peer| peer.site == new) else {
        return Err(Refusal::Invalid { why: "that site is not trusted".into() }.into());
    };
    let Some(former) = known.iter().find(|peer| peer.site == old && old != new) else { return Ok(()) };

    if let Some(subscription) = records::get::<Subscription>(out, &keys::site_subscription(old))? {
        if out.get(&keys::site_subscription(new))?.is_some() {
            let why = format!("both sites are subscribed to: first run `weft site unsubscribe {}`", successor.name);
            return Err(Refusal::Invalid { why }.into());
        }

        let moved = Subscription { site: new, serial: head.version, ..subscription };
        out.remove(keys::site_subscription(old));
        out.put(keys::site_subscription(new), codec::encode(&moved));
    }
    move_mirrors(out, old, new, head.version)?;

    let PeerSite { name, call, only, .. } = former.clone();
    peers::apply(out, head, &PeerCommand::Forget(old))?;
    peers::apply(out, head, &PeerCommand::Trust(PeerSite { name, call, only, ..successor.clone() }))
}

/// The new `serial` wakes the mirrors' drivers.
fn move_mirrors(out: &mut Overlay<'_>, old: SiteId, new: SiteId, serial: u64) -> Result<(), Fail> {
    let mirrors: Vec<LazyMirror> = records::table(out, &keys::site_lazy(VolumeId(0)))?;
    for mirror in mirrors.into_iter().filter(|mirror| mirror.site == old) {
        let moved = LazyMirror { site: new, serial, ..mirror };
        out.put(keys::site_lazy(moved.volume), codec::encode(&moved));
    }

    let remembered: Vec<LazyMirror> = records::table(out, &keys::site_kept(old, ""))?;
    for mirror in remembered.into_iter().filter(|mirror| mirror.site == old) {
        let moved = LazyMirror { site: new, ..mirror };
        out.remove(keys::site_kept(old, &moved.source));
        out.put(keys::site_kept(new, &moved.source), codec::encode(&moved));
    }
    Ok(())
}
