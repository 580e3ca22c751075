//! Commits. One that loses the race for the pointer is checked and applied again.

use std::sync::Arc;

use super::error::{Error, Result, invalid};
use super::files::Files;
use super::format::{Commit, Location};
use super::namespaces::Found;
use super::table::{Listing, Loaded, Next, is_in_place, now_ms};
use super::{TableName, Warehouse, references, releases};
use crate::error::blocking;
use crate::path::join;

const MAX_ATTEMPTS: usize = 100;

impl Warehouse {
    /// Applies a commit, if its requirements hold. With `assert-create`, it concludes a staged creation.
    pub async fn commit(&self, name: &TableName, commit: Commit) -> Result<Loaded> {
        releases::check_writable(&name.namespace)?;
        let commit = Arc::new(commit);
        let (namespace, found) = match self.find(name).await {
            Err(Error::NoTable(_)) if commit.creates() => return Box::pin(self.commit_creation(name, &commit)).await,
            found => found?,
        };
        if !self.is_stray(&found, &namespace).await? {
            return self.commit_in_turn(name, found, &commit).await;
        }

        Box::pin(self.check_commit(&found, &namespace, name, &commit)).await?;
        let committed = Box::pin(self.commit_in_turn(name, found, &commit)).await?;
        // This moves the table. If it fails, the commit stands, and the next load does.
        Ok(Box::pin(self.load(name)).await.unwrap_or(committed))
    }

    async fn commit_in_turn(&self, name: &TableName, found: Found, commit: &Arc<Commit>) -> Result<Loaded> {
        // A commit that has had to wait starts from what the others have left.
        let (_turn, mut current) = match found.dir.try_turn() {
            Some(turn) => (turn, Some(found)),
            None => (found.dir.turn().await, None),
        };
        let mut are_files_checked = false;
        for _ in 0..MAX_ATTEMPTS {
            let found = match current.take() {
                Some(found) => found,
                None => self.find(name).await?.1,
            };
            if let Some(loaded) = Box::pin(self.try_commit(name, found, commit, &mut are_files_checked)).await? {
                return Ok(loaded);
            }
        }
        Err(Error::Conflict("too many writers commit to it at once".into()))
    }

    async fn try_commit(
        &self,
        name: &TableName,
        found: Found,
        commit: &Arc<Commit>,
        are_files_checked: &mut bool,
    ) -> Result<Option<Loaded>> {
        let Found { dir, pointer, revision, .. } = found;
        let files = self.files(&dir);
        let (base, share) = match files.metadata(&pointer.metadata).await {
            Err(error) if error.is_gone() && self.find(name).await?.1.pointer != pointer => return Ok(None),
            read => read?,
        };
        if !is_in_place(&base, &files) {
            drop((base, share));
            return Box::pin(self.relocate(name)).await.map(|()| None);
        }

        let url = join(&files.shown, &pointer.metadata);
        if commit.is_part_of(&base) {
            return Loaded::new(Some(url), base).await.map(Some);
        }

        // This is no conflict. PyIceberg would repeat a delete with the paths from before a move, and match no file.
        for snapshot in commit.added_snapshots() {
            Location::new(&files.shown).file(&snapshot.manifest_list).map_err(invalid)?;
        }

        let applied = commit.clone();
        let (table, base) = blocking(move || Ok((applied.apply(Some(&base), now_ms()), base))).await?;
        let mut table = table?;
        if table == base {
            return Loaded::new(Some(url), base).await.map(Some);
        }
        if !std::mem::replace(are_files_checked, true) {
            check_files(&files, commit).await?;
        }

        let mut dropped = table.succeed(&base, url, now_ms());
        if table.flag("write.metadata.delete-after-commit.enabled") != Some(true) {
            dropped.clear();
        }
        let next = Next { dir: &dir, pointer, revision: Some(revision), listing: Listing::of_commit(&base, &table) };
        drop(base);

        let Some(loaded) = self.store(next, table, Some(share)).await? else { return Ok(None) };
        for path in dropped.iter().filter_map(|url| Location::new(&files.shown).file(url).ok()) {
            // An engine's removal of orphan files takes what stays.
            let _ = dir.fs.remove_file(join(&dir.path, path)).await;
        }
        Ok(Some(loaded))
    }
}

pub(super) async fn check_files(files: &Files, commit: &Commit) -> Result<()> {
    let location = Location::new(&files.shown);
    let added: Vec<_> = commit.added_snapshots().collect();
    for snapshot in added {
        match Box::pin(references::check_added(files, &location, snapshot)).await {
            Err(crate::Error::NotFound(why)) => {
                return Err(invalid(format!("{why}: if the volume was rolled back or promoted, write the data again")));
            }
            checked => checked?,
        }
    }
    Ok(())
}
