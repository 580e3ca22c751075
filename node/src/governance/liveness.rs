//! Finds out whether a release of this cluster still exists, in any group. An error means that this is not known.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use weft_core::access::{Object, WRITE, verdict};
use weft_core::entry::Cred;
use weft_core::governance::hints::{Birth, ReleaseIdentity};
use weft_core::governance::{GovernAnswer, VolumeAsk};
use weft_core::ids::Ino;
use weft_core::name::Name;
use weft_core::namespace::flags::Flags;
use weft_core::namespace::inode::{Attr, Dirent};
use weft_core::namespace::query::{Answer, Found, Query};
use weft_core::refusal::Refusal;
use weft_core::site::{MapIndex, ROOT_VOLUME, Volume};
use weft_core::storage::StorageAsk;

use crate::site::query::{guard, query};
use crate::site::service::SiteService;
use crate::storage::{CALL_TIMEOUT, Storage};

/// Begins the name of each tree in `.staging` that is being published.
const STAGED: &str = "new-";
const PAGE_ENTRIES: u32 = 256;

/// The cluster's volumes, as of the moment it was made.
pub(crate) struct Liveness<'a> {
    site: &'a SiteService,
    map: Arc<MapIndex>,
    /// The results of [`Liveness::former_ledgers`], by path.
    former: Mutex<BTreeMap<String, Vec<(Volume, Ino)>>>,
}

