//! Making a policy strict, and applying it to the derived data that exists already.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hasher};

use futures::future::{BoxFuture, join_all};
use serde::Serialize;
use weft_client::fs::Fs;
use weft_client::governance::{Change, PolicyUpdate, TenantId};
use weft_client::inheritance::Inherited;
use weft_client::site;
use weft_core::governance::hints::Birth;

use super::{below, derived, governance, other_sites, policies};
use crate::error::{Error, Result};
use crate::path;

const CONCURRENCY: usize = 16;

/// What becomes of an *orphan*: a result whose source is not recorded, or with an input that is deleted, at another site,
/// or cannot be identified. It may be derived from governed data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Orphans {
    /// It is one of [`Coverage::problems`].
    #[default]
    Fail,
    /// It inherits the policy, and so do its results.
    Restrict,
    /// It stays open, with a warning.
    Skip,
}

/// The releases, runs and logged models that inherit a policy, and did not before.
#[derive(Clone, Debug, Default, Serialize)]
#[non_exhaustive]
pub struct Coverage {
    /// Inputs come before their results.
    pub covered: Vec<Covered>,
    /// The paths of all volumes that are attached below the policy.
    pub volumes: Vec<String>,
    /// Everything that could not be examined or restricted, each with the cause.
    pub problems: Vec<String>,
    /// The [orphans](Orphans) that were skipped, and the other sites that may have results.
    pub warnings: Vec<String>,
    /// The results that stay open although their lineage is unknown.
    #[serde(skip)]
    pub(super) doubtful: BTreeSet<Birth>,
    /// Some results outside the caller's tenant were not examined.
    #[serde(skip)]
    pub(super) needs_cluster_search: bool,
}

/// A release, run or logged model that is derived from governed data.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Covered {
    /// `PATH@VERSION`, or a directory.
    pub path: String,
    /// The input that the policy comes from.
    pub input: String,
    #[serde(skip)]
    pub(super) volume: site::Volume,
    #[serde(skip)]
    pub(super) dir: Birth,
}

impl Coverage {
    /// Fails if there are problems, and names them.
    pub fn check(&self) -> Result<()> {
        if self.problems.is_empty() {
            return Ok(());
        }
        Err(Error::Conflict(format!(
            "derived data may be left open. Mend these, and repeat the command:\n  {}",
            self.problems.join("\n  ")
        )))
    }
}

/// Creates or changes a policy. With `strict`, also sets that attribute, and [covers](cover) what exists.
pub async fn set(
    fs: &Fs,
    name: &str,
    create: bool,
    update: PolicyUpdate,
    strict: Option<bool>,
    orphans: Orphans,
) -> Result<Coverage> {
    let client = fs.client();
    let changes_mode = match strict {
        Some(true) => require_level(fs).await.map(|()| true)?,
        Some(false) => is_strict(fs, name).await?,
        None => false,
    };

    let is_strict = strict == Some(true);
    client.govern(Change::SetPolicy { name: name.into(), create, update }).await?;
    if changes_mode {
        client.govern(Change::SetStrict { policy: name.into(), is_strict }).await?;
    }
    if !is_strict {
        return Ok(Coverage::default());
    }

    let done = cover(fs, name, orphans).await?;
    other_sites::warn(fs, name, false, done).await
}

/// False also if the caller sees no such policy.
pub async fn is_strict(fs: &Fs, name: &str) -> Result<bool> {
    Ok(fs.client().strict_policies().await?.iter().any(|each| each == name))
}

/// What [`cover`] would do; with `attaching`, once the policy is attached at that path too.
pub async fn plan(fs: &Fs, name: &str, attaching: Option<&str>, orphans: Orphans) -> Result<Coverage> {
    require_level(fs).await?;
    let attaching = match attaching {
        Some(given) => Some(path::canonicalize(fs, &path::normalize(given)?).await?),
        None => None,
    };
    let volumes = Box::pin(below::cover(fs, name, true)).await?;
    let is_attaching = attaching.is_some();
    let found = derived::find(fs, name, attaching, orphans).await?;
    other_sites::warn(fs, name, is_attaching, Coverage { volumes, ..found }).await
}

