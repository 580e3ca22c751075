//! Where volumes are attached. A junction is recorded by the group of the volume that has it, so the groups are asked
//! for the junctions to a volume, then for those to their holders, and so on up to the root volume.

use std::collections::{BTreeMap, BTreeSet};

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use weft_client::fs::Fs;
use weft_client::locate::Junctions;
use weft_client::site::ROOT_VOLUME;
use weft_client::{ClusterMap, GroupId, Refusal, SlotId, SlotRef, VolumeId};

use super::graph::{self, Edge};
use super::{Doubt, Location, Outage, Route, search};
use crate::error::{Error, Result};

/// The paths of a volume's root. A deleted volume has none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumePaths {
    /// Its name, or `#ID`.
    pub(crate) name: String,
    /// Whole ones first.
    pub(crate) routes: Vec<Route>,
    /// Whether it may have junctions that the cluster has not recorded, or that a tolerated outage conceals.
    pub(crate) is_unknown: bool,
}

impl VolumePaths {
    /// Those that have no hidden name, the one through the fewest junctions first.
    pub fn paths(&self) -> Vec<String> {
        self.routes.iter().filter(|route| route.is_whole()).map(Route::text).collect()
    }

    /// The first of its paths, or why it has none.
    pub fn location(&self) -> Location {
        self.location_of(&Route::default())
    }

    pub(super) fn location_of(&self, below: &Route) -> Location {
        match self.routes.first().map(|route| route.join(below)) {
            Some(route) if route.is_whole() => Location::At(route.text()),
            Some(_) => Location::Hidden,
            None if self.is_unknown => Location::Unknown(Doubt::NotRecorded),
            None => Location::Unattached,
        }
    }

    /// A path in the volume as people see it: in the cluster if that is known, and otherwise as `VOLUME:/path`.
    pub(crate) fn shown(&self, below: &Route) -> String {
        match self.location_of(below) {
            Location::At(path) => path,
            _ => self.by_name(below),
        }
    }

    pub(crate) fn by_name(&self, below: &Route) -> String {
        format!("{}:{}", self.name, below.text())
    }
}

/// Where each of the `wanted` volumes is attached. It asks only until each has a path, so further ones may be missing.
pub async fn volume_paths(fs: &Fs, wanted: &BTreeSet<VolumeId>) -> Result<BTreeMap<VolumeId, VolumePaths>> {
    find_paths(fs, wanted, None, Outage::Fails).await
}

/// As [`volume_paths`], with a path through each junction. If a volume can be reached along the path `near` or below
/// it, such a path is among them. This asks every group.
pub async fn all_volume_paths(
    fs: &Fs,
    wanted: &BTreeSet<VolumeId>,
    near: &str,
) -> Result<BTreeMap<VolumeId, VolumePaths>> {
    find_paths(fs, wanted, Some(Route::parse(near)), Outage::Fails).await
}

/// [`all_volume_paths`] with `near`, and otherwise [`volume_paths`].
pub(crate) fn find_paths<'a>(
    fs: &'a Fs,
    wanted: &'a BTreeSet<VolumeId>,
    near: Option<Route>,
    outage: Outage,
) -> BoxFuture<'a, Result<BTreeMap<VolumeId, VolumePaths>>> {
    Box::pin(async move {
        if wanted.is_empty() {
            return Ok(BTreeMap::new());
        }

        let map = fs.client().refresh_map().await?;
        let mut walk = Walk::new(&map, wanted, near)?;
        walk.run(fs, outage).await?;

        let mut routes = walk.routes();
        let mut unknown = if walk.is_complete { BTreeSet::new() } else { walk.wanted.clone() };
        // The search would wait for a group that is down.
        let mut missing = if walk.has_outage { BTreeSet::new() } else { unknown.clone() };
        missing.retain(|id| !routes.contains_key(id));
        for (id, path) in search::junctions(fs, missing).await? {
            routes.insert(id, vec![Route::parse(&path)]);
            // No search below feature level 12 is complete, so the first junction has to stand for all.
            unknown.remove(&id);
        }

        let mut found = BTreeMap::new();
        for id in wanted {
            let name = map.volume(*id).map_or_else(|| format!("#{id}"), |volume| volume.name.clone());
            let routes = routes.remove(id).unwrap_or_default();
            found.insert(*id, VolumePaths { name, routes, is_unknown: unknown.contains(id) });
        }
        Ok(found)
    })
}

