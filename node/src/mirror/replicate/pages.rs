//! Turns a page of the source's deltas into log entries of the local group.

use std::collections::{BTreeMap, BTreeSet};

use weft_core::ids::{ChunkId, SlotId, SpaceId, VolumeId};
use weft_core::mirror::copies::{self, Copy};
use weft_core::mirror::delta::{Delta, Page, chunks};
use weft_core::mirror::plan::MissingChunk;
use weft_core::mirror::step::DeltaBatch;
use weft_core::mirror::{MirrorStep, Transfer, TransferStats};
use weft_core::namespace::inode::{Dirent, ExtentBody, SlotRef};
use weft_core::namespace::outcome::Outcome;
use weft_core::refusal::Refusal;

use super::Replicator;
use crate::meta::Group;
use crate::meta::copier::Uploader;
use crate::mirror::link::RemoteChunk;
use crate::mirror::serve::step;

/// Approximate maximum records and bytes per log entry.
pub(super) const RECORDS: usize = 384;
pub(super) const BYTES: usize = 1 << 20;
/// Target of a dangling junction: no slot has this number.
const DANGLING: SlotRef = SlotRef { space: SpaceId(0), slot: SlotId(0) };

/// A received page.
pub(super) struct ReceivedPage {
    pub(super) page: Page,
    /// Bytes of the page's chunks that were already here.
    pub(super) saved_bytes: u64,
}

/// What a page needs before it can be applied.
#[derive(Default)]
pub(super) struct Wanted {
    /// The chunks that are not here.
    pub(super) missing: Vec<MissingChunk>,
    /// The chunks that have a record here and get new references, so that their data must be checked.
    pub(super) reused: Vec<MissingChunk>,
    /// Bytes of the page's chunks that are already here.
    pub(super) saved_bytes: u64,
}

impl Replicator {
    /// The local copy of an origin chunk, whether or not it is referenced yet.
    fn here(&self, space: SpaceId, origin: ChunkId) -> Result<Option<Copy>, Refusal> {
        match self.group.read_local(|view| copies::find(view, space, origin))? {
            Some(copy) => Ok(Some(copy)),
            None => Ok(self.stored.get(&origin).copied()),
        }
    }

    /// The chunks of a page that must be fetched or checked. Adds them to `sources`.
    pub(super) fn wanted(
        &self,
        transfer: &Transfer,
        page: &Page,
        sources: &mut BTreeMap<ChunkId, RemoteChunk>,
    ) -> Result<Wanted, Refusal> {
        let space = self.uploader.as_ref().map(|uploader| uploader.space).unwrap_or_default();
        let origins: BTreeMap<ChunkId, ChunkId> = page.origins.iter().copied().collect();
        let mut wanted = Wanted::default();
        let mut listed = BTreeSet::new();
        let mut counted = BTreeSet::new();

        for delta in &page.deltas {
            let Delta::Stretch { ino, extents, .. } = delta else { continue };
            for extent in extents {
                let ExtentBody::Chunk { chunk, pg, chunk_len: len, .. } = extent.body else { continue };
                let origin = origins.get(&chunk).copied().unwrap_or(chunk);
                if listed.contains(&origin) {
                    continue;
                }

                match self.here(space, origin)? {
                    None => wanted.missing.push(MissingChunk { chunk: origin, len }),
                    Some(copy) if copy.len != len => {
                        let why = format!("chunk {origin} has a different length on the source");
                        return Err(Refusal::Invalid { why });
                    }
                    Some(_) if self.stored.contains_key(&origin) => continue,
                    Some(copy) => {
                        if counted.insert(origin) {
                            wanted.saved_bytes += u64::from(len);
                        }
                        // What an overwrite leaves of an extent is no new reference, and must not cost a read.
                        let is_remainder = self
                            .group
                            .read_local(|view| copies::is_at(view, self.volume, *ino, extent.offset, copy.chunk))?;
                        if is_remainder {
                            continue;
                        }
                        wanted.reused.push(MissingChunk { chunk: origin, len });
                    }
                }
                listed.insert(origin);
                sources.insert(origin, RemoteChunk { volume: transfer.volume, chunk, pg, len });
            }
        }
        Ok(wanted)
    }

