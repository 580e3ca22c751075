//! Gives stored data the replication factor of its volume (`weft_core::namespace::relocate`).
//!
//! A new leader checks the chunks of each space once. It checks a space again when its factor changes, or when a chunk
//! with another factor is committed, as by a client with an old cluster map. Nothing is stored: the chunks' placement
//! groups show what is left to do.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use parking_lot::Mutex;
use tokio::sync::watch;
use weft_core::ids::{ChunkId, GroupId, PgId, SpaceId, VolumeId};
use weft_core::level::FeatureLevel;
use weft_core::machine::{self, ReferencedChunk};
use weft_core::mirror::copies::Copy;
use weft_core::namespace::relocate::{self, Move};
use weft_core::namespace::step::Step;
use weft_core::refusal::Refusal;
use weft_core::site::ClusterMap;
use weft_core::storage::locator;
use weft_proto::pb;
use weft_proto::rate::RateLimiter;

use super::copier::{Copier, Uploader};
use super::group::Group;
use super::groups::Groups;
use crate::chunk::index::ChunkKey;
use crate::shutdown::stopped;

/// Intervals between passes: normally, and after one that failed.
const PASS_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Reference counts read at a time, and the pause between two such pages.
const CHECK_PAGE: usize = 2048;
const CHECK_PAUSE: Duration = Duration::from_millis(5);
/// Chunks copied concurrently.
const CONCURRENCY: usize = 4;

/// What a leader knows of the spaces of its group. It starts empty in every term.
#[derive(Default)]
pub(crate) struct Relocations(Mutex<BTreeMap<SpaceId, SpaceState>>);

#[derive(Clone, Default)]
struct SpaceState {
    /// The factor against which the chunks were checked.
    factor: u8,
    /// Whether all of them had it, and none with another has been committed since.
    is_done: bool,
    left_bytes: u64,
    total_bytes: u64,
    error: Option<Refusal>,
}

impl Relocations {
    pub(crate) fn clear(&self) {
        self.0.lock().clear();
    }

    /// The spaces of a group that are not known to have their factor in `map`.
    pub(crate) fn report(&self, map: &ClusterMap, group: GroupId) -> Vec<pb::Relocation> {
        let states = self.0.lock();
        let report = |(space, factor): (SpaceId, u8)| match states.get(&space) {
            None => Some(pb::Relocation { space: space.0, unchecked: true, ..pb::Relocation::default() }),
            Some(state) if state.factor != factor => Some(pb::Relocation {
                space: space.0,
                left_bytes: state.total_bytes,
                total_bytes: state.total_bytes,
                ..pb::Relocation::default()
            }),
            Some(state) if state.is_done => None,
            Some(state) => Some(pb::Relocation {
                space: space.0,
                unchecked: false,
                left_bytes: state.left_bytes,
                total_bytes: state.total_bytes,
                error: state.error.as_ref().map(Refusal::to_string).unwrap_or_default(),
                stalled: matches!(
                    state.error,
                    Some(Refusal::NoChunk | Refusal::BadSum { .. } | Refusal::NoSpace { .. })
                ),
            }),
        };
        factors(map, group).into_iter().filter_map(report).collect()
    }

    fn change(&self, space: SpaceId, change: impl FnOnce(&mut SpaceState)) {
        self.0.lock().get_mut(&space).map(change);
    }
}

/// The replication factor of each space of a group.
fn factors(map: &ClusterMap, group: GroupId) -> BTreeMap<SpaceId, u8> {
    let volumes = map.volumes.iter().filter(|volume| volume.group == group && !volume.deleting);
    volumes.map(|volume| (volume.space, volume.replication)).collect()
}

/// Moves the data of the groups that this node leads, until the node stops. `bytes_per_s` of 0 is unlimited.
pub(crate) async fn run(groups: Arc<Groups>, copier: Copier, bytes_per_s: u64, mut stop: watch::Receiver<bool>) {
    let work = async {
        let pace = RateLimiter::new(bytes_per_s);
        loop {
            let mut pause = PASS_INTERVAL;
            for group in groups.all() {
                let committed = group.machine().take_referenced_pgs();
                let Some(term) = group.led_term().filter(|_| !group.is_frozen()) else { continue };
                let relocator = Relocator { group: &group, term, copier: &copier, pace: &pace };
                match relocator.run_pass(committed).await {
                    Ok(()) | Err(Refusal::NotLeader { .. } | Refusal::Busy { .. }) => {}
                    Err(refusal) => {
                        tracing::warn!(group = %group.id(), %refusal, "failed to change the replication of some data");
                        pause = RETRY_INTERVAL;
                    }
                }
            }
            tokio::time::sleep(pause).await;
        }
    };
    tokio::select! {
        biased;
        () = stopped(&mut stop) => {}
        () = work => {}
    }
}