/// What the groups have answered so far.
struct Walk {
    root: VolumeId,
    root_group: GroupId,
    /// The live volumes but the root.
    slots: BTreeMap<VolumeId, SlotRef>,
    occupants: BTreeMap<SlotId, VolumeId>,
    /// A volume through which to ask each group. A group that has no volume for the caller has no junction for it.
    groups: BTreeMap<GroupId, VolumeId>,
    /// A subset of `slots`.
    wanted: BTreeSet<VolumeId>,
    /// Set if all junctions are wanted.
    near: Option<Route>,
    edges: BTreeSet<Edge>,
    is_complete: bool,
    has_outage: bool,
}

impl Walk {
    fn new(map: &ClusterMap, wanted: &BTreeSet<VolumeId>, near: Option<Route>) -> Result<Walk> {
        let live = || map.volumes.iter().filter(|volume| volume.is_live());
        let root = live().find(|volume| volume.name == ROOT_VOLUME);
        let root = root.ok_or_else(|| weft_client::Error::from(Refusal::NoVolume { what: ROOT_VOLUME.into() }))?;

        let mut groups = BTreeMap::from([(root.group, root.id)]);
        let mut slots = BTreeMap::new();
        for volume in live().filter(|volume| volume.id != root.id) {
            groups.entry(volume.group).or_insert(volume.id);
            slots.insert(volume.id, SlotRef { space: volume.space, slot: volume.slot });
        }

        Ok(Walk {
            root: root.id,
            root_group: root.group,
            occupants: slots.iter().map(|(id, slot)| (slot.slot, *id)).collect(),
            wanted: wanted.iter().copied().filter(|id| slots.contains_key(id)).collect(),
            slots,
            groups,
            near,
            edges: BTreeSet::new(),
            is_complete: true,
            has_outage: false,
        })
    }

    /// Most junctions are in the root volume, so its group is asked first. A group that is down delays only the answers
    /// that may depend on it.
    async fn run(&mut self, fs: &Fs, outage: Outage) -> Result<()> {
        let mut asked = BTreeSet::new();
        let mut requests = FuturesUnordered::new();
        let mut failure = None;
        loop {
            let open = self.open_volumes();
            if open.is_disjoint(&self.wanted) {
                return Ok(());
            }

            let is_first = asked.is_empty();
            for (group, via) in &self.groups {
                if is_first && *group != self.root_group {
                    continue;
                }
                let mut slots = Vec::new();
                for id in &open {
                    if asked.insert((*group, *id)) {
                        slots.push(self.slots[id]);
                    }
                }
                if !slots.is_empty() {
                    requests.push(ask(fs, *via, slots, outage));
                }
            }

            match requests.next().await {
                Some(Ok(Reply::Found(junctions))) => self.add(junctions),
                Some(Ok(Reply::NotRecorded)) => {
                    self.is_complete = false;
                    return Ok(());
                }
                Some(Ok(Reply::Silent { via })) => {
                    self.groups.retain(|_, other| *other != via);
                    self.is_complete = false;
                    self.has_outage = true;
                }
                Some(Err(error)) => failure = Some(error),
                None => return failure.map_or(Ok(()), Err),
            }
        }
    }

    /// The volumes whose further junctions matter.
    fn open_volumes(&self) -> BTreeSet<VolumeId> {
        let mut open = self.wanted.clone();
        open.extend(self.edges.iter().map(|edge| edge.holder).filter(|holder| *holder != self.root));
        if self.near.is_none() {
            let routes = self.routes();
            open.retain(|id| routes.get(id).is_none_or(|routes| !routes[0].is_whole()));
        }
        open
    }

    fn add(&mut self, junctions: Junctions) {
        self.is_complete &= junctions.is_complete;
        for junction in junctions.list {
            let holder = junction.holder;
            if let Some(&target) = self.occupants.get(&junction.slot)
                && (holder == self.root || self.slots.contains_key(&holder))
            {
                self.edges.insert(Edge { slot: junction.slot, route: Route::of(&junction.path), holder, target });
            }
        }
    }

    fn routes(&self) -> BTreeMap<VolumeId, Vec<Route>> {
        graph::routes(self.root, &self.edges, self.near.as_ref().unwrap_or(&Route::default()))
    }
}

enum Reply {
    Found(Junctions),
    /// The feature level is too low.
    NotRecorded,
    Silent {
        via: VolumeId,
    },
}

async fn ask(fs: &Fs, via: VolumeId, slots: Vec<SlotRef>, outage: Outage) -> Result<Reply> {
    let request = async {
        let volume = fs.client().volume_by_id(via).await?;
        Ok::<_, Error>(volume.find_junctions_in_group(fs.cred(), &slots).await?)
    };
    Ok(match outage.answer(request).await? {
        Some(Some(junctions)) => Reply::Found(junctions),
        Some(None) => Reply::NotRecorded,
        None => Reply::Silent { via },
    })
}
