//! The pins that keep an upload's parts while a completion at a full quota empties them. Quotas do not count snapshots.
//!
//! Invariants:
//! - A part is emptied only while a pin has its content, if the cluster lets the user or the gateway take one.
//! - A pin's id has the inode of its upload's directory, and an attribute of that directory names the pin before it is
//!   taken. The pin itself therefore proves whose it is, also after the upload is gone.

use bytes::Bytes;
use s3s::{S3Result, s3_error};
use weft_client::fs::Fs;
use weft_client::{Attr, Error, Ino, Refusal, Resolved, Snapshot, Volume, VolumeId, XattrMode, XattrName};
use weft_core::namespace::snapshot::pin_name;

use crate::error::OrS3;
use crate::multipart::description_name;

/// Followed by the name of the pin.
const XATTR_PREFIX: &str = "user.s3.";
/// The top byte of an id. It spares a sweep most pins of releases, whose ids are random.
const TAG: u64 = 0x53;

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
            let pin = name.strip_prefix(XATTR_PREFIX.as_bytes()).and_then(Pin::parse);
            let Some(pin) = pin.filter(|pin| pin.dir() == dir.found.ino) else { continue };
            let snapshot = match dir.volume.snapshot(fs.cred(), pin_name(pin.uid, pin.id)).await {
                Err(Error::Refused(Refusal::NoSnapshot { .. })) => continue,
                found => found?,
            };

            // A user can write any attribute, and a gateway deletes pins with its own rights.
            if pin.is_recorded_in(fs, &dir.volume.at(&snapshot)).await? {
                taken.push((pin, snapshot));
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
    /// not list the volume's root. `None` if neither may, in a cluster below feature level 12.
    pub(crate) async fn keep(&mut self, part: &Attr, own: &Fs) -> S3Result<Option<Stored>> {
        let is_same = |stored: &Stored| stored.attr.version == part.version;
        if let Some(stored) = self.find(part.ino).await?.filter(is_same) {
            return Ok(Some(stored));
        }

        let Some((pin, snapshot)) = self.take(own).await.s3()? else { return Ok(None) };

        // An abort that had begun may have missed the record.
        let pinned = self.dir.volume.at(&snapshot);
        if pinned.lookup(self.fs.cred(), self.dir.found.ino, description_name()).await.found()?.is_none() {
            self.delete(pin, own).await.s3()?;
            return Err(s3_error!(NoSuchUpload));
        }

        self.taken.push((pin, snapshot));
        let stored = self.find(part.ino).await?.filter(is_same);
        stored.map(Some).ok_or_else(|| s3_error!(OperationAborted, "a part has changed meanwhile: repeat the request"))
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

    async fn take(&self, own: &Fs) -> Result<Option<(Pin, Snapshot)>, Error> {
        for taker in [self.fs, own] {
            let pin = self.announce(taker).await?;
            let volume = taker.client().volume_by_id(self.dir.volume.id()).await?;
            match volume.pin(taker.cred(), pin.id).await {
                Err(Error::Refused(Refusal::Denied)) => {}
                taken => return Ok(Some((pin, taken?))),
            }
        }

        let pin = self.announce(self.fs).await?;
        let taken = self.dir.volume.pin_for(self.fs.cred(), pin.id, pin.dir()).await?;
        Ok(taken.map(|snapshot| (pin, snapshot)))
    }

    /// Records a pin that `taker` is about to take.
    async fn announce(&self, taker: &Fs) -> Result<Pin, Error> {
        let dir = self.dir.found.ino;
        let uid = taker.client().effective_cred(taker.cred())?.uid;
        let pin = Pin::new(uid, dir, rand::random());
        let record = XattrName::parse(pin.record())?;
        self.dir.volume.set_xattr(self.fs.cred(), dir, record, Bytes::new(), XattrMode::Set).await?;
        Ok(pin)
    }

    async fn delete(&self, pin: Pin, own: &Fs) -> Result<(), Error> {
        match pin.delete(self.fs, &self.dir.volume).await {
            Err(Error::Refused(Refusal::NotPermitted)) => {
                let volume = own.client().volume_by_id(self.dir.volume.id()).await?;
                pin.delete(own, &volume).await
            }
            deleted => deleted,
        }
    }
}

/// Deletes the pins in a volume whose uploads are gone. One that fails does not keep the others.
pub(crate) async fn release_ended(fs: &Fs, volume: VolumeId) -> Result<(), Error> {
    let volume = fs.client().volume_by_id(volume).await?;
    let mut outcome = Ok(());
    for snapshot in volume.snapshots(fs.cred()).await? {
        if let Some(pin) = Pin::parse(snapshot.name.as_bytes())
            && snapshot.was_taken_in(volume.info())
        {
            outcome = outcome.and(pin.delete_if_ended(fs, &volume, &snapshot).await);
        }
    }
    outcome
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Pin {
    uid: u32,
    /// [`TAG`], the 40 bits of an inode number, and a nonce.
    id: u64,
}

impl Pin {
    fn new(uid: u32, dir: Ino, nonce: u16) -> Pin {
        Pin { uid, id: (TAG << 56) | (dir.0 << 16) | u64::from(nonce) }
    }

    /// `None` unless a snapshot of this name may be an upload's.
    fn parse(name: &[u8]) -> Option<Pin> {
        let (uid, id) = str::from_utf8(name).ok()?.strip_prefix("pin-")?.split_once('-')?;
        let pin = Pin { uid: uid.parse().ok()?, id: u64::from_str_radix(id, 16).ok()? };
        (pin.id >> 56 == TAG && pin_name(pin.uid, pin.id).as_bytes() == name).then_some(pin)
    }

    fn dir(self) -> Ino {
        Ino((self.id >> 16) & Ino::MAX.0)
    }

    /// The attribute that names it.
    fn record(self) -> String {
        format!("{XATTR_PREFIX}{}", pin_name(self.uid, self.id))
    }

    /// Whether its own content, `pinned`, shows that it was taken for an upload.
    async fn is_recorded_in(self, fs: &Fs, pinned: &Volume) -> Result<bool, Error> {
        match pinned.list_xattr(fs.cred(), self.dir()).await {
            Err(Error::Refused(Refusal::NoInode { .. } | Refusal::NoSnapshot { .. })) => Ok(false),
            names => Ok(names?.contains(&Bytes::from(self.record()))),
        }
    }

    /// An inode number is never used again, so an upload that is gone stays gone.
    async fn delete_if_ended(self, fs: &Fs, volume: &Volume, snapshot: &Snapshot) -> Result<(), Error> {
        let has_ended = match volume.getattr(fs.cred(), self.dir()).await {
            Err(Error::Refused(Refusal::NoInode { .. })) => true,
            dir => dir?.nlink == 0,
        };
        if has_ended && self.is_recorded_in(fs, &volume.at(snapshot)).await? {
            self.delete(fs, volume).await?;
        }
        Ok(())
    }

    async fn delete(self, fs: &Fs, volume: &Volume) -> Result<(), Error> {
        match volume.unpin(fs.cred(), self.uid, self.id).await {
            Err(Error::Refused(Refusal::NoSnapshot { .. })) => Ok(()),
            deleted => deleted,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_pin_leads_to_its_upload() {
        for dir in [Ino(5), Ino::MAX] {
            let pin = Pin::new(1000, dir, u16::MAX);
            assert_eq!(Pin::parse(pin_name(pin.uid, pin.id).as_bytes()), Some(pin));
            assert_eq!(pin.dir(), dir);
        }
        for other in ["pin-1000-0000000000050007", "pin-01000-5300000000050007", "monday"] {
            assert_eq!(Pin::parse(other.as_bytes()), None);
        }
    }
}