/// Lets everything that is derived from a policy's data inherit it. It goes on after a problem, and can be repeated.
pub fn cover<'a>(fs: &'a Fs, name: &'a str, orphans: Orphans) -> BoxFuture<'a, Result<Coverage>> {
    Box::pin(async move {
        let uncovered = fs.client().uncovered_policies().await?;
        let due = uncovered.into_iter().find(|(policy, _)| policy == name);

        let done = restrict_derived(fs, name, orphans, None).await?;
        record_search(fs, name, due.map(|(_, events)| events), &done).await?;
        Ok(done)
    })
}

/// As [`cover`], for the cluster's own search after this many `events`. A tenant's users can start it, so their policy
/// restricts nothing outside their volumes: such a result is a problem. The status reports orphans until a governor has
/// decided on them.
pub async fn cover_unattended(fs: &Fs, name: &str, events: u64) -> Result<Coverage> {
    let known = governance(fs).await?;
    let tenant = known.rules.policy(name).ok_or_else(|| policies::missing(name))?.tenant;

    let done = restrict_derived(fs, name, Orphans::Skip, (tenant.0 != 0).then_some(tenant)).await?;
    record_search(fs, name, Some(events), &done).await?;
    Ok(done)
}

/// Restricts the results of the data that mirrors have brought under a strict policy, as far as the caller governs it.
/// Returns warnings. It leaves the status, and the decision on orphans, to the cluster's own search.
pub fn cover_arrived(fs: &Fs) -> BoxFuture<'_, Result<Vec<String>>> {
    Box::pin(async move {
        let mut warnings = Vec::new();
        if !fs.client().is_authenticated() || fs.client().visible_uncovered_policies().await?.is_empty() {
            return Ok(warnings);
        }

        let rules = governance(fs).await?.rules;
        for (name, _) in fs.client().uncovered_policies().await? {
            let tenant = rules.policy(&name).map(|policy| policy.tenant).filter(|tenant| tenant.0 != 0);
            let done = restrict_derived(fs, &name, Orphans::Skip, tenant).await?;
            warnings.extend(done.problems.iter().map(|problem| format!("policy {name} is not complete: {problem}")));
            warnings.extend(done.warnings);
        }
        Ok(warnings)
    })
}

/// Tells the cluster of a search without problems. The doubts come first, so that the status has no gap.
async fn record_search(fs: &Fs, name: &str, events: Option<u64>, done: &Coverage) -> Result<()> {
    if !done.problems.is_empty() {
        return Ok(());
    }

    // The caller has not seen the doubts of the cluster's search.
    if done.needs_cluster_search {
        return Ok(Box::pin(fs.client().govern(Change::MarkUncovered { policy: name.into() })).await?);
    }

    // If another build hashes differently, the same results are only reported once more.
    let mut hasher = DefaultHasher::new();
    for dir in &done.doubtful {
        hasher.write(dir.to_string().as_bytes());
    }
    let fingerprint = if done.doubtful.is_empty() { 0 } else { hasher.finish() };

    Box::pin(fs.client().govern(Change::NoteDoubts { policy: name.into(), fingerprint })).await?;
    if let Some(events) = events {
        Box::pin(fs.client().govern(Change::MarkCovered { policy: name.into(), events })).await?;
    }
    Ok(())
}

