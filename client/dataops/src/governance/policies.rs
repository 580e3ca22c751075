//! Listing, attaching and deleting policies. [`weft_client::Client::govern`] creates and changes them.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use futures::TryStreamExt;
use serde::Serialize;
use weft_client::fs::{Fs, WalkOptions};
use weft_client::governance::{Change, Governance, Policy, PolicyUpdate, Right, governs};
use weft_client::{Ino, Kind, Refusal, VolumeId};

use super::consumers::is_run_or_model;
use super::inheritance::{InputPolicies, of_run};
use super::strict::Orphans;
use super::{governance, inspect, inspect_all, now_s};
use crate::error::{At, Error, Result, optional};
use crate::iceberg;
use crate::locate::{Outage, Route, find_paths};
use crate::path;
use crate::tracking::inheritance::{cover, logged_models_at};
use crate::tracking::{BY_NAME, EXPERIMENT_DOCUMENT};

/// The entries that attaching examines for hard links.
const MAX_EXAMINED: usize = 100_000;

/// A policy, and where it applies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PolicyInfo {
    /// Its name.
    pub name: String,
    /// Who may read.
    pub read: String,
    /// Who may write.
    pub write: String,
    /// Who decides requests for access.
    pub approvers: String,
    /// Denials are recorded, and not enforced.
    pub audit_only: bool,
    /// The paths that it is attached to, as far as the caller sees them.
    pub paths: Vec<String>,
}

/// The users for whom a change of a policy changes one right.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Difference {
    /// Denied now, and allowed afterwards.
    pub gain: Vec<String>,
    /// Allowed now, and denied afterwards.
    pub lose: Vec<String>,
}

/// What a change of a policy would do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DryRun {
    /// To reading.
    pub read: Difference,
    /// To writing.
    pub write: Difference,
}

/// The policies that the caller sees, by name.
pub async fn list(fs: &Fs) -> Result<Vec<PolicyInfo>> {
    Ok(list_with(fs, Outage::Fails).await?.0)
}

/// As [`list`], without the paths in the volumes that do not answer. Also returns a warning that names those.
pub async fn list_available(fs: &Fs) -> Result<(Vec<PolicyInfo>, Vec<String>)> {
    list_with(fs, Outage::Tolerated).await
}

async fn list_with(fs: &Fs, outage: Outage) -> Result<(Vec<PolicyInfo>, Vec<String>)> {
    let policies = governance(fs).await?.rules.policies;
    let Attachments { mut paths, silent } = attachments(fs, "/", outage).await?;
    let mut warnings = Vec::new();
    if !silent.is_empty() {
        warnings.push(format!("paths may be missing, because these volumes do not answer: {}", silent.join(", ")));
    }

    let info = |policy: Policy| PolicyInfo {
        paths: paths.remove(&policy.name).into_iter().flatten().map(|attached| attached.path).collect(),
        read: policy.read.to_string(),
        write: policy.write.to_string(),
        approvers: policy.approvers.to_string(),
        audit_only: policy.audit_only,
        name: policy.name,
    };
    Ok((policies.into_iter().map(info).collect(), warnings))
}

/// One policy.
pub async fn show(fs: &Fs, name: &str) -> Result<PolicyInfo> {
    list(fs).await?.into_iter().find(|policy| policy.name == name).ok_or_else(|| missing(name))
}

/// The directories that a policy closes whole, because they are copies of one that has moved under it. Empty unless the
/// caller is a governor. A volume that does not answer is left out, as [`list_available`] reports.
pub async fn moved_directories(fs: &Fs, name: &str) -> Result<Vec<String>> {
    if !governance(fs).await?.caller.is_some_and(|user| governs(&user, user.tenant)) {
        return Ok(Vec::new());
    }

    let mut found = Vec::new();
    let mut down = BTreeSet::new();
    for volume in fs.client().volumes().await?.iter().filter(|volume| volume.is_live()) {
        let opened = fs.client().volume_by_id(volume.id).await?;
        let request = async { opened.moved_directories(fs.cred(), name).await.at(&volume.name) };
        let answer = if down.contains(&volume.group) { None } else { Outage::Tolerated.answer(request).await? };
        down.extend(answer.is_none().then_some(volume.group));
        found.extend(answer.into_iter().flatten().map(|path| (volume.id, path)));
    }

    let tops = find_paths(fs, &found.iter().map(|(volume, _)| *volume).collect(), None, Outage::Tolerated).await?;
    Ok(found.iter().map(|(volume, path)| tops[volume].shown(&Route::parse(path))).collect())
}

