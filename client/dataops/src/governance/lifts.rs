//! Lifting an inherited policy from a version, run or logged model, and requests for that.

use std::collections::BTreeSet;

use futures::future::BoxFuture;
use serde::Serialize;
use weft_client::fs::Fs;
use weft_client::governance::{Change, RequestState};
use weft_client::strict::{self as stored, LiftAsk};
use weft_client::{Flags, Volume, VolumeId};
use weft_core::governance::hints::Birth;

use super::requests::Request;
use super::{access, governance, origins, strict, time};
use crate::error::{At, Error, Result, optional};
use crate::locate::{Outage, Route, find_paths};
use crate::path;
use crate::release::Reference;

/// The result of a lift.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Lifted {
    /// The policy.
    pub name: String,
    /// The directory.
    pub path: String,
    /// The policies that still govern it. The lifted one is among them if it is also attached there.
    pub remaining: BTreeSet<String>,
}

/// A request for a lift, and what became of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct LiftRequest {
    /// What it has in common with a request for access. It has no length, and its path is the version's directory.
    #[serde(flatten)]
    pub request: Request,
    /// The input that the policy came from.
    pub input: String,
    /// Whether the caller is an approver of the policy, and not the author.
    pub may_decide: bool,
    #[serde(skip)]
    volume: Option<VolumeId>,
    #[serde(skip)]
    dir: Birth,
}

/// Lifts a policy from a version, and so from what is derived from it later. Only its approvers may.
pub async fn lift(fs: &Fs, policy: &str, version: &Reference, reason: &str) -> Result<Lifted> {
    lift_at(fs, policy, &origins::directory(version), reason).await
}

/// As [`lift`], for `PATH@VERSION` or any directory that has inherited the policy.
pub fn lift_at<'a>(fs: &'a Fs, policy: &'a str, path: &'a str, reason: &'a str) -> BoxFuture<'a, Result<Lifted>> {
    Box::pin(async move {
        let path = origins::resolve(fs, path).await?;
        let (volume, ask) = prepare(fs, policy, &path, reason).await?;
        let left = volume.lift(fs.cred(), ask).await.at(&path)?;
        Ok(Lifted { name: policy.into(), path, remaining: left.attached.into_iter().chain(left.strict).collect() })
    })
}

/// Asks the approvers for [`lift_at`]. The caller owns the directory, or may read it.
pub fn request<'a>(fs: &'a Fs, policy: &'a str, path: &'a str, reason: &'a str) -> BoxFuture<'a, Result<LiftRequest>> {
    Box::pin(async move {
        let known = governance(fs).await?;
        let user = &access::caller(&known)?.name;
        let path = origins::resolve(fs, path).await?;
        let (volume, mut ask) = prepare(fs, policy, &path, reason).await?;

        let dir = ask.dir;
        ask.is_request = true;
        volume.lift(fs.cred(), ask).await.at(&path)?;

        let mut all = list(fs).await?;
        all.retain(|each| each.dir == dir && each.request.user == *user && each.request.policy == policy);
        all.pop().ok_or_else(|| Error::NotFound("the request was made, but you no longer see it".into()))
    })
}

async fn prepare(fs: &Fs, policy: &str, path: &str, reason: &str) -> Result<(Volume, LiftAsk)> {
    strict::require_level(fs).await?;
    let nearest = origins::nearest(fs, path).await?;
    if let Some(error) = nearest.obstacle.filter(|error| !error.is_denied()) {
        return Err(error);
    }

    let dir = fs.locate(&nearest.path).await?;
    let mut ask = LiftAsk::new(policy, Birth::from(&dir.found), reason);
    ask.below = path::components(&path[nearest.path.len()..]).map(path::name).collect::<Result<_>>()?;

    // A lift is final, and an alias may have moved since the approver looked.
    if path::split(path).1.starts_with('@') || ask.below.is_empty() && dir.found.flags().has(Flags::LEDGER) {
        return Err(Error::Invalid("name the version by its number, as in PATH@3".into()));
    }
    Ok((dir.volume, ask))
}

/// The requests that the caller made, may decide or governs, oldest first.
pub async fn list(fs: &Fs) -> Result<Vec<LiftRequest>> {
    let all = fs.client().lift_requests().await?.unwrap_or_default();
    if all.is_empty() {
        return Ok(Vec::new());
    }

    let volumes = fs.client().volumes().await?;
    let ids: BTreeSet<VolumeId> = all.iter().filter_map(|(each, _)| holder(&volumes, each)).collect();
    let tops = find_paths(fs, &ids, None, Outage::Tolerated).await?;

    let mut shown = Vec::new();
    for (each, may_decide) in all {
        let volume = holder(&volumes, &each);
        let path = match volume.and_then(|id| tops.get(&id)) {
            Some(top) => top.shown(&Route::parse(&each.lift.path)),
            None => format!("(a deleted volume):{}", each.lift.path),
        };
        let request = Request {
            id: each.id,
            user: each.name,
            path,
            policy: each.lift.policy,
            reason: each.lift.reason,
            seconds: 0,
            state: each.state.name(),
            created: time(each.created),
            created_at: each.created,
            decided_by: Some(each.decided_by).filter(|by| !by.is_empty()),
            expires: None,
            expires_at: None,
        };
        shown.push(LiftRequest { request, input: each.lift.input, may_decide, volume, dir: each.lift.dir });
    }
    Ok(shown)
}

fn holder(volumes: &[weft_client::site::Volume], request: &stored::LiftRequest) -> Option<VolumeId> {
    volumes.iter().find(|volume| volume.slot == request.slot && volume.is_live()).map(|volume| volume.id)
}

impl LiftRequest {
    /// Approves, denies or withdraws it. An approval lifts the policy from the very directory that the author named.
    pub async fn decide(&self, fs: &Fs, state: RequestState) -> Result<LiftRequest> {
        let Request { id, path, policy, reason, .. } = &self.request;
        // In any other case the cluster refuses, and says why.
        if state == RequestState::Approved && self.may_decide && self.request.state == RequestState::Pending.name() {
            let gone = || Error::Conflict(format!("{path} was deleted or replaced since request {id}: deny it"));
            let volume = fs.client().volume_by_id(self.volume.ok_or_else(gone)?).await?;
            let lifted = volume.lift(fs.cred(), LiftAsk::new(policy, self.dir, reason)).await;
            optional(lifted.at(path))?.ok_or_else(gone)?;
        }
        fs.client().govern(Change::DecideLift { id: *id, state }).await?;

        let found = list(fs).await?.into_iter().find(|each| each.request.id == *id);
        found.ok_or_else(|| Error::NotFound(format!("request {id} was decided, but you no longer see it")))
    }
}
