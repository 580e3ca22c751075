//! Keeps nested volumes at their paths when the volume that holds their junctions is replaced.
//!
//! A junction is a directory entry, so a clone has those of its snapshot. Before a promotion, it gets those that the
//! replaced volume has now. That volume is only read, so an interrupted attempt loses nothing and can be repeated.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::BoxFuture;
use weft_core::entry::Cred;
use weft_core::ids::{Ino, SlotId};
use weft_core::limits::MAX_READDIR;
use weft_core::name::{Name, XattrName};
use weft_core::namespace::inode::{Attr, Dirent, Kind, SlotRef};
use weft_core::namespace::op::{SetAttr, XattrMode};
use weft_core::namespace::query::{Answer, Found, Query};
use weft_core::namespace::snapshot::Snapshot;
use weft_core::refusal::Refusal;
use weft_core::site::{ROOT_VOLUME, VolumeState};

use crate::diff::ChangeKind;
use crate::error::{Error, Result};
use crate::snapshot::HandleState;
use crate::volume::Volume;

/// The mode of a new directory until it has its owner and ACLs.
const UNFINISHED_MODE: u16 = 0;
const SEARCH_BITS: u16 = 0o111;
/// The search bits of all but the owner. With an ACL, the group's is its mask.
const SHARED_SEARCH_BITS: u16 = 0o011;

/// The junctions that a promotion carries over.
pub(crate) struct NestedVolumes {
    former: Volume,
    promoted: Volume,
    carried: Vec<Junction>,
}

#[derive(Clone, PartialEq, Eq)]
struct Junction {
    /// The names from the root of its volume to its directory.
    dirs: Vec<Name>,
    name: Name,
    slot: SlotRef,
}

/// The junctions that were found in a volume.
struct Search {
    junctions: Vec<Junction>,
    /// False if a directory was left out.
    is_complete: bool,
}

