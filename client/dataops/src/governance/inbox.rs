//! Requests for access, proposals and requests for lifts in one list. They share their numbers.

use serde::Serialize;
use weft_client::fs::Fs;
use weft_client::governance::RequestState;

use super::lifts::{self, LiftRequest};
use super::proposals::{self, Proposal};
use super::requests::{self, Request};
use crate::error::Result;

/// Something for an approver to decide.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
#[non_exhaustive]
pub enum Item {
    /// A request for the right to read.
    Access(Request),
    /// A proposal to move a protected alias.
    Proposal(Proposal),
    /// A request to lift an inherited policy.
    Lift(LiftRequest),
}

impl Item {
    /// What all kinds have.
    pub fn request(&self) -> &Request {
        match self {
            Item::Access(request) => request,
            Item::Proposal(proposal) => &proposal.request,
            Item::Lift(lift) => &lift.request,
        }
    }

    /// `None` for other kinds.
    pub fn proposal(&self) -> Option<&Proposal> {
        match self {
            Item::Access(_) | Item::Lift(_) => None,
            Item::Proposal(proposal) => Some(proposal),
        }
    }
}

/// All that the caller made, may decide or governs, oldest first.
pub async fn list(fs: &Fs) -> Result<Vec<Item>> {
    let mut all: Vec<Item> = requests::list(fs).await?.into_iter().map(Item::Access).collect();
    all.extend(proposals::list(fs).await?.into_iter().map(Item::Proposal));
    all.extend(lifts::list(fs).await?.into_iter().map(Item::Lift));
    all.sort_by_key(|item| item.request().id);
    Ok(all)
}

/// Approves, denies or revokes the item with a number.
pub async fn decide(fs: &Fs, id: u64, state: RequestState) -> Result<Item> {
    let lift = lifts::list(fs).await?.into_iter().find(|lift| lift.request.id == id);
    if let Some(lift) = lift {
        return Box::pin(lift.decide(fs, state)).await.map(Item::Lift);
    }

    match proposals::list(fs).await?.into_iter().find(|proposal| proposal.request.id == id) {
        Some(proposal) => proposal.decide(fs, state).await.map(Item::Proposal),
        None => requests::decide(fs, id, state).await.map(Item::Access),
    }
}
