//! The directories that stand for prefixes.
//!
//! S3 has no directories. One that a PUT made on its way is marked as implicit, and one that a PUT of `name/` made as an
//! object. A directory goes with its last key, unless it is such an object or has a policy or permissions of its own.
//!
//! A removal is conditional on the mark, so it spares an object however late it arrives. That needs feature level 12,
//! and earlier gateways remove without it. So a request that removes a directory or makes it an object also creates its
//! *claim* first, an attribute that only one of them can create.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use futures::TryStreamExt;
use futures::future::BoxFuture;
use s3s::{S3Error, S3Result};
use tokio::time::Instant;
use weft_client::{Attr, Error, Kind, Name, Refusal, Resolved, XattrMode};

use crate::bucket::Bucket;
use crate::error::{OrS3, contended, path_conflict};
use crate::key::Key;
use crate::metadata::{xattr, xattr_name};

const MARK: &str = "user.s3.directory";
const IMPLICIT: &str = "implicit";
const OBJECT: &str = "object";
/// [`OBJECT`], or the time at which a removal began. Only gateways of earlier releases compare that with a clock.
const CLAIM: &str = "user.s3.claim";
/// A removal whose claim was watched for this long is taken to have been killed.
const CLAIM_EXPIRY: Duration = Duration::from_secs(10);
const CLAIM_POLL: Duration = Duration::from_millis(10);
/// A slower poll counts as this much: what has held it up may hold up the removal too.
const LONGEST_POLL: Duration = Duration::from_secs(1);
const MAX_ATTEMPTS: usize = 100;

/// Which empty directories a removal takes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    /// Those that are not keys.
    Implicit,
    /// Also those from a mount, which would become keys now that they are empty.
    Emptied,
    /// The one that was a key and is deleted by name, also if it is protected.
    Named,
}

/// A directory's claim, once no removal holds it.
enum Claim {
    Free,
    Object,
    /// The directory has been removed.
    Gone,
}

/// Measures for how long one removal has held a claim. Its own time says nothing, since a clock may be wrong.
#[derive(Default)]
struct Watch {
    /// The claim, and when it was last seen.
    seen: Option<(Bytes, Instant)>,
    held: Duration,
}

impl Watch {
    fn has_expired(&mut self, claim: Bytes, now: Instant) -> bool {
        self.held = match &self.seen {
            Some((same, before)) if *same == claim => self.held + now.duration_since(*before).min(LONGEST_POLL),
            _ => Duration::ZERO,
        };
        self.seen = Some((claim, now));
        self.held > CLAIM_EXPIRY
    }
}

impl Bucket {
    /// The deepest directory above a key that exists, and the number of those below it that do not.
    pub(crate) async fn nearest_parent(&self, key: &Key) -> S3Result<(Resolved, usize)> {
        for (missing, parent) in key.parents().enumerate() {
            match self.fs.locate(parent).await {
                Ok(dir) if dir.found.kind == Kind::Directory => return Ok((dir, missing)),
                Ok(_) => return Err(path_conflict()),
                Err(error)
                    if matches!(
                        error.cause.refusal(),
                        Some(Refusal::NoEntry | Refusal::NoInode { .. } | Refusal::NoSnapshot { .. })
                    ) => {}
                Err(error) => return Err(error).s3(),
            }
        }
        Err(s3s::s3_error!(NoSuchBucket))
    }

    /// The directory of a key, which is created if necessary. `None` if a directory was pruned meanwhile.
    pub(crate) async fn make_parent(&self, key: &Key) -> S3Result<Option<Resolved>> {
        let (dir, missing) = self.nearest_parent(key).await?;
        if missing == 0 {
            return Ok(Some(dir));
        }

        let parents: Vec<&str> = key.parents().take(missing).collect();
        self.check_not_vacated(parents[missing - 1]).await?;
        for parent in parents.into_iter().rev() {
            match self.fs.create_dir(parent).await.map_err(|error| error.cause) {
                // A dangling symlink has the name.
                Err(Error::Refused(Refusal::Exists { .. })) if self.fs.read_link(parent).await.is_ok() => {
                    return Err(path_conflict());
                }
                Err(Error::Refused(Refusal::Exists { .. })) => {}
                created => {
                    let made = if created.found()?.is_some() { self.fs.locate(parent).await.found()? } else { None };
                    let Some(made) = made else { return Ok(None) };
                    // A PUT of `name/` may have marked it already.
                    self.set(&made, MARK, IMPLICIT.into(), XattrMode::Create).await?;
                }
            }
        }
        self.fs.locate(key.parent()).await.found()
    }

