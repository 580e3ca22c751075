//! The trees in `.staging`: versions that are being published, and trash.
//!
//! A publisher holds a lock on its tree's manifest, which names the snapshots that it pins before it takes them. Any
//! client can therefore tell that a tree is abandoned, and release everything that belongs to it. A tree is renamed
//! to trash first, so that a publisher that was only paused cannot publish it afterwards.

use bytes::Bytes;
use futures::TryStreamExt;
use weft_client::fs::Fs;
use weft_client::{Attr, Expect, Flags, Ino, Kind, Lock, Refusal, Revision, Source, Switch, XattrMode};
use weft_core::governance::hints::ReleaseIdentity;

use super::ledger::{CONCURRENCY, FileLock, Ledger, STAGING, listed_xattr, skip_xattr};
use super::private::Visibility;
use super::{Info, MANIFEST, Provenance, manifest, pins};
use crate::error::{At, Error, Result, optional};
use crate::governance::inheritance::governing;
use crate::governance::inputs::Origins;
use crate::path::{join, name};
use crate::random;

const TRASH: &str = "trash-";

/// A version that is being published.
pub(super) struct Staged {
    pub(super) ledger: Ledger,
    pub(super) path: String,
    pub(super) ino: Ino,
    pub(super) origins: Origins,
    staging: Ino,
    name: String,
    manifest: weft_client::File,
    _lock: FileLock,
}

impl Staged {
    /// Creates a tree that inherits from `origins`, and holds only a manifest. Also turns abandoned trees into trash.
    pub(super) async fn begin(ledger: &Ledger, draft: Vec<u8>, origins: &Origins) -> Result<Staged> {
        let Ledger { fs, volume, .. } = ledger;
        let _ledger_lock = ledger.lock().await?;
        if !volume.getattr(fs.cred(), ledger.ino).await.at(&ledger.path)?.flags().has(Flags::LEDGER) {
            return Err(Error::NotFound(format!("{} was deleted meanwhile", ledger.path)));
        }
        ledger.trash_abandoned().await?;

        // Model servers take a directory whose name begins with a digit for a version. Nodes know the prefix.
        let tree = format!("new-{:016x}", random::unique());
        let staging = ledger.staging().await?;
        let created = Staged::create(ledger, staging, &tree, draft, origins).await;
        if created.as_ref().is_err_and(|error| !error.is_unwritable()) {
            ledger.abandon(staging, &tree).await;
        }
        created
    }

    async fn create(ledger: &Ledger, staging: Ino, tree: &str, draft: Vec<u8>, origins: &Origins) -> Result<Staged> {
        let Ledger { fs, volume, .. } = ledger;
        let path = join(&ledger.staging_path(), tree);
        let ino = volume.mkdir(fs.cred(), staging, name(tree)?, 0o777).await.at(&ledger.path)?.ino;
        if let Err(error) = Box::pin(origins.policies.apply(fs, volume, ino)).await {
            // The next publisher removes what stays.
            let _ = volume.rmdir(fs.cred(), staging, name(tree)?).await;
            return Err(error);
        }

        let (manifest, ..) = volume.create_file(fs.cred(), ino, name(MANIFEST)?, 0o666, true).await.at(&ledger.path)?;
        let lock = FileLock::new(manifest.clone(), Lock::PRESENCE);
        lock.acquire(false).await.at(&path)?;

        let staged = Staged {
            ledger: ledger.clone(),
            path,
            ino,
            origins: origins.clone(),
            staging,
            name: tree.into(),
            manifest,
            _lock: lock,
        };
        staged.write_manifest(draft).await?;
        Ok(staged)
    }

    /// It stays the same when the tree is committed.
    pub(super) async fn identity(&self) -> Result<ReleaseIdentity> {
        self.ledger.identity(self.ledger.birth(self.ino).await?).await
    }

    /// Overwrites the manifest.
    pub(super) async fn write_manifest(&self, encoded: Vec<u8>) -> Result<Revision> {
        let bytes = Bytes::from(encoded);
        if bytes.len() as u64 > manifest::MAX_BYTES {
            return Err(Error::Invalid("the list of files is too long: pack them into archives".into()));
        }

        let write = async {
            for start in (0..bytes.len()).step_by(1 << 20) {
                self.manifest.write_at(start as u64, bytes.slice(start..bytes.len().min(start + (1 << 20)))).await?;
            }
            self.manifest.flush().await?;
            self.manifest.truncate(bytes.len() as u64).await
        };
        Ok((&write.await.at(&self.ledger.path)?).into())
    }

    /// Records whether the catalog may ever describe this version.
    pub(super) async fn set_listed(&self, visibility: Visibility) -> Result<()> {
        let Ledger { fs, volume, path, .. } = &self.ledger;
        let value = match visibility {
            Visibility::Listed => "1",
            Visibility::Unlisted => "0",
            Visibility::Private => "private",
        };
        volume.set_xattr(fs.cred(), self.ino, listed_xattr(), value.into(), XattrMode::Set).await.at(path)
    }

