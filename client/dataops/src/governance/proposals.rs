//! Proposals to move a protected alias, as their approvers see and decide them.
//! [`Releases::propose`](crate::release::Releases::propose) makes one.

use serde::Serialize;
use weft_client::Refusal;
use weft_client::fs::Fs;
use weft_client::governance::{Change, RequestState};
use weft_client::releases::{self, AliasMove};

use super::requests::Request;
use super::{governance, time};
use crate::error::{Error, Result, optional};
use crate::release::{Ref, Reference, Release, Releases};

/// A proposal, and what became of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Proposal {
    /// What it has in common with a request for access. It has no policy and no length, and `reason` is its message.
    #[serde(flatten)]
    pub request: Request,
    /// The alias to move.
    pub alias: String,
    /// The version that it shall point to.
    pub version: u64,
    /// That version's digest.
    pub digest: String,
    /// Whether the caller is an approver of the alias, and not the author.
    pub may_decide: bool,
}

/// The two versions that an approver chooses between.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Comparison {
    /// The one that the alias points to, if it exists.
    pub current: Option<Release>,
    /// The one that it shall point to.
    pub proposed: Release,
}

impl Proposal {
    fn new(stored: releases::Proposal, may_decide: bool) -> Proposal {
        let AliasMove { path, alias, version, digest, message, .. } = stored.change;
        let request = Request {
            id: stored.id,
            user: stored.name,
            path,
            policy: String::new(),
            reason: message,
            seconds: 0,
            state: stored.state.name(),
            created: time(stored.created),
            created_at: stored.created,
            decided_by: Some(stored.decided_by).filter(|by| !by.is_empty()),
            expires: None,
            expires_at: None,
        };
        Proposal { request, alias, version, digest, may_decide }
    }

    /// Reads both versions. Fails if the proposed one is gone, or its number has passed to other files.
    pub async fn compare(&self, fs: &Fs) -> Result<Comparison> {
        let path = &self.request.path;
        let releases = Releases::at(fs.clone(), path).await?;
        let show = async |at| releases.show(&Reference { path: path.clone(), at }).await;

        let proposed = show(Ref::Version(self.version)).await?;
        if proposed.info.digest != self.digest {
            return Err(Error::Conflict(format!("{proposed} no longer has the files that were proposed")));
        }
        Ok(Comparison { current: optional(show(Ref::Alias(self.alias.clone())).await)?, proposed })
    }

    /// Approves, denies or withdraws it. An approval is final before the alias moves. If it is interrupted, the proposal
    /// stays pending, and approving it again completes it.
    pub async fn decide(&self, fs: &Fs, state: RequestState) -> Result<Proposal> {
        let id = &self.request.id;
        // In any other case the cluster refuses, and says why.
        if state == RequestState::Approved && self.may_decide && self.request.state == RequestState::Pending.name() {
            Box::pin(self.approve_and_move(fs)).await?;
        }
        fs.client().govern(Change::DecideProposal { id: *id, state }).await?;

        let found = list(fs).await?.into_iter().find(|proposal| proposal.request.id == *id);
        found.ok_or_else(|| Error::NotFound(format!("proposal {id} was decided, but you no longer see it")))
    }

    async fn approve_and_move(&self, fs: &Fs) -> Result<()> {
        let Proposal { request: Request { id, path, .. }, alias, version, .. } = self;
        self.compare(fs).await?;
        let releases = Releases::at(fs.clone(), path).await?;

        let mut remedy = format!("`weft access approve {id}` moves it");
        let approved = fs.client().govern(Change::ApproveProposal { id: *id }).await;
        if let Err(error) = approved {
            if !matches!(error.refusal(), Some(Refusal::UpgradeRequired { .. } | Refusal::Invalid { .. })) {
                return Err(error.into());
            }
            // Below feature level 12 only closing it makes an approval final. A closed one is refused again.
            fs.client().govern(Change::DecideProposal { id: *id, state: RequestState::Approved }).await?;
            remedy = format!("set it to version {version}");
        }

        let moved = releases.alias(path, alias, Some(*version), None).await;
        moved.map(drop).map_err(|error| {
            let why = format!("proposal {id} is approved, but {path}@{alias} may not have moved ({error}): {remedy}");
            if error.is_denied() { Error::Denied(why) } else { Error::Conflict(why) }
        })
    }
}

/// The proposals that the caller made, may decide or governs, oldest first.
pub async fn list(fs: &Fs) -> Result<Vec<Proposal>> {
    let all = fs.client().proposals().await?;
    Ok(all.into_iter().map(|(stored, may_decide)| Proposal::new(stored, may_decide)).collect())
}

pub(crate) async fn newest_own(fs: &Fs, change: &AliasMove) -> Result<Proposal> {
    let caller = governance(fs).await?.caller.map(|caller| caller.id);
    let all = fs.client().proposals().await?;
    let found = all.into_iter().rfind(|(stored, _)| Some(stored.user) == caller && stored.change == *change);
    let (stored, may_decide) = found.ok_or(weft_client::Error::from(Refusal::NoEntry))?;
    Ok(Proposal::new(stored, may_decide))
}
