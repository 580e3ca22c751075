//! How far a watcher has come, and the file that keeps it.
//!
//! A rollback, a restore or a deletion gives the numbers of records to other events. The cursor therefore remembers the
//! stamps of earlier records too, at exponentially growing distances, and falls back to the newest that is still there.

use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::io::Write;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::error::{At, Error, Result};
use crate::release::Event;

const FORMAT: u32 = 1;
/// The distance between remembered records doubles after about this many.
const DENSITY: u64 = 32;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Cursor {
    format: u32,
    pub(super) path: String,
    /// The stamps of records that were passed, by number.
    records: BTreeMap<u64, u64>,
    /// The highest stamp so far, even if its record is gone.
    pub(super) newest_stamp: u64,
    /// Where the events so far have left the aliases.
    pub(super) aliases: BTreeMap<String, u64>,
    /// Whether records have vanished, and the aliases have not been compared since.
    pub(super) has_diverged: bool,
}

impl Cursor {
    pub(super) fn new(path: &str) -> Cursor {
        Cursor {
            format: FORMAT,
            path: path.into(),
            records: BTreeMap::new(),
            newest_stamp: 0,
            aliases: BTreeMap::new(),
            has_diverged: false,
        }
    }

    /// A record's number and stamp.
    pub(super) fn last(&self) -> Option<(u64, u64)> {
        self.records.last_key_value().map(|(number, stamp)| (*number, *stamp))
    }

    pub(super) fn forget_last(&mut self) {
        self.records.pop_last();
        self.has_diverged = true;
    }

    pub(super) fn pass(&mut self, number: u64, stamp: u64) {
        self.records.insert(number, stamp);
        self.records.retain(|earlier, _| is_remembered(*earlier, number));
        self.newest_stamp = self.newest_stamp.max(stamp);
    }

    pub(super) fn note_alias(&mut self, event: &Event) {
        match (&event.alias, event.version) {
            (Some(alias), Some(version)) => _ = self.aliases.insert(alias.clone(), version),
            (Some(alias), None) => _ = self.aliases.remove(alias),
            (None, _) => {}
        }
    }
}

pub(super) fn is_remembered(number: u64, last: u64) -> bool {
    number.is_multiple_of((last.saturating_sub(number) / DENSITY).next_power_of_two())
}

/// A cursor's file, locked against other watchers.
pub(super) struct CursorFile {
    path: PathBuf,
    _lock: File,
}

impl CursorFile {
    pub(super) fn lock(path: &Path) -> Result<CursorFile> {
        let lock = File::create(path.with_added_extension("lock")).at(path)?;
        match lock.try_lock() {
            Ok(()) => Ok(CursorFile { path: path.into(), _lock: lock }),
            Err(TryLockError::Error(error)) => Err(error).at(path),
            Err(TryLockError::WouldBlock) => {
                Err(Error::Conflict(format!("another watcher uses {}: give each its own cursor", path.display())))
            }
        }
    }

    /// `None` if the file is missing or empty.
    pub(super) fn load(&self, watched: &str) -> Result<Option<Cursor>> {
        let bytes = match std::fs::read(&self.path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
            bytes => bytes.at(&self.path)?,
        };
        if bytes.trim_ascii().is_empty() {
            return Ok(None);
        }

        let invalid = |why: String| Error::Invalid(format!("{} {why}: name another file", self.path.display()));
        match serde_json::from_slice::<Cursor>(&bytes) {
            Ok(cursor) if cursor.format != FORMAT => Err(invalid("is the cursor of a newer weft".into())),
            Ok(cursor) if cursor.path != watched => Err(invalid(format!("is the cursor of {}", cursor.path))),
            Ok(cursor) => Ok(Some(cursor)),
            Err(_) => Err(invalid("is not a cursor of `weft watch`".into())),
        }
    }

    /// Atomic and durable.
    pub(super) fn save(&self, cursor: &Cursor) -> Result<()> {
        let save = || {
            let new = self.path.with_added_extension("new");
            let mut file = File::create(&new)?;
            file.write_all(&serde_json::to_vec(cursor)?)?;
            file.sync_all()?;

            std::fs::rename(new, &self.path)?;
            File::open(self.path.with_file_name("."))?.sync_all()
        };
        save().at(&self.path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_stays_small_and_repeats_little_after_a_rollback() {
        let mut cursor = Cursor::new("/m");
        (1..=3000).for_each(|number| cursor.pass(number, number));
        assert!(cursor.records.len() < 300);

        for kept in [2999, 2950, 2000, 7] {
            while cursor.last().is_some_and(|(number, _)| number > kept) {
                cursor.forget_last();
            }
            let repeated = kept - cursor.last().map_or(0, |(number, _)| number);
            assert!(repeated <= (3000 - kept) / 16, "{repeated} records after a return to {kept}");
        }
    }

    #[test]
    fn a_file_serves_one_watcher_of_one_path() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cursor");
        std::fs::write(&path, include_str!("../../../fixtures/watch-cursor.json")).unwrap();
        let file = CursorFile::lock(&path).unwrap();

        let cursor = file.load("/datasets/sales").unwrap().unwrap();
        assert_eq!(cursor.last(), Some((2, 1_798_617_600_000_000_002)));
        file.save(&cursor).unwrap();
        assert_eq!(file.load("/datasets/sales").unwrap(), Some(cursor));

        assert!(file.load("/other").unwrap_err().to_string().contains("the cursor of /datasets/sales"));
        assert!(matches!(CursorFile::lock(&path), Err(Error::Conflict(_))));
    }
}
