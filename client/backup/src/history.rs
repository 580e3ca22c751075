//! Which backups a repository has, and in which order they were made.
//!
//! A listing may omit an object, so backups are also looked up in the [`Roster`]. Times only label backups.

use std::collections::{BTreeMap, BTreeSet};

use futures::StreamExt;
use weft_core::ids::SiteId;

use crate::error::{Error, Result};
use crate::format::{BACKUPS, EVIDENCE, Manifest, PAGES};
use crate::repository::{Backup, READS, Repository};
use crate::roster::{Roster, Standing};
use crate::spare::{SPARE_SUFFIX, spare_of};
use crate::transfer::Transfer;

/// A repository's backups, in the order in which they were made.
pub(crate) struct History(pub(crate) Vec<Made>);

/// One of them.
pub(crate) struct Made {
    pub(crate) id: String,
    /// Without its pages. An error if it cannot be read, which must not block the use of the others.
    pub(crate) manifest: Result<Manifest>,
}

impl Made {
    pub(crate) fn backup(self) -> Result<Backup> {
        self.manifest?.backup(&self.id)
    }
}

/// A repository's backups, as of one entry of its roster.
pub(crate) struct Survey {
    pub(crate) history: History,
    pub(crate) roster: Roster,
    /// The ids of the manifests that do not count, since a prune has missed them.
    pub(crate) missed: Vec<String>,
}

impl Survey {
    pub(crate) async fn load(repository: &Repository) -> Result<Survey> {
        // Weft 0.2.1 does not enter its backups in the roster, so only a listing shows the latest of those.
        let mut listed = repository.store.list(BACKUPS).await?;
        listed.extend(repository.store.list(BACKUPS).await?);
        // It also leads to the spare of a manifest that is lost together with its entry.
        let evidence = repository.store.list(EVIDENCE).await?;
        // After the listing, so that it has all that the listed manifests name.
        let roster = Roster::load(repository).await?;

        let ids: BTreeSet<String> = listed.keys().chain(evidence.keys()).chain(&roster.ids).cloned().collect();
        let mut all = Vec::new();
        let mut gone = Vec::new();
        let mut missed = Vec::new();
        for made in read(repository, ids.into_iter().collect()).await {
            let is_gone = !listed.contains_key(&made.id) && matches!(made.manifest, Err(Error::Missing(_)));
            if let Ok(manifest) = &made.manifest
                && manifest.sequence > 0
                && roster.has_missed(repository, &made.id, manifest.roster).await?
            {
                missed.push(made.id);
            } else {
                if is_gone { &mut gone } else { &mut all }.push(made);
            }
        }

        // A prune condemns a manifest's spare before it deletes that, and a backup that fails deletes its evidence.
        let is_lost = |made: &Made| {
            let is_known = roster.ids.contains(&made.id) && evidence.contains_key(&made.id);
            is_known && !roster.is_blocked() && !roster.condemned.contains(&spare_of(&format!("{BACKUPS}/{}", made.id)))
        };
        gone.retain(is_lost);
        if !gone.is_empty() && has_spares(repository).await? {
            all.extend(gone);
        }

        sort(&mut all);
        Ok(Survey { history: History(all), roster, missed })
    }

    /// As [`Survey::load`], but fails unless it is certain which backups are the latest.
    pub(crate) async fn load_proven(repository: &Repository) -> Result<Survey> {
        let Survey { history, roster, missed } = Survey::load(repository).await?;
        roster.check()?;
        Ok(Survey { history: history.whole()?, roster, missed })
    }

    /// Enters a new backup in the roster, with what this survey has learnt of the others.
    pub(crate) async fn enter(&self, repository: &Repository, id: &str) -> Result<Standing> {
        let found: Vec<String> = self.history.latest_first().map(|(id, _)| id.clone()).collect();
        let mut gone = self.roster.ids.clone();
        for made in &self.history.0 {
            gone.remove(&made.id);
        }
        self.roster.enter(repository, id, &found, &gone).await
    }
}

impl History {
    pub(crate) async fn load(repository: &Repository) -> Result<History> {
        Ok(Survey::load(repository).await?.history)
    }

