//! Listing the versions of a path, and finding the paths that hold releases.

use std::collections::{BTreeMap, HashSet, VecDeque};

use futures::{StreamExt, TryStreamExt, stream};
use serde::Serialize;
use weft_client::{Attr, Flags, Kind, Reason, Refusal, VolumeId};
use weft_core::access::{EXECUTE, Who};

use super::erase::permitted;
use super::ledger::CONCURRENCY;
use super::{Ledger, Release, Releases};
use crate::catalog::Catalog;
use crate::error::{At, Error, Result, optional};
use crate::path;

/// The most directories without releases that are searched for junctions to volumes with releases.
const MAX_SEARCHED_DIRS: usize = 1000;

/// A path that holds releases.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Summary {
    /// The path.
    pub path: String,
    /// Its versions that are not retired.
    pub versions: Vec<u64>,
    /// Its aliases, including `latest`.
    pub aliases: BTreeMap<String, u64>,
}

impl Releases {
    /// The versions of a path that are not retired and that this user may read, oldest first.
    pub async fn versions(&self, path: &str) -> Result<Vec<Release>> {
        let ledger = self.ledger(path).await?;
        let names = ledger.names().await?;
        let reads =
            stream::iter(names.versions.clone()).map(|version| ledger.read_release(version, names.aliases_of(version)));
        reads
            .buffered(CONCURRENCY)
            .filter_map(|read| std::future::ready(readable(read).transpose()))
            .try_collect()
            .await
    }

    /// The paths below `dir` that hold releases of this kind, and that this user can read.
    pub async fn find(&self, dir: &str) -> Result<Vec<Summary>> {
        let dir = path::normalize(dir)?;
        let top = self.fs.metadata(&dir).await?;
        // Directories know whether there is a ledger below them, but not whether there is a junction.
        let mut unreached = self.volumes_with_releases().await?;

        let mut marked = vec![(dir, top)];
        let mut plain = VecDeque::new();
        let mut found = Vec::new();
        let mut visited = HashSet::new();
        let mut budget = 0..MAX_SEARCHED_DIRS;

        while let Some((dir, attr)) =
            marked.pop().or_else(|| budget.next().filter(|_| !unreached.is_empty()).and_then(|_| plain.pop_front()))
        {
            unreached.remove(&attr.volume);
            if !visited.insert((attr.volume, attr.ino)) {
                continue;
            } else if attr.flags().has(Flags::LEDGER) {
                found.extend(visible(self.summary(&dir).await)?.flatten());
                continue;
            }

            let below = match visible(self.subdirectories(&dir).await)? {
                Some(below) => below,
                None => Box::pin(self.behind_passage(&dir, &attr)).await?,
            };
            for (dir, attr) in below {
                if attr.flags().holds_ledger() {
                    marked.push((dir, attr));
                } else if attr.nlink > 2 && plain.len() < MAX_SEARCHED_DIRS {
                    plain.push_back((dir, attr));
                }
            }
        }

        found.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(found)
    }

    async fn volumes_with_releases(&self) -> Result<HashSet<VolumeId>> {
        let client = self.fs.client();
        let mut found = HashSet::new();
        for volume in client.volumes().await.at("/")?.iter().filter(|volume| volume.is_live()) {
            let holds = async { client.volume_by_id(volume.id).await?.holds_releases(self.fs.cred()).await };
            found.extend(visible(holds.await.at(&volume.name))?.filter(|holds| *holds).map(|_| volume.id));
        }
        Ok(found)
    }

    /// A share may lead through a directory that this user cannot list. The catalog then names its subdirectories.
    async fn behind_passage(&self, dir: &str, attr: &Attr) -> Result<Vec<(String, Attr)>> {
        let mut found = Vec::new();
        let Some(acl) = &attr.acl else { return Ok(found) };
        let cred = self.fs.client().effective_cred(self.fs.cred())?;
        let mut entries = cred.gids.iter().copied().map(Who::Group).chain([Who::User(cred.uid)]);
        if !entries.any(|who| acl.effective(who) == Some(EXECUTE)) {
            return Ok(found);
        }

        let prefix = path::join(dir, "");
        let listed = Catalog::new(self.fs.clone()).paths().await?;
        let children: HashSet<String> = listed
            .iter()
            .filter_map(|each| each.strip_prefix(&prefix)?.split('/').next())
            .map(|name| path::join(dir, name))
            .collect();
        for child in children {
            let attr = visible(self.fs.symlink_metadata(&child).await.map_err(Error::from))?;
            found.extend(attr.filter(|attr| attr.kind == Kind::Directory).map(|attr| (child, attr)));
        }
        Ok(found)
    }

    async fn subdirectories(&self, dir: &str) -> Result<Vec<(String, Attr)>> {
        let mut entries = self.fs.read_dir(dir).await?;
        let mut found = Vec::new();
        while let Some(entry) = entries.try_next().await? {
            if entry.kind() == Kind::Directory
                && let Some(path) = entry.path().to_str()
            {
                found
                    .extend(visible(entry.metadata().await.map_err(Error::from))?.map(|attr| (path.to_string(), attr)));
            }
        }
        Ok(found)
    }

    /// The versions and aliases of a path, also those that are closed to this user. `None` if it holds another kind.
    pub async fn summary(&self, path: &str) -> Result<Option<Summary>> {
        let ledger = Ledger::open(&self.fs, path).await?;
        if ledger.kind != self.kind {
            return Ok(None);
        }
        let mut names = ledger.names().await?;
        names.aliases.retain(|_, version| !names.erased.contains(&*version));
        Ok(Some(Summary { path: ledger.path, versions: names.versions.into_iter().collect(), aliases: names.aliases }))
    }
}

/// `None` for a version that is closed to this user, or has just been retired.
pub(super) fn readable<T>(read: Result<T>) -> Result<Option<T>> {
    Ok(permitted(optional(read))?.flatten())
}

/// `None` if this user may not see the object, or it has gone or is lost.
fn visible<T>(result: Result<T>) -> Result<Option<T>> {
    match result.as_ref().err().and_then(Error::refusal) {
        Some(refusal) if refusal.reason() == Reason::RecordsLost => crate::error::visible(result),
        Some(Refusal::Denied | Refusal::NoSlot { .. } | Refusal::NoVolume { .. }) => Ok(None),
        _ => optional(result),
    }
}
