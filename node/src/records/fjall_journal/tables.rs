//! Checks the tables of a closed database. Once fjall opens it, it deletes the keyspaces that seem unfinished, and its
//! worker adds further tables.

use std::io;
use std::path::Path;

use lsm_tree::{AbstractTree, AnyTree, Config, SeqNo, SequenceNumberCounter};

use super::gaps::Needed;
use super::keyspace_dir;
use crate::records::OpenError;

/// The keyspace in which fjall lists the others, each under this byte and its id.
const CATALOG: u64 = 0;
const NAME_PREFIX: &[u8] = b"n";

/// Checks that fjall will find each keyspace, and that the tables have all that the journals lack. Returns a sequence
/// number above those of the catalog.
pub(super) fn check(database: &Path, needed: &Needed) -> Result<SeqNo, OpenError> {
    let keyspaces = list(database).map_err(|error| failed(error.into()))?;
    if keyspaces.is_empty() && require_current(database, CATALOG).is_err() {
        // The creation of the database was interrupted.
        return Ok(0);
    }

    require_current(database, CATALOG)?;
    let catalog = open(database, CATALOG)?;
    for keyspace in keyspaces {
        // A crash can leave the directory of a keyspace that was being created or deleted.
        if !catalog.contains_key([NAME_PREFIX, &keyspace.to_be_bytes()].concat(), SeqNo::MAX).map_err(failed)? {
            continue;
        }

        require_current(database, keyspace)?;
        if let Some(seqno) = needed.get(&keyspace)
            && open(database, keyspace)?.get_highest_persisted_seqno() < Some(*seqno)
        {
            return Err(OpenError::Corrupt("a part of the journal is missing".into()));
        }
    }
    Ok(catalog.get_highest_persisted_seqno().map_or(0, |last| last + 1))
}

/// The keyspaces that have a directory, except the catalog.
fn list(database: &Path) -> io::Result<Vec<u64>> {
    let mut ids = Vec::new();
    for entry in database.join("keyspaces").read_dir()? {
        ids.extend(entry?.file_name().to_str().and_then(|name| name.parse::<u64>().ok()).filter(|id| *id != CATALOG));
    }
    Ok(ids)
}

/// Without this file, a keyspace would be taken for a new one.
fn require_current(database: &Path, keyspace: u64) -> Result<(), OpenError> {
    let path = keyspace_dir(database, keyspace).join("current");
    path.metadata().map(drop).map_err(|error| OpenError::of_io(&path.display().to_string(), &error))
}

fn open(database: &Path, keyspace: u64) -> Result<AnyTree, OpenError> {
    let counter = SequenceNumberCounter::default;
    Config::new(keyspace_dir(database, keyspace), counter(), counter()).open().map_err(failed)
}

fn failed(error: lsm_tree::Error) -> OpenError {
    match error {
        lsm_tree::Error::Io(error) => OpenError::of_io("open the tables", &error),
        error => OpenError::Corrupt(format!("open the tables: {error}")),
    }
}