    /// Loads what is needed to resolve `wanted`.
    pub(crate) async fn load_for(repository: &Repository, wanted: &str, transfer: &Transfer) -> Result<History> {
        let Survey { history, roster, .. } = Survey::load(repository).await?;
        if !is_latest(wanted) {
            return Ok(history);
        }

        match roster.check() {
            Err(_) if transfer.skips_damaged => transfer.note("the roster is damaged, so `latest` rests on a listing"),
            checked => checked?,
        }
        history.whole()
    }

    pub(crate) fn ids(&self) -> Vec<String> {
        self.0.iter().map(|made| made.id.clone()).collect()
    }

    /// Fails if the store did not answer for some manifest, whose place in the order is then unknown.
    pub(crate) fn whole(mut self) -> Result<History> {
        let is_unread = |made: &Made| made.manifest.as_ref().is_err_and(|error| !error.is_damage());
        match self.0.iter().position(is_unread) {
            Some(at) => self.0.swap_remove(at).manifest.map(|_| self),
            None => Ok(self),
        }
    }

    /// A sequence number above all, also those that cannot be read.
    pub(crate) fn next_sequence(&self) -> u64 {
        let unread = self.0.iter().filter(|made| made.manifest.is_err()).count() as u64;
        self.latest_first().map(|(_, manifest)| manifest.sequence).max().unwrap_or(0) + unread + 1
    }

    /// The intact manifests, the latest first, each with its id.
    pub(crate) fn latest_first(&self) -> impl Iterator<Item = (&String, &Manifest)> {
        self.0.iter().rev().filter_map(|made| Some((&made.id, made.manifest.as_ref().ok()?)))
    }

    /// The latest backup of a cluster, if no other is likely to have chunks that it lacks and the cluster now has. That
    /// happens after a successor has handed back, and after a loss of changes, which begins another `skip`.
    pub(crate) fn base_for(&self, site: SiteId, skip: u64) -> Option<&str> {
        let is_own =
            |id: &str, manifest: &Manifest| manifest.backup(id).is_ok_and(|backup| backup.cluster.site == site);
        let (id, manifest) =
            self.latest_first().find(|(id, it)| is_own(id, it) || it.predecessors.contains(&site.0))?;
        (is_own(id, manifest) && manifest.skip == skip).then_some(id.as_str())
    }

    /// The fork point that the backups of a cluster's term have recorded.
    pub(crate) fn fork_of(&self, site: SiteId, term: u64) -> Option<u64> {
        let own = self.latest_first().filter(|(id, it)| it.term == term && it.site(id) == Some(site));
        own.filter_map(|(_, manifest)| manifest.fork_ns).min()
    }

    /// Fails if the last backup is of a fork, such as a test restore, whose predecessor has a backup after the fork point.
    fn check_unforked(&self) -> Result<()> {
        let Some(Made { id, manifest: Ok(latest) }) = self.0.last() else { return Ok(()) };
        for (other_id, other) in self.latest_first() {
            if let Some(site) = other.site(other_id)
                && Some(site) != latest.site(id)
                && latest.forked_before(site.0, other)
            {
                return Err(Error::Invalid(format!(
                    "the latest backup, {id}, is of cluster {}, which was copied from cluster {} before that made \
                     backup {other_id}: give the id of the one that you want. If the original is gone for good, \
                     `weft backup prune --remove {other_id}` deletes its backup, which then no longer blocks `latest`",
                    latest.backup(id)?.cluster.name,
                    other.backup(other_id)?.cluster.name
                )));
            }
        }
        Ok(())
    }

    /// What to tell the user if `wanted` is `latest`, and that is of a copy which has not fenced its original.
    pub(crate) fn note_of_copy(&self, wanted: &str) -> Result<Option<String>> {
        let Some(Made { id, manifest: Ok(latest) }) = self.0.last().filter(|_| is_latest(wanted)) else {
            return Ok(None);
        };
        let cluster = latest.backup(id)?.cluster;

        for (other_id, other) in self.latest_first() {
            let Some(site) = other.site(other_id).filter(|site| *site != cluster.site) else { continue };
            let is_related =
                latest.predecessors.iter().any(|former| *former == site.0 || other.predecessors.contains(former));
            let is_copy_of_latest = other.term > latest.term && other.predecessors.contains(&cluster.site.0);
            if is_related && !is_copy_of_latest && !latest.has_replaced(site.0, other) {
                return Ok(Some(format!(
                    "the latest backup, {id}, is of cluster {}, a copy. If that was only a test, give backup \
                     {other_id} of cluster {} instead",
                    cluster.name,
                    other.backup(other_id)?.cluster.name
                )));
            }
        }
        Ok(None)
    }

