//! Lease recall: asks the holders of conflicting leases to release them, and revokes leases that have expired.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::try_join_all;
use tokio::time::Instant;
use weft_core::entry::{Command, Entry};
use weft_core::ids::{Ino, VolumeId};
use weft_core::limits::MAX_LEASES_AT_ONCE;
use weft_core::namespace::lease::{self, LeaseInfo, Requester};
use weft_core::namespace::op::Op;
use weft_core::namespace::step::Step;
use weft_core::refusal::Refusal;
use weft_core::time::Timestamp;

use super::claims::{Claim, ClaimScope};
use super::group::{Group, PROPOSE_TIMEOUT, RETRY_AFTER_MS};
use super::sessions::{InodeKey, SessionKey};

const WRITE_BACK_POLL: Duration = Duration::from_millis(20);
/// The time that a `Busy` reply gets to reach its client.
const REPLY_MARGIN: Duration = Duration::from_millis(200);

/// When to stop waiting for a holder. A client that got no reply by `deadline` would take this node for failed.
pub(super) fn end_of_wait(deadline: Instant) -> Instant {
    deadline - REPLY_MARGIN.min(deadline.saturating_duration_since(Instant::now()) / 4)
}

impl Group {
    /// Recalls the leases that made a command fail with `Leased`. No new leases are granted there while `claim` lives,
    /// which must be until the command is applied.
    ///
    /// # Errors
    /// As [`Group::recall_dir`].
    pub(super) async fn recall_for(
        &self,
        claim: &mut Claim<'_>,
        command: &Command,
        (volume, dir): InodeKey,
        asker: Requester,
        deadline: Instant,
    ) -> Result<(), Refusal> {
        let wanted = recall_scope(command, volume, dir);
        claim.add(wanted);
        match wanted {
            ClaimScope::Dir(..) => self.recall_dir(volume, dir, asker, deadline).await,
            ClaimScope::Volume(volume) => {
                let leases = self.read_local(|view| lease::leases_in(view, volume))?;
                self.recall_all(&leases, Requester::GROUP, deadline).await
            }
            ClaimScope::Writers(volume) => {
                let leases = self.read_local(|view| lease::write_leases(view, Some(volume)))?;
                self.recall_all(&leases, Requester::READER, deadline).await
            }
        }
    }

    /// When this node became the leader; `None` unless it has taken up that work.
    pub(crate) fn leading_since(&self) -> Option<Instant> {
        self.leases().lock().since
    }

    /// Recalls leases, and meanwhile grants no read leases on their directories.
    pub(crate) async fn recall_listed(&self, leases: &[LeaseInfo], deadline: Instant) -> Result<(), Refusal> {
        let mut claim = self.claims().begin();
        leases.iter().for_each(|lease| claim.add(ClaimScope::Dir(lease.volume, lease.dir)));
        self.recall_all(leases, Requester::GROUP, deadline).await
    }

    /// Returns once no client serves the volumes under a lease, and grants none while the claim lives. An expired write
    /// lease stays: its holder hears the recall with its next renewal, and then only writes back.
    ///
    /// # Errors
    /// As [`Group::recall_dir`].
    pub(super) async fn recall_volumes(
        &self,
        volumes: &BTreeSet<VolumeId>,
        deadline: Instant,
    ) -> Result<Claim<'_>, Refusal> {
        let mut claim = self.claims().begin();
        volumes.iter().for_each(|volume| claim.add(ClaimScope::Volume(*volume)));
        if volumes.is_empty() {
            return Ok(claim);
        }

        // Writers first, since they may downgrade to read leases.
        self.await_writers(volumes, deadline).await?;

