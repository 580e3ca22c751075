//! Applies the erasures, revocations and inheritance of later backups to the one that is being read.
//!
//! The later backups are those of the same cluster and of its successors. A restore forks the history, so the newest of
//! each branch counts; for a space that was purged, the newest that still has it. If one cannot be read, its
//! [evidence](crate::evidence) is used, and without that the command fails. A backup of Weft 0.2.1 has left none, and is
//! only reported.
//!
//! A successor that has not fenced the cluster may be a test, and one that forked before the backup was made lacks keys
//! that were never revoked. If either would change anything, the user must choose: see [`OtherClusters`].

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use weft_core::access::ended_shares::EndedShares;
use weft_core::governance::erasures::Erasure;
use weft_core::ids::{SiteId, SpaceId};
use weft_core::image::Part;
use weft_core::image::amend::{self, Attached, LaterState, Withdrawn};
use weft_core::level::FeatureLevel;
use weft_core::mirror::restrictions;
use weft_core::namespace::inode::ExtentBody;
use weft_core::namespace::labels::Guard;
use weft_core::namespace::restrictions::Restriction;
use weft_core::view::{Changes, View, ViewError};

use crate::error::{Error, Result, damage};
use crate::evidence::Successors;
use crate::format::Manifest;
use crate::get::image::Image;
use crate::history::Made;
use crate::index::Index;
use crate::reopened;
use crate::repository::{Backup, Repository};
use crate::transfer::{OtherClusters, Transfer, wait};

/// What later backups have changed in a backup that was read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Amended {
    /// The ids of the backups whose erasures and revocations were applied.
    pub by: Vec<String>,
    /// The ids of those that could not be read.
    pub skipped: Vec<String>,
    /// What they have taken away.
    pub withdrawn: Withdrawn,
    /// Their changes of policies and shares that may take access away, and that a restore does not repeat.
    pub reopened: BTreeSet<String>,
    /// The feature level that the amendments need.
    pub(crate) level: FeatureLevel,
}

/// The backup to amend.
pub(crate) struct Wanted<'a> {
    pub(crate) id: &'a str,
    pub(crate) manifest: &'a Manifest,
    /// If not, only restrictions and erasures are applied.
    pub(crate) has_revocations: bool,
    pub(crate) skips_unreadable: bool,
    pub(crate) other_clusters: OtherClusters,
}

/// Amends a backup one space at a time, so that a `get` reads only those that it enters. Use it on a blocking thread,
/// since records are read through a synchronous view.
pub(crate) struct Amender {
    pub(crate) image: Image,
    pub(crate) amended: Amended,
    repository: Repository,
    index: Arc<Index>,
    backup: Backup,
    has_revocations: bool,
    skips_unreadable: bool,
    /// The newest first, but those that need a choice last.
    later: Arc<[Later]>,
    /// The one that was read last, with its id.
    opened: Option<(String, Image)>,
    /// The same for evidence.
    evidence: Option<(String, BTreeMap<Bytes, Bytes>)>,
    covered: BTreeSet<SpaceId>,
    /// The spaces in which a later backup has policies.
    governed: BTreeSet<SpaceId>,
    /// The spaces whose own damage keeps an erasure from being applied, each with the object. They are not read.
    closed: BTreeMap<SpaceId, String>,
}

struct Later {
    id: String,
    /// Its site, term and skip.
    branch: (SiteId, u64, u64),
    level: FeatureLevel,
    /// The cluster state, and the spaces whose restrictions it has.
    spaces: BTreeSet<SpaceId>,
    /// The spaces of its volumes, without those that are being purged.
    remaining: BTreeSet<SpaceId>,
    has_evidence: bool,
    /// The name of its cluster, if that may be a test or has forked earlier, and the user has not chosen.
    undecided: Option<String>,
}