impl NestedVolumes {
    /// Gives `promoted` the junctions of `former`. Those that were created in `promoted` itself stay.
    ///
    /// # Errors
    /// `InUse` if a nested volume cannot keep its path.
    pub(crate) fn carry(former: Volume, promoted: Volume) -> BoxFuture<'static, Result<NestedVolumes>> {
        Box::pin(async move {
            let Search { junctions: carried, is_complete } = junctions_in(&former).await?;
            let present = junctions_in(&promoted).await?.junctions;
            let nested = NestedVolumes { former, promoted, carried };

            for junction in present.iter().filter(|junction| !nested.carried.contains(junction)) {
                // Only a complete search proves that a junction was removed.
                if is_complete || nested.is_carried(junction.slot) {
                    nested.check(junction, nested.remove_if_outdated(junction).await)?;
                }
            }
            for junction in nested.carried.iter().filter(|junction| !present.contains(junction)) {
                nested.check(junction, nested.attach(junction).await)?;
            }
            Ok(nested)
        })
    }

    /// After the swap, carries the junctions that were created meanwhile.
    pub(crate) fn catch_up(self) -> BoxFuture<'static, Result<()>> {
        Box::pin(async move {
            for junction in junctions_in(&self.former).await?.junctions {
                if !self.is_carried(junction.slot) {
                    self.check(&junction, self.attach(&junction).await)?;
                }

                // The clone was attached in the volume that has its slot now, which would contain itself.
                if junction.slot.slot == self.promoted.info.slot {
                    let dir = directory_of(&self.former, &junction).await?;
                    self.former.remove_junction(&Cred::root(), dir, junction.name).await?;
                }
            }
            Ok(())
        })
    }

    fn is_carried(&self, slot: SlotRef) -> bool {
        self.carried.iter().any(|junction| junction.slot == slot)
    }

    /// Removes a junction of the promoted volume that the former one has moved or removed.
    async fn remove_if_outdated(&self, junction: &Junction) -> Result<()> {
        let dir = directory_of(&self.promoted, junction).await?;
        if self.is_carried(junction.slot) || self.is_inherited(dir, junction).await? {
            self.promoted.remove_junction(&Cred::root(), dir, junction.name.clone()).await?;
        }
        Ok(())
    }

    /// Whether the junction is in the snapshot at which one of the two volumes was cloned from the other.
    async fn is_inherited(&self, dir: Ino, junction: &Junction) -> Result<bool> {
        for (clone, source) in [(&self.promoted, &self.former), (&self.former, &self.promoted)] {
            let Some(origin) = clone.info.origin.filter(|origin| origin.volume == source.id()) else { continue };

            // `Volume::lookup` hides the junctions of a snapshot.
            let snapshot = Volume { state: HandleState::At(origin.epoch), ..source.clone() };
            let lookup = Query::Lookup { parent: dir, name: junction.name.clone() };
            return match snapshot.query(&Cred::root(), &lookup).await {
                Ok(Answer::Found(Found::Junction(slot))) => Ok(slot == junction.slot),
                Ok(_) | Err(Error::Refused(_)) => Ok(false),
                Err(error) => Err(error),
            };
        }
        Ok(false)
    }

    /// Creates a junction of the former volume in the promoted one, with the directories that it lacks.
    async fn attach(&self, junction: &Junction) -> Result<()> {
        let root = Cred::root();
        let mut original = self.former.getattr(&root, Ino::ROOT).await?;
        let mut dir = self.promoted.getattr(&root, Ino::ROOT).await?;
        self.check_not_exposed(junction, &dir, &original).await?;

        for name in &junction.dirs {
            original = directory(self.former.lookup(&root, original.ino, name.clone()).await?)?;
            dir = match self.occupant(dir.ino, name).await? {
                Some(found) => directory(found)?,
                None => self.promoted.mkdir(&root, dir.ino, name.clone(), UNFINISHED_MODE).await?,
            };
            if dir.mode & 0o777 == UNFINISHED_MODE && dir.btime >= self.promoted.info.created {
                dir = self.copy_permissions(&original, &dir).await?;
            }
            self.check_not_exposed(junction, &dir, &original).await?;
        }

        match self.occupant(dir.ino, &junction.name).await? {
            None => self.promoted.create_junction(&root, dir.ino, junction.name.clone(), junction.slot).await,
            Some(Found::Junction(slot)) if slot == junction.slot => Ok(()),
            Some(_) => Err(path_taken()),
        }
    }

    /// Fails if a user that `original` stops may pass both `dir` and the root of the nested volume.
    async fn check_not_exposed(&self, junction: &Junction, dir: &Attr, original: &Attr) -> Result<()> {
        if !is_wider(dir, original) {
            return Ok(());
        }

        let top = self.promoted.client.cross_junction(&Cred::root(), junction.slot).await?;
        // The slot of the promoted volume is about to get other contents.
        if top.volume.id() != self.promoted.id() && !is_wider(&top.found, original) {
            return Ok(());
        }
        Err(in_use("in the new contents, a directory above it has a wider mode, or another owner or ACL"))
    }

    /// Looks a name up in the promoted volume. A junction to a deleted volume makes way.
    async fn occupant(&self, dir: Ino, name: &Name) -> Result<Option<Found>> {
        let root = Cred::root();
        match self.promoted.lookup(&root, dir, name.clone()).await {
            Ok(Found::Junction(to)) if self.is_deleted(to) => {
                self.promoted.remove_junction(&root, dir, name.clone()).await.map(|()| None)
            }
            Err(Error::Refused(Refusal::NoEntry)) => Ok(None),
            found => found.map(Some),
        }
    }

    async fn copy_permissions(&self, original: &Attr, made: &Attr) -> Result<Attr> {
        let root = Cred::root();
        // An access ACL sets the permission bits, and the directory then counts as finished.
        let mode = Some(original.mode & !0o777);
        let owner = SetAttr { mode, uid: Some(original.uid), gid: Some(original.gid), ..SetAttr::default() };
        self.promoted.setattr(&root, made.ino, owner).await?;

        for (name, wanted, inherited) in [
            ("system.posix_acl_default", &original.default_acl, &made.default_acl),
            ("system.posix_acl_access", &original.acl, &made.acl),
        ] {
            let name = XattrName::parse(name)?;
            if wanted.is_some() {
                let value = self.former.get_xattr(&root, original.ino, name.clone()).await?;
                self.promoted.set_xattr(&root, made.ino, name, value, XattrMode::Set).await?;
            } else if inherited.is_some() {
                self.promoted.remove_xattr(&root, made.ino, name).await?;
            }
        }

        self.promoted.setattr(&root, made.ino, SetAttr { mode: Some(original.mode), ..SetAttr::default() }).await
    }

    fn is_deleted(&self, slot: SlotRef) -> bool {
        self.promoted.client.cluster_map().volumes.iter().all(|volume| volume.slot != slot.slot || volume.deleting)
    }

    /// The result of carrying a junction. That of a deleted volume prevents no promotion.
    fn check(&self, junction: &Junction, carried: Result<()>) -> Result<()> {
        match carried {
            Err(Error::Refused(_)) if self.is_deleted(junction.slot) => Ok(()),
            carried => carried.map_err(|error| self.explain(junction, error)),
        }
    }

    /// Adds the nested volume and the remedy to a refusal.
    fn explain(&self, junction: &Junction, error: Error) -> Error {
        let obstacle = match error {
            Error::Refused(Refusal::InUse { why }) => {
                format!("{why}. Change that in the clone (for a rollback, clone the snapshot), and promote it")
            }
            Error::Refused(Refusal::Denied | Refusal::NotPermitted) => {
                "that needs an administrator who may act as root, and passes the policies of the path".to_string()
            }
            Error::Refused(refusal) => refusal.to_string(),
            error => return error,
        };

        let map = self.former.client.cluster_map();
        let nested = map.volumes.iter().find(|volume| volume.slot == junction.slot.slot);
        let nested = nested.map_or("", |volume| &volume.name);
        let names: Vec<String> = junction.dirs.iter().chain([&junction.name]).map(Name::to_string).collect();
        let path = format!("{}:/{}", self.former.info.name, names.join("/"));
        in_use(&format!("the nested volume {nested} cannot keep its path ({path}): {obstacle}"))
    }
}

