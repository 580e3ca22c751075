//! The versions that governors have erased. The records outlast the versions' paths, for the lineage of their
//! dependents.

use std::ops::ControlFlow;

use xxhash_rust::xxh3::xxh3_64;

use super::audit::MAX_TEXT;
use crate::access::principal::Principal;
use crate::ids::TenantId;
use crate::namespace::fail::Fail;
use crate::namespace::records::{self, damaged};
use crate::refusal::Refusal;
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys};

/// Who erased a version, and when. The reason is only in the audit trail, because it may name a person.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Erasure {
    /// The path in the cluster that held the version.
    pub path: String,
    /// Its number.
    pub version: u64,
    /// Its digest; empty if the governor could not read it.
    pub digest: String,
    /// The tenant of its volume.
    pub tenant: TenantId,
    /// The governor's name.
    pub user: String,
    /// In Unix seconds.
    pub time: i64,
}

impl Erasure {
    /// An empty digest is unknown, and matches any.
    pub fn may_have_digest(&self, digest: &str) -> bool {
        self.digest.is_empty() || digest.is_empty() || self.digest == digest
    }
}

/// The erasures of a path's version that the caller sees, oldest first. The path may have been deleted and made again.
///
/// # Errors
/// The store failed, or a record does not decode.
pub fn find(view: &dyn View, caller: Option<&Principal>, path: &str, version: u64) -> Result<Vec<Erasure>, ViewError> {
    let mut found = Vec::new();
    records::scan(view, keys::site_erasures(xxh3_64(path.as_bytes()), version), |key, value| {
        let erasure: Erasure = codec::decode(value).map_err(|err| damaged(key, &err))?;
        if erasure.path == path && caller.is_none_or(|caller| caller.sees(erasure.tenant)) {
            found.push(erasure);
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

pub(super) fn store(out: &mut Overlay<'_>, erasure: &Erasure) -> Result<(), Fail> {
    let Erasure { path, version, digest, time, .. } = erasure;
    Refusal::check_size("the path and the digest", (path.len() + digest.len()) as u64, 8 * MAX_TEXT as u64)?;
    out.put(keys::site_erasure(xxh3_64(path.as_bytes()), *version, *time as u64), codec::encode(erasure));
    Ok(())
}