impl Amender {
    pub(crate) fn new(
        repository: &Repository,
        successors: Successors,
        wanted: Wanted<'_>,
        index: Arc<Index>,
    ) -> Result<Amender> {
        let backup = wanted.manifest.backup(wanted.id)?;
        let site = backup.cluster.site;
        let mut amended = Amended::default();

        let mut later = Vec::new();
        let Successors { made, mut unreadable } = successors;
        let mut forks = BTreeSet::new();
        for Made { id, manifest } in made {
            let has_evidence = manifest.as_ref().is_ok_and(|it| it.has_evidence);
            let (cluster, manifest) = match manifest.and_then(|it| Ok((it.backup(&id)?.cluster, it))) {
                Ok(found) => found,
                Err(cause) if has_evidence => {
                    unreadable.push((id, cause));
                    continue;
                }
                Err(_) => {
                    amended.skipped.push(id);
                    continue;
                }
            };
            let is_other = cluster.site != site;
            if is_other && (wanted.other_clusters == OtherClusters::Ignore || !manifest.predecessors.contains(&site.0))
            {
                continue;
            }

            let follows_fork = manifest.predecessors.iter().any(|former| forks.contains(former));
            let is_fork = is_other && (follows_fork || manifest.forked_before(site.0, wanted.manifest));
            if is_fork {
                forks.insert(cluster.site.0);
            }
            let may_be_test = is_other && !manifest.has_replaced(site.0, wanted.manifest);
            let needs_choice = (is_fork || may_be_test) && wanted.other_clusters == OtherClusters::Descendants;

            let mut spaces = BTreeSet::from([Part::Cluster.space()]);
            if cluster.level >= FeatureLevel::REFERENCES {
                spaces.extend(cluster.volumes.iter().map(|volume| volume.space));
            }
            later.push(Later {
                id,
                branch: (cluster.site, manifest.term, manifest.skip),
                level: cluster.level,
                spaces,
                remaining: cluster
                    .volumes
                    .iter()
                    .filter(|it| !it.deleting || it.is_retained())
                    .map(|it| it.space)
                    .collect(),
                has_evidence,
                undecided: needs_choice.then_some(cluster.name),
            });
        }
        later.reverse();
        later.sort_by_key(|later| later.undecided.is_some());

        for (id, cause) in unreadable {
            if !wanted.skips_unreadable {
                return Err(unapplied(&id, &cause));
            }
            amended.skipped.push(id);
        }

        Ok(Amender {
            image: Image::new(repository.clone(), wanted.id, wanted.manifest.clone())?,
            amended,
            repository: repository.clone(),
            index,
            backup,
            has_revocations: wanted.has_revocations,
            skips_unreadable: wanted.skips_unreadable,
            later: later.into(),
            opened: None,
            evidence: None,
            covered: BTreeSet::new(),
            governed: BTreeSet::new(),
            closed: BTreeMap::new(),
        })
    }

    /// Amends all spaces that are not `left_out`, and returns the changes of their records.
    pub(crate) fn cover_all(mut self, left_out: &BTreeSet<SpaceId>) -> Result<(BTreeMap<SpaceId, Changes>, Amended)> {
        for (_, part) in self.backup.cluster.parts().iter().filter(|(_, part)| !left_out.contains(&part.space())) {
            self.cover(part.space())?;
        }

        self.image.amendments.retain(|space, _| !left_out.contains(space));
        Ok((self.image.amendments, self.amended))
    }

    /// Amends the cluster state and a space. Call it before the space is read.
    pub(crate) fn cover(&mut self, space: SpaceId) -> Result<()> {
        self.cover_one(Part::Cluster.space())?;
        self.cover_one(space)?;
        self.closed.get(&space).map_or(Ok(()), |object| Err(Error::Damaged(object.clone())))
    }

    /// Whether a space may have policies, in this backup or in a later one.
    pub(crate) fn is_governed(&mut self, space: SpaceId) -> Result<bool> {
        self.cover(space)?;
        let is_guarded = damage(self.image.ask(space, |view| Guard::exists(view, space)))?.unwrap_or(true);
        Ok(is_guarded || self.governed.contains(&space))
    }

    /// Takes damage in the amended backup for the loss of the space that has it.
    fn close_if_damaged(&mut self, result: Result<()>) -> Result<()> {
        let (Err(Error::Missing(object) | Error::Damaged(object) | Error::Archived(object)), Some(space)) =
            (&result, self.image.failed_space())
        else {
            return result;
        };
        self.closed.insert(space, object.clone());
        Ok(())
    }

    /// Uses the newest readable backup of each branch.
    fn cover_one(&mut self, space: SpaceId) -> Result<()> {
        if !self.covered.insert(space) {
            return Ok(());
        }

        let all = self.later.clone();
        let mut branches = BTreeSet::new();
        for later in all.iter().filter(|later| later.spaces.contains(&space)) {
            if branches.contains(&later.branch) {
                continue;
            }

            let list = match self.apply_if_decided(later, space)? {
                Ok(()) => {
                    branches.insert(later.branch);
                    &mut self.amended.by
                }
                Err(cause) if later.has_evidence && !self.skips_unreadable => return Err(unapplied(&later.id, &cause)),
                Err(_) => &mut self.amended.skipped,
            };
            if !list.contains(&later.id) {
                list.push(later.id.clone());
            }
        }
        Ok(())
    }

