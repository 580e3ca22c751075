//! The file beside the segments that says how far the index can be trusted.
//!
//! Releases without a manifest rebuild the index whenever this file exists, and then remove it. That is why it also
//! holds the stamps: a manifest is never believed after such a release has changed the segments.

use std::io::ErrorKind;
use std::path::Path;

use super::store::OpenError;
use crate::env::Disk;

const FILE: &str = "index-untrusted";
const OPENING: &str = "being opened";
const OPENING_AGAIN: &str = "being opened again";
const STAMPS: &str = "unless its stamp is one of ";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Marker {
    /// The index must be compared with all segments.
    Absent,
    /// The same, and a start ended while it opened or scanned the index.
    Opening,
    /// That happened twice in a row. A corrupt index can abort the process, so it is rebuilt.
    OpeningAgain,
    /// The index has failed, and is rebuilt.
    Failed,
    /// An index with one of these stamps belongs to the segments.
    Stamps([u64; 2]),
}

impl Marker {
    pub(super) async fn read(disk: &dyn Disk, dir: &Path) -> Result<Marker, OpenError> {
        match disk.read_small(&dir.join(FILE)).await {
            Ok(bytes) => Ok(Marker::parse(&String::from_utf8_lossy(&bytes)).unwrap_or(Marker::Failed)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Marker::Absent),
            Err(error) => Err(OpenError::Disk { what: "read the index's marker".into(), error }),
        }
    }

    fn parse(text: &str) -> Option<Marker> {
        match text {
            OPENING => Some(Marker::Opening),
            OPENING_AGAIN => Some(Marker::OpeningAgain),
            _ => {
                let (old, new) = text.strip_prefix(STAMPS)?.split_once(' ')?;
                Some(Marker::Stamps([old.parse().ok()?, new.parse().ok()?]))
            }
        }
    }

    pub(super) async fn write(self, disk: &dyn Disk, dir: &Path) -> Result<(), OpenError> {
        let path = dir.join(FILE);
        let written = match self {
            Marker::Absent => match disk.remove(&path).await {
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
                removed => removed,
            },
            Marker::Opening => disk.write_small(&path, OPENING.as_bytes()).await,
            Marker::OpeningAgain => disk.write_small(&path, OPENING_AGAIN.as_bytes()).await,
            Marker::Failed => disk.write_small(&path, b"index failed").await,
            Marker::Stamps([old, new]) => disk.write_small(&path, format!("{STAMPS}{old} {new}").as_bytes()).await,
        };
        written.map_err(|error| OpenError::Disk { what: "write the index's marker".into(), error })
    }
}
