//! Compaction of files with many small writes: a group's leader moves inline data from extent records into chunks, in
//! bounded steps (`weft_core::namespace::compact`).
//!
//! The chunk is durable on its placement group before the step that references it is proposed, and the step replaces
//! only extents that are unchanged since they were read. So stale reads and loss of leadership are harmless: at worst
//! they leave an orphan chunk, which is collected after the session that uploaded it ends.
//!
//! To allocate chunk ids, the leader opens its own session in each space that has work. The session holds no open
//! files. It is ended when idle; after a leader change it expires like any other.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::Instant;
use weft_core::entry::Command;
use weft_core::ids::{ChunkId, ClientId, GroupId, Ino, SpaceId, VolumeId};
use weft_core::limits::COMPACT_FROM;
use weft_core::namespace::compact::{self, Gathered, Piece};
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::step::Step;
use weft_core::refusal::Refusal;

use super::copier::first_counter;
use super::group::Group;
use super::groups::Groups;
use super::upload::{Upload, upload};
use crate::peers::Peers;
use crate::shutdown::stopped;

/// Interval between passes.
const PASS_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum files per pass. The next pass resumes after the last one.
const MAX_FILES_PER_PASS: usize = 64;
/// Maximum consecutive steps for one file, for fairness.
const MAX_STEPS_PER_FILE: usize = 8;
/// A file's tail with fewer extents than this is deferred, because a rescan from the start may find more to combine it
/// with.
const MIN_TAIL_EXTENTS: usize = 16;
/// Maximum number of per-file cursors. Beyond it all are dropped, which costs a rescan.
const MAX_CURSORS: usize = 4096;
/// An upload session that is idle for this long is ended.
const SESSION_IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// Allocates a client id from the system group.
pub(crate) type NewClient = Box<dyn Fn() -> BoxFuture<'static, Result<ClientId, Refusal>> + Send + Sync>;

/// Totals moved into chunks since the node started.
#[derive(Debug, Default)]
pub(crate) struct Compacted {
    /// Number of extent records.
    pub(crate) extents: AtomicU64,
    /// Bytes in those records.
    pub(crate) bytes: AtomicU64,
}

/// A leader's compaction state for one group.
#[derive(Default)]
struct CompactionState {
    uploaders: BTreeMap<SpaceId, Uploader>,
    /// The next pass resumes after this file.
    after: Option<(VolumeId, Ino)>,
    /// The offset up to which each file has been scanned.
    cursors: BTreeMap<(VolumeId, Ino), u64>,
}

struct Uploader {
    client: ClientId,
    counter: u64,
    used: Instant,
}

/// The action to take on a batch of gathered extents.
#[derive(Debug, PartialEq, Eq)]
enum Action {
    /// Move them into a chunk.
    Swap,
    /// The whole file has too few inline extents: mark it as done.
    Finish,
    /// Continue scanning from this offset.
    Skip(u64),
}

/// Compacts the groups that this node leads, until the node stops.
pub(crate) async fn run(groups: Arc<Groups>, peers: Peers, client: NewClient, mut stop: watch::Receiver<bool>) {
    let mut tables: BTreeMap<GroupId, CompactionState> = BTreeMap::new();
    let work = async {
        loop {
            tokio::time::sleep(PASS_INTERVAL).await;
            let led = groups.at_work();
            for group in &led {
                let table = tables.entry(group.id()).or_default();
                let mut leader = Compactor { groups: &groups, peers: &peers, client: &client, group, table };
                match leader.run_pass().await {
                    Ok(()) | Err(Refusal::NotLeader { .. } | Refusal::Busy { .. }) => {}
                    Err(refusal) => tracing::info!(group = %group.id(), %refusal, "compaction failed; will retry"),
                }
            }
        }
    };
    tokio::select! {
        biased;
        () = stopped(&mut stop) => {}
        () = work => {}
    }
}

struct Compactor<'a> {
    groups: &'a Groups,
    peers: &'a Peers,
    client: &'a NewClient,
    group: &'a Group,
    table: &'a mut CompactionState,
}