    /// The id that `wanted` is, or is the start of, or the last for `latest`.
    pub(crate) fn resolve(&self, wanted: &str) -> Result<String> {
        let mut ids = self.ids();
        let wanted = wanted.trim().to_ascii_lowercase();
        if is_latest(&wanted) {
            self.check_unforked()?;
            return ids.pop().ok_or_else(|| Error::Invalid("the repository has no backup yet".into()));
        }

        ids.retain(|id| !wanted.is_empty() && id.starts_with(&wanted));
        match &ids[..] {
            [id] => Ok(id.clone()),
            [] => Err(Error::Invalid(format!("there is no backup {wanted}: `weft backup list` shows them"))),
            _ => Err(Error::Invalid(format!("the ids of {} backups start with {wanted}", ids.len()))),
        }
    }

    /// [`History::resolve`] for a restore into the cluster `target`, which a timer may have backed up already. `latest`
    /// is refused if its cluster had been superseded.
    pub(crate) fn resolve_for(&mut self, target: SiteId, wanted: &str) -> Result<String> {
        let site_of = |made: &Made| Some(made.manifest.as_ref().ok()?.backup(&made.id).ok()?.cluster.site);
        if !is_latest(wanted) || self.0.iter().all(|made| site_of(made) == Some(target)) {
            return self.resolve(wanted);
        }

        self.0.retain(|made| site_of(made) != Some(target));
        let id = self.resolve(wanted)?;
        let Some((_, latest)) = self.latest_first().next().filter(|(intact, _)| **intact == id) else { return Ok(id) };

        let cluster = latest.backup(&id)?.cluster;
        let supersedes = |other: &Manifest| other.term > latest.term && other.predecessors.contains(&cluster.site.0);
        let Some((later_id, later)) = self.latest_first().find(|(_, other)| supersedes(other)) else { return Ok(id) };
        Err(Error::Invalid(format!(
            "the latest backup, {id}, is of cluster {}, but {later_id} is of cluster {}, which had taken over from it: \
             give the id of the one to restore",
            cluster.name,
            later.backup(later_id)?.cluster.name
        )))
    }
}

impl Manifest {
    fn site(&self, id: &str) -> Option<SiteId> {
        Some(self.backup(id).ok()?.cluster.site)
    }
}

/// If not, a prune of Weft 0.2.1 has run since the last backup. That deletes all spares, and leaves the roster as it is.
async fn has_spares(repository: &Repository) -> Result<bool> {
    let mut found = false;
    repository.store.visit(PAGES, |name, _| found |= name.ends_with(SPARE_SUFFIX)).await?;
    Ok(found)
}

fn is_latest(wanted: &str) -> bool {
    wanted.trim().eq_ignore_ascii_case("latest")
}

async fn read(repository: &Repository, ids: Vec<String>) -> Vec<Made> {
    let one = |id: String| async move {
        let manifest = repository.manifest(&id).await;
        Made { id, manifest: manifest.map(|manifest| Manifest { parts: Vec::new(), ..manifest }) }
    };
    futures::stream::iter(ids).map(one).buffered(READS).collect().await
}

/// A backup without a sequence number goes before the first that names it, or else last. Ids decide ties.
fn sort(all: &mut [Made]) {
    let mut first_named: BTreeMap<String, u64> = BTreeMap::new();
    for manifest in all.iter().filter_map(|made| made.manifest.as_ref().ok()) {
        for id in &manifest.earlier {
            let first = first_named.entry(id.clone()).or_insert(u64::MAX);
            *first = manifest.sequence.min(*first);
        }
    }

    all.sort_by_cached_key(|made| match made.manifest.as_ref().map_or(0, |manifest| manifest.sequence) {
        0 => (first_named.get(&made.id).copied().unwrap_or(u64::MAX), false, made.id.clone()),
        sequence => (sequence, true, made.id.clone()),
    });
}