fn restrict_derived<'a>(
    fs: &'a Fs,
    name: &'a str,
    orphans: Orphans,
    only_in: Option<TenantId>,
) -> BoxFuture<'a, Result<Coverage>> {
    Box::pin(async move {
        let mut done = Coverage::default();
        match below::cover(fs, name, false).await {
            Ok(volumes) => done.volumes = volumes,
            Err(error) => done.problems.push(format!("a volume below it was not covered: {error}")),
        }

        let mut tried = BTreeSet::new();
        // Until a result is restricted, others can be derived from it. So the last search must find nothing new.
        loop {
            let mut found = derived::find(fs, name, None, orphans).await?;
            found.covered.retain(|each| tried.insert((each.volume.id, each.dir)));
            if let Some(tenant) = only_in {
                for each in found.covered.extract_if(.., |each| each.volume.tenant != tenant) {
                    done.problems.push(format!("{} is outside the policy's tenant", each.path));
                }
            }
            if found.covered.is_empty() {
                done.problems.extend(found.problems);
                done.warnings = found.warnings;
                done.doubtful = found.doubtful;
                done.needs_cluster_search = found.needs_cluster_search;
                return Ok(done);
            }

            for some in found.covered.chunks(CONCURRENCY) {
                let mut requests = Vec::new();
                for each in some {
                    let inherited = Inherited::new(name, &each.input);
                    requests.push(fs.client().cover(fs.cred(), &each.volume, each.dir, inherited));
                }

                let results = join_all(requests).await;
                for (each, result) in some.iter().zip(results) {
                    match result {
                        Ok(()) => done.covered.push(each.clone()),
                        Err(error) => done.problems.push(format!("{} was not restricted: {error}", each.path)),
                    }
                }
            }
        }
    })
}

/// Covers what exists, if the policy is strict. Returns a warning for each directory that now inherits it.
pub(crate) async fn after_attaching(fs: &Fs, name: &str, orphans: Orphans) -> Result<Vec<String>> {
    if !is_strict(fs, name).await? {
        return Ok(Vec::new());
    }

    // This search may be interrupted, and it misses the retired versions that endpoints still serve.
    Box::pin(fs.client().govern(Change::MarkUncovered { policy: name.into() })).await?;
    notes_on(fs, name, cover(fs, name, orphans).await?).await
}

/// As [`after_attaching`], where no governor has asked for the attachment. It leaves the status, and the decision on orphans,
/// to the cluster's own search.
pub(crate) async fn after_attaching_unasked(fs: &Fs, name: &str) -> Result<Vec<String>> {
    if !is_strict(fs, name).await? {
        return Ok(Vec::new());
    }

    Box::pin(fs.client().govern(Change::MarkUncovered { policy: name.into() })).await?;
    notes_on(fs, name, restrict_derived(fs, name, Orphans::Skip, None).await?).await
}

async fn notes_on(fs: &Fs, name: &str, done: Coverage) -> Result<Vec<String>> {
    done.check().map_err(|error| Error::Conflict(format!("policy {name} is attached, but {error}")))?;
    let done = other_sites::warn(fs, name, false, done).await?;
    let covered = done.covered.iter().map(|each| format!("{} now inherits it from {}", each.path, each.input));
    Ok(covered.chain(done.warnings).collect())
}

/// Fails if a directory inherits the policy.
pub(super) async fn check_not_inherited(fs: &Fs, name: &str) -> Result<()> {
    for volume in derived::volumes(fs).await? {
        if let Some(path) = fs.client().find_heir(fs.cred(), &volume, name).await? {
            return Err(Error::Conflict(format!(
                "{path} in volume {} inherits policy {name}: lift it with `weft policy lift`, or add --force. Then \
                 nobody reads what inherits it, until a governor lifts it or creates a policy of that name",
                volume.name
            )));
        }
    }
    Ok(())
}

pub(super) async fn require_level(fs: &Fs) -> Result<()> {
    let why = "strict policies need feature level 12: upgrade all nodes, and run `weft cluster upgrade`";
    if is_supported(fs).await? { Ok(()) } else { Err(Error::Invalid(why.into())) }
}

/// Whether the cluster's feature level lets directories inherit policies.
pub(crate) async fn is_supported(fs: &Fs) -> Result<bool> {
    Ok(fs.client().lift_requests().await?.is_some())
}