impl<'a> Liveness<'a> {
    /// Waits for the present cluster map: an older one could lack the volume of a new release.
    pub(crate) async fn new(site: &'a SiteService, storage: &Storage) -> Result<Liveness<'a>, Refusal> {
        let version = storage.ask_directory(&StorageAsk::Directory).await?.version;
        if !site.map.watch_until(CALL_TIMEOUT, |map| map.version >= version).await {
            return Err(Refusal::Busy { retry_after_ms: 500 });
        }
        Ok(Liveness { site, map: site.map.index(), former: Mutex::default() })
    }

    /// The name of a volume in which the release is staged or published, or of a deleted one that may have it.
    pub(crate) async fn volume_with(&self, release: &ReleaseIdentity) -> Result<Option<String>, Refusal> {
        let volumes: Vec<Volume> = self.map.volumes_of(release.space).cloned().collect();
        for volume in &volumes {
            if volume.is_live() && self.has(volume, release).await? {
                return Ok(Some(volume.name.clone()));
            }
        }
        Ok(release.deleted_holder(&volumes).map(|volume| volume.name.clone()))
    }

    /// Whether no volume has the release, and none can be undeleted with it.
    pub(super) async fn is_gone_for_good(&self, release: &ReleaseIdentity) -> Result<bool, Refusal> {
        let can_ask_all = self.map.volumes_of(release.space).all(|volume| volume.is_live() || is_purged(volume));
        Ok(can_ask_all && self.volume_with(release).await?.is_none())
    }

    /// Whether the release's ledger exists, and its permissions let the caller change it.
    pub(super) async fn may_retire(&self, cred: &Cred, release: &ReleaseIdentity) -> Result<bool, Refusal> {
        let volumes: Vec<Volume> = self.map.volumes_of(release.space).cloned().collect();
        for volume in &volumes {
            if volume.is_live()
                && let Some(ledger) = self.attr(volume, release.ledger.ino).await?
                && Birth::from(&ledger) == release.ledger
                && verdict(cred, Object::from(&ledger), WRITE).is_allowed()
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether a ledger is at a path.
    pub(crate) async fn is_ledger(&self, path: &str) -> Result<bool, Refusal> {
        let Some(mut volume) = self.map.volume_named(ROOT_VOLUME) else { return Ok(false) };
        let mut dir = Ino::ROOT;
        for name in path.split('/').skip(1) {
            let Ok(name) = Name::parse(name.to_string()) else { return Ok(false) };
            match self.lookup(volume, dir, name).await? {
                Some(Found::Inode(attr)) => dir = attr.ino,
                Some(Found::Junction(slot)) => {
                    let target = self.map.volumes_of(slot.space).find(|each| each.slot == slot.slot && each.is_live());
                    let Some(target) = target else { return Ok(false) };
                    volume = target;
                    dir = Ino::ROOT;
                }
                None => return Ok(false),
            }
        }

        Ok(self.attr(volume, dir).await?.is_some_and(|dir| dir.flags().has(Flags::LEDGER)))
    }

    /// The last volume that a path enters, and the rest of the path, which need not exist.
    pub(crate) async fn last_volume(&self, path: &str) -> Result<Option<(Volume, String)>, Refusal> {
        let Some(mut volume) = self.map.volume_named(ROOT_VOLUME) else { return Ok(None) };
        let mut dir = Ino::ROOT;
        let mut rest = path;
        let mut end = 0;
        for name in path.split('/').skip(1) {
            end += 1 + name.len();
            let Ok(name) = Name::parse(name.to_string()) else { return Ok(None) };
            match self.lookup(volume, dir, name).await? {
                Some(Found::Inode(attr)) => dir = attr.ino,
                Some(Found::Junction(slot)) => {
                    let target = self.map.volumes_of(slot.space).find(|each| each.slot == slot.slot && each.is_live());
                    let Some((target, below)) = target.zip(path.get(end..)) else { return Ok(None) };
                    volume = target;
                    dir = Ino::ROOT;
                    rest = below;
                }
                None => break,
            }
        }
        Ok(Some((volume.clone(), rest.to_string())))
    }

    /// For a release of which only the path is known: whether no ledger that may have had the path has the version.
    pub(crate) async fn is_gone_from(&self, path: &str, version: u64) -> Result<bool, Refusal> {
        let number = Name::parse(version.to_string())?;
        for (volume, ledger) in self.former_ledgers(path).await? {
            if self.lookup(&volume, ledger, number.clone()).await?.is_some() {
                return Ok(false);
            }
        }

        let ask = VolumeAsk::MayHaveDependent { path: path.into(), version, digest: None };
        for volume in &self.map.volumes {
            if volume.is_retained() {
                let answer = tokio::time::timeout(CALL_TIMEOUT, guard(&self.site.leader, volume, &ask)).await;
                if !matches!(answer, Ok(Ok(GovernAnswer::MayHaveDependent(false)))) {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// The ledgers that may have had a path. A ledger cannot move within its volume, so its path there is a suffix.
    async fn former_ledgers(&self, path: &str) -> Result<Vec<(Volume, Ino)>, Refusal> {
        if let Some(known) = self.former.lock().get(path) {
            return Ok(known.clone());
        }

        let names: Vec<&str> = path.split('/').skip(1).collect();
        let mut found = Vec::new();
        for volume in &self.map.volumes {
            if !volume.is_live() {
                continue;
            }
            let Some(root) = self.attr(volume, Ino::ROOT).await? else { continue };
            let last_start = if volume.name == ROOT_VOLUME { 0 } else { names.len() };
            for start in 0..=last_start {
                let ledger = self.ledger_below(volume, root.clone(), &names[start..]).await?;
                found.extend(ledger.map(|ledger| (volume.clone(), ledger)));
            }
        }
        self.former.lock().insert(path.into(), found.clone());
        Ok(found)
    }

    async fn ledger_below(&self, volume: &Volume, mut dir: Attr, names: &[&str]) -> Result<Option<Ino>, Refusal> {
        for name in names {
            if !dir.flags().holds_ledger() {
                return Ok(None);
            }
            let found = self.lookup(volume, dir.ino, Name::parse(name.to_string())?).await?;
            let Some(Found::Inode(next)) = found else { return Ok(None) };
            dir = next;
        }
        Ok(dir.flags().has(Flags::LEDGER).then_some(dir.ino))
    }

    /// A tree only moves from staging to its ledger, and from either to the trash. So the ledger is checked last.
    async fn has(&self, volume: &Volume, release: &ReleaseIdentity) -> Result<bool, Refusal> {
        let Some(parent) = self.parent_of(volume, release.tree).await? else { return Ok(false) };
        if parent == release.ledger.ino || self.is_staged(volume, parent, release.tree.ino).await? {
            return Ok(true);
        }
        Ok(self.parent_of(volume, release.tree).await? == Some(release.ledger.ino))
    }

    async fn parent_of(&self, volume: &Volume, tree: Birth) -> Result<Option<Ino>, Refusal> {
        let found = self.attr(volume, tree.ino).await?;
        Ok(found.filter(|attr| attr.nlink > 0 && Birth::from(attr) == tree).map(|attr| attr.parent))
    }

    async fn is_staged(&self, volume: &Volume, staging: Ino, tree: Ino) -> Result<bool, Refusal> {
        let mut after = Name::parse(STAGED)?;
        loop {
            let page = Query::Readdir { dir: staging, after: Some(after), limit: PAGE_ENTRIES, with_attrs: false };
            let Some(Answer::Entries { entries, .. }) = self.ask(volume, &page).await? else { return Ok(false) };

            let mut last = None;
            for entry in entries {
                if !entry.name.as_bytes().starts_with(STAGED.as_bytes()) {
                    return Ok(false);
                }
                if matches!(entry.dirent, Dirent::Inode { ino, .. } if ino == tree) {
                    return Ok(true);
                }
                last = Some(entry.name);
            }
            let Some(last) = last else { return Ok(false) };
            after = last;
        }
    }

    async fn attr(&self, volume: &Volume, ino: Ino) -> Result<Option<Attr>, Refusal> {
        let Some(Answer::Attr(attr)) = self.ask(volume, &Query::Getattr { ino }).await? else { return Ok(None) };
        Ok(Some(attr))
    }

    async fn lookup(&self, volume: &Volume, parent: Ino, name: Name) -> Result<Option<Found>, Refusal> {
        let lookup = Query::Lookup { parent, name };
        let Some(Answer::Found(found)) = self.ask(volume, &lookup).await? else { return Ok(None) };
        Ok(Some(found))
    }

    async fn ask(&self, volume: &Volume, asked: &Query) -> Result<Option<Answer>, Refusal> {
        let answer = tokio::time::timeout(CALL_TIMEOUT, query(&self.site.leader, volume, asked)).await;
        answer.unwrap_or(Err(Refusal::Busy { retry_after_ms: 200 }))
    }
}

/// Whether a volume is deleted, and cannot be brought back.
pub(super) fn is_purged(volume: &Volume) -> bool {
    volume.deleting && !volume.is_retained()
}