pub(super) fn missing(name: &str) -> Error {
    Error::NotFound(format!("there is no policy {name}: `weft policy list` shows them"))
}

/// A place where a policy is attached.
struct Attached {
    path: String,
    volume: VolumeId,
    path_in_volume: String,
}

struct Attachments {
    /// By policy.
    paths: BTreeMap<String, Vec<Attached>>,
    /// The names of the volumes that a tolerated outage conceals.
    silent: Vec<String>,
}

/// Of several paths to one place, each has `preferred` if that is among them.
async fn attachments(fs: &Fs, preferred: &str, outage: Outage) -> Result<Attachments> {
    let mut found = Vec::new();
    let mut silent = Vec::new();
    let mut down = BTreeSet::new();
    for volume in fs.client().volumes().await?.iter().filter(|volume| volume.is_live()) {
        let opened = fs.client().volume_by_id(volume.id).await?;
        let request = async { opened.attachments(fs.cred()).await.at(&volume.name) };
        let answer = if down.contains(&volume.group) { None } else { outage.answer(request).await? };
        let Some(attached) = answer else {
            down.insert(volume.group);
            silent.push(volume.name.clone());
            continue;
        };
        found.extend(attached.into_iter().flatten().map(|(path, policies)| (volume.id, path, policies)));
    }

    let volumes: BTreeSet<VolumeId> = found.iter().map(|(volume, ..)| *volume).collect();
    let tops = find_paths(fs, &volumes, Some(Route::parse(preferred)), outage).await?;
    let mut paths = BTreeMap::<_, Vec<_>>::new();
    for (volume, path, policies) in found {
        let below = Route::parse(&path);
        let is_preferred = tops[&volume].routes.iter().any(|top| top.join(&below) == Route::parse(preferred));
        let whole = if is_preferred { preferred.to_string() } else { tops[&volume].shown(&below) };
        for policy in policies {
            let attached = Attached { path: whole.clone(), volume, path_in_volume: path.clone() };
            paths.entry(policy).or_default().push(attached);
        }
    }
    Ok(Attachments { paths, silent })
}

/// Deletes a policy that is attached nowhere, and that nothing inherits.
pub async fn delete(fs: &Fs, name: &str) -> Result<()> {
    delete_with(fs, name, false).await
}

/// As [`delete`]. With `force`, directories may still inherit the policy, and then admit no reader.
pub async fn delete_with(fs: &Fs, name: &str, force: bool) -> Result<()> {
    if let Some(path) = show(fs, name).await?.paths.first() {
        let remedy = format!("detach it first with `weft policy detach {name} {path}`");
        return Err(Error::Conflict(format!("policy {name} is attached to {path}: {remedy}")));
    }
    if !force {
        super::strict::check_not_inherited(fs, name).await?;
    }
    Ok(fs.client().govern(Change::DeletePolicy { name: name.into() }).await?)
}

/// Attaches a policy to a directory, and guards its volume. Returns warnings about what it does not cover.
/// The other directories that its Iceberg tables have, also in clones and snapshots, get the policy too.
/// A strict policy also [covers](super::strict::cover) the data that has been derived from there.
pub async fn attach(fs: &Fs, name: &str, path: &str) -> Result<Vec<String>> {
    Box::pin(attach_with(fs, name, path, Orphans::Fail)).await
}

/// As [`attach`], with a decision on the orphans that a strict policy finds.
pub async fn attach_with(fs: &Fs, name: &str, path: &str, orphans: Orphans) -> Result<Vec<String>> {
    crate::iceberg::paths::check_is_directory(fs, path).await?;
    let path = path::normalize(path)?;
    let dir = fs.locate(&path).await?;
    let is_strict = super::strict::is_strict(fs, name).await?;

    // Afterwards the caller may not be allowed to look.
    let mut warnings = uncovered(fs, &path, (!is_strict).then_some(name))
        .await
        .unwrap_or_else(|error| vec![format!("hard links may not be covered: {error}")]);
    let models = logged_models_at(fs, &path).await;
    if !is_strict && may_hold_runs(fs, &path).await {
        warnings.push(format!(
            "any versions that were registered from {path} before now stay open: `weft policy set {name} --strict` covers them"
        ));
    }

    dir.volume.set_policy(dir.found.ino, name, true).await.at(&path)?;
    let of_models = cover_models(fs, name, &path, models).await;
    let of_tables = Box::pin(iceberg::cover::cover(fs, &path, name)).await;
    let covered = super::strict::after_attaching(fs, name, orphans).await?;
    Ok([warnings, of_models?, of_tables?, covered].concat())
}