    /// Records the skip of numbers that this version's number has accounted for.
    pub(super) async fn set_skip(&self, count: u64) -> Result<()> {
        let Ledger { fs, volume, path, .. } = &self.ledger;
        volume.set_xattr(fs.cred(), self.ino, skip_xattr(), count.to_string().into(), XattrMode::Set).await.at(path)
    }

    /// Moves the sealed tree into the ledger, which must have `revision`, and changes `aliases` in the same log entry.
    /// It fails if the manifest's lock has been lost. Returns false if there are aliases, and the cluster is too old.
    pub(super) async fn publish(
        &self,
        version: u64,
        revision: Revision,
        note: String,
        aliases: &[Switch],
    ) -> Result<bool> {
        let Ledger { fs, volume, ino, path, .. } = &self.ledger;
        let source = Source::Entry { parent: self.staging, name: name(&self.name)? };
        let expect = Expect::Directory(revision);

        let mut switches = vec![Switch { parent: *ino, name: name(&version.to_string())?, expect, source, note }];
        switches.extend_from_slice(aliases);
        volume.switch_all(fs.cred(), &self.manifest, switches, None).await.at(path)
    }

    /// Whether filling failed because this client was silent for so long that it lost its locks or its tree. False
    /// unless it is certain that the tree was not published.
    pub(super) async fn was_fenced(&self, error: &Error) -> Result<bool> {
        let has_ended = error.is_session_lost();
        // The client that removes a tree also deletes its pins.
        let is_gone = error.is_gone() || matches!(error.refusal(), Some(Refusal::NoSnapshot { .. }));
        if !has_ended && !is_gone {
            return Ok(false);
        }

        let Ledger { fs, volume, ino, path, .. } = &self.ledger;
        if optional(volume.lookup(fs.cred(), self.staging, name(&self.name)?).await.at(path))?.is_some() {
            return Ok(has_ended);
        }
        let tree = optional(volume.getattr(fs.cred(), self.ino).await.at(path))?;
        Ok(tree.is_none_or(|tree| tree.parent != *ino))
    }

    /// Passes on the result of filling the tree.
    pub(super) async fn abandon_if_failed<T>(self, filled: Result<T>) -> Result<T> {
        if filled.is_err() {
            self.ledger.abandon(self.staging, &self.name).await;
        }
        filled
    }
}

impl Ledger {
    /// Gives up a staged tree, unless it has been published.
    async fn abandon(&self, staging: Ino, tree: &str) {
        let removed = async {
            optional(self.trash(staging, tree).await)?;
            self.empty_trash().await
        };
        if let Err(error) = removed.await {
            tracing::warn!(%error, "the staged files remain until the next publish");
        }
    }

    pub(crate) fn staging_path(&self) -> String {
        join(&self.path, STAGING)
    }

    pub(super) async fn staging(&self) -> Result<Ino> {
        Ok(self.fs.metadata(self.staging_path()).await?.ino)
    }

    /// The names of the trees in `.staging` that are trash, or that are not.
    pub(super) async fn staged(&self, trash: bool) -> Result<Vec<String>> {
        let entries = self.fs.read_dir(self.staging_path()).await?;
        let entries: Vec<_> = entries.try_collect().await?;
        let dirs = entries.iter().filter(|entry| entry.kind() == Kind::Directory);
        Ok(dirs.map(|entry| entry.name().to_string()).filter(|tree| tree.starts_with(TRASH) == trash).collect())
    }

    /// The switch that turns a staged tree or a version into trash.
    pub(super) async fn trash_switch(&self, parent: Ino, tree: &str, expect: Expect, note: String) -> Result<Switch> {
        let source = Source::Entry { parent, name: name(tree)? };
        let trash = format!("{TRASH}{:016x}", random::unique());
        Ok(Switch { parent: self.staging().await?, name: name(&trash)?, expect, source, note })
    }

    /// Turns a staged tree into trash.
    async fn trash(&self, staging: Ino, tree: &str) -> Result<()> {
        let switch = self.trash_switch(staging, tree, Expect::Absent, String::new()).await?;
        self.volume.switch(self.fs.cred(), switch).await.at(&self.path).map(drop)
    }

    /// Turns the trees of dead publishers into trash. The caller holds the ledger's lock, so no tree is half created.
    pub(super) async fn trash_abandoned(&self) -> Result<()> {
        for tree in self.staged(false).await? {
            let trashed = async {
                let manifest = join(&join(&self.staging_path(), &tree), MANIFEST);
                if let Some(file) = optional(self.fs.open(&manifest).await)? {
                    FileLock::new(file.handle().clone(), Lock::PROBE).acquire(false).await.at(&manifest)?;
                }
                self.trash(self.staging().await?, &tree).await
            };
            match trashed.await {
                Err(error) if is_of_another(&error) || matches!(error.refusal(), Some(Refusal::Locked { .. })) => {}
                trashed => trashed?,
            }
        }
        Ok(())
    }