impl Volume {
    /// Whether this clone differs from its snapshot by more than a rollback adds: the directories above the junctions of
    /// the volume that it `replaces`.
    ///
    /// # Errors
    /// As [`Volume::diff`] for root.
    pub async fn has_changed_since(&self, snapshot: &Snapshot, replaces: &Volume) -> Result<bool> {
        let mut added = BTreeSet::new();
        let mut differences = self.diff(&Cred::root(), snapshot, None);
        while let Some(page) = differences.page().await? {
            if page.iter().any(|change| change.how != ChangeKind::Added || change.kind != Kind::Directory) {
                return Ok(true);
            }
            added.extend(page.into_iter().map(|change| change.path));
        }

        for holder in [replaces, self] {
            if added.is_empty() {
                break;
            }
            for Junction { dirs, .. } in Box::pin(junctions_in(holder)).await?.junctions {
                for depth in 1..=dirs.len() {
                    added.remove(&join(&dirs[..depth]));
                }
            }
        }
        Ok(!added.is_empty())
    }
}

fn join(names: &[Name]) -> Vec<u8> {
    names.iter().map(Name::as_bytes).collect::<Vec<&[u8]>>().join(&b'/')
}

/// The junctions in `holder` to volumes that exist or can be undeleted.
async fn junctions_in(holder: &Volume) -> Result<Search> {
    let mut volumes = holder.client.volumes().await?;
    volumes.retain(|volume| volume.name != ROOT_VOLUME && volume.state() != VolumeState::Purging);
    let mut slots: BTreeMap<SlotId, SlotRef> =
        volumes.iter().map(|volume| (volume.slot, SlotRef { space: volume.space, slot: volume.slot })).collect();
    if let Some(junctions) = from_index(holder, &slots).await? {
        return Ok(Search { junctions, is_complete: true });
    }

    // A walk reads every directory, so it is only for volumes that are not at their default paths.
    slots.remove(&holder.info.slot);
    let top = holder.client.volume(ROOT_VOLUME).await?;
    for volume in volumes {
        let Ok(name) = Name::parse(volume.name) else { continue };
        if let Ok(Found::Junction(to)) = top.lookup(&Cred::root(), Ino::ROOT, name).await {
            slots.remove(&to.slot);
        }
    }
    if slots.is_empty() {
        return Ok(Search { junctions: Vec::new(), is_complete: true });
    }
    from_walk(holder, &slots).await
}

