//! Snapshot management, and read-only access to snapshots.
//!
//! A [`Volume`] handle shows either the live volume or one of its snapshots ([`Volume::at`]); all queries work on both.
//! It can also show the virtual `.snapshot` directory, which has no record and is reached through a hidden name in the
//! root ([`Volume::lookup_virtual`]).

use futures::future::BoxFuture;
use weft_core::entry::Cred;
use weft_core::ids::{Epoch, Ino};
use weft_core::name::Name;
use weft_core::namespace::inode::{Attr, Dirent, Kind};
use weft_core::namespace::op::{Op, SetAttr};
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, ListedEntry, Query};
use weft_core::namespace::snapshot::{DIRECTORY, Schedule, Snapshot};
use weft_core::refusal::Refusal;

use crate::error::{Error, Result};
use crate::volume::Volume;

/// Snapshots requested in each page.
const PAGE_SIZE: u32 = 1024;

/// The state of a volume that a handle shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HandleState {
    /// The live volume.
    Live,
    /// The `.snapshot` directory.
    List,
    /// The snapshot of an epoch.
    At(Epoch),
}

fn is_missing(error: &Error) -> bool {
    matches!(error.refusal(), Some(Refusal::NoSnapshot { .. } | Refusal::NoVolume { .. }))
}

impl HandleState {
    /// The snapshot's epoch; 0 otherwise.
    pub(crate) fn epoch(self) -> Epoch {
        match self {
            HandleState::At(epoch) => epoch,
            HandleState::Live | HandleState::List => Epoch(0),
        }
    }
}

impl Volume {
    /// Sets the owner and group of the volume's root directory. The owner may create and delete snapshots.
    ///
    /// # Errors
    /// This client's credential may not act as the superuser (EPERM).
    pub async fn set_root_owner(&self, owner: &Cred) -> Result<()> {
        let set = SetAttr { uid: Some(owner.uid), gid: Some(owner.gid), ..SetAttr::default() };
        self.setattr(&Cred::root(), Ino::ROOT, set).await.map(drop)
    }

    /// Takes a snapshot that includes every acknowledged change, but not unflushed writes. The volumes in `also` get a
    /// snapshot of the same name atomically. `cred` must own all their root directories.
    ///
    /// # Errors
    /// The name is in use (EEXIST), the volumes are in different metadata groups (EINVAL), or `cred` does not own them
    /// (EPERM).
    pub async fn take_snapshot(&self, cred: &Cred, name: Name, also: &[Volume]) -> Result<Snapshot> {
        if let Some(far) = also.iter().find(|volume| volume.info.group != self.info.group) {
            let own = &self.info.name;
            let far = &far.info.name;
            let why = format!("cannot snapshot {own} and {far} atomically: they are in different metadata groups");
            return Err(Error::Refused(Refusal::Invalid { why }));
        }

        for volume in also {
            self.client.shared.flush_leases(volume.info.id).await?;
        }

        let also = also.iter().map(|volume| volume.info.id).collect();
        let op = Op::TakeSnapshot { name, id: self.client.shared.parts.dice.roll(), also };
        match self.apply(cred, op).await? {
            Outcome::Snapshot(taken) => Ok(*taken),
            _ => Err(Error::unexpected("a snapshot request")),
        }
    }

    /// Deletes a snapshot. The name is free immediately; the space unique to it is reclaimed in the background.
    ///
    /// # Errors
    /// It does not exist (ENOENT), it is protected or has dependent clones (EBUSY), or `cred` does not own the volume's
    /// root (EPERM).
    pub async fn delete_snapshot(&self, cred: &Cred, name: Name) -> Result<()> {
        let deleted = self.apply(cred, Op::DropSnapshot { name }).await;
        self.client.shared.snapshot_cache.invalidate(self.info.id);
        deleted.map(drop).map_err(|error| self.client.with_clone_name(error))
    }

    /// Sets or clears a snapshot's protection against deletion.
    ///
    /// # Errors
    /// It does not exist (ENOENT), or `cred` does not own the volume's root (EPERM).
    pub async fn protect_snapshot(&self, cred: &Cred, name: Name, on: bool) -> Result<()> {
        self.apply(cred, Op::ProtectSnapshot { name, on }).await.map(drop)
    }

    /// Sets the schedule and retention policy for automatic snapshots.
    ///
    /// # Errors
    /// `cred` does not own the volume's root (EPERM).
    pub async fn schedule_snapshots(&self, cred: &Cred, schedule: Schedule) -> Result<()> {
        self.apply(cred, Op::ScheduleSnapshots { schedule }).await.map(drop)
    }

