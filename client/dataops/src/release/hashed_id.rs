//! The commit ids whose first digits identify them.
//!
//! Every version has two ids, and both always name it. The *numbered* one begins with its number. The *hashed* one has
//! a letter, the number's low byte, 4 digits of a hash, the number, and 25 more digits of the hash. With the low byte,
//! 256 consecutive versions never share a short id, and a search reads one manifest in 256.

use futures::future::BoxFuture;
use weft_client::{Ino, Refusal};

use super::content::sha256;
use super::ledger::Ledger;
use super::{Info, Ref};
use crate::error::{At, Error, Result, visible};

pub(super) const ID_DIGITS: usize = 40;
/// Clients shorten an id no further.
const MIN_DIGITS: usize = 5;

impl Info {
    pub(super) fn hashed_id(&self) -> String {
        let hash = sha256(self.commit_id());
        let letter = char::from(b'a' + hash.as_bytes()[0] % 6);
        format!("{letter}{:02x}{}{:08x}{}", self.version % 256, &hash[1..5], self.version, &hash[5..30])
    }
}

/// Whether a text has the form of a hashed id, or of the start of one.
pub(crate) fn is_hashed_id(text: &str) -> bool {
    (MIN_DIGITS..=ID_DIGITS).contains(&text.len())
        && text.starts_with(|first: char| first.is_ascii_alphabetic())
        && text.bytes().all(|digit| digit.is_ascii_hexdigit())
}

/// The digits of a whole id from its version's number on.
pub(super) fn numbered_part(id: &str) -> &str {
    if is_hashed_id(id) { &id[7..] } else { id }
}

impl Ledger {
    /// Whether the cluster has feature level 12. Below it, gateways that know only numbered ids are usual.
    pub(super) async fn gives_hashed_ids(&self) -> Result<bool> {
        let found = Box::pin(self.volume.find_directories(self.fs.cred(), &[Ino::ROOT])).await;
        match found {
            Err(weft_client::Error::Refused(Refusal::Unsupported { .. })) => Ok(false),
            found => Ok(found.at(&self.path)?.is_some()),
        }
    }

    /// As [`Ledger::resolve`], and also takes the start of a hashed id. As in git, an alias of that name comes first.
    pub(crate) fn resolve_revision<'a>(&'a self, at: &'a Ref) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            if let Ref::Alias(name) = at
                && is_hashed_id(name)
                && self.alias(name).await?.is_none()
                && let Some(version) = self.find_commit(name).await?
            {
                return Ok(version);
            }
            self.resolve(at).await
        })
    }

    /// The only version whose hashed id begins with `digits`, for which [`is_hashed_id`] holds.
    pub(super) async fn find_commit(&self, digits: &str) -> Result<Option<u64>> {
        let digits = digits.to_ascii_lowercase();
        let mut versions = self.versions().await?;
        versions.retain(|version| digits[1..].starts_with(&format!("{:02x}", version % 256)));

        let mut found = None;
        for version in versions {
            let Some(release) = visible(self.read_release(version, Vec::new()).await)? else { continue };
            if release.info.hashed_id().starts_with(&digits) && found.replace(version).is_some() {
                return Err(Error::Conflict(format!("{} has several commits {digits}: give more digits", self.path)));
            }
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::super::manifest::tests::manifest;
    use super::super::version_of_commit;
    use super::*;

    #[test]
    fn both_ids_hold_the_version() {
        for version in [1, 16, 256, 70_000] {
            let info = Info { version, ..manifest(Vec::new()).info };
            let id = info.hashed_id();
            assert!(id.len() == ID_DIGITS && is_hashed_id(&id[..7]), "{id}");
            assert_eq!(version_of_commit(&id), Some(version));
            assert_eq!(version_of_commit(&info.commit_id()), Some(version));
        }
    }
}