    /// Splits a page into log entries, and translates the source's ids to local ones.
    pub(super) fn prepare(
        &self,
        transfer: &Transfer,
        here: &ReceivedPage,
        uploader: &Uploader,
    ) -> Result<Vec<DeltaBatch>, Refusal> {
        let origins: BTreeMap<ChunkId, ChunkId> = here.page.origins.iter().copied().collect();
        let entry = || DeltaBatch {
            to: transfer.to.id,
            uploader: uploader.client,
            deltas: Vec::new(),
            copies: Vec::new(),
            place: None,
            complete: false,
            tally: TransferStats::default(),
        };
        let mut entries = Vec::new();
        let mut last = entry();
        let mut records = 0;
        let mut bytes = 0;
        let mut inline_bytes = 0;
        let mut sent = BTreeMap::new();
        for delta in &here.page.deltas {
            let mut delta = delta.clone();
            let mut copies = BTreeMap::new();
            match &mut delta {
                // The junction leads to a volume of the other site.
                Delta::Name { is: Some(Dirent::Junction(slot)), .. } => *slot = DANGLING,
                Delta::Stretch { extents, .. } => {
                    for extent in extents {
                        records += 1;
                        match &mut extent.body {
                            ExtentBody::Chunk { chunk, pg, .. } => {
                                let origin = origins.get(chunk).copied().unwrap_or(*chunk);
                                let went =
                                    || Refusal::Unknown { why: "a local chunk was deleted during the transfer".into() };
                                let copy = self.here(uploader.space, origin)?.ok_or_else(went)?;
                                if self.stored.contains_key(&origin) {
                                    copies.insert(copy.chunk, origin);
                                    sent.insert(copy.chunk, copy.len);
                                }
                                *chunk = copy.chunk;
                                *pg = copy.pg;
                            }
                            ExtentBody::Inline(inline) => {
                                bytes += inline.len();
                                inline_bytes += inline.len() as u64;
                            }
                            ExtentBody::Zero => {}
                        }
                    }
                }
                Delta::Attribute { value: Some(value), .. } => bytes += value.len(),
                _ => {}
            }
            records += 1;
            last.deltas.push(delta);
            last.copies.extend(copies);
            if records >= RECORDS || bytes >= BYTES {
                entries.push(std::mem::replace(&mut last, entry()));
                records = 0;
                bytes = 0;
            }
        }
        last.place = here.page.next.clone();
        last.complete = last.place.is_none();
        let size = |chunks: &BTreeMap<ChunkId, u32>| chunks.values().map(|len| u64::from(*len)).sum::<u64>();
        sent.retain(|_, _| !self.is_lazy);
        let new_bytes = size(&sent);
        sent.retain(|chunk, _| !self.copied.contains(chunk));
        let sent_bytes = size(&sent);
        last.tally = TransferStats {
            deltas: here.page.deltas.len() as u64,
            chunks: sent.len() as u64,
            sent_bytes: sent_bytes + inline_bytes,
            saved_bytes: here.saved_bytes + new_bytes - sent_bytes,
        };
        entries.push(last);
        Ok(entries)
    }
}

/// The origin ids of a page's chunks.
pub(super) fn origins_of(page: &Page) -> BTreeSet<ChunkId> {
    let origins: BTreeMap<ChunkId, ChunkId> = page.origins.iter().copied().collect();
    chunks(&page.deltas).into_iter().map(|chunk| origins.get(&chunk).copied().unwrap_or(chunk)).collect()
}

pub(super) async fn apply_entries(
    group: &Group,
    volume: VolumeId,
    entries: Vec<DeltaBatch>,
    lay: fn(Box<DeltaBatch>) -> MirrorStep,
) -> Result<(), Refusal> {
    for laid in entries {
        let laid = Box::new(laid);
        while step(group, volume, lay(laid.clone())).await? == (Outcome::Stepped { more: true }) {}
    }
    Ok(())
}
