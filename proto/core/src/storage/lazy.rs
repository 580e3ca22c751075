//! The settings of lazy mirrors, and the subscriptions that create them.

use super::subscriptions::detached_name;
use crate::ids::{SiteId, VolumeId};
use crate::mirror::MirrorPolicy;
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::refusal::Refusal;
use crate::site::{Volume, peers, records};
use crate::view::{Overlay, View};
use crate::{codec, keys};

/// The name of the directory in which sites appear, unless another is chosen.
pub const DEFAULT_DIRECTORY: &str = "sites";
/// The most paths that one mirror keeps, and the most bytes in its record.
const MAX_KEPT: u64 = 256;
const MAX_BYTES: u64 = 32 << 10;
/// Stands for a source that the site has only in an older state. No volume has this id.
pub(super) const DIVERGED: VolumeId = VolumeId(0);

/// A volume that has all the metadata of its source, and fetches data when it is read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LazyMirror {
    /// The local volume.
    pub volume: VolumeId,
    /// The source's site.
    pub site: SiteId,
    /// The source's name there.
    pub source: String,
    /// The source's id there, if the mirror belongs to a subscription. See also [`LazyMirror::has_diverged`].
    pub subscribed: Option<VolumeId>,
    /// The mirror policy that it starts with.
    pub terms: MirrorPolicy,
    /// The most that each chunk server caches.
    pub cache_bytes: u64,
    /// The paths, relative to the volume's root, whose data is always local.
    pub kept: Vec<String>,
    /// The version of the cluster map when they last changed.
    pub serial: u64,
    /// Whether it has its first snapshot.
    pub has_arrived: bool,
}

impl LazyMirror {
    /// Whether its source lacks its snapshot, and its subscription is replacing it.
    pub fn has_diverged(&self) -> bool {
        self.subscribed == Some(DIVERGED)
    }
}

/// Gives each volume that a site lets this one read a lazy mirror.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Subscription {
    /// The site.
    pub site: SiteId,
    /// The policy of new mirrors.
    pub terms: MirrorPolicy,
    /// The budget of their caches.
    pub cache_bytes: u64,
    /// Whether the definitions of the policies on those volumes are taken too.
    pub takes_policies: bool,
    /// The version of the cluster map when it last changed.
    pub serial: u64,
}

fn invalid(why: String) -> Fail {
    Refusal::Invalid { why }.into()
}

/// Fails if a volume is a lazy mirror.
pub(crate) fn refuse(view: &dyn View, volume: VolumeId, because: &str) -> Result<(), Fail> {
    match view.get(&keys::site_lazy(volume))? {
        Some(_) => Err(invalid(format!("the volume is a lazy mirror, and {because}"))),
        None => Ok(()),
    }
}

pub(super) fn create(out: &mut Overlay<'_>, mut mirror: LazyMirror) -> Result<(), Fail> {
    require_trusted(out, mirror.site, mirror.terms)?;
    if out.get(&keys::site_lazy(mirror.volume))?.is_some() {
        return Ok(());
    }

    let former: Option<LazyMirror> = records::get(out, &keys::site_kept(mirror.site, &mirror.source))?;
    if let Some(former) = former.filter(|_| mirror.subscribed.is_some()) {
        mirror.kept = former.kept;
    }
    store(out, &mirror)
}

/// The kept paths of a subscribed volume hold again when it returns after a deletion, or is shared again.
pub(super) fn remember_kept(out: &mut Overlay<'_>, volume: VolumeId) -> Result<(), Fail> {
    let mirror: Option<LazyMirror> = records::get(out, &keys::site_lazy(volume))?;
    if let Some(mirror) = mirror.filter(|mirror| mirror.subscribed.is_some()) {
        let key = keys::site_kept(mirror.site, &mirror.source);
        if mirror.kept.is_empty() { out.remove(key) } else { out.put(key, codec::encode(&mirror)) }
    }
    Ok(())
}

pub(super) fn change(
    out: &mut Overlay<'_>,
    volume: VolumeId,
    change: impl FnOnce(&mut LazyMirror),
) -> Result<(), Fail> {
    let mirror: Option<LazyMirror> = records::get(out, &keys::site_lazy(volume))?;
    let mut mirror = mirror.ok_or_else(|| invalid("the volume is no lazy mirror".into()))?;
    change(&mut mirror);
    store(out, &mirror)
}