        let mut readers = Vec::new();
        for volume in volumes {
            readers.extend(self.read_local(|view| lease::leases_in(view, *volume))?);
        }
        readers.retain(|lease| lease.shared);
        self.recall_all(&readers, Requester::GROUP, deadline).await?;
        Ok(claim)
    }

    /// [`Group::recall_volumes`] for one volume.
    ///
    /// # Errors
    /// As [`Group::recall_dir`].
    pub(crate) async fn recall_volume(&self, volume: VolumeId) -> Result<(), Refusal> {
        self.recall_volumes(&[volume].into(), Instant::now() + PROPOSE_TIMEOUT).await.map(drop)
    }

    /// Recalls the write leases, and waits for the clients that answer. A silent one keeps its leases, because revoking
    /// them would discard its changes.
    ///
    /// # Errors
    /// As [`Group::recall_dir`].
    pub(crate) async fn await_write_back(&self) -> Result<(), Refusal> {
        let deadline = Instant::now() + PROPOSE_TIMEOUT;
        let leases = self.read(|view| lease::write_leases(view, None)).await?;
        let volumes: BTreeSet<VolumeId> = leases.iter().map(|lease| lease.volume).collect();
        let mut claim = self.claims().begin();
        volumes.iter().for_each(|volume| claim.add(ClaimScope::Writers(*volume)));
        self.await_writers(&volumes, deadline).await
    }

    /// Recalls the write leases in the volumes, and waits until each is released or has expired.
    async fn await_writers(&self, volumes: &BTreeSet<VolumeId>, deadline: Instant) -> Result<(), Refusal> {
        let mut leases = self.read(|view| lease::write_leases(view, None)).await?;
        let keys = |lease: &LeaseInfo| ((lease.client, lease.space), (lease.volume, lease.dir));
        loop {
            let now = Instant::now();
            let asked: BTreeSet<_> = leases.iter().filter(|lease| volumes.contains(&lease.volume)).map(keys).collect();
            let expiries = asked.iter().map(|(key, dir)| self.leases().lock().ask_back(*key, *dir, now));
            if expiries.max().is_none_or(|last| last <= now) {
                return Ok(());
            }
            if now >= deadline {
                return Err(Refusal::Busy { retry_after_ms: RETRY_AFTER_MS });
            }

            tokio::time::sleep(WRITE_BACK_POLL).await;
            leases = self.read(|view| lease::write_leases(view, None)).await?;
            for (key, dir) in asked.difference(&leases.iter().map(keys).collect()) {
                self.leases().lock().gone(*key, *dir);
            }
        }
    }

    /// [`Group::recall_dir`] for many leases at once.
    ///
    /// # Errors
    /// As [`Group::recall_dir`].
    pub(super) async fn recall_all(
        &self,
        leases: &[LeaseInfo],
        asker: Requester,
        deadline: Instant,
    ) -> Result<(), Refusal> {
        let key = |lease: &LeaseInfo| (lease.client, lease.space);
        // Recall all before waiting for any, so that a holder can release them in one batch.
        for lease in leases {
            // Expiry is checked again below.
            let _ = self.leases().lock().recall(key(lease), (lease.volume, lease.dir), Instant::now());
        }
        let dirs: BTreeSet<InodeKey> = leases.iter().map(|lease| (lease.volume, lease.dir)).collect();
        for &(volume, dir) in &dirs {
            self.recall_dir(volume, dir, asker, deadline).await?;
        }
        // Clear the recalls of leases that were released before the loop above reached them. If the holder has a lease
        // there again, any recall of it belongs to another request.
        let mut held = BTreeSet::new();
        for (volume, dir) in dirs {
            let holders = self.read_local(|view| lease::leases_on(view, volume, dir))?;
            held.extend(holders.into_iter().map(|lease| (volume, dir, lease.client)));
        }
        let over = leases.iter().filter(|lease| !held.contains(&(lease.volume, lease.dir, lease.client)));
        let mut table = self.leases().lock();
        over.for_each(|lease| table.gone(key(lease), (lease.volume, lease.dir)));
        Ok(())
    }

    /// Recalls the leases on a directory that conflict with `asker`, and waits until they are released or revoked.
    ///
    /// # Errors
    /// `Busy`: one is still held shortly before `deadline`. `NotLeader`, `DiskFailed`.
    pub(crate) async fn recall_dir(
        &self,
        volume: VolumeId,
        dir: Ino,
        asker: Requester,
        deadline: Instant,
    ) -> Result<(), Refusal> {
        let _waits = self.lease_counts().wait();
        let mut applied = self.watch_applied();
        let mut asked = BTreeSet::new();
        let wait_ends = end_of_wait(deadline);
        loop {
            if !self.leading() {
                return Err(Refusal::NotLeader { group: self.id(), leader: self.leader() });
            }
            applied.borrow_and_update();
            let held = self.read_local(|view| lease::conflicting_leases(view, volume, dir, asker))?;
            let holders: BTreeSet<SessionKey> = held.iter().map(|lease| (lease.client, lease.space)).collect();
            let mut silent = Vec::new();
            let mut next = wait_ends;
            {
                let mut leases = self.leases().lock();
                let now = Instant::now();
                asked.difference(&holders).for_each(|key| leases.gone(*key, (volume, dir)));
                // Recall from all holders before waiting for any.
                for key in &holders {
                    match leases.recall(*key, (volume, dir), now) {
                        Err(silent_at) => next = next.min(silent_at),
                        Ok(()) => silent.push(*key),
                    }
                }
            }
            self.lease_counts().recalled(holders.difference(&asked).count());
            if holders.is_empty() {
                return Ok(());
            }
            asked = holders;
            if !silent.is_empty() {
                // Revoke concurrently, so that many dead holders take no longer than one.
                try_join_all(silent.into_iter().map(|key| self.revoke(key, (volume, dir), deadline))).await?;
                continue;
            }
            tokio::select! {
                biased;
                changed = applied.changed() => {
                    if changed.is_err() {
                        return Err(Refusal::NotLeader { group: self.id(), leader: None });
                    }
                }
                () = tokio::time::sleep_until(next) => {
                    if Instant::now() >= wait_ends {
                        return Err(Refusal::Busy { retry_after_ms: RETRY_AFTER_MS });
                    }
                }
            }
        }
    }

    /// Revokes a recalled lease that has expired. Idempotent.
    ///
    /// # Errors
    /// As [`Group::propose`].
    pub(crate) async fn revoke(
        &self,
        key: SessionKey,
        (volume, dir): InodeKey,
        deadline: Instant,
    ) -> Result<(), Refusal> {
        let revoke_lock = self.leases().lock().revoke_lock(key);
        let Ok(_turn) = tokio::time::timeout_at(deadline, revoke_lock.lock()).await else {
            return Err(Refusal::Busy { retry_after_ms: RETRY_AFTER_MS });
        };
        // Another request may have revoked it meanwhile, and the session may have acquired a new lease there since.
        if !self.leases().lock().revoking(key).contains(&(volume, dir)) {
            return Ok(());
        }
        // Revoking one read lease revokes all of the session's read leases.
        if self.read_local(|view| lease::has(view, volume, dir, key.0))? {
            tracing::warn!(group = %self.id(), client = %key.0, %volume, %dir, "revoking the lease of an unresponsive client");
            let command = Command::Revoke { volume, dir, client: key.0 };
            self.propose_once(&mut Entry { time: Timestamp::default(), caller: None, command }, deadline).await?;
            self.lease_counts().expired();
        }
        self.leases().lock().gone(key, (volume, dir));
        Ok(())
    }

    /// Precedes each renewal. A session that ignores the recall of a read lease gets none until its term is over, and
    /// then loses its read leases. Otherwise a reader could hold up a writer for good.
    ///
    /// # Errors
    /// `Busy`: do not renew. Otherwise as [`Group::propose`].
    pub(super) async fn expire_overdue(&self, key: SessionKey, deadline: Instant) -> Result<(), Refusal> {
        let overdue = self.leases().lock().overdue(key, Instant::now());
        for at in overdue {
            let held = self.read_local(|view| lease::leases_on(view, at.0, at.1))?;
            if !held.iter().any(|lease| lease.shared && lease.client == key.0) {
                continue;
            }

            let has_expired = self.leases().lock().silent(key, at, Instant::now()).is_ok();
            if !has_expired {
                return Err(Refusal::Busy { retry_after_ms: RETRY_AFTER_MS });
            }
            self.revoke(key, at, deadline).await?;
        }
        Ok(())
    }

    /// Prepares a lease request, after the session has been renewed. Pending revocations of its read leases are
    /// completed first: otherwise they would also revoke the new leases, and the client would learn that too late. A
    /// write-back batch may still arrive under a write lease that is being revoked, but nothing new is granted on that
    /// directory.
    ///
    /// # Errors
    /// As [`Group::propose`].
    pub(super) async fn before_leases(
        &self,
        key: SessionKey,
        volume: VolumeId,
        op: &mut Op,
        deadline: Instant,
    ) -> Result<(), Refusal> {
        let (recalled, revoking) = {
            let leases = self.leases().lock();
            (leases.recalled(key), leases.revoking(key))
        };
        for at in recalled {
            let held = self.read_local(|view| lease::leases_on(view, at.0, at.1))?;
            match held.iter().find(|lease| lease.client == key.0) {
                // A finished recall must not apply to a lease granted now.
                None => self.leases().lock().gone(key, at),
                Some(lease) if lease.shared && revoking.contains(&at) => self.revoke(key, at, deadline).await?,
                Some(_) => {}
            }
        }
        let revoking = self.leases().lock().revoking(key);
        match op {
            // The state machine rejects longer lists.
            Op::Share { dirs } if dirs.len() <= MAX_LEASES_AT_ONCE => {
                dirs.retain(|dir| !revoking.contains(&(volume, *dir)));
                for dir in std::mem::take(dirs) {
                    if !self.read_local(|view| lease::declines_leases(view, volume, dir))? {
                        dirs.push(dir);
                    }
                }
                self.remove_claimed(key, volume, dirs)
            }
            Op::LeaseForRemoval { dirs } if dirs.len() <= MAX_LEASES_AT_ONCE => {
                let claims = self.claims();
                let is_claimed = |dir| claims.blocks_write_leases(volume) || claims.blocks_read_leases(volume, dir);
                dirs.retain(|dir| !revoking.contains(&(volume, *dir)) && !is_claimed(*dir));
                Ok(())
            }
            Op::Lease { dir, .. } | Op::Reserve { dir, .. } if revoking.contains(&(volume, *dir)) => {
                Err(Refusal::Leased { volume, dir: *dir })
            }
            _ => Ok(()),
        }
    }

    /// Removes claimed directories from a request for read leases, except those on which the session holds the write
    /// lease: that downgrade also helps the waiters.
    fn remove_claimed(&self, key: SessionKey, volume: VolumeId, dirs: &mut Vec<Ino>) -> Result<(), Refusal> {
        let mut claimed = BTreeSet::new();
        for dir in dirs.iter().filter(|dir| self.claims().blocks_read_leases(volume, **dir)) {
            let held = self.read_local(|view| lease::leases_on(view, volume, *dir))?;
            if !held.iter().any(|lease| !lease.shared && lease.client == key.0) {
                claimed.insert(*dir);
            }
        }
        dirs.retain(|dir| !claimed.contains(dir));
        Ok(())
    }
}

/// The leases to recall for a command that failed because of a lease on `dir`. A volume-wide command recalls all
/// conflicting leases together; one at a time, they would be reacquired behind it.
fn recall_scope(command: &Command, volume: VolumeId, dir: Ino) -> ClaimScope {
    match command {
        // These replace or remove the volume's contents for every client.
        Command::Step(Step::Image(_) | Step::DropVolume { .. } | Step::Mirror { .. } | Step::Rebind { .. })
        | Command::Step(Step::Restrict { .. })
        | Command::Op { op: Op::Mirror(_) | Op::Label { .. }, .. } => ClaimScope::Volume(volume),
        // Write-back batches must be applied first.
        Command::Op { op: Op::TakeSnapshot { .. } | Op::Pin { .. } | Op::PinFor { .. }, .. }
        | Command::SetQuota { .. } => ClaimScope::Writers(volume),
        _ => ClaimScope::Dir(volume, dir),
    }
}
