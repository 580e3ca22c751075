//! The versions of documents, as `INO-COUNTER` or, in a clone, `INO-COUNTER-VOLUME`.
//!
//! A clone and its origin give out the same inode numbers, and a promotion puts one in the other's place.

use std::fmt;
use std::str::FromStr;

use serde::{Serialize, Serializer};
use weft_client::{Attr, Ino, Revision, Volume, VolumeId};

use crate::error::{Error, Result};

/// One state of a document. Every write gives a new one, also a write through a mount. Compare it only for equality.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Version {
    revision: Revision,
    clone: Option<VolumeId>,
}

impl Version {
    pub(super) fn of(volume: &Volume, attr: &Attr) -> Version {
        Version { revision: attr.into(), clone: clone_id(volume) }
    }

    /// The revision that the document must have in `volume`. No file has it if the version is of another volume.
    ///
    /// The request is sent even then, since only its reply tells that `volume` has been replaced by that other one.
    pub(super) fn revision_in(self, volume: &Volume) -> Revision {
        if self.clone == clone_id(volume) { self.revision } else { Revision { ino: Ino::ROOT, version: 0 } }
    }
}

fn clone_id(volume: &Volume) -> Option<VolumeId> {
    volume.info().origin.map(|_| volume.id())
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.revision.ino.0, self.revision.version)?;
        self.clone.map_or(Ok(()), |clone| write!(f, "-{}", clone.0))
    }
}

impl FromStr for Version {
    type Err = Error;

    fn from_str(text: &str) -> Result<Version> {
        let numbers: Option<Vec<u64>> =
            text.trim().trim_matches('"').split('-').map(|part| part.parse().ok()).collect();

        match numbers.as_deref() {
            Some(&[ino, version, ref rest @ ..]) if rest.len() <= 1 && (Ino::ROOT..=Ino::MAX).contains(&Ino(ino)) => {
                let revision = Revision { ino: Ino(ino), version };
                Ok(Version { revision, clone: rest.first().copied().map(VolumeId) })
            }
            _ => Err(Error::Invalid(format!("{text:?} is not a version: take one from `put`, `scan` or `get --json`"))),
        }
    }
}

impl Serialize for Version {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}