struct Relocator<'a> {
    group: &'a Group,
    term: u64,
    copier: &'a Copier,
    pace: &'a RateLimiter,
}

impl Relocator<'_> {
    async fn run_pass(&self, committed: BTreeSet<(SpaceId, PgId)>) -> Result<(), Refusal> {
        let factors = factors(&self.copier.map.get(), self.group.id());
        let due: Vec<(SpaceId, u8)> = {
            let mut states = self.group.relocations().0.lock();
            states.retain(|space, _| factors.contains_key(space));
            for (space, pg) in committed {
                if let Some(state) = states.get_mut(&space) {
                    state.is_done &= self.factor_of(pg) == Some(state.factor);
                }
            }

            let is_done =
                |space, factor| states.get(&space).is_some_and(|state| state.is_done && state.factor == factor);
            factors.into_iter().filter(|(space, factor)| !is_done(*space, *factor)).collect()
        };
        if due.is_empty() {
            return Ok(());
        }

        // The records of a new leader may lag behind its log.
        let level = FeatureLevel(self.group.read(machine::feature_level).await?);
        let mut misplaced = Vec::new();
        for (space, factor) in due {
            if !self.check(space, factor, level).await? {
                misplaced.push((space, factor));
            }
        }

        let mut result = Ok(());
        for (space, factor) in misplaced {
            let moved = self.move_space(space, factor).await;
            let error = moved.as_ref().err().filter(|refusal| !matches!(refusal, Refusal::Busy { .. }));
            self.group.relocations().change(space, |state| state.error = error.cloned());
            result = result.and(moved);
        }
        result
    }

    /// Counts the bytes of a space that lack its factor. Returns whether there are none.
    async fn check(&self, space: SpaceId, factor: u8, level: FeatureLevel) -> Result<bool, Refusal> {
        let mut state = SpaceState { factor, ..SpaceState::default() };
        let mut after = None;
        // Below that level no factor has ever changed.
        while self.is_wanted(space, factor)? && level >= FeatureLevel::RECOVERY {
            let page = self.group.read_local(|view| machine::named_chunks(view, space, after, CHECK_PAGE))?;
            let map = self.copier.map.get();
            for chunk in &page {
                let pg = map.pg(chunk.pg).ok_or(Refusal::Busy { retry_after_ms: 0 })?;
                state.total_bytes += u64::from(chunk.len);
                state.left_bytes +=
                    if pg.factor == factor || self.may_stay(space, chunk) { 0 } else { u64::from(chunk.len) };
            }

            let Some(last) = page.get(CHECK_PAGE - 1) else { break };
            after = Some(last.chunk);
            tokio::time::sleep(CHECK_PAUSE).await;
        }

        let is_done = state.left_bytes == 0;
        if self.is_wanted(space, factor)? {
            let mut states = self.group.relocations().0.lock();
            let error = states.remove(&space).and_then(|before| before.error);
            states.insert(space, SpaceState { is_done, error, ..state });
        }
        Ok(is_done)
    }

    /// Goes once through the extent records of all volumes of a space. A chunk that cannot be copied is left for the
    /// next pass, and its error is returned at the end.
    async fn move_space(&self, space: SpaceId, factor: u8) -> Result<(), Refusal> {
        let uploader = Uploader::open(self.copier, self.group, space, factor).await?;
        let mut result = Ok(());
        for (volume, _) in self.group.read_local(machine::volume_list)?.into_iter().filter(|(_, of)| *of == space) {
            result = result.and(self.move_volume(volume, &uploader).await);
        }

        result.and(uploader.end(self.group).await)
    }

    async fn move_volume(&self, volume: VolumeId, uploader: &Uploader) -> Result<(), Refusal> {
        let is_misplaced = |pg| self.factor_of(pg) != Some(uploader.factor);
        let mut result = Ok(());
        let mut cursor = Some(Bytes::new());
        while let Some(from) = cursor.take() {
            if !self.is_wanted(uploader.space, uploader.factor)? {
                break;
            }
            let page = self.group.read_local(|view| relocate::scan(view, volume, &from, is_misplaced))?;
            cursor = page.next;
            let mut misplaced = page.misplaced;
            misplaced.retain(|(_, chunk)| !self.may_stay(uploader.space, chunk));
            if misplaced.is_empty() {
                tokio::time::sleep(CHECK_PAUSE).await;
                continue;
            }

            match move_records(self.group, uploader, volume, misplaced, |old| self.copy(old, uploader)).await {
                Ok(failure) => result = result.and(failure.map_or(Ok(()), Err)),
                Err(Refusal::NoVolume { .. }) => break,
                Err(refusal) => return Err(refusal),
            }
        }
        result
    }

    /// Whether a chunk with another factor needs no copy, because it has no replicas. One in a tier leaves a placement
    /// group of one member all the same: reads pass through that.
    fn may_stay(&self, space: SpaceId, chunk: &ReferencedChunk) -> bool {
        let locator = self.group.read_local(|view| locator::get(view, space, chunk.chunk));
        locator
            .ok()
            .flatten()
            .is_some_and(|found| found.location.tier().is_none() || self.factor_of(chunk.pg) != Some(1))
    }

    async fn copy(&self, old: ReferencedChunk, uploader: &Uploader) -> Result<Copy, Refusal> {
        let space = uploader.space;
        let known = self.group.read_local(|view| relocate::newest_copy(view, space, old.chunk))?;
        if let Some(copy) = known.filter(|copy| self.factor_of(copy.pg) == Some(uploader.factor)) {
            return self.copier.reuse(old, copy, uploader).await;
        }
        if let Some(refusal) = self.copier.map.get().no_room(uploader.factor) {
            return Err(refusal);
        }

        self.pace.wait(old.len.into()).await;
        let copy = self.copier.copy(ChunkKey { pg: old.pg, space, chunk: old.chunk }, old.len, uploader).await?;
        let count = |state: &mut SpaceState| state.left_bytes = state.left_bytes.saturating_sub(old.len.into());
        self.group.relocations().change(space, count);
        Ok(copy)
    }

    /// Whether a space still has this factor.
    ///
    /// # Errors
    /// `NotLeader`: the term has ended.
    fn is_wanted(&self, space: SpaceId, factor: u8) -> Result<bool, Refusal> {
        if self.group.led_term() != Some(self.term) {
            return Err(Refusal::NotLeader { group: self.group.id(), leader: None });
        }
        Ok(self.copier.factor_of(space) == Some(factor))
    }

    fn factor_of(&self, pg: PgId) -> Option<u8> {
        self.copier.map.get().pg(pg).map(|pg| pg.factor)
    }
}

