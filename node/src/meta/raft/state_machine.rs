//! Implements openraft's state machine on the group's [`Machine`]: applies batches of entries, and builds and installs
//! snapshots.

use std::io;
use std::sync::Arc;

use futures::{Stream, TryStreamExt};
use openraft::OptionalSend;
use openraft::storage::{ApplyResponder, EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use tokio::sync::oneshot;

use super::codec::{self, Position};
use super::log::LogStore;
use super::pace::Pacer;
use super::transfer::Source;
use super::types::{EntryPayload, LogId, Payload, Snapshot, SnapshotMeta, StoredMembership, TypeConfig};
use crate::meta::machine::Machine;
use crate::meta::spool::Spool;

/// Entries applied in one write to the store.
const BATCH: usize = 256;

/// The data of a snapshot.
pub(crate) enum Image {
    /// A view of the store, to be sent.
    View(Source),
    /// A received snapshot, to be installed.
    Spooled(Spool),
    /// No data: the store was lost and is being rebuilt. Never sent, because such a replica does not lead.
    Missing,
}

/// A group's state machine, which openraft calls serially.
pub(crate) struct StateMachine {
    machine: Arc<Machine>,
    log: LogStore,
    pace: Arc<Pacer>,
    position: Position,
    /// Set while the store is being rebuilt. Yields the applied position when the rebuild is done.
    rebuilt: Option<oneshot::Receiver<Position>>,
}

impl StateMachine {
    /// Wraps a store that has applied up to `position`. While `rebuilt` is pending, the store is not touched and
    /// `position` is the start of the log.
    pub(crate) fn new(
        machine: Arc<Machine>,
        log: LogStore,
        pace: Arc<Pacer>,
        position: Position,
        rebuilt: Option<oneshot::Receiver<Position>>,
    ) -> StateMachine {
        let states = StateMachine { machine, log, pace, position, rebuilt };
        states.note_members();
        states
    }

    /// Passes the current membership to the log store and the pacer.
    fn note_members(&self) {
        self.log.note_members(&self.position.membership);
        self.pace.note_members(self.position.membership.membership());
    }

    fn meta(&self) -> SnapshotMeta {
        SnapshotMeta { last_log_id: self.position.applied, last_membership: self.position.membership.clone() }
    }

    async fn apply_batch(&mut self, batch: Vec<EntryResponder<TypeConfig>>) -> io::Result<()> {
        let mut payloads = Vec::with_capacity(batch.len());
        let mut positions = Vec::with_capacity(batch.len());
        let mut responders: Vec<Option<ApplyResponder<TypeConfig>>> = Vec::with_capacity(batch.len());
        for (entry, responder) in batch {
            // After a rebuild the store may be ahead of openraft's applied index.
            if self.position.applied.is_some_and(|applied| entry.log_id.index <= applied.index) {
                if let Some(responder) = responder {
                    responder.send(None);
                }
                continue;
            }
            let (payload, membership) = match entry.payload {
                EntryPayload::Blank => (None, None),
                EntryPayload::Normal(Payload(bytes)) => (Some(bytes), None),
                EntryPayload::Membership(membership) => {
                    (None, Some(StoredMembership::new(Some(entry.log_id), membership)))
                }
            };
            payloads.push(payload);
            positions.push((entry.log_id, membership));
            responders.push(responder);
        }
        let Some((last, _)) = positions.last() else {
            return Ok(());
        };
        let last = *last;
        let mut position = self.position.clone();
        let mut next = positions.into_iter();
        let mut upto = 0;
        let replies = self.machine.apply(payloads, |count| {
            for (log_id, membership) in next.by_ref().take(count - upto) {
                position.applied = Some(log_id);
                if let Some(membership) = membership {
                    position.membership = membership;
                }
            }
            upto = count;
            (position.applied.map_or(0, |applied| applied.index), codec::encode(&position))
        });
        let replies = replies.await?;
        assert!(position.applied == Some(last), "the machine requests the position after its last entry");
        let members_changed = position.membership != self.position.membership;
        self.position = position;
        if members_changed {
            self.note_members();
        }
        for (responder, reply) in responders.into_iter().zip(replies) {
            if let Some(responder) = responder {
                responder.send(reply);
            }
        }
        Ok(())
    }
}

/// Builds a snapshot by making the applied entries durable. The store is the state, so nothing is copied; records are
/// read only when a snapshot is sent.
pub(crate) struct Builder {
    machine: Arc<Machine>,
    meta: SnapshotMeta,
    /// False while the store is being rebuilt.
    whole: bool,
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = Image;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        if self.whole {
            // openraft may purge the log up to here once this returns.
            self.machine.persist().await?;
        }
        Ok(Snapshot { meta: self.meta.clone(), snapshot: Image::Missing })
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = Image;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.position.applied, self.position.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        if let Some(rebuilt) = self.rebuilt.take() {
            let position = rebuilt.await.map_err(|_| io::Error::other("the rebuild was abandoned"))?;
            self.position = position;
            self.note_members();
        }
        let mut batch = Vec::new();
        while let Some(item) = entries.try_next().await? {
            batch.push(item);
            if batch.len() == BATCH {
                self.apply_batch(std::mem::take(&mut batch)).await?;
                tokio::task::yield_now().await;
            }
        }
        self.apply_batch(batch).await
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        let whole = self.rebuilt.is_none();
        Builder { machine: self.machine.clone(), meta: self.meta(), whole }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, image: Image) -> io::Result<()> {
        let spool = match image {
            Image::Spooled(spool) => spool,
            Image::View(_) | Image::Missing => {
                return Err(io::Error::other("only a received snapshot can be installed"));
            }
        };
        let position = Position { applied: meta.last_log_id, membership: meta.last_membership.clone() };
        let index = meta.last_log_id.map_or(0, |last| last.index);
        self.machine.install(spool, index, codec::encode(&position)).await?;
        self.position = position;
        self.note_members();
        self.rebuilt = None;
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        if self.position.applied.is_none() {
            return Ok(None);
        }
        let snapshot = match &self.rebuilt {
            Some(_) => Image::Missing,
            None => Image::View(Source { machine: self.machine.clone(), view: self.machine.snapshot()? }),
        };
        Ok(Some(Snapshot { meta: self.meta(), snapshot }))
    }
}