    /// The schedule for automatic snapshots.
    ///
    /// # Errors
    /// `cred` lacks search permission on the root directory (EACCES).
    pub async fn snapshot_schedule(&self, cred: &Cred) -> Result<Schedule> {
        match self.client.shared.query(self.info.space, cred, self.info.id, &Query::Schedule).await? {
            Answer::Schedule(schedule) => Ok(schedule),
            _ => Err(Error::unexpected("a snapshot schedule query")),
        }
    }

    /// Looks up a snapshot by name.
    ///
    /// # Errors
    /// ENOENT if it does not exist.
    pub async fn snapshot(&self, cred: &Cred, name: Name) -> Result<Snapshot> {
        let (mut found, _) = self.query_snapshots(cred, Query::Snapshot { name }).await?;
        found.pop().ok_or_else(|| Error::unexpected("a snapshot query"))
    }

    /// Lists the volume's snapshots, oldest first.
    ///
    /// # Errors
    /// `cred` lacks read permission on the root directory (EACCES).
    pub async fn snapshots(&self, cred: &Cred) -> Result<Vec<Snapshot>> {
        let mut all = Vec::new();
        let mut after = None;
        loop {
            let (page, end) = self.query_snapshots(cred, Query::Snapshots { after, limit: PAGE_SIZE }).await?;
            after = page.last().map(|last| last.name.clone());
            all.extend(page);
            if end || after.is_none() {
                all.sort_by_key(|snapshot| snapshot.epoch);
                return Ok(all);
            }
        }
    }

    /// A read-only handle to a snapshot of this volume. Mutations fail with EROFS. Junctions are omitted, because other
    /// volumes have their own snapshots.
    pub fn at(&self, snapshot: &Snapshot) -> Volume {
        Volume { state: HandleState::At(snapshot.epoch), ..self.unfenced() }
    }

    /// Whether this handle shows the live volume, rather than a snapshot or the `.snapshot` directory.
    pub fn is_live(&self) -> bool {
        self.state == HandleState::Live
    }

    /// Whether this handle shows the `.snapshot` directory.
    pub fn is_snapshot_dir(&self) -> bool {
        self.state == HandleState::List
    }

    /// The epoch of the snapshot that this handle shows; 0 for the live volume.
    pub fn epoch(&self) -> Epoch {
        self.state.epoch()
    }

    /// Whether both handles show the same volume in the same state.
    pub fn is_same(&self, other: &Volume) -> bool {
        (self.info.id, self.state) == (other.info.id, other.state)
    }

    /// Looks up a virtual entry: `.snapshot` in a volume's root, or a snapshot inside `.snapshot`. Returns `None` for
    /// an ordinary name.
    ///
    /// # Errors
    /// The snapshot does not exist (ENOENT).
    pub async fn lookup_virtual(&self, cred: &Cred, parent: Ino, name: &Name) -> Result<Option<Volume>> {
        match self.state {
            HandleState::Live if parent == Ino::ROOT && name.as_bytes() == DIRECTORY => {
                Ok(Some(Volume { state: HandleState::List, ..self.unfenced() }))
            }
            HandleState::List => match self.snapshot(cred, name.clone()).await {
                Err(error) if is_missing(&error) && name.as_bytes().starts_with(b"pin-") => {
                    Box::pin(self.pin_in_relatives(cred, name)).await?.map(Some).ok_or(error)
                }
                found => Ok(Some(self.at(&found?))),
            },
            HandleState::Live | HandleState::At(_) => Ok(None),
        }
    }

    /// Queries the live volume for snapshots, whichever state this handle shows.
    /// The other volumes that share data with this one: its origin, its clones, and those that rollbacks have kept.
    ///
    /// # Errors
    /// No node replied within the deadline.
    pub async fn relatives(&self) -> Result<Vec<Volume>> {
        let mut related = self.client.volumes().await?;
        related.retain(|other| other.space == self.info.space && other.id != self.info.id && other.is_live());

        let mut volumes = Vec::new();
        for other in related {
            match self.client.volume_by_id(other.id).await {
                Err(error) if is_missing(&error) => {}
                found => volumes.push(found?),
            }
        }
        Ok(volumes)
    }