/// Whether a path is in a run or logged model, or is a directory above runs. A failed lookup cannot rule that out.
async fn may_hold_runs(fs: &Fs, path: &str) -> bool {
    let mut ancestors = std::path::Path::new(path).ancestors().filter_map(|each| each.to_str());
    if ancestors.any(is_run_or_model) {
        return true;
    }

    for sign in [EXPERIMENT_DOCUMENT, &format!("../{EXPERIMENT_DOCUMENT}"), BY_NAME] {
        if fs.try_exists(path::join(path, sign)).await.unwrap_or(true) {
            return true;
        }
    }
    false
}

/// Extends the policy of a run to the logged models that it had `before`, or has now. Returns warnings, and fails
/// if attaching again may help.
async fn cover_models(fs: &Fs, name: &str, run: &str, before: Result<BTreeSet<String>>) -> Result<Vec<String>> {
    let mut models = BTreeSet::new();
    let mut warnings = Vec::new();
    for found in [before, logged_models_at(fs, run).await] {
        match found {
            Ok(found) => models.extend(found),
            Err(error) if error.is_transient() => return Err(error),
            Err(error) => warnings = vec![format!("some logged models of {run} may not be covered: {error}")],
        }
    }

    for model in models {
        let present = super::inheritance::governing(fs, &model).await;
        if present.is_ok_and(|present| present.attached.iter().any(|each| each == name)) {
            continue;
        }
        if let Err(error) = cover(fs, &model, vec![of_run(name, run)]).await {
            if error.is_transient() {
                return Err(error);
            }
            warnings.push(format!("the logged model {model} is not covered ({error}): attach the policy there too"));
        }
    }
    Ok(warnings)
}

/// Detaches a policy from a path, and from the directory that is there. The volume stays guarded.
pub async fn detach(fs: &Fs, name: &str, path: &str) -> Result<()> {
    let path = path::normalize(path)?;
    // The policy itself need not exist: a mirror or a clone can carry the name of an unknown one.
    let attached = attachments(fs, &path, Outage::Fails).await?.paths.remove(name).unwrap_or_default();
    let Some(found) = attached.iter().find(|each| each.path == path) else {
        let places: Vec<&str> = attached.iter().map(|each| each.path.as_str()).collect();
        let places = if places.is_empty() { "nothing that you can see".into() } else { places.join(", ") };
        return Err(Error::NotFound(format!("policy {name} is not attached to {path}, but to {places}")));
    };

    let volume = fs.client().volume_by_id(found.volume).await?;
    let detached = volume.detach_policy(&found.path_in_volume, name).await.at(&path);

    // Below feature level 6, policies are attached only to directories, and older nodes cannot decode the request.
    let refusal = detached.as_ref().err().and_then(Error::refusal);
    if matches!(refusal, Some(Refusal::UpgradeRequired { .. } | Refusal::Invalid { .. }))
        && let Ok(dir) = fs.locate(&path).await
        && dir.volume.info().id == found.volume
    {
        return dir.volume.set_policy(dir.found.ino, name, false).await.at(&path);
    }
    detached
}

/// The files of a directory that also have a name outside it and, for a policy that is `not_strict`, its junctions.
async fn uncovered(fs: &Fs, dir: &str, not_strict: Option<&str>) -> Result<Vec<String>> {
    let mut warnings = Vec::new();
    let mut outside = HashMap::new();
    let mut left = MAX_EXAMINED;
    let mut walk = fs.walk_with(dir, WalkOptions::default().same_volume(true));

    while let Some(entry) = walk.try_next().await? {
        let path = entry.path().display().to_string();
        if entry.is_junction() {
            match not_strict {
                Some(policy) if warnings.is_empty() => warnings.push(super::below::not_covered(&path, policy)),
                Some(_) => warnings.push(format!("{path} is another volume: attach the policy there too")),
                None => {}
            }
        } else if entry.kind() == Kind::File
            && let Some(attr) = optional(entry.metadata().await)?.filter(|attr| attr.nlink > 1)
        {
            outside.entry(attr.ino).or_insert((attr.nlink, path)).0 -= 1;
        }

        left -= 1;
        if left == 0 {
            warnings.push(format!("only the first {MAX_EXAMINED} entries were checked for hard links"));
            return Ok(warnings);
        }
    }

    let linked = outside.into_values().filter(|(names, _)| *names > 0);
    warnings.extend(linked.map(|(_, path)| format!("{path} has a hard link outside {dir}: replace it with a copy")));
    warnings.sort();
    Ok(warnings)
}