    /// Ends the pins and holds of a tree, unless a clone or its origin still has that version. Returns warnings.
    pub(super) async fn release_pins(&self, tree: &Attr, info: &Info, provenance: &Provenance) -> Result<Vec<String>> {
        Box::pin(pins::end_holds(&self.fs, &info.inputs, &provenance.identities, tree.into())).await?;
        if !info.has_pins() {
            return Ok(Vec::new());
        }

        for other in self.volume.relatives().await.at(&self.path)? {
            let has_it = match optional(other.getattr(self.fs.cred(), tree.ino).await.at(&self.path)) {
                Err(error) if error.refusal() == Some(&Refusal::Denied) => true,
                found => found?.is_some_and(|same| {
                    same.btime == tree.btime && same.nlink > 0 && !same.flags().has(Flags::DISCARDED)
                }),
            };
            if has_it {
                let is_origin = other.info().slot < self.volume.info().slot;
                let name = &other.info().name;
                let warning = format!("its inputs stay pinned until it is retired in volume {name} too");
                return Ok(if is_origin { Vec::new() } else { vec![warning] });
            }
        }
        pins::end(self, &info.inputs, &provenance.identities, tree.uid).await
    }

    /// A warning if a deleted volume may come back with a retired version, whose pins must then still exist. The tree
    /// stays in the trash meanwhile, as the record of those pins.
    async fn held_by_deleted_volume(&self, tree: &Attr, info: &Info) -> Result<Option<String>> {
        let is_whole = tree.flags().has(Flags::SEALED) && !tree.flags().has(Flags::DISCARDED);
        if !is_whole || !info.has_pins() {
            return Ok(None);
        }

        // Clones that were made after it became trash do not count, so the wait ends.
        let space = self.volume.info().space;
        let mut volumes = self.fs.client().volumes().await?;
        volumes.retain(|other| other.space == space && other.is_retained() && !other.created.is_ahead_of(tree.ctime));

        Ok(volumes.first().map(|kept| {
            let what = format!("the files and pins of {}@{} stay", self.path, info.version);
            let remedy = format!("`weft volume delete {} --now` removes it", kept.id);
            format!("{what} while the deleted volume {} is kept: {remedy}", kept.name)
        }))
    }

    /// Removes the trash and its pins. Returns warnings.
    pub(super) async fn empty_trash(&self) -> Result<Vec<String>> {
        let mut warnings = Vec::new();
        for tree in self.staged(true).await? {
            let path = join(&self.staging_path(), tree);
            let removed = async {
                let tree = self.fs.metadata(&path).await?;
                match Info::read_with_provenance(&self.fs, &path).await {
                    Ok((info, provenance)) => {
                        if let Some(warning) = self.held_by_deleted_volume(&tree, &info).await? {
                            warnings.push(warning);
                            return Ok(());
                        }
                        warnings.extend(self.release_pins(&tree, &info, &provenance).await?);
                    }
                    // Only a newer client knows its pins.
                    Err(Error::NewerFormat(why)) => {
                        warnings.push(why);
                        return Ok(());
                    }
                    // Nothing is pinned before the manifest is written, or after it is removed.
                    Err(error) if error.is_gone() || matches!(error, Error::Corrupt(_)) => {}
                    Err(error) if error.is_denied() => {
                        let policy = Box::pin(governing(&self.fs, &path)).await?.strict.pop().ok_or(error)?;
                        warnings.push(format!("{path} stays until a reader under policy {policy} publishes or prunes"));
                        return Ok(());
                    }
                    Err(error) => return Err(error),
                }
                remove_tree(&self.fs, &path).await
            };
            match removed.await {
                Err(error) if is_of_another(&error) => {}
                removed => removed?,
            }
        }
        Ok(warnings)
    }
}

/// Whether another client is removing the tree, or only its owner may.
fn is_of_another(error: &Error) -> bool {
    error.is_gone() || matches!(error.refusal(), Some(Refusal::Denied | Refusal::NotPermitted))
}

/// Removes a tree that may be sealed, wholly or in part.
pub(super) async fn remove_tree(fs: &Fs, path: &str) -> Result<()> {
    let resolved = fs.locate_fenced(path).await?;
    let volume = &resolved.volume;
    let discard = move |dir: Attr| async move {
        let locked = dir.flags().has(Flags::SEALED) && !dir.flags().has(Flags::DISCARDED);
        if locked { volume.discard(fs.cred(), dir.ino).await.at(path) } else { Ok(()) }
    };
    discard(resolved.found.clone()).await?;

    let files = fs.walk(path).err_into().try_filter_map(|entry| async move {
        match entry.kind() {
            Kind::Directory => discard(entry.metadata().await?).await.map(|()| None),
            _ => Ok(Some(entry)),
        }
    });
    files.try_for_each_concurrent(CONCURRENCY, |file| async move { Ok(file.remove().await?) }).await?;
    Ok(fs.remove_dir_all(path).await?)
}
