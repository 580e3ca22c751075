//! The lost chunks that a group's leaders have found. A new leader reports them until it has checked again.

use std::ops::ControlFlow;

use crate::codec;
use crate::ids::{ChunkId, SpaceId};
use crate::keys;
use crate::namespace::outcome::Outcome;
use crate::namespace::records::{self, damaged};
use crate::view::{Overlay, View, ViewError};

/// The most chunks that a [`Loss`] lists.
pub const MAX_CHUNKS: usize = 10_000;

/// Referenced chunks of one space that cannot be read.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Loss {
    /// Their space.
    pub space: SpaceId,
    /// The name of a tier that has lost their objects; `None` if their replicas are lost.
    pub tier: Option<String>,
    /// Some of them. The loss is over if there are none.
    pub chunks: Vec<ChunkId>,
}

impl Loss {
    /// Takes the first [`MAX_CHUNKS`].
    pub fn new(space: SpaceId, tier: Option<String>, chunks: impl IntoIterator<Item = ChunkId>) -> Loss {
        Loss { space, tier, chunks: chunks.into_iter().take(MAX_CHUNKS).collect() }
    }
}

/// At most two for each space: one of replicas, and one of objects.
///
/// # Errors
/// The store failed.
pub fn all(view: &dyn View) -> Result<Vec<Loss>, ViewError> {
    let mut found = Vec::new();
    records::scan(view, keys::losses(), |key, value| {
        found.push(codec::decode(value).map_err(|error| damaged(key, &error))?);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

/// The recorded chunks of one of those.
///
/// # Errors
/// The store failed.
pub fn chunks(view: &dyn View, space: SpaceId, is_in_tier: bool) -> Result<Vec<ChunkId>, ViewError> {
    let loss: Option<Loss> = records::get(view, &keys::loss(space, is_in_tier))?;
    Ok(loss.map(|loss| loss.chunks).unwrap_or_default())
}

pub(crate) fn note(out: &mut Overlay<'_>, loss: &Loss) -> Outcome {
    let key = keys::loss(loss.space, loss.tier.is_some());
    if loss.chunks.is_empty() {
        out.remove(key);
    } else {
        out.put(key, codec::encode(loss));
    }
    Outcome::Done
}