    /// Makes the directory of a key that ends in `/`, and marks it as an object.
    pub(crate) async fn make_marker(&self, key: &Key) -> S3Result<Attr> {
        for _ in 0..MAX_ATTEMPTS {
            let Some(dir) = self.fs.locate(&key.path).await.found()? else {
                self.make_parent(key).await?;
                self.check_not_vacated(&key.path).await?;
                match self.fs.create_dir(&key.path).await {
                    Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {}
                    created => drop(created.found()?),
                }
                continue;
            };
            if dir.found.kind != Kind::Directory {
                return Err(path_conflict());
            }

            let is_marked = self.get(&dir, MARK).await?.as_deref() == Some(OBJECT);
            let is_marked = is_marked
                || self.claim(&dir, OBJECT.into()).await?
                    && self.set(&dir, MARK, OBJECT.into(), XattrMode::Set).await?;

            // A removal that has lost its claim may have come before the mark.
            if is_marked && self.linked(&dir).await?.is_some() {
                return Ok(dir.found);
            }
        }
        Err(contended())
    }

    /// Deletes a key that ends in `/`. A directory with other keys goes with the last of them.
    pub(crate) async fn remove_marker(&self, key: &Key) -> S3Result<()> {
        let Some(dir) = self.directory(&key.path).await? else {
            self.prune(key, false).await;
            return Ok(());
        };

        let was_key = self.is_key(&dir).await?;
        match self.unmark(&dir).await {
            // As on a mount, it takes only the right to write to its parent.
            Err(_) if was_key && dir.found.size == 0 => drop(self.fs.remove_dir(&key.path).await.found()?),
            Err(error) => return Err(error),
            Ok(()) => drop(self.remove_keyless(&key.path, if was_key { Scope::Named } else { Scope::Implicit }).await?),
        }
        self.prune(key, true).await;
        Ok(())
    }

    /// Removes the directories above a key that are now empty. The object is gone whatever happens here.
    pub(crate) async fn prune(&self, key: &Key, was_deleted: bool) {
        let mut scope = if was_deleted { Scope::Emptied } else { Scope::Implicit };
        for parent in key.parents().filter(|parent| !parent.is_empty()) {
            match self.remove_if_empty(parent, scope).await {
                Ok(Some(true)) => scope = Scope::Emptied,
                // It was not there.
                Ok(None) => {}
                Ok(Some(false)) | Err(_) => return,
            }
        }
    }

    /// Removes a tree without keys, such as a killed request leaves. Returns whether the name is free.
    pub(crate) async fn clear(&self, path: &str) -> S3Result<bool> {
        self.remove_keyless(path, Scope::Implicit).await
    }

    fn remove_keyless<'a>(&'a self, path: &'a str, scope: Scope) -> BoxFuture<'a, S3Result<bool>> {
        Box::pin(async move {
            let Some(dir) = self.directory(path).await? else { return Ok(false) };
            if has_files(&dir.found) {
                return Ok(false);
            }

            let entries = if dir.found.size > 0 { self.fs.read_dir(path).await.found()? } else { None };
            if let Some(mut entries) = entries {
                while let Some(entry) = entries.try_next().await.found()?.flatten() {
                    if entry.is_junction() || !self.clear(&format!("{path}/{}", entry.name())).await? {
                        break;
                    }
                }
            }
            Ok(self.remove_if_empty(path, scope).await? != Some(false))
        })
    }

