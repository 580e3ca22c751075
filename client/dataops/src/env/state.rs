//! The builds of one environment in the cache, and whether each is still as it was built.
//!
//! They are `KEY`, `KEY-1` and so on. One that a program has changed is never used again, and is removed once no program
//! runs in it. The caller holds the lock of `KEY`.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::error::{At, Result};
use crate::release::content::Hasher;

/// Marks a build that has finished. An environment cannot be renamed into place.
const COMPLETE: &str = ".weft-complete";
/// What programs write without changing what runs.
const CACHES: [&str; 4] = ["__pycache__", "var/cache", ".lock", COMPLETE];
/// The coarsest times that a copy of the cache keeps, as a zip archive does.
const TIME_STEP_S: i64 = 2;

/// A build that is ready.
pub(super) struct Built {
    pub(super) dir: PathBuf,
    pub(super) variables: BTreeMap<String, String>,
    /// Locked, shared.
    pub(super) in_use: File,
}

/// The content of [`COMPLETE`].
#[derive(Serialize, Deserialize)]
struct Marker {
    /// The hash of the names and sizes. Weft 0.2 did not record it.
    files: Option<String>,
    /// The latest modification time. A copy of the cache may round times down, so it is only a bound.
    newest: (i64, i64),
    /// The hash of the modification times, in steps of [`TIME_STEP_S`]. Weft 0.2.1 did not record it.
    times: Option<String>,
    variables: BTreeMap<String, String>,
}

/// The published files of a build, which an editable package refers to.
pub(super) fn source_of(dir: &Path) -> PathBuf {
    dir.with_extension("source")
}

/// An intact build, or else the vacant directory for a new one.
pub(super) fn find(entry: &Path, name: &str) -> Result<Result<Built, PathBuf>> {
    let cache = entry.parent().unwrap_or(entry);
    let key = entry.file_name().unwrap_or_default().to_string_lossy();
    let mut intact = None;

    for found in std::fs::read_dir(cache).at(cache)? {
        let dir = found.at(cache)?.path();
        if dir.extension().is_some() || !dir.file_name().unwrap_or_default().to_string_lossy().starts_with(&*key) {
            continue;
        }

        let marker = read_marker(&dir);
        let was_complete = marker.is_some();
        if let Some(marker) = marker.filter(|marker| intact.is_none() && is_intact(&dir, marker)) {
            intact = Some(Built::open(dir, marker.variables)?);
            continue;
        }

        if was_complete {
            tracing::warn!("a program has changed the cached copy of {name}, so that copy is not used again");
            std::fs::remove_file(dir.join(COMPLETE)).at(&dir)?;
        }
        if usage_file(&dir)?.try_lock().is_ok() {
            remove(&source_of(&dir))?;
            remove(&dir)?;
        }
    }

    let mut names = std::iter::once(entry.to_path_buf()).chain((1..).map(|nth| cache.join(format!("{key}-{nth}"))));
    Ok(intact.ok_or_else(|| names.find(|dir| !dir.exists()).expect("the names do not end")))
}

/// Records a build as it is now.
pub(super) fn finish(dir: PathBuf, variables: BTreeMap<String, String>) -> Result<Built> {
    let Survey { files, newest, times } = survey(&dir).at(&dir)?;
    let marker = Marker { files: Some(files), newest, times: Some(times), variables };

    let new = dir.with_extension("marker");
    std::fs::write(&new, serde_json::to_vec(&marker).expect("the keys are strings")).at(&new)?;
    std::fs::rename(new, dir.join(COMPLETE)).at(&dir)?;
    Built::open(dir, marker.variables)
}

impl Built {
    fn open(dir: PathBuf, variables: BTreeMap<String, String>) -> Result<Built> {
        let in_use = usage_file(&dir)?;
        in_use.lock_shared().at(&dir)?;
        Ok(Built { dir, variables, in_use })
    }
}

fn usage_file(dir: &Path) -> Result<File> {
    let path = dir.with_extension("use");
    File::options().read(true).append(true).create(true).open(&path).at(&path)
}

fn read_marker(dir: &Path) -> Option<Marker> {
    let path = dir.join(COMPLETE);
    let written = path.metadata().ok()?;
    let newest = (written.mtime(), written.mtime_nsec());
    let earlier = Marker { files: None, newest, times: None, variables: BTreeMap::new() };
    Some(serde_json::from_slice(&std::fs::read(path).ok()?).unwrap_or(earlier))
}

