//! The hidden directory in which a local copy is assembled.
//!
//! Its name follows from the target's, and its user locks it. So the next copy finds what a killed one has left.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::content::sha256;
use crate::error::{At, Result};

/// The name within a target that exists, and the start of the name beside one that does not.
pub(super) const NAME: &str = ".weft-get";

/// An empty, locked directory. Dropping it removes what is left of it.
pub(super) struct Partial {
    path: PathBuf,
    /// Whether an earlier copy has left it.
    pub(super) was_abandoned: bool,
    lock: File,
}

impl Partial {
    /// Waits while another process copies to `target`.
    ///
    /// A target that exists may be a mount point or the working directory, so it is filled and not replaced.
    pub(super) fn begin(target: &Path) -> Result<Partial> {
        loop {
            let path = match target.file_name().filter(|_| !target.exists()) {
                Some(name) => target.with_file_name(format!("{NAME}-{}", &sha256(name.as_encoded_bytes())[..16])),
                None => target.join(NAME),
            };
            let was_abandoned = path.exists();
            std::fs::create_dir_all(&path).at(target)?;

            let lock = match File::open(&path) {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
                lock => lock.at(&path)?,
            };
            // NFS locks only files that are open for writing. There, concurrent copies fail on each other's files.
            let _ = lock.lock();
            if is_at(&lock, &path) {
                for entry in std::fs::read_dir(&path).at(&path)? {
                    remove(&entry.at(&path)?.path())?;
                }
                return Ok(Partial { path, was_abandoned, lock });
            }
        }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Moves the content to `target`. Entries that it has already stay.
    pub(super) fn finish(self, target: &Path) -> Result<()> {
        if !target.exists() {
            return std::fs::rename(&self.path, target).at(target);
        }

        for entry in std::fs::read_dir(&self.path).at(target)? {
            let entry = entry.at(target)?;
            let place = target.join(entry.file_name());
            if place.symlink_metadata().is_err() {
                std::fs::rename(entry.path(), place).at(target)?;
            }
        }
        Ok(())
    }
}

impl Drop for Partial {
    fn drop(&mut self) {
        if is_at(&self.lock, &self.path) {
            // The next copy removes what stays.
            let _ = std::fs::remove_dir_all(&self.path);
        }
    }
}

/// Whether the open directory has not been moved or removed.
fn is_at(dir: &File, path: &Path) -> bool {
    dir.metadata().is_ok_and(|own| path.metadata().is_ok_and(|found| found.ino() == own.ino()))
}

fn remove(path: &Path) -> Result<()> {
    let is_dir = path.symlink_metadata().at(path)?.is_dir();
    if is_dir { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) }.at(path)
}
