//! Finds where a local input leads into Weft mounts, by a bounded breadth-first search that follows symlinks.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use rustix::io::Errno;

/// Applies unless a further strict policy can be found.
pub(super) const MAX_ENTRIES: usize = 100_000;
/// Each costs several requests, and space in the manifest.
const MAX_TARGETS: usize = 64;

#[derive(Default)]
struct Search<'a> {
    points: &'a [PathBuf],
    left: VecDeque<PathBuf>,
    seen: BTreeSet<PathBuf>,
    entries: usize,
    max_entries: usize,
    max_targets: usize,
    trees: BTreeSet<PathBuf>,
    /// One for each directory, since its files have the same policies.
    files: BTreeMap<PathBuf, PathBuf>,
    is_partial: bool,
}

/// The mount points and the targets on mounts that the canonical path `top` leads to, and whether those are all. It
/// lists no directory on a mount.
pub(super) fn targets(top: &Path, points: &[PathBuf], max_entries: usize) -> (Vec<PathBuf>, bool) {
    run(Search { points, max_entries, max_targets: MAX_TARGETS, ..Search::default() }, top)
}

/// As [`targets`], without bounds.
pub(super) fn all_targets(top: &Path, points: &[PathBuf]) -> (Vec<PathBuf>, bool) {
    run(Search { points, max_entries: usize::MAX, max_targets: usize::MAX, ..Search::default() }, top)
}

fn run(mut search: Search<'_>, top: &Path) -> (Vec<PathBuf>, bool) {
    if !search.points.is_empty() {
        search.enter(top.to_path_buf());
    }
    while let Some(dir) = search.left.pop_front() {
        let listed = search.list(&dir);
        search.note(listed);
    }

    search.trees.remove(top);
    (search.trees.into_iter().chain(search.files.into_values()).collect(), !search.is_partial)
}

impl Search<'_> {
    fn is_mounted(&self, path: &Path) -> bool {
        self.points.iter().any(|point| path.starts_with(point))
    }

    fn enter(&mut self, dir: PathBuf) {
        self.trees.extend(self.points.iter().filter(|point| point.starts_with(&dir)).cloned());
        if self.is_mounted(&dir) {
            self.trees.insert(dir);
        } else if self.seen.insert(dir.clone()) {
            self.left.push_back(dir);
        }
    }

    fn list(&mut self, dir: &Path) -> io::Result<()> {
        for entry in dir.read_dir()? {
            self.entries += 1;
            if self.entries > self.max_entries || self.trees.len() + self.files.len() > self.max_targets {
                self.is_partial = true;
                self.left.clear();
                break;
            }

            let entry = entry?;
            let kind = entry.file_type()?;
            if kind.is_dir() {
                self.enter(entry.path());
            } else if kind.is_symlink() {
                let followed = self.follow(&entry.path());
                self.note(followed);
            }
        }
        Ok(())
    }

    fn follow(&mut self, link: &Path) -> io::Result<()> {
        let target = link.canonicalize()?;
        if target.metadata()?.is_dir() {
            self.enter(target);
        } else if self.is_mounted(&target) {
            self.files.insert(target.with_file_name(""), target);
        }
        Ok(())
    }

    /// The user cannot have read what is absent or closed.
    fn note(&mut self, result: io::Result<()>) {
        let harmless = [ErrorKind::PermissionDenied, ErrorKind::NotFound, ErrorKind::NotADirectory];
        let is_loop = |error: &io::Error| Errno::from_io_error(error) == Some(Errno::LOOP);
        self.is_partial |= result.is_err_and(|error| !harmless.contains(&error.kind()) && !is_loop(&error));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_lead_into_mounts_through_other_directories_and_cycles() {
        let temp = tempfile::tempdir().unwrap();
        let top = temp.path().canonicalize().unwrap();
        for dir in ["in/below", "other", "mount/d"] {
            std::fs::create_dir_all(top.join(dir)).unwrap();
        }
        std::fs::write(top.join("mount/f"), "").unwrap();
        for (link, target) in
            [("in/a", "other"), ("in/b", "gone"), ("in/c", "mount/f"), ("other/a", "in"), ("other/b", "mount/d")]
        {
            std::os::unix::fs::symlink(top.join(target), top.join(link)).unwrap();
        }

        let points = ["mount", "in/below", "inner"].map(|path| top.join(path));
        let expected = ["in/below", "mount/d", "mount/f"].map(|path| top.join(path));
        assert_eq!(targets(&top.join("in"), &points, MAX_ENTRIES), (expected.to_vec(), true));
        assert_eq!(targets(&top.join("mount/f"), &points, MAX_ENTRIES), (Vec::new(), true));
    }
}