    /// Returns whether it was removed, or `None` if it was gone.
    async fn remove_if_empty(&self, path: &str, scope: Scope) -> S3Result<Option<bool>> {
        for _ in 0..MAX_ATTEMPTS {
            let Some(dir) = self.directory(path).await? else { return Ok(None) };
            if dir.found.size > 0 || dir.found.ino == weft_client::Ino::ROOT {
                return Ok(Some(false));
            }

            let mark = self.get(&dir, MARK).await?;
            if mark.as_deref() == Some(OBJECT) || mark.is_none() && scope == Scope::Implicit {
                return Ok(Some(false));
            }
            if scope != Scope::Named && self.is_protected(&dir).await? {
                // It must not appear as a new key.
                self.set(&dir, MARK, IMPLICIT.into(), XattrMode::Create).await?;
                return Ok(Some(false));
            }

            if !self.claim(&dir, now_s().to_string()).await? {
                return Ok(self.directory(path).await?.map(|_| false));
            }
            let removed = self.remove_unless_object(path, &dir).await;
            if removed.is_ok() {
                return Ok(Some(true));
            }

            self.unset(&dir, CLAIM).await?;
            if !matches!(removed, Err(Error::Refused(Refusal::NotEmpty { .. } | Refusal::Changed))) {
                return Ok(removed.found()?.map(|()| false));
            }
        }
        Ok(Some(false))
    }

    async fn remove_unless_object(&self, path: &str, dir: &Resolved) -> Result<(), Error> {
        let name = Name::parse(path.rsplit('/').next().unwrap_or(path).to_string())?;
        if !dir.volume.rmdir_unless(self.fs.cred(), &dir.found, name, xattr_name(MARK), OBJECT.into()).await? {
            self.fs.remove_dir(path).await.map_err(|error| error.cause)?;
        }
        Ok(())
    }

    /// Its present attributes; `None` if it has been removed.
    async fn linked(&self, dir: &Resolved) -> S3Result<Option<Attr>> {
        let attr = dir.volume.getattr(self.fs.cred(), dir.found.ino).await.found()?;
        Ok(attr.filter(|attr| attr.nlink > 0))
    }

    /// Waits for a removal in progress. `false` if the directory has gone, or if a removal finds it claimed as an object.
    async fn claim(&self, dir: &Resolved, value: String) -> S3Result<bool> {
        while !self.set(dir, CLAIM, value.clone(), XattrMode::Create).await? {
            // In a task, so that a claim also expires if every client hangs up sooner.
            let bucket = self.clone();
            let watched = dir.clone();
            let wait = tokio::spawn(async move { bucket.wait_for_removal(&watched).await });

            match wait.await.map_err(S3Error::internal_error)?? {
                Claim::Free => {}
                Claim::Object => return Ok(value == OBJECT),
                Claim::Gone => return Ok(false),
            }
        }
        Ok(true)
    }

    async fn wait_for_removal(&self, dir: &Resolved) -> S3Result<Claim> {
        let mut watch = Watch::default();
        loop {
            let Some(attr) = self.linked(dir).await? else { return Ok(Claim::Gone) };
            let Some(held) = xattr(&dir.volume, self.fs.cred(), &attr, CLAIM).await? else { return Ok(Claim::Free) };

            if held == OBJECT {
                return Ok(Claim::Object);
            } else if watch.has_expired(held, Instant::now()) {
                self.unset(dir, CLAIM).await?;
                return Ok(Claim::Free);
            }
            tokio::time::sleep(CLAIM_POLL).await;
        }
    }

    async fn unmark(&self, dir: &Resolved) -> S3Result<()> {
        if self.get(dir, MARK).await?.as_deref() != Some(IMPLICIT) {
            self.set(dir, MARK, IMPLICIT.into(), XattrMode::Set).await?;
        }
        if self.get(dir, CLAIM).await?.as_deref() == Some(OBJECT) {
            self.unset(dir, CLAIM).await?;
        }
        Ok(())
    }

    async fn is_protected(&self, dir: &Resolved) -> S3Result<bool> {
        let attr = &dir.found;
        if attr.extension.as_ref().is_some_and(|extension| !extension.labels.is_empty()) {
            return Ok(true);
        }

        let parent = dir.volume.getattr(self.fs.cred(), attr.parent).await.s3()?;
        Ok(has_own_acl(attr, &parent) || has_own_mode(attr, &parent))
    }

