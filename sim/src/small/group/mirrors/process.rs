//! The destination's transfer of one snapshot, until it is published or the process dies.

use std::collections::{BTreeMap, VecDeque};

use rand::RngExt;
use weft_core::broken::Variant;
use weft_core::entry::Command;
use weft_core::ids::{ChunkId, ClientId, PgId, SlotId, SpaceId};
use weft_core::limits::MAX_COMMIT_EXTENTS;
use weft_core::mirror::copies::{self, Copy};
use weft_core::mirror::delta::{self, Delta, Page, chunks};
use weft_core::mirror::plan::{Action, MissingChunk, Planner};
use weft_core::mirror::step::DeltaBatch;
use weft_core::mirror::{DeltaCursor, MirrorStep, Transfer, TransferStats};
use weft_core::namespace::inode::{Dirent, Extent, ExtentBody, SlotRef};
use weft_core::namespace::outcome::Outcome;

use super::super::replica::damaged;
use super::super::tree::VOLUME;
use super::super::{MAX_RETRIES, own, unexpected};
use super::{BASE_RETAINED, SPACE, World, step};
use crate::run::Violation;
use crate::small::broken;

/// Approximate records per entry; and, below, the maximum pages merged into one reply.
const RECORDS: usize = 384;
const TURNS: usize = 8;
/// The target given to junctions from another site.
const NOWHERE: SlotRef = SlotRef { space: SpaceId(0), slot: SlotId(0) };

const MATCHES_SOURCE: &str = "a mirror matches a snapshot of its source";
const MONOTONIC: &str = "a mirror never goes backwards";
const SENT_ONCE: &str = "no chunk is sent twice unless a reply was lost";

/// The volatile state of a transfer.
pub(super) struct Process {
    transfer: Transfer,
    planner: Planner,
    uploader: ClientId,
    chunks: u64,
    linked: bool,
    asked: Option<DeltaCursor>,
    coming: Vec<MissingChunk>,
    pages: VecDeque<ReceivedPage>,
    /// The entries left to apply for the first page, and the attempts made at the first of them.
    entries: VecDeque<DeltaBatch>,
    tried: usize,
    /// Chunks that are stored but not yet referenced, by origin.
    stored: BTreeMap<ChunkId, Copy>,
}

/// A received page, and the origins of the chunks that it references.
struct ReceivedPage {
    page: Page,
    origins: BTreeMap<ChunkId, ChunkId>,
}

/// How often a chunk was sent, and how many of those transfers were lost.
#[derive(Clone, Copy, Default)]
pub(super) struct Sent {
    times: u32,
    lost: u32,
}

