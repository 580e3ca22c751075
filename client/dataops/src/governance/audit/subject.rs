//! Resolves the path of a search to identities. The path need not exist any more.

use weft_client::fs::Fs;
use weft_client::{Attr, Flags, Ino, Kind, SpaceId, VolumeId};
use weft_core::governance::audit::InodeId;

use super::warnings;
use crate::error::Result;
use crate::locate::{Outage, Route};
use crate::path::{canonicalize, components, join, split};
use crate::release::Ref;

/// The object of a search by path.
pub(super) struct Subject {
    /// Without references and symlinks.
    pub(super) path: Route,
    /// The path as it was given, and with `NAME@REF` as two names. The records of an alias have the latter.
    pub(super) spellings: Vec<Route>,
    /// How many of the last names of `path` could not be looked up.
    pub(super) missing: usize,
    pub(super) anchor: Option<Anchor>,
    pub(super) warning: Option<&'static str>,
}

/// The last inode on a subject's path that could be looked up.
pub(super) struct Anchor {
    pub(super) volume: VolumeId,
    pub(super) space: SpaceId,
    pub(super) attr: Attr,
    /// From below the volume's root down to itself.
    pub(super) inodes: Vec<InodeId>,
}

impl Subject {
    pub(super) async fn resolve(fs: &Fs, given: &str) -> Result<Subject> {
        let found = Outage::Tolerated.answer(Box::pin(Subject::look_up(fs, given))).await?;
        Ok(found.unwrap_or_else(|| Subject {
            path: Route::parse(given),
            spellings: Vec::new(),
            missing: 0,
            anchor: None,
            warning: Some(warnings::OUTAGE),
        }))
    }

    async fn look_up(fs: &Fs, given: &str) -> Result<Subject> {
        let names: Vec<&str> = components(given).collect();
        let mut spelled = String::new();
        let mut found = String::from("/");
        let mut missing: Vec<String> = Vec::new();
        for name in names {
            let mut parts = split_reference(name);
            if parts.len() > 1 && missing.is_empty() && follow(fs, &found, name).await?.is_some() {
                parts = vec![name.to_string()];
            }

            for part in parts {
                spelled = join(&spelled, &part);
                let next = if missing.is_empty() { follow(fs, &found, &part).await? } else { None };
                match next {
                    Some(next) => found = next,
                    None => missing.push(part),
                }
            }
        }

        let anchor = Anchor::at(fs, &found).await?;
        // A version is never renamed, so its ledger and its number identify it after it is gone.
        let is_in_ledger = anchor.as_ref().is_some_and(|anchor| anchor.attr.flags().has(Flags::LEDGER));
        let warning = match missing.first() {
            Some(name) if is_in_ledger && name.parse::<u64>().is_ok() => None,
            Some(_) => Some(warnings::UNRESOLVED),
            None => (spelled.contains("/@") && spelled != found).then_some(warnings::ALIAS),
        };

        let path = Route::parse(&join(&found, missing.join("/")));
        let mut spellings = vec![Route::parse(given), Route::parse(&spelled)];
        spellings.retain(|spelling| *spelling != path);
        Ok(Subject { path, spellings, missing: missing.len(), anchor, warning })
    }
}

impl Anchor {
    /// `None` for a whole snapshot, which only its path tells from its volume.
    async fn at(fs: &Fs, mut path: &str) -> Result<Option<Anchor>> {
        let resolved = fs.locate(path).await?;
        if resolved.found.ino == Ino::ROOT && components(path).rev().take(2).any(|name| name == ".snapshot") {
            return Ok(None);
        }

        let mut inodes = Vec::new();
        let mut id = InodeId::from(&resolved.found);
        while id.ino != Ino::ROOT && !path.is_empty() {
            inodes.insert(0, id);
            path = split(path).0;
            id = InodeId::from(&fs.metadata(format!("{path}/")).await?);
        }

        let volume = resolved.volume.info();
        Ok(Some(Anchor { volume: volume.id, space: volume.space, attr: resolved.found, inodes }))
    }

    /// Whether volumes can be attached in it, and files moved into it.
    pub(super) fn is_plain_directory(&self) -> bool {
        let flags = self.attr.flags();
        self.attr.kind == Kind::Directory && !flags.has(Flags::LEDGER) && !flags.has(Flags::SEALED)
    }
}

/// `None` if the cluster refuses the lookup. The records remain searchable by name, whatever the reason.
async fn follow(fs: &Fs, dir: &str, name: &str) -> Result<Option<String>> {
    match canonicalize(fs, &join(dir, name)).await {
        Err(error) if !error.is_transient() => Ok(None),
        found => found.map(Some),
    }
}

/// The names that `NAME@REF` has on a mount. Any other name stays as it is.
fn split_reference(name: &str) -> Vec<String> {
    let Some((ledger, at)) = name.rsplit_once('@') else { return vec![name.to_string()] };
    let entry = match at.parse::<Ref>() {
        Ok(Ref::Version(version)) => version.to_string(),
        Ok(Ref::Alias(alias)) => format!("@{alias}"),
        Err(_) => return vec![name.to_string()],
    };
    if ledger.is_empty() { vec![entry] } else { vec![ledger.to_string(), entry] }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reference_is_spelled_as_on_a_mount() {
        for (given, meant) in [("d@1", "d/1"), ("d@best", "d/@best"), ("@1", "1"), ("@best", "@best"), ("d@", "d@")] {
            assert_eq!(split_reference(given).join("/"), meant);
        }
    }
}
