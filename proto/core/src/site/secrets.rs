//! Cluster secrets: reusable, revocable secrets with which unattended processes get their certificates.
//!
//! Invariant: a revoked secret keeps its record, so a node that still has it in a file cannot add it again.

use std::fmt;

use bytes::Bytes;

use super::apply::invalid;
use super::records::{get, table};
use crate::namespace::fail::Fail;
use crate::refusal::Refusal;
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys};

/// The most secrets of a cluster, with the revoked ones.
pub const MAX_SECRETS: usize = 4096;

/// What the holder of a secret gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Purpose {
    /// A place in the cluster, as a node.
    Join,
    /// A credential of the user `gateway`.
    Gateway,
    /// A credential of the user `admin`.
    Admin,
}

/// A secret's record.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterSecret {
    /// It is derived from the secret.
    pub id: u64,
    /// SHA-256 of the proof that its holder presents.
    pub hash: Bytes,
    /// What it gives.
    pub purpose: Purpose,
    /// When the cluster got it, in Unix seconds.
    pub added: i64,
    /// Whether it gives that no longer.
    pub is_revoked: bool,
}

impl Purpose {
    /// The purpose with this name.
    pub fn parse(name: &str) -> Option<Purpose> {
        [Purpose::Join, Purpose::Gateway, Purpose::Admin].into_iter().find(|purpose| purpose.to_string() == name)
    }
}

impl fmt::Display for Purpose {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Purpose::Join => "join",
            Purpose::Gateway => "gateway",
            Purpose::Admin => "admin",
        })
    }
}

impl ClusterSecret {
    /// A secret that is in force.
    pub fn new(id: u64, hash: Bytes, purpose: Purpose) -> ClusterSecret {
        ClusterSecret { id, hash, purpose, added: 0, is_revoked: false }
    }
}

/// The secret with this id.
///
/// # Errors
/// The store failed, or the record does not decode.
pub fn find(view: &dyn View, id: u64) -> Result<Option<ClusterSecret>, ViewError> {
    get(view, &keys::site_secret(id))
}

/// All secrets, with the revoked ones.
///
/// # Errors
/// As [`find`].
pub fn all(view: &dyn View) -> Result<Vec<ClusterSecret>, ViewError> {
    table(view, &keys::site_secret(0))
}

/// Checks that a secret may be added, and returns whether it is new.
///
/// # Errors
/// As [`find`]. The inner error: it is revoked, or has another purpose.
pub fn check_new(view: &dyn View, new: &ClusterSecret) -> Result<Result<bool, Refusal>, ViewError> {
    Ok(match find(view, new.id)? {
        Some(known) if known == (ClusterSecret { added: known.added, ..new.clone() }) => Ok(false),
        Some(known) if known.is_revoked => Err(invalid("that secret has been revoked: make a new one")),
        Some(known) => Err(invalid(&format!("that is the {} secret already: make another", known.purpose))),
        None if all(view)?.len() >= MAX_SECRETS => {
            Err(Refusal::NoSpace { why: format!("a cluster has at most {MAX_SECRETS} secrets") })
        }
        None => Ok(true),
    })
}

pub(super) fn add(out: &mut Overlay<'_>, new: &ClusterSecret) -> Result<(), Fail> {
    if check_new(out, new)?? {
        out.put(keys::site_secret(new.id), codec::encode(new));
    }
    Ok(())
}

pub(super) fn revoke(out: &mut Overlay<'_>, id: u64) -> Result<(), Fail> {
    let known = find(out, id)?.ok_or_else(|| invalid("there is no such secret: see `weft cluster secret list`"))?;
    out.put(keys::site_secret(id), codec::encode(&ClusterSecret { is_revoked: true, ..known }));
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn a_secret_keeps_its_purpose_and_stays_revoked() {
        let empty = BTreeMap::new();
        let mut out = Overlay::new(&empty);
        let secret = ClusterSecret::new(7, Bytes::from_static(b"hash"), Purpose::Gateway);

        assert!(add(&mut out, &secret).is_ok() && add(&mut out, &secret).is_ok());
        assert!(add(&mut out, &ClusterSecret { purpose: Purpose::Admin, ..secret.clone() }).is_err());

        assert!(revoke(&mut out, 7).is_ok() && revoke(&mut out, 8).is_err());
        assert!(add(&mut out, &secret).is_err());
        assert_eq!(all(&out).unwrap(), [ClusterSecret { is_revoked: true, ..secret }]);
    }
}