    /// The outer error asks for the user's choice. The inner result is that of reading the later backup.
    fn apply_if_decided(&mut self, later: &Later, space: SpaceId) -> Result<Result<()>> {
        let Some(cluster) = &later.undecided else { return Ok(self.apply(later, space)) };

        let amendments = self.image.amendments.clone();
        let reopened = self.amended.reopened.len();
        let result = self.apply(later, space);
        if self.image.amendments == amendments && self.amended.reopened.len() == reopened {
            return Ok(result);
        }

        Err(Error::Invalid(format!(
            "the later backup {} would erase data or take access away, but its cluster, {cluster}, is a copy of \
             {} that may not continue backup {}. If that cluster was a test, add `--other-clusters ignore`. If it has taken \
             over, add `--other-clusters apply`, which also drops the keys and grants that it lacks",
            later.id, self.backup.cluster.name, self.backup.id
        )))
    }

    /// Reads from a later backup, or else from its evidence.
    fn read<T>(&mut self, later: &Later, space: SpaceId, ask: impl Fn(&dyn View) -> Result<T, ViewError>) -> Result<T> {
        let result = self.open(later).and_then(|image| image.ask(space, &ask));
        if result.is_ok() || !later.has_evidence {
            return result;
        }

        let records = match self.evidence.take() {
            Some((id, records)) if id == later.id => records,
            _ => wait(self.repository.evidence_records(&later.id))?,
        };
        let result = ask(&records).map_err(|error| Error::Damaged(format!("backup {} ({error})", later.id)));
        self.evidence = Some((later.id.clone(), records));
        result
    }

    fn open(&mut self, later: &Later) -> Result<&Image> {
        let image = match self.opened.take() {
            Some((id, image)) if id == later.id => image,
            _ => {
                let manifest = wait(self.repository.manifest(&later.id))?;
                Image::new(self.repository.clone(), &later.id, manifest)?
            }
        };
        Ok(&self.opened.insert((later.id.clone(), image)).1)
    }

    fn apply(&mut self, later: &Later, space: SpaceId) -> Result<()> {
        let result = match space == Part::Cluster.space() {
            true => self.apply_cluster(later),
            false => self.apply_space(later, space),
        };

        // Apart from strict policies, accounts are the newest kind of record that is copied into the cluster state.
        let copied = match self.amended.withdrawn.strict.is_empty() {
            true => later.level.min(FeatureLevel::SIGN_IN),
            false => FeatureLevel::REFERENCES,
        };
        for space in self.image.amendments.keys() {
            let needed = if *space == Part::Cluster.space() { copied } else { FeatureLevel::REFERENCES };
            self.amended.level = self.amended.level.max(needed);
        }
        result
    }

    fn apply_space(&mut self, later: &Later, space: SpaceId) -> Result<()> {
        let list = self.read(later, space, |view| restrictions::all(view, space))?;
        let foreign = self.read(later, space, |view| restrictions::foreign_policies(view, space))?;
        let attached = self.read(later, space, |view| amend::attachments(view, space))?;
        let ended = match self.has_revocations {
            true => Some(self.read(later, space, |view| EndedShares::read(view, space))?),
            false => None,
        };
        let amended = self.image.amend(space, |out| {
            restrictions::note_foreign(out, space, &foreign)?;
            amend::restrict(out, space, &list)
        });
        let compared = amended.and_then(|()| self.note_attached(space, &attached));
        let compared = compared.and_then(|()| match ended {
            Some(ended) => self.note_reopened(later, |image, later| reopened::by_records(image, space, &ended, later)),
            None => Ok(()),
        });
        self.close_if_damaged(compared)
    }

    /// Notes the changes that a search finds in this backup. It gets the later one too, if that opens.
    fn note_reopened(
        &mut self,
        later: &Later,
        search: impl FnOnce(&Image, Option<&Image>) -> Result<Vec<String>>,
    ) -> Result<()> {
        let is_open = self.open(later).is_ok();
        let found = search(&self.image, self.opened.as_ref().filter(|_| is_open).map(|(_, image)| image))?;
        self.amended.reopened.extend(found);
        Ok(())
    }

    /// Notes those of a later backup's attachments that this one's volumes lack.
    fn note_attached(&mut self, space: SpaceId, later: &BTreeSet<Attached>) -> Result<()> {
        if later.is_empty() {
            return Ok(());
        }

        self.governed.insert(space);
        if !self.has_revocations {
            return Ok(());
        }

        let earlier = self.image.ask(space, |view| amend::attachments(view, space))?;
        for Attached { policy, slot, path, .. } in later.difference(&earlier) {
            let volume = self.image.volumes().iter().find(|volume| volume.space == space && volume.slot == *slot);
            if let Some(volume) = volume {
                self.amended.reopened.insert(reopened::attached(policy, path, volume));
            }
        }
        Ok(())
    }