/// Copies the chunks of some extent records, and points the records at the copies. Returns the error of a chunk that could
/// not be copied, or of a step that must be tried again.
pub(crate) async fn move_records<F: Future<Output = Result<Copy, Refusal>>>(
    group: &Group,
    uploader: &Uploader,
    volume: VolumeId,
    records: Vec<(Bytes, ReferencedChunk)>,
    copy: impl Fn(ReferencedChunk) -> F,
) -> Result<Option<Refusal>, Refusal> {
    let chunks: BTreeMap<ChunkId, ReferencedChunk> = records.iter().map(|(_, old)| (old.chunk, *old)).collect();
    let copying: Vec<F> = chunks.values().copied().map(copy).collect();
    let results: Vec<_> = futures::stream::iter(copying).buffered(CONCURRENCY).collect().await;

    let mut copies = BTreeMap::new();
    let mut failure = None;
    for (chunk, result) in chunks.into_keys().zip(results) {
        match result {
            Ok(copy) => _ = copies.insert(chunk, copy),
            Err(refusal) => failure = Some(refusal),
        }
    }
    if copies.is_empty() {
        return Ok(failure);
    }

    let to_move =
        |(record, old): (Bytes, ReferencedChunk)| Some(Move::new(record, old.chunk, *copies.get(&old.chunk)?));
    let step = Step::Relocate { volume, moves: records.into_iter().filter_map(to_move).collect() };
    let stepped = group.background_step(&mut group.claims().begin(), step).await;
    copies.values().for_each(|copy| uploader.settle(copy.chunk));
    uploader.keep_alive(group);

    match stepped {
        Ok(_) => Ok(failure),
        Err(busy @ Refusal::Busy { .. }) => Ok(failure.or(Some(busy))),
        Err(refusal) => Err(refusal),
    }
}