impl World<'_> {
    pub(super) fn start(&mut self, transfer: Transfer) -> Result<Process, Violation> {
        self.given += 1;
        let uploader = ClientId(self.given);
        let open = Command::OpenSession { client: uploader, space: SPACE };
        self.apply(1 - self.source, own(open).entry)?.map_err(unexpected)?;
        Ok(Process {
            planner: Planner::new((!transfer.complete).then(|| transfer.place.clone())),
            transfer,
            uploader,
            chunks: 0,
            linked: false,
            asked: None,
            coming: Vec::new(),
            pages: VecDeque::new(),
            entries: VecDeque::new(),
            tried: 0,
            stored: BTreeMap::new(),
        })
    }

    /// Breaks the link: pending requests get no reply.
    pub(super) fn cut(&mut self) {
        let Some(process) = &mut self.process else { return };
        process.linked = false;
        process.planner.lost();
        if process.asked.take().is_some() {
            process.planner.no_page();
        }
        for want in std::mem::take(&mut process.coming) {
            self.sent.entry(want.chunk).or_default().lost += 1;
            process.planner.failed(want.chunk);
        }
    }

    /// Kills the process. Chunks that it stored but did not reference are lost.
    pub(super) fn die(&mut self, process: Process) -> Result<(), Violation> {
        self.tally.count("dead_mirrors");
        let coming = process.coming.iter().map(|want| want.chunk);
        for chunk in coming.chain(process.stored.keys().copied()) {
            self.sent.entry(chunk).or_default().lost += 1;
        }
        self.end(&process)
    }

    /// The next leader ends its predecessor's upload session.
    fn end(&mut self, process: &Process) -> Result<(), Violation> {
        let end = Command::EndSession { client: process.uploader, space: SPACE };
        self.apply(1 - self.source, own(end).entry)?.map(drop).map_err(unexpected)
    }

    /// Performs all of the planner's actions, then one random event.
    pub(super) fn get(&mut self, mut process: Process) -> Result<(), Violation> {
        while let Some(todo) = process.planner.todo() {
            match todo {
                Action::Ask(place) => process.asked = Some(place),
                Action::Fetch(want) => {
                    let Sent { times, lost } = self.sent.entry(want.chunk).or_default();
                    *times += 1;
                    if *times > *lost + 1 || self.here(&process, want.chunk)?.is_some() {
                        return Err(broken(
                            SENT_ONCE,
                            format!("chunk {} was already present or in flight", want.chunk),
                        ));
                    }
                    process.coming.push(want);
                }
                Action::Lay => match self.prepare(&process)? {
                    Some(entries) => (process.entries, process.tried) = (entries, 0),
                    // A chunk that was present has been freed meanwhile: restart from the cursor.
                    None => return self.die(process),
                },
                Action::Publish => return self.publish(&process),
            }
        }
        match self.rng.random_range(0..3u32) {
            _ if !process.linked => {
                process.linked = true;
                process.planner.linked();
            }
            0 if process.asked.is_some() => self.page(&mut process)?,
            1 if !process.coming.is_empty() => {
                for _ in 0..self.rng.random_range(1..20).min(process.coming.len()) {
                    let want = process.coming.swap_remove(self.rng.random_range(0..process.coming.len()));
                    process.chunks += 1;
                    let chunk = ChunkId { client: process.uploader, counter: process.chunks };
                    self.sides[1 - self.source].origins.insert(chunk, want.chunk);
                    process.stored.insert(want.chunk, Copy { chunk, pg: PgId(1), len: want.len });
                    process.planner.stored(want.chunk);
                }
            }
            _ if !process.entries.is_empty() => {
                let in_parts = self.lay(&mut process)?;
                // Prefer to die while an entry is partially applied.
                if in_parts && self.rng.random_range(0..8u32) == 0 {
                    return self.die(process);
                }
            }
            _ => {}
        }
        self.process = Some(process);
        Ok(())
    }

    /// The destination's copy of a chunk, referenced or not.
    fn here(&self, process: &Process, origin: ChunkId) -> Result<Option<Copy>, Violation> {
        let records = &self.sides[1 - self.source].records;
        let named = copies::find(records, SPACE, origin).map_err(|error| damaged(&error))?;
        Ok(named.or_else(|| process.stored.get(&origin).copied()))
    }

    /// Delivers the requested page.
    fn page(&mut self, process: &mut Process) -> Result<(), Violation> {
        let Some(mut place) = process.asked.take() else { return Ok(()) };
        let between = (process.transfer.from, process.transfer.to.epoch);
        let max = if self.rng.random() { MAX_COMMIT_EXTENTS } else { self.rng.random_range(1..60) };
        let mut page = Page::default();
        for _ in 0..self.rng.random_range(1..=TURNS) {
            let records = &self.sides[self.source].records;
            let some = delta::page(records, VOLUME, between, &place, max).map_err(|error| damaged(&error))?;
            let some = some.map_err(|refusal| broken(BASE_RETAINED, refusal.to_string()))?;
            page.deltas.extend(some.deltas);
            page.origins.extend(some.origins);
            page.next = some.next;
            match &page.next {
                Some(next) => place = next.clone(),
                None => break,
            }
        }
        page.deltas.iter().try_for_each(Delta::check).map_err(unexpected)?;
        let came = ReceivedPage { origins: page.origins.iter().copied().collect(), page };
        let mut wanted: BTreeMap<ChunkId, MissingChunk> = BTreeMap::new();
        for extent in came.extents() {
            let ExtentBody::Chunk { chunk, chunk_len: len, .. } = extent.body else { continue };
            let origin = came.origin(chunk);
            if self.here(process, origin)?.is_none() {
                wanted.insert(origin, MissingChunk { chunk: origin, len });
            }
        }
        process.planner.page(came.page.next.clone(), wanted.into_values().collect());
        process.pages.push_back(came);
        Ok(())
    }

    /// Splits the first page into entries, translated to local ids. `None` if a chunk is missing.
    fn prepare(&self, process: &Process) -> Result<Option<VecDeque<DeltaBatch>>, Violation> {
        let Some(came) = process.pages.front() else { return Ok(None) };
        let entry = || DeltaBatch {
            to: process.transfer.to.id,
            uploader: process.uploader,
            deltas: Vec::new(),
            copies: Vec::new(),
            place: None,
            complete: false,
            tally: TransferStats::default(),
        };
        let mut entries = VecDeque::new();
        let mut last = entry();
        let mut records = 0;
        for delta in &came.page.deltas {
            let mut delta = delta.clone();
            let mut copies = BTreeMap::new();
            match &mut delta {
                Delta::Name { is: Some(Dirent::Junction(slot)), .. } => *slot = NOWHERE,
                Delta::Stretch { extents, .. } => {
                    for extent in extents {
                        records += 1;
                        let ExtentBody::Chunk { chunk, pg, .. } = &mut extent.body else { continue };
                        let origin = came.origin(*chunk);
                        let Some(copy) = self.here(process, origin)? else { return Ok(None) };
                        if process.stored.contains_key(&origin) {
                            copies.insert(copy.chunk, origin);
                        }
                        (*chunk, *pg) = (copy.chunk, copy.pg);
                    }
                }
                _ => {}
            }
            records += 1;
            last.deltas.push(delta);
            last.copies.extend(copies);
            if records >= RECORDS {
                entries.push_back(std::mem::replace(&mut last, entry()));
                records = 0;
            }
        }
        last.place = came.page.next.clone();
        last.complete = last.place.is_none();
        if weft_core::broken::is(Variant::CursorFirst) {
            let place = last.place.take();
            let complete = std::mem::take(&mut last.complete);
            entries.push_front(DeltaBatch { place, complete, ..entry() });
        }
        entries.push_back(last);
        Ok(Some(entries))
    }

    /// Applies one entry of the first page. Returns true if it was only partially applied and must be proposed again.
    fn lay(&mut self, process: &mut Process) -> Result<bool, Violation> {
        let Some(laid) = process.entries.front().cloned() else { return Ok(false) };
        process.tried += 1;
        if process.tried > MAX_RETRIES * MAX_RETRIES {
            return Err(broken("background work terminates", "a mirror entry never completes"));
        }
        let done = self.apply(1 - self.source, step(MirrorStep::Lay(Box::new(laid))))?.map_err(unexpected)?;
        if done == (Outcome::Stepped { more: true }) {
            self.tally.count("laid_in_parts");
            return Ok(true);
        }
        process.entries.pop_front();
        process.tried = 0;
        if process.entries.is_empty() {
            if let Some(came) = process.pages.pop_front() {
                for origin in chunks(&came.page.deltas).into_iter().map(|chunk| came.origin(chunk)) {
                    process.stored.remove(&origin);
                    self.sent.remove(&origin);
                }
            }
            process.planner.laid();
        }
        Ok(false)
    }

    /// Publishes the transferred snapshot, and checks it against the source.
    fn publish(&mut self, process: &Process) -> Result<(), Violation> {
        let at = 1 - self.source;
        let from = self.source;
        let Transfer { to, name, .. } = &process.transfer;
        let Some(name) = name.clone() else { return Err(broken(MATCHES_SOURCE, "a snapshot without a name")) };
        self.apply(at, step(MirrorStep::Publish { id: to.id, name }))?.map_err(unexpected)?;
        self.tally.count("mirrored");
        let there = self.fingerprint(from, Some(to.epoch))?;
        let here = self.fingerprint(at, None)?;
        if there != here {
            let what =
                format!("the mirror has fingerprint {here:08x}, the source {there:08x} in snapshot {}", to.epoch);
            return Err(broken(MATCHES_SOURCE, what));
        }
        if to.epoch <= self.last {
            return Err(broken(MONOTONIC, format!("snapshot {} after {}", to.epoch, self.last)));
        }
        self.last = to.epoch;
        self.sent.clear();
        // A hold that is not released now is released at the next poll.
        if self.rng.random_range(0..8u32) > 0
            && let Some(target) = self.target(at)?
        {
            let release = MirrorStep::Release { token: target.token, keep: to.id };
            self.apply(from, step(release))?.map_err(unexpected)?;
        }
        self.end(process)
    }
}

impl ReceivedPage {
    fn extents(&self) -> impl Iterator<Item = &Extent> {
        self.page.deltas.iter().flat_map(|delta| match delta {
            Delta::Stretch { extents, .. } => &extents[..],
            _ => &[],
        })
    }

    /// The origin id of a chunk, which both sites share.
    fn origin(&self, chunk: ChunkId) -> ChunkId {
        self.origins.get(&chunk).copied().unwrap_or(chunk)
    }
}
