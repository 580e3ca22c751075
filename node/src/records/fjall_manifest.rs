//! Verifies the manifests of a fjall database, which list the tables of each keyspace.
//!
//! fjall stores a checksum of each manifest but does not check it. With a corrupt manifest it may drop tables silently,
//! or panic and leak the lock of the database, which then cannot be quarantined.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use xxhash_rust::xxh3::xxh3_128;

use super::OpenError;

/// Checks the current manifest of every keyspace. A database that does not exist yet passes.
pub(crate) fn verify(database: &Path) -> Result<(), OpenError> {
    let keyspaces = match fs::read_dir(database.join("keyspaces")) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        keyspaces => keyspaces,
    };
    let verified = keyspaces.and_then(|mut all| all.try_for_each(|keyspace| verify_keyspace(&keyspace?.path())));
    verified.map_err(|error| OpenError::of_io("verify the manifests", &error))
}

/// The file `current` holds the manifest's number and its XXH3-128, both little-endian.
fn verify_keyspace(keyspace: &Path) -> io::Result<()> {
    let corrupt = || io::Error::new(ErrorKind::InvalidData, format!("checksum mismatch in {}", keyspace.display()));
    let current = match fs::read(keyspace.join("current")) {
        // fjall discards a keyspace whose creation was interrupted, and ignores stray files.
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => return Ok(()),
        current => current?,
    };
    let (number, rest) = current.split_first_chunk().ok_or_else(corrupt)?;
    let checksum = u128::from_le_bytes(*rest.first_chunk().ok_or_else(corrupt)?);
    match fs::read(keyspace.join(format!("v{}", u64::from_le_bytes(*number)))) {
        Ok(manifest) if xxh3_128(&manifest) == checksum => Ok(()),
        Ok(_) => Err(corrupt()),
        // fjall reports a missing manifest itself, unless it belongs to a keyspace whose deletion was interrupted.
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}