    /// Whether a directory is also the object `name/`: if it was put as one, or is empty and was made by other means.
    pub(crate) async fn is_object(&self, path: &str, attr: &Attr) -> S3Result<bool> {
        if attr.xattr_list == 0 {
            return Ok(attr.size == 0);
        }
        let Some(dir) = self.fs.locate(path).await.found()? else { return Ok(false) };
        Ok(self.get(&dir, MARK).await?.map_or(attr.size == 0, |mark| mark == OBJECT))
    }

    async fn is_key(&self, dir: &Resolved) -> S3Result<bool> {
        Ok(self.get(dir, MARK).await?.map_or(dir.found.size == 0, |mark| mark == OBJECT))
    }

    pub(crate) async fn is_implicit(&self, path: &str) -> S3Result<bool> {
        let Some(dir) = self.directory(path).await? else { return Ok(false) };
        Ok(self.get(&dir, MARK).await?.as_deref() == Some(IMPLICIT))
    }

    /// `None` for a symlink too.
    async fn directory(&self, path: &str) -> S3Result<Option<Resolved>> {
        match self.fs.symlink_metadata(path).await.found()? {
            Some(attr) if attr.kind == Kind::Directory => self.fs.locate(path).await.found(),
            _ => Ok(None),
        }
    }

    async fn get(&self, dir: &Resolved, name: &'static str) -> S3Result<Option<String>> {
        let value = xattr(&dir.volume, self.fs.cred(), &dir.found, name).await?;
        Ok(value.map(|value| String::from_utf8_lossy(&value).into_owned()))
    }

    /// `false` if the directory has gone, or if an attribute that was to be created exists.
    async fn set(&self, dir: &Resolved, name: &'static str, value: String, mode: XattrMode) -> S3Result<bool> {
        match dir.volume.set_xattr(self.fs.cred(), dir.found.ino, xattr_name(name), value.into(), mode).await {
            Err(Error::Refused(Refusal::XattrExists)) => Ok(false),
            set => Ok(set.found()?.is_some()),
        }
    }

    pub(crate) async fn unset(&self, entry: &Resolved, name: &'static str) -> S3Result<()> {
        match entry.volume.remove_xattr(self.fs.cred(), entry.found.ino, xattr_name(name)).await {
            Err(Error::Refused(Refusal::NoXattr)) => Ok(()),
            removed => removed.found().map(drop),
        }
    }
}

/// An ACL that a directory inherited comes back with it.
fn has_own_acl(dir: &Attr, parent: &Attr) -> bool {
    let [own, given] = [&dir.acl, &parent.default_acl].map(|acl| {
        let users: Vec<u32> = acl.iter().flat_map(|acl| acl.users()).collect();
        (users, acl.iter().flat_map(|acl| acl.groups()).collect::<Vec<u32>>())
    });
    dir.default_acl != parent.default_acl || own != given
}

/// Whether somebody would gain or lose access if a PUT made the directory again. The usual umasks do not count.
fn has_own_mode(dir: &Attr, parent: &Attr) -> bool {
    const SET_GID_STICKY_AND_OPEN: u16 = 0o3002;
    // Under a default ACL, that decides what others may do.
    let readers = if parent.default_acl.is_some() { 0o050 } else { 0o055 };
    let is_more_private = parent.mode & !dir.mode & readers != 0;
    let is_more_shared = dir.mode & !parent.mode & SET_GID_STICKY_AND_OPEN != 0 && parent.default_acl.is_none();

    let was_given_away = ![0, parent.uid].contains(&dir.uid) && parent.mode & 0o022 == 0;
    is_more_private || is_more_shared || was_given_away
}

/// Whether a directory has entries other than directories. Its size counts all of them, and its links the directories.
pub(crate) fn has_files(dir: &Attr) -> bool {
    dir.size + 2 > dir.nlink.into()
}

fn now_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_expires_by_the_polls_that_saw_it_whatever_its_time() {
        let mut watch = Watch::default();
        let mut now = Instant::now();
        for claim in ["1", "99999999999"] {
            // Each poll meets an outage of the cluster.
            let polls = (0..20).position(|_| {
                now += 10 * CLAIM_EXPIRY;
                watch.has_expired(claim.into(), now)
            });
            assert_eq!(polls, Some(11));
        }
    }
}