    fn apply_cluster(&mut self, later: &Later) -> Result<()> {
        let space = Part::Cluster.space();
        let state = self.read(later, space, LaterState::read)?;
        if self.has_revocations {
            self.image.amend(space, |out| state.revoke(out, &mut self.amended.withdrawn))?;
            let tightened = self.image.ask(space, |view| state.tightened(view))?;
            self.amended.reopened.extend(tightened.iter().map(|policy| format!("policy {policy} got other rules")));
            if self.backup.cluster.has_users && later.level >= FeatureLevel::REFERENCES {
                self.note_reopened(later, |image, opened| reopened::by_audit_trail(image, &later.remaining, opened))?;
            }
        }

        let mut result = Ok(());
        for erasure in self.image.amend(space, |out| state.add_erasures(out))? {
            self.amended.withdrawn.versions.push(format!("{}@{}", erasure.path, erasure.version));
            result = result.and(self.erase_by_path(&erasure, &later.spaces));
        }
        result
    }

    /// An erasure has no restriction if its space was purged, or if it was made below feature level 12. Such a volume
    /// may have been deleted or attached elsewhere in this backup, so each end of the path is tried in it too.
    fn erase_by_path(&mut self, erasure: &Erasure, known: &BTreeSet<SpaceId>) -> Result<()> {
        let path = Path::new(&erasure.path).join(erasure.version.to_string());
        let parts: Vec<_> = path.iter().skip(1).collect();

        let mut paths = vec![path.clone()];
        for volume in self.image.volumes().iter().filter(|volume| !known.contains(&volume.space)) {
            let is_in_path = parts.iter().any(|part| *part == volume.name.as_str());
            if is_in_path && volume.deleting || !erasure.digest.is_empty() {
                let root = PathBuf::from(format!("/{}@{}", volume.name, volume.id));
                paths.extend((1..parts.len()).map(|from| root.join(PathBuf::from_iter(&parts[from..]))));
            }
        }

        for path in paths {
            let erased = self.erase_at(&path, erasure, known);
            // The restrictions of the later backup cover a space that it has.
            if !erased.as_ref().is_err_and(Error::is_damage)
                || !self.image.failed_space().is_some_and(|space| known.contains(&space))
            {
                self.close_if_damaged(erased)?;
            }
        }
        Ok(())
    }

    /// The path may have belonged to another release, so the digest decides if there is one.
    fn erase_at(&mut self, path: &Path, erasure: &Erasure, known: &BTreeSet<SpaceId>) -> Result<()> {
        let dir = match self.image.resolve(path) {
            // It is absent, or erased already.
            Err(Error::Invalid(_)) => return Ok(()),
            dir => dir?,
        };

        let is_same = match erasure.digest.is_empty() {
            true => !known.contains(&dir.space),
            false => damage(self.has_digest(path, &erasure.digest))?.unwrap_or(true),
        };
        if is_same {
            self.image
                .amend(dir.space, |out| amend::restrict(out, dir.space, &[(dir.birth(), Restriction::erased())]))?;
        }
        Ok(())
    }

    /// A version's digest is the first in its manifest, near the start.
    fn has_digest(&self, version: &Path, digest: &str) -> Result<bool> {
        let manifest = match self.image.resolve(&version.join("weft-release.json")) {
            Err(Error::Invalid(_)) => return Ok(false),
            manifest => manifest?,
        };

        let start = match self.image.extents(&manifest, 0)?.into_iter().next().map(|extent| extent.body) {
            Some(ExtentBody::Inline(data)) => data.to_vec(),
            Some(ExtentBody::Chunk { chunk, at, .. }) => {
                let data = wait(self.index.read_one(&self.repository, chunk, &Transfer::default()))?;
                data.get(at as usize..).unwrap_or_default().to_vec()
            }
            Some(ExtentBody::Zero) | None => return Ok(false),
        };
        let text = String::from_utf8_lossy(&start);
        Ok(text.find("sha256:").is_some_and(|at| text[at..].starts_with(digest)))
    }
}

fn unapplied(id: &str, cause: &Error) -> Error {
    Error::Invalid(format!(
        "the erasures and revocations of the later backup {id} cannot be applied: {cause}. Repair that, or add \
         --skip-unreadable, which may bring back erased data and revoked access"
    ))
}