fn is_intact(dir: &Path, marker: &Marker) -> bool {
    // The interpreter is a symlink to one that may have been uninstalled.
    let python = dir.join("bin/python");
    (python.exists() || !python.is_symlink()) && survey(dir).is_ok_and(|found| found.matches(marker))
}

/// A build's files as they are now. The fields are those of [`Marker`].
struct Survey {
    files: String,
    newest: (i64, i64),
    times: String,
}

impl Survey {
    fn matches(&self, marker: &Marker) -> bool {
        // If a clock was wrong, a changed file need not be the newest. An image of the cache may have reset all times.
        let was_reset = self.newest.0 / TIME_STEP_S < marker.newest.0 / TIME_STEP_S;
        let has_same_times = was_reset || marker.times.as_ref().is_none_or(|own| *own == self.times);
        has_same_times && self.newest <= marker.newest && marker.files.as_ref().is_none_or(|own| *own == self.files)
    }
}

fn survey(dir: &Path) -> std::io::Result<Survey> {
    let mut hasher = Hasher::new();
    let mut times = Hasher::new();
    let mut newest = (0, 0);
    let mut dirs = vec![dir.to_path_buf(), source_of(dir)];

    while let Some(dir) = dirs.pop() {
        let mut entries = std::fs::read_dir(dir)?.collect::<Result<Vec<_>, _>>()?;
        entries.sort_by_cached_key(std::fs::DirEntry::file_name);
        for entry in entries {
            let path = entry.path();
            if CACHES.iter().any(|cache| path.ends_with(cache)) {
                continue;
            }
            if entry.file_type()?.is_dir() {
                dirs.push(path);
                continue;
            }

            let found = entry.metadata()?;
            hasher.update(path.as_os_str().as_encoded_bytes());
            hasher.update(&found.len().to_le_bytes());
            times.update(&(found.mtime() / TIME_STEP_S).to_le_bytes());
            newest = newest.max((found.mtime(), found.mtime_nsec()));
        }
    }
    Ok(Survey { files: hasher.finish(), newest, times: times.finish() })
}

pub(super) fn remove(dir: &Path) -> Result<()> {
    match std::fs::remove_dir_all(dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        removed => removed.at(dir),
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::*;

    fn build(entry: &Path) -> Built {
        let Err(dir) = find(entry, "e").unwrap() else { panic!("a changed build is used") };
        std::fs::create_dir_all(dir.join("lib/__pycache__")).unwrap();
        std::fs::create_dir_all(source_of(&dir)).unwrap();
        let file = File::create(dir.join("lib/a.py")).unwrap();
        file.set_modified(SystemTime::now() - Duration::from_secs(1)).unwrap();
        finish(dir, BTreeMap::new()).unwrap()
    }

    #[test]
    fn a_change_is_noticed_although_another_file_is_from_the_future() {
        let cache = tempfile::tempdir().unwrap();
        let entry = cache.path().join("key");
        let dir = build(&entry).dir;
        let hour = Duration::from_secs(3600);
        File::create(dir.join("lib/b.py")).unwrap().set_modified(SystemTime::now() + 24 * hour).unwrap();
        finish(dir.clone(), BTreeMap::new()).unwrap();
        assert!(find(&entry, "e").unwrap().is_ok());

        File::open(dir.join("lib/a.py")).unwrap().set_modified(SystemTime::now() + hour).unwrap();
        assert!(find(&entry, "e").unwrap().is_err());
    }

    #[test]
    fn a_changed_build_is_replaced_and_stays_while_it_is_in_use() {
        let cache = tempfile::tempdir().unwrap();
        let entry = cache.path().join("key");
        let first = build(&entry);
        std::fs::write(first.dir.join("lib/__pycache__/a.pyc"), "").unwrap();
        assert!(find(&entry, "e").unwrap().is_ok_and(|found| found.dir == first.dir));

        File::open(first.dir.join("lib/a.py")).unwrap().set_modified(SystemTime::now()).unwrap();
        let second = build(&entry);
        assert!(second.dir != first.dir && first.dir.exists());

        std::fs::remove_file(second.dir.join("lib/a.py")).unwrap();
        let removed = second.dir.clone();
        drop((first, second));
        assert_eq!(build(&entry).dir, entry);
        assert!(!removed.exists());
    }
}