    /// A pin that is newer than a rollback's snapshot stays in the kept volume, and releases still name it here.
    async fn pin_in_relatives(&self, cred: &Cred, name: &Name) -> Result<Option<Volume>> {
        for other in self.relatives().await? {
            match other.snapshot(cred, name.clone()).await {
                Err(error) if is_missing(&error) => {}
                found => return Ok(Some(other.at(&found?))),
            }
        }
        Ok(None)
    }

    async fn query_snapshots(&self, cred: &Cred, query: Query) -> Result<(Vec<Snapshot>, bool)> {
        match self.client.shared.query(self.info.space, cred, self.info.id, &query).await? {
            Answer::Snapshots { snapshots, end } => Ok((snapshots, end)),
            _ => Err(Error::unexpected("a snapshot query")),
        }
    }

    /// Fails with EROFS unless this is the live volume.
    pub(crate) fn check_writable(&self) -> Result<()> {
        if self.is_live() { Ok(()) } else { Err(Error::Refused(Refusal::ReadOnly)) }
    }

    /// Serves a query about the `.snapshot` directory.
    pub(crate) fn query_snapshot_dir<'a>(&'a self, cred: &'a Cred, query: &'a Query) -> BoxFuture<'a, Result<Answer>> {
        Box::pin(async move {
            let refuse = |refusal| Err(Error::Refused(refusal));
            match query {
                Query::Getattr { ino: Ino::ROOT } => Ok(Answer::Attr(self.snapshot_dir_attr(cred).await?)),
                Query::Readdir { dir: Ino::ROOT, after, limit, with_attrs } => {
                    let dir = self.snapshot_dir_attr(cred).await?;
                    let query = Query::Snapshots { after: after.clone(), limit: *limit };
                    let (snapshots, end) = self.query_snapshots(cred, query).await?;

                    let entry = |snapshot: Snapshot| {
                        let ino = Ino(snapshot.epoch.0);
                        let made = snapshot.made;
                        let attr = Attr { ino, mtime: made, ctime: made, btime: made, ..dir.clone() };
                        let dirent = Dirent::Inode { ino, kind: Kind::Directory };
                        ListedEntry { name: snapshot.name, dirent, attr: with_attrs.then_some(attr) }
                    };
                    Ok(Answer::Entries { entries: snapshots.into_iter().map(entry).collect(), end, dir })
                }
                Query::Statfs => self.client.shared.query(self.info.space, cred, self.info.id, query).await,
                Query::Access { mask, .. } if mask & 2 != 0 => refuse(Refusal::ReadOnly),
                Query::Access { mask, .. } => {
                    let query = Query::Access { ino: Ino::ROOT, mask: *mask };
                    self.client.shared.query(self.info.space, cred, self.info.id, &query).await
                }
                Query::ListXattr { .. } => Ok(Answer::Names(Vec::new())),
                Query::GetXattr { .. } => refuse(Refusal::NoXattr),
                Query::Open { ino: Ino::ROOT, .. } | Query::Map { ino: Ino::ROOT, .. } => {
                    refuse(Refusal::IsDirectory { ino: Ino::ROOT })
                }
                Query::Lookup { .. } => refuse(Refusal::NoEntry),
                Query::Getattr { ino }
                | Query::Readdir { dir: ino, .. }
                | Query::Open { ino, .. }
                | Query::Map { ino, .. } => refuse(Refusal::NoInode { volume: self.info.id, ino: *ino }),
                _ => refuse(Refusal::Invalid { why: "not supported on the snapshot directory".into() }),
            }
        })
    }

    /// The attributes of `.snapshot`: those of the root directory, without write permission.
    fn snapshot_dir_attr<'a>(&'a self, cred: &'a Cred) -> BoxFuture<'a, Result<Attr>> {
        Box::pin(async move {
            let shared = &self.client.shared;
            let session = shared.session(self.info.space).await?;
            let spoken = shared.speak(cred)?;

            // Every path into a snapshot passes through here, so cache the root under a read lease.
            shared.lease_on_revalidation(&session, &spoken, self.info.id, Ino::ROOT).await;

            let query = Query::Getattr { ino: Ino::ROOT };
            match shared.query(self.info.space, cred, self.info.id, &query).await? {
                Answer::Attr(root) => Ok(Attr {
                    mode: root.mode & !0o222,
                    nlink: 2,
                    size: 0,
                    allocated: 0,
                    acl: None,
                    default_acl: None,
                    ..root
                }),
                _ => Err(Error::unexpected("getattr")),
            }
        })
    }
}