impl Compactor<'_> {
    async fn run_pass(&mut self) -> Result<(), Refusal> {
        // Repeated on every pass, because the session table is reset when leadership changes.
        for (space, uploader) in &self.table.uploaders {
            let mut sessions = self.group.sessions().lock();
            sessions.own((uploader.client, *space));
            // No upload is in flight at this point.
            sessions.named_below((uploader.client, *space), uploader.counter + 1);
        }
        let files = self.group.read_local(|view| compact::waiting(view, self.table.after, MAX_FILES_PER_PASS))?;
        self.table.after = files.last().filter(|_| files.len() == MAX_FILES_PER_PASS).copied();
        if files.is_empty() {
            return self.end_idle().await;
        }
        if self.table.cursors.len() > MAX_CURSORS {
            self.table.cursors.clear();
        }
        for (volume, ino) in files {
            match self.compact(volume, ino).await {
                // The volume was deleted in the meantime.
                Ok(()) | Err(Refusal::NoVolume { .. }) => {}
                Err(refusal) => return Err(refusal),
            }
        }
        Ok(())
    }

    /// Runs a bounded number of compaction steps on one file.
    async fn compact(&mut self, volume: VolumeId, ino: Ino) -> Result<(), Refusal> {
        let mut from = self.table.cursors.remove(&(volume, ino)).unwrap_or(0);
        for _ in 0..MAX_STEPS_PER_FILE {
            let gathered = self.group.read_local(|view| compact::gather(view, volume, ino, from))?.unwrap_or_default();
            let more = match next_action(&gathered, from) {
                Action::Skip(to) => {
                    from = to;
                    continue;
                }
                Action::Finish => {
                    let none = ChunkId { client: ClientId(0), counter: 0 };
                    self.step(volume, ino, none, 0, Vec::new()).await?;
                    return Ok(());
                }
                Action::Swap => self.swap(volume, ino, &gathered).await?,
            };
            if !more {
                return Ok(());
            }
            from = gathered.more_from.unwrap_or(0);
        }
        self.table.cursors.insert((volume, ino), from);
        Ok(())
    }

    /// Uploads the gathered data and proposes the step that references it. Returns whether the file needs more
    /// compaction.
    async fn swap(&mut self, volume: VolumeId, ino: Ino, gathered: &Gathered) -> Result<bool, Refusal> {
        let map = self.groups.map().get();
        let Some(known) = map.volume(volume) else {
            return Err(Refusal::NoVolume { what: volume.to_string() });
        };
        let space = known.space;
        let factor = known.replication;
        let chunk = self.next_chunk(space).await?;
        let what = Upload { space, chunk, factor, data: gathered.bytes.clone() };
        let pg = upload(self.peers, None, &map, self.groups.rng(), what).await?;
        let swapped = self.step(volume, ino, chunk, pg, gathered.pieces.clone()).await;
        if matches!(swapped, Err(Refusal::SessionEnded { .. } | Refusal::NoSession { .. })) {
            self.table.uploaders.remove(&space);
        }
        let more = swapped?;
        let compacted = self.groups.compacted();
        compacted.extents.fetch_add(gathered.extents as u64, Ordering::Relaxed);
        compacted.bytes.fetch_add(gathered.bytes.len() as u64, Ordering::Relaxed);
        tracing::debug!(group = %self.group.id(), %volume, %ino, extents = gathered.extents, "compacted inline extents into a chunk");
        Ok(more)
    }

    async fn step(
        &self,
        volume: VolumeId,
        ino: Ino,
        chunk: ChunkId,
        pg: u32,
        pieces: Vec<Piece>,
    ) -> Result<bool, Refusal> {
        let step = Step::Compact { volume, ino, chunk, pg: weft_core::ids::PgId(pg), pieces };
        match self.group.propose(None, Command::Step(step)).await? {
            Outcome::Stepped { more } => Ok(more),
            _ => Ok(false),
        }
    }

    /// Allocates a chunk id from this leader's session in a space, opening the session if necessary.
    async fn next_chunk(&mut self, space: SpaceId) -> Result<ChunkId, Refusal> {
        if !self.table.uploaders.contains_key(&space) {
            let client = (self.client)().await?;
            self.group.propose(None, Command::OpenSession { client, space }).await?;
            self.group.sessions().lock().own((client, space));
            self.table
                .uploaders
                .insert(space, Uploader { client, counter: first_counter(self.groups.rng()), used: Instant::now() });
        }
        let Some(uploader) = self.table.uploaders.get_mut(&space) else {
            return Err(Refusal::NotServed { what: format!("space {space}") });
        };
        uploader.counter += 1;
        uploader.used = Instant::now();
        Ok(ChunkId { client: uploader.client, counter: uploader.counter })
    }

    async fn end_idle(&mut self) -> Result<(), Refusal> {
        let idle = |(_, uploader): &(&SpaceId, &Uploader)| uploader.used.elapsed() >= SESSION_IDLE_TIMEOUT;
        let Some(space) = self.table.uploaders.iter().find(idle).map(|(space, _)| *space) else { return Ok(()) };
        if let Some(Uploader { client, .. }) = self.table.uploaders.remove(&space) {
            self.group.propose(None, Command::EndSession { client, space }).await?;
        }
        Ok(())
    }
}

fn next_action(gathered: &Gathered, from: u64) -> Action {
    match gathered {
        Gathered { extents: 0, more_from: Some(to), .. } => Action::Skip(*to),
        Gathered { extents, more_from: None, .. } if from == 0 && *extents < COMPACT_FROM as usize => Action::Finish,
        Gathered { extents, more_from: None, .. } if from > 0 && *extents < MIN_TAIL_EXTENTS => Action::Skip(0),
        _ => Action::Swap,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gathered(extents: usize, more_from: Option<u64>) -> Gathered {
        Gathered { extents, more_from, ..Gathered::default() }
    }

    #[test]
    fn only_large_enough_batches_are_compacted() {
        assert_eq!(next_action(&gathered(64, None), 0), Action::Swap);
        assert_eq!(next_action(&gathered(63, None), 0), Action::Finish, "below the compaction threshold");
        assert_eq!(next_action(&gathered(0, None), 0), Action::Finish, "the file was deleted or overwritten");
        // The tail may be small while new inline extents have accumulated before the cursor.
        assert_eq!(next_action(&gathered(15, None), 500), Action::Skip(0));
        assert_eq!(next_action(&gathered(16, None), 500), Action::Swap);
        // Inline extents are sparse among many chunk extents.
        assert_eq!(next_action(&gathered(0, Some(900)), 500), Action::Skip(900));
        assert_eq!(next_action(&gathered(1, Some(900)), 0), Action::Swap);
    }
}