/// `None` if the group has no complete index of junctions.
async fn from_index(holder: &Volume, slots: &BTreeMap<SlotId, SlotRef>) -> Result<Option<Vec<Junction>>> {
    let asked: Vec<SlotRef> = slots.values().copied().collect();
    let found = match holder.find_junctions_in_group(&Cred::root(), &asked).await {
        Ok(Some(found)) if found.is_complete => found.list,
        Ok(_) | Err(Error::Refused(Refusal::Unsupported { .. })) => return Ok(None),
        Err(error) => return Err(error),
    };

    let mut junctions = Vec::new();
    for junction in found.into_iter().filter(|junction| junction.holder == holder.id()) {
        // No name is hidden from the volume's administrators.
        let mut dirs: Vec<Name> = junction.path.into_iter().collect::<Option<_>>().ok_or(Refusal::NotPermitted)?;
        if let Some((name, &slot)) = dirs.pop().zip(slots.get(&junction.slot)) {
            junctions.push(Junction { dirs, name, slot });
        }
    }
    Ok(Some(junctions))
}

async fn from_walk(holder: &Volume, slots: &BTreeMap<SlotId, SlotRef>) -> Result<Search> {
    let leased = holder.client.write_leased_paths(&holder.info).await?;
    let mut junctions = Vec::new();
    let mut is_complete = true;
    let mut pages = vec![(Ino::ROOT, Vec::new(), None)];
    while let Some((dir, dirs, after)) = pages.pop() {
        // A listing would revoke the lease of a suspended mount. Only a tree that is being removed has junctions there.
        if leased.contains(&*String::from_utf8_lossy(&join(&dirs))) {
            continue;
        }

        let page = match holder.readdir(&Cred::root(), dir, after, MAX_READDIR, false).await {
            // A directory that has been removed was empty.
            Err(error) if error.errno() == weft_core::refusal::errno::ESTALE => continue,
            Err(Error::Refused(Refusal::NoEntry)) => continue,
            Err(Error::Refused(Refusal::Denied | Refusal::NotPermitted)) => {
                is_complete = false;
                continue;
            }
            page => page?,
        };
        if !page.end {
            pages.push((dir, dirs.clone(), page.entries.last().map(|last| last.name.clone())));
        }

        for entry in page.entries {
            match entry.dirent {
                Dirent::Junction(slot) if slots.contains_key(&slot.slot) => {
                    junctions.push(Junction { dirs: dirs.clone(), name: entry.name, slot });
                }
                Dirent::Inode { ino, kind: Kind::Directory } => {
                    pages.push((ino, [dirs.as_slice(), &[entry.name]].concat(), None));
                }
                Dirent::Junction(_) | Dirent::Inode { .. } => {}
            }
        }
    }
    Ok(Search { junctions, is_complete })
}

async fn directory_of(holder: &Volume, junction: &Junction) -> Result<Ino> {
    let mut dir = Ino::ROOT;
    for name in &junction.dirs {
        dir = directory(holder.lookup(&Cred::root(), dir, name.clone()).await?)?.ino;
    }
    Ok(dir)
}

fn directory(found: Found) -> Result<Attr> {
    match found {
        Found::Inode(attr) if attr.kind == Kind::Directory => Ok(attr),
        Found::Inode(_) | Found::Junction(_) => Err(path_taken()),
    }
}

/// Whether `dir` may let a user pass that `original` stops.
fn is_wider(dir: &Attr, original: &Attr) -> bool {
    if original.mode & SEARCH_BITS == SEARCH_BITS && original.acl.is_none() {
        return false;
    }
    if dir.uid != original.uid && dir.uid != 0 {
        return true;
    }

    let shared = dir.mode & SHARED_SEARCH_BITS;
    let has_same_classes = (dir.gid, &dir.acl) == (original.gid, &original.acl);
    shared != 0 && (!has_same_classes || shared & !original.mode != 0)
}

fn path_taken() -> Error {
    in_use("the new contents have something else there")
}

fn in_use(why: &str) -> Error {
    Error::Refused(Refusal::InUse { why: why.into() })
}
