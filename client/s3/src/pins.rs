//! The pins that keep an upload's parts while a completion at a full quota empties them. Quotas do not count snapshots.
//!
//! Invariants:
//! - A part is emptied only while a pin has its content.
//! - A pin is recorded in an attribute of the upload's directory before it is taken, and deleted before that directory.

use bytes::Bytes;
use ring::digest::{SHA256, digest};
use s3s::{S3Result, s3_error};
use weft_client::fs::Fs;
use weft_client::{Attr, Error, Ino, Refusal, Resolved, Snapshot, Volume, XattrMode, XattrName};
use weft_core::namespace::snapshot::pin_name;

use crate::error::OrS3;
use crate::multipart::description_name;

/// Followed by `UID.NONCE`.
const XATTR_PREFIX: &str = "user.s3.pin.";

/// The pins of one upload, as its user sees them.
pub(crate) struct Pins<'a> {
    fs: &'a Fs,
    dir: &'a Resolved,
    taken: Vec<(Pin, Snapshot)>,
}

/// A file, with the live volume or the snapshot that has its content.
pub(crate) struct Stored {
    pub(crate) volume: Volume,
    pub(crate) attr: Attr,
}

impl<'a> Pins<'a> {
    /// `dir` is the upload's directory.
    pub(crate) async fn load(fs: &'a Fs, dir: &'a Resolved) -> Result<Pins<'a>, Error> {
        let mut taken = Vec::new();
        for name in dir.volume.list_xattr(fs.cred(), dir.found.ino).await? {
            let Some(pin) = Pin::parse(dir.found.ino, &name) else { continue };
            match dir.volume.snapshot(fs.cred(), pin_name(pin.uid, pin.id)).await {
                Err(Error::Refused(Refusal::NoSnapshot { .. })) => {}
                found => taken.push((pin, found?)),
            }
        }
        Ok(Pins { fs, dir, taken })
    }

    /// The last content of a part that a pin has.
    pub(crate) async fn find(&self, part: Ino) -> S3Result<Option<Stored>> {
        let mut found = Vec::new();
        for (_, snapshot) in &self.taken {
            let volume = self.dir.volume.at(snapshot);
            if let Some(attr) = volume.getattr(self.fs.cred(), part).await.found()?
                && attr.size > 0
            {
                found.push(Stored { volume, attr });
            }
        }
        Ok(found.into_iter().max_by_key(|stored| stored.attr.version))
    }

    /// The same content in a pin, which is taken if none has it. `own` is the gateway's identity, for a user who may
    /// not list the volume's root.
    pub(crate) async fn keep(&mut self, part: &Attr, own: &Fs) -> S3Result<Stored> {
        let is_same = |stored: &Stored| stored.attr.version == part.version;
        if let Some(stored) = self.find(part.ino).await?.filter(is_same) {
            return Ok(stored);
        }

        let (pin, snapshot) = match self.take(self.fs).await {
            Err(Error::Refused(Refusal::Denied)) => self.take(own).await.s3()?,
            taken => taken.s3()?,
        };

        // An abort that had begun may have missed the record.
        let pinned = self.dir.volume.at(&snapshot);
        if pinned.lookup(self.fs.cred(), self.dir.found.ino, description_name()).await.found()?.is_none() {
            self.delete(pin, own).await.s3()?;
            return Err(s3_error!(NoSuchUpload));
        }

        self.taken.push((pin, snapshot));
        let stored = self.find(part.ino).await?.filter(is_same);
        stored.ok_or_else(|| s3_error!(OperationAborted, "a part has changed meanwhile: repeat the request"))
    }

    /// Deletes them. Those that a clone has inherited belong to the upload in its origin.
    pub(crate) async fn release(&self, own: &Fs) -> Result<(), Error> {
        for (pin, snapshot) in &self.taken {
            if snapshot.was_taken_in(self.dir.volume.info()) {
                self.delete(*pin, own).await?;
            }
        }
        Ok(())
    }

    async fn take(&self, taker: &Fs) -> Result<(Pin, Snapshot), Error> {
        let dir = self.dir.found.ino;
        let uid = taker.client().effective_cred(taker.cred())?.uid;
        let nonce: u32 = rand::random();

        let record = XattrName::parse(format!("{XATTR_PREFIX}{uid}.{nonce}"))?;
        self.dir.volume.set_xattr(self.fs.cred(), dir, record, Bytes::new(), XattrMode::Set).await?;

        let pin = Pin::new(dir, uid, nonce);
        let volume = taker.client().volume_by_id(self.dir.volume.id()).await?;
        Ok((pin, volume.pin(taker.cred(), pin.id).await?))
    }

    async fn delete(&self, pin: Pin, own: &Fs) -> Result<(), Error> {
        let mut deleted = self.dir.volume.unpin(self.fs.cred(), pin.uid, pin.id).await;
        if matches!(deleted, Err(Error::Refused(Refusal::NotPermitted))) {
            let volume = own.client().volume_by_id(self.dir.volume.id()).await?;
            deleted = volume.unpin(own.cred(), pin.uid, pin.id).await;
        }

        match deleted {
            Err(Error::Refused(Refusal::NoSnapshot { .. })) => Ok(()),
            deleted => deleted,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Pin {
    uid: u32,
    id: u64,
}

impl Pin {
    /// A user can write any record, and a gateway deletes pins with its own rights. The id is a hash, so that no record
    /// names the pin of a release or of another upload.
    fn new(dir: Ino, uid: u32, nonce: u32) -> Pin {
        let hash = digest(&SHA256, format!("weft s3 upload {} {nonce}", dir.0).as_bytes());
        Pin { uid, id: u64::from_be_bytes(hash.as_ref()[..8].try_into().expect("a hash has 32 bytes")) }
    }

    fn parse(dir: Ino, xattr: &[u8]) -> Option<Pin> {
        let (uid, nonce) = str::from_utf8(xattr).ok()?.strip_prefix(XATTR_PREFIX)?.split_once('.')?;
        Some(Pin::new(dir, uid.parse().ok()?, nonce.parse().ok()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_names_a_pin_of_its_own_upload_only() {
        let record = b"user.s3.pin.1000.7";
        assert_eq!(Pin::parse(Ino(5), record), Some(Pin::new(Ino(5), 1000, 7)));
        assert_ne!(Pin::parse(Ino(6), record), Pin::parse(Ino(5), record));
        assert_eq!(Pin::parse(Ino(5), b"user.s3.tags"), None);
    }
}