/// Who would gain and lose access if a policy were changed. File permissions are not considered.
pub async fn dry_run(fs: &Fs, name: &str, update: &PolicyUpdate) -> Result<DryRun> {
    compare(&governance(fs).await?, name, update, now_s())
}

fn compare(now: &Governance, name: &str, update: &PolicyUpdate, time: i64) -> Result<DryRun> {
    let mut then = now.rules.clone();
    let policy = then.policies.iter_mut().find(|policy| policy.name == name).ok_or_else(|| missing(name))?;
    *policy = update.applied_to(policy);
    let tenant = policy.tenant;
    super::access::require_governor(now, tenant)?;

    let difference = |right| {
        let mut difference = Difference::default();
        for user in now.users.iter().filter(|user| user.sees(tenant)) {
            match [&now.rules, &then].map(|rules| rules.decide(name, tenant, user, right, time).allows()) {
                [false, true] => difference.gain.push(user.name.clone()),
                [true, false] => difference.lose.push(user.name.clone()),
                _ => {}
            }
        }
        difference
    };
    Ok(DryRun { read: difference(Right::Read), write: difference(Right::Write) })
}

/// Refuses to copy the data of `origins` to `target`, which need not exist, unless their policies apply there too, or
/// the copy inherits them.
pub(crate) async fn check_copy(
    fs: &Fs,
    origins: &[(VolumeId, Ino)],
    inputs: &InputPolicies,
    target: &str,
) -> Result<()> {
    let mut needed = BTreeSet::new();
    for id in origins.iter().map(|(volume, _)| *volume).collect::<BTreeSet<_>>() {
        let volume = fs.client().volume_by_id(id).await?;
        let Some(attached) = volume.attachments(fs.cred()).await? else { continue };
        let mut inos: Vec<_> = origins.iter().filter(|(volume, _)| *volume == id).map(|(_, ino)| *ino).collect();
        inos.extend(volume.moved_below(fs.cred(), &inos).await?);
        for found in inspect_all(fs, &volume, &inos).await? {
            // The policies of a snapshot-only inode are unknown, so require all of the volume's.
            let any = || attached.iter().flat_map(|(_, policies)| policies.clone()).collect();
            needed.extend(found.map_or_else(any, |found| found.policies));
        }
    }

    if needed.is_empty() {
        return Ok(());
    }

    let rules = governance(fs).await?.rules;
    let present = nearest(fs, target, false).await?;
    let strict = fs.client().strict_policies().await?;
    needed.retain(|name| !inputs.passes_on(name) && !strict.contains(name));
    needed.retain(|name| !present.contains(name) && rules.policy(name).is_none_or(|policy| !policy.audit_only));
    match needed.first() {
        None => Ok(()),
        Some(name) => Err(Error::Conflict(format!(
            "the source is under policy {name}, and {target} is not: publish below a directory that has that policy, \
             or have it inherited with `weft policy set {name} --strict`"
        ))),
    }
}

/// Whether the policies of a path let the caller write. File permissions are not considered.
pub(crate) async fn allow_writing(fs: &Fs, path: &str) -> Result<bool> {
    let (volume, found) = inspect(fs, path).await?;
    if found.policies.is_empty() {
        return Ok(true);
    }

    let Governance { rules, caller, .. } = governance(fs).await?;
    let allows = |policy: &String| {
        caller
            .as_ref()
            .is_some_and(|user| rules.decide(policy, volume.info().tenant, user, Right::Write, now_s()).allows())
    };
    let inherited = super::inheritance::governing(fs, path).await?;
    let decides = |policy: &&String| inherited.attached.contains(policy) || !inherited.strict.contains(policy);
    Ok(found.policies.iter().filter(decides).all(allows))
}

/// The policies of a path or, if it does not exist, of the nearest directory above it. With `hidden`, a path that the
/// caller may not follow counts as missing.
pub(super) async fn nearest(fs: &Fs, mut path: &str, hidden: bool) -> Result<Vec<String>> {
    loop {
        match inspect(fs, if path.is_empty() { "/" } else { path }).await {
            Err(error)
                if !path.is_empty()
                    && if hidden { error.refusal() == Some(&Refusal::Denied) } else { error.is_gone() } =>
            {
                path = path::split(path).0;
            }
            found => return found.map(|(_, found)| found.policies),
        }
    }
}
