//! Requests for access and proposals in one list. They share their numbers.

use serde::Serialize;
use weft_client::fs::Fs;
use weft_client::governance::RequestState;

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
}

impl Item {
    /// What all kinds have.
    pub fn request(&self) -> &Request {
        match self {
            Item::Access(request) => request,
            Item::Proposal(proposal) => &proposal.request,
        }
    }

    /// `None` for other kinds.
    pub fn proposal(&self) -> Option<&Proposal> {
        match self {
            Item::Access(_) => None,
            Item::Proposal(proposal) => Some(proposal),
        }
    }
}

/// All that the caller made, may decide or governs, oldest first.
pub async fn list(fs: &Fs) -> Result<Vec<Item>> {
    let mut all: Vec<Item> = requests::list(fs).await?.into_iter().map(Item::Access).collect();
    all.extend(proposals::list(fs).await?.into_iter().map(Item::Proposal));
    all.sort_by_key(|item| item.request().id);
    Ok(all)
}

/// Approves, denies or revokes the item with a number.
pub async fn decide(fs: &Fs, id: u64, state: RequestState) -> Result<Item> {
    match proposals::list(fs).await?.into_iter().find(|proposal| proposal.request.id == id) {
        Some(proposal) => proposal.decide(fs, state).await.map(Item::Proposal),
        None => requests::decide(fs, id, state).await.map(Item::Access),
    }
}