#[cfg(test)]
mod tests {
    use weft_core::image::Description;

    use super::*;

    fn made(id: &str, site: u32, sequence: u64, earlier: &[&str], predecessors: &[u32]) -> Made {
        let mut cluster = Description::default();
        cluster.site = SiteId(site);
        let manifest = Manifest {
            cluster: cluster.encode(),
            sequence,
            earlier: earlier.iter().map(ToString::to_string).collect(),
            term: predecessors.len() as u64,
            predecessors: predecessors.into(),
            ..Manifest::default()
        };
        Made { id: id.into(), manifest: Ok(manifest) }
    }

    #[test]
    fn backups_are_in_the_order_in_which_they_were_made_also_beside_those_of_an_earlier_release() {
        let mut all = vec![
            made("2025", 1, 0, &[], &[]),
            made("2026", 1, 2, &["2025", "2090", "2080"], &[]),
            made("2027", 1, 0, &[], &[]),
            made("2080", 1, 1, &["2025", "2090"], &[]),
            made("2090", 1, 0, &[], &[]),
        ];
        sort(&mut all);
        assert_eq!(History(all).ids(), ["2025", "2090", "2080", "2026", "2027"]);
    }

    #[test]
    fn latest_is_refused_if_both_sides_of_a_fork_have_later_backups() {
        let history = |fork_ns| {
            let mut all = vec![made("a", 1, 1, &[], &[]), made("b", 2, 2, &[], &[1])];
            all[0].manifest.as_mut().unwrap().time_ns = 20;
            all[1].manifest.as_mut().unwrap().fork_ns = fork_ns;
            History(all)
        };

        assert!(history(Some(10)).resolve("latest").is_err());
        assert!(history(Some(10)).resolve("b").is_ok());
        assert!(history(Some(20)).resolve("latest").is_ok());
        assert!(history(None).resolve("latest").is_ok());
        assert_eq!(history(Some(10)).fork_of(SiteId(2), 1), Some(10));
        assert_eq!(history(Some(10)).fork_of(SiteId(2), 2), None);
    }

    #[test]
    fn latest_of_a_copy_is_pointed_out_unless_that_has_fenced_the_original() {
        let original = || made("a", 1, 1, &[], &[]);
        let copy = |id: &str, site: u32, predecessors: &[u32], fences: &[(u32, u64)]| {
            let mut copy = made(id, site, 2, &[], predecessors);
            copy.manifest.as_mut().unwrap().fences = fences.iter().copied().collect();
            copy
        };
        let is_clear = |all: Vec<Made>| History(all).note_of_copy("latest").unwrap().is_none();

        let history = History(vec![original(), copy("b", 2, &[1], &[])]);
        assert!(history.note_of_copy("latest").unwrap().unwrap().contains("give backup a "));
        assert_eq!(history.note_of_copy("b").unwrap(), None);

        assert!(is_clear(vec![original(), copy("b", 2, &[1], &[(1, 1)])]));
        assert!(is_clear(vec![copy("b", 2, &[1], &[]), original()]), "the original goes on");
        assert!(is_clear(vec![copy("c", 3, &[1, 2], &[]), copy("b", 2, &[1], &[])]), "so does a restored one");
        assert!(!is_clear(vec![original(), copy("c", 3, &[1, 2], &[(1, 1)])]), "it has only inherited the fence");
        assert!(!is_clear(vec![copy("b", 2, &[1], &[]), copy("c", 3, &[1], &[])]), "either may be the test");
    }

    #[test]
    fn latest_is_refused_for_a_cluster_that_another_had_taken_over_from() {
        let latest = |all: Vec<Made>| History(all).resolve_for(SiteId(9), "latest").ok();
        let [source, successor] = [|| made("a", 1, 0, &[], &[]), || made("b", 2, 0, &[], &[1])];

        assert_eq!(latest(vec![source(), successor(), made("c", 9, 0, &[], &[])]), Some("b".into()));
        assert_eq!(latest(vec![successor(), source()]), None);
        assert_eq!(latest(vec![successor(), made("c", 1, 0, &[], &[1, 2])]), Some("c".into()), "it has moved back");
        assert_eq!(History(vec![successor(), source()]).resolve_for(SiteId(9), "a").ok(), Some("a".into()));
    }
}