pub(super) fn replace(out: &mut Overlay<'_>, old: VolumeId, new: VolumeId, serial: u64) -> Result<(), Fail> {
    let live = |id| Ok::<_, Fail>(records::volume(out, id)?.filter(|volume| volume.is_live()));
    let Some((former, successor)) = live(old)?.zip(live(new)?) else { return Ok(()) };
    let Some(settings) = records::get::<LazyMirror>(out, &keys::site_lazy(old))? else { return Ok(()) };

    inherit(out, successor, &former.name, &settings, serial)?;
    out.put(keys::site_volume(old), codec::encode(&Volume { deleting: true, ..former }));
    Ok(())
}

pub(super) fn detach(out: &mut Overlay<'_>, old: VolumeId, new: Option<VolumeId>, serial: u64) -> Result<(), Fail> {
    let volumes = records::volumes(out)?;
    let live = |id: VolumeId| volumes.iter().find(|volume| volume.id == id && volume.is_live());
    let Some(former) = live(old) else { return Ok(()) };
    let settings: Option<LazyMirror> = records::get(out, &keys::site_lazy(old))?;
    let Some(settings) = settings.filter(|settings| settings.subscribed.is_some()) else { return Ok(()) };

    if let Some(successor) = new.and_then(live) {
        inherit(out, successor.clone(), &former.name, &settings, serial)?;
    }

    let name = detached_name(&former.name, &volumes);
    out.put(keys::site_volume(old), codec::encode(&Volume { name, ..former.clone() }));
    store(out, &LazyMirror { subscribed: None, ..settings })
}

/// Gives a mirror the name and the settings of the one that it replaces.
fn inherit(out: &mut Overlay<'_>, heir: Volume, name: &str, settings: &LazyMirror, serial: u64) -> Result<(), Fail> {
    let id = heir.id;
    change(out, id, |mirror| {
        mirror.kept.clone_from(&settings.kept);
        mirror.cache_bytes = settings.cache_bytes;
        mirror.serial = serial;
    })?;
    out.put(keys::site_volume(id), codec::encode(&Volume { name: name.into(), ..heir }));
    Ok(())
}

fn store(out: &mut Overlay<'_>, mirror: &LazyMirror) -> Result<(), Fail> {
    let encoded = codec::encode(mirror);
    Refusal::check_size("the number of kept paths", mirror.kept.len() as u64, MAX_KEPT)?;
    Refusal::check_size("the list of kept paths", encoded.len() as u64, MAX_BYTES)?;

    out.put(keys::site_lazy(mirror.volume), encoded);
    Ok(())
}

pub(super) fn subscribe(out: &mut Overlay<'_>, subscription: Subscription) -> Result<(), Fail> {
    require_trusted(out, subscription.site, subscription.terms)?;
    out.put(keys::site_subscription(subscription.site), codec::encode(&subscription));
    Ok(())
}

pub(super) fn unsubscribe(out: &mut Overlay<'_>, site: SiteId) -> Result<(), Fail> {
    let remembered: Vec<LazyMirror> = records::table(out, &keys::site_kept(site, ""))?;
    for mirror in remembered.iter().filter(|mirror| mirror.site == site) {
        out.remove(keys::site_kept(site, &mirror.source));
    }

    out.remove(keys::site_subscription(site));
    Ok(())
}

/// The subscribed site whose definition of a policy is followed.
pub(crate) fn owner_of_policy(view: &dyn View, policy: &str) -> Result<Option<String>, Fail> {
    let Some(origin) = records::get::<String>(view, &keys::site_taken_policy(policy))? else { return Ok(None) };
    let Some(peer) = peers::all(view)?.into_iter().find(|peer| peer.name == origin) else { return Ok(None) };

    let subscription: Option<Subscription> = records::get(view, &keys::site_subscription(peer.site))?;
    Ok(subscription.filter(|subscription| subscription.takes_policies).map(|_| origin))
}

fn require_trusted(view: &dyn View, site: SiteId, terms: MirrorPolicy) -> Result<(), Fail> {
    if !terms.is_valid() {
        return Err(invalid("a day has 24 hours".into()));
    }
    if peers::all(view)?.iter().any(|peer| peer.site == site) {
        Ok(())
    } else {
        Err(invalid("that site is not trusted".into()))
    }
}

pub(super) fn set_directory(out: &mut Overlay<'_>, name: &str) -> Result<(), Fail> {
    Name::parse(name.to_string())?;
    out.put(keys::site_directory_name(), codec::encode(&name.to_string()));
    Ok(())
}
