//! The copy of a file or a symlink. It is written under a temporary name, and renamed when it is complete.

use std::io;
use std::path::Path;
use std::time::Duration;

use weft_client::SetAttr;
use weft_client::fs::CopyMode;

use super::data::{FileCopy, Reader};
use super::source::{FileType, Source};
use super::target::Target;
use super::{Action, Shared, overlap};
use crate::error::{At, Error, Result};

/// How long the removal of each partial file may take.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);

impl Shared {
    /// Copies anything but a directory.
    pub(super) async fn copy_file(&self, source: &Source, target: &Target) -> Result<()> {
        let is_within_cluster = source.is_in_cluster() && matches!(target, Target::Cluster { .. });
        let times = self.options.preserve.then(|| source.times());

        if let Target::Local(path) = target {
            check_replaceable(path).at(path)?;
        }

        match source.file_type {
            FileType::Directory | FileType::Special => Err(source.unsupported()),
            FileType::Symlink => {
                if is_within_cluster {
                    overlap::check_link_target(&self.fs, &source.path, target.path()).await?;
                }
                self.write_symlink(&source.read_link(&self.fs).await?, target, times).await
            }
            FileType::Regular => {
                self.observer.begin(&source.path, source.size);
                if is_within_cluster {
                    return self.share_file(&source.path, target.path(), times).await;
                }
                let reader = source.open(&self.fs).await?;
                let mode = if matches!(target, Target::Local(_)) { source.local_mode } else { source.mode };
                self.write_file(reader, &source.path, target, mode, self.options.preserve, times).await
            }
        }
    }

    pub(super) async fn write_file(
        &self,
        reader: Reader,
        from: &Path,
        target: &Target,
        mode: u16,
        keeps_mode: bool,
        times: Option<SetAttr>,
    ) -> Result<()> {
        let temporary = self.begin_partial(target);
        let created = temporary.create_file(&self.fs, mode, keeps_mode, target.path()).await;
        let writer = created.inspect_err(|error| self.forget_if_refused(&temporary, error))?;
        let size = FileCopy { reader, from, writer, to: target.path() }.run(&self.fs, times, &*self.observer).await?;
        self.complete_partial(target, &temporary).await?;

        self.count_file(size);
        Ok(())
    }

    async fn write_symlink(&self, link: &Path, target: &Target, times: Option<SetAttr>) -> Result<()> {
        let temporary = self.begin_partial(target);
        let created = temporary.create_symlink(&self.fs, link, times, target.path()).await;
        created.inspect_err(|error| self.forget_if_refused(&temporary, error))?;
        self.complete_partial(target, &temporary).await?;

        self.totals.lock().symlinks += 1;
        Ok(())
    }

    async fn share_file(&self, from: &Path, to: &Path, times: Option<SetAttr>) -> Result<()> {
        let mode = if self.options.preserve { CopyMode::Source } else { CopyMode::Target };
        let mut reported = 0;
        let mut advance = |done: u64| self.observer.advance(done - std::mem::replace(&mut reported, done));
        let size = self.fs.copy_with(from, to, mode, &mut advance).await?;
        if let Some(times) = times {
            self.fs.set_metadata(to, times).await?;
        }

        self.count_file(size);
        Ok(())
    }

    fn count_file(&self, size: u64) {
        let mut totals = self.totals.lock();
        totals.files += 1;
        totals.bytes += size;
    }

    /// Registers the temporary name before it is created, so that it is also removed if that is interrupted.
    fn begin_partial(&self, target: &Target) -> Target {
        let temporary = target.temporary();
        self.partial_files.lock().insert(temporary.path().into(), temporary.clone());
        temporary
    }

    /// In a directory that cannot be written, the removal would fail too.
    fn forget_if_refused(&self, temporary: &Target, error: &Error) {
        if error.is_unwritable() {
            self.partial_files.lock().remove(temporary.path());
        }
    }

    async fn complete_partial(&self, target: &Target, temporary: &Target) -> Result<()> {
        target.replace_with(&self.fs, temporary).await?;
        self.partial_files.lock().remove(temporary.path());
        Ok(())
    }

    /// Each stays registered until it has been tried, so that a call that was cancelled can be repeated.
    pub(super) async fn remove_partial_files(&self) {
        let partial_files: Vec<Target> = self.partial_files.lock().values().cloned().collect();
        for file in partial_files {
            let removed = tokio::time::timeout(CLEANUP_TIMEOUT, file.remove(&self.fs)).await;
            self.partial_files.lock().remove(file.path());

            let waited_ms = CLEANUP_TIMEOUT.as_millis() as u64;
            let no_reply = || weft_client::Error::Unknown { waited_ms, why: "no reply".into() };
            self.report(Action::RemovePartialFile, removed.unwrap_or_else(|_| Err(no_reply()).at(file.path())));
        }
    }
}

/// The rename would destroy a device. It would fail for a directory, but only after the data has been copied.
fn check_replaceable(path: &Path) -> io::Result<()> {
    match path.symlink_metadata() {
        Ok(existing) if existing.is_dir() => Err(io::Error::new(io::ErrorKind::IsADirectory, "it is a directory")),
        Ok(existing) if !existing.is_file() && !existing.is_symlink() => {
            Err(io::Error::new(io::ErrorKind::InvalidInput, "it is a device, a named pipe or a socket"))
        }
        _ => Ok(()),
    }
}
