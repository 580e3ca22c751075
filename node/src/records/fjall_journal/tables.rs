//! Reads the sequence numbers of a closed database's tables. Once fjall has opened it, its worker adds further tables.

use std::path::Path;

use lsm_tree::{AbstractTree, AnyTree, Config, SeqNo, SequenceNumberCounter};

use super::gaps::Needed;
use super::keyspace_dir;
use crate::records::{OpenError, guarded};

/// The keyspace in which fjall lists the others, each under this byte and its id.
const CATALOG: u64 = 0;
const NAME_PREFIX: &[u8] = b"n";

/// Checks that the tables have all that the journals lack. Returns a sequence number above those of the catalog.
pub(super) fn check(database: &Path, needed: &Needed) -> Result<SeqNo, OpenError> {
    let check = || {
        let Some(catalog) = open(database, CATALOG)? else { return Ok(0) };
        for (keyspace, seqno) in needed {
            // The directory of a deleted keyspace can outlast a crash.
            if catalog.contains_key([NAME_PREFIX, &keyspace.to_be_bytes()].concat(), SeqNo::MAX).map_err(failed)?
                && open(database, *keyspace)?.is_some_and(|tree| tree.get_highest_persisted_seqno() < Some(*seqno))
            {
                return Err(OpenError::Corrupt("a part of the journal is missing".into()));
            }
        }
        Ok(catalog.get_highest_persisted_seqno().map_or(0, |last| last + 1))
    };
    guarded(check).map_err(OpenError::corrupt)?
}

fn open(database: &Path, keyspace: u64) -> Result<Option<AnyTree>, OpenError> {
    let dir = keyspace_dir(database, keyspace);
    if !dir.join("current").try_exists().map_err(|error| failed(error.into()))? {
        return Ok(None);
    }
    Config::new(dir, SequenceNumberCounter::default(), SequenceNumberCounter::default())
        .open()
        .map(Some)
        .map_err(failed)
}

fn failed(error: lsm_tree::Error) -> OpenError {
    match error {
        lsm_tree::Error::Io(error) => OpenError::of_io("open the tables", &error),
        error => OpenError::Corrupt(format!("open the tables: {error}")),
    }
}
