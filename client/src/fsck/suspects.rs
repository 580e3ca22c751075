//! Rechecks suspect replicas after a delay, against current metadata and a fresh cluster map, before they are reported.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weft_core::ids::{ChunkId, GroupId, PgId, ReplicaId, SpaceId};
use weft_proto::convert;
use weft_proto::pb;

use super::chunks::serving;
use super::cursor::Key;
use super::report::{DamageKind, DamagedChunk, DamagedFile, FsckReport, MAX_DAMAGE};
use super::rpc::{Rpc, piece};
use super::{FsckProgress, ProgressCallback, Scope};
use crate::error::{Error, Result};

/// The delay before the recheck.
const RECHECK_DELAY: Duration = Duration::from_secs(1);
/// Replicas or chunks in one request.
const BATCH_SIZE: usize = 256;
/// Chunks in one search, which reads all extents of their space.
const SEARCH_SIZE: usize = 4096;

/// A chunk replica that failed the first check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Suspect {
    pub(super) key: Key,
    pub(super) pg: PgId,
    pub(super) on: ReplicaId,
}

/// The set of suspect replicas.
#[derive(Debug, Default)]
pub(super) struct Suspects {
    found: BTreeMap<(Key, ReplicaId), Suspect>,
    more: u64,
}

impl Suspects {
    /// Adds a suspect, ignoring duplicates.
    pub(super) fn add(&mut self, suspect: Suspect) {
        if self.found.len() < MAX_DAMAGE {
            self.found.entry((suspect.key, suspect.on)).or_insert(suspect);
        } else {
            self.more += 1;
        }
    }
}

/// Rechecks the suspects. Confirmed damage goes into the report.
pub(super) async fn recheck(
    rpc: &Rpc,
    scope: &Scope,
    suspects: Suspects,
    report: &mut FsckReport,
    watch: ProgressCallback<'_>,
) -> Result<()> {
    report.more_damage = suspects.more;
    if suspects.found.is_empty() {
        return Ok(());
    }

    tokio::time::sleep(RECHECK_DELAY).await;
    rpc.refresh().await;
    watch(FsckProgress { what: "rechecking suspect chunks".into(), done: suspects.found.len() as u64, bytes: 0 });

    let named = still_referenced(rpc, scope, &suspects, report).await;
    let mut by_place: BTreeMap<(PgId, ReplicaId), Vec<(Key, u32)>> = BTreeMap::new();
    for suspect in suspects.found.values() {
        if let Some(len) = named.get(&suspect.key) {
            by_place.entry((suspect.pg, suspect.on)).or_default().push((suspect.key, *len));
        }
    }

    for ((pg, on), chunks) in by_place {
        let map = rpc.map();
        let members: Vec<ReplicaId> = map.pgs.iter().filter(|known| known.id == pg).flat_map(serving).collect();
        if !members.contains(&on) {
            // The member no longer serves; that is reported as a degraded placement group.
            continue;
        }
        for chunks in chunks.chunks(BATCH_SIZE) {
            recheck_replicas(rpc, pg, on, &members, chunks, report).await;
        }
    }
    Ok(())
}

/// The suspect chunks that are still referenced, with their lengths.
async fn still_referenced(
    rpc: &Rpc,
    scope: &Scope,
    suspects: &Suspects,
    report: &mut FsckReport,
) -> BTreeMap<Key, u32> {
    let mut by_space: BTreeMap<SpaceId, BTreeSet<ChunkId>> = BTreeMap::new();
    for suspect in suspects.found.values() {
        by_space.entry(suspect.key.0).or_default().insert(suspect.key.1);
    }

    let mut named = BTreeMap::new();
    for (space, chunks) in by_space {
        let Some(group) = scope.spaces.get(&space) else { continue };
        let chunks: Vec<ChunkId> = chunks.into_iter().collect();
        for chunks in chunks.chunks(BATCH_SIZE) {
            match rpc.states(*group, space, chunks).await {
                Ok(states) => {
                    let states = chunks.iter().zip(states);
                    let still = states.filter(|(_, state)| state.standing() == pb::Standing::Named);
                    named.extend(still.map(|(chunk, state)| ((space, *chunk), state.len)));
                }
                Err(error) => report.unseen(format!("suspect chunks of space {space}: {error}")),
            }
        }
    }
    named
}

/// Verifies suspect replicas on their server. For damaged ones, looks for intact replicas on the other members.
async fn recheck_replicas(
    rpc: &Rpc,
    pg: PgId,
    on: ReplicaId,
    members: &[ReplicaId],
    chunks: &[(Key, u32)],
    report: &mut FsckReport,
) {
    let why = "the node was replaced or removed";
    let missing = pb::Verified { copy: pb::Copy::Missing.into(), why: why.into() };
    let verified = match rpc.is_in_map(on) {
        true => rpc.verify(on, pg, chunks).await,
        false => Ok(vec![missing; chunks.len()]),
    };
    let verified = match verified {
        Ok(verified) => verified,
        Err(refusal) => {
            report.unseen(format!("suspect chunks on node {}: {refusal}", on.node));
            return;
        }
    };

    let mut damaged = Vec::new();
    for (((space, chunk), len), verified) in chunks.iter().copied().zip(verified) {
        let what = match verified.copy() {
            pb::Copy::Whole => continue,
            pb::Copy::Missing => DamageKind::Missing,
            pb::Copy::Rotten => DamageKind::Rotten,
            pb::Copy::OtherLength => DamageKind::OtherLength,
            pb::Copy::Failed => DamageKind::Unreadable,
            pb::Copy::Unread => {
                report.unseen(format!("a chunk on node {}: {}", on.node, verified.why));
                continue;
            }
        };

        damaged.push(DamagedChunk {
            space,
            chunk,
            pg,
            len,
            node: on.node,
            what,
            why: verified.why,
            whole_on: Vec::new(),
            files: Vec::new(),
        });
    }

    let chunks: Vec<_> = damaged.iter().map(|damaged| ((damaged.space, damaged.chunk), damaged.len)).collect();
    for other in members.iter().filter(|other| **other != on && rpc.is_in_map(**other) && !chunks.is_empty()) {
        match rpc.verify(*other, pg, &chunks).await {
            Ok(verified) => {
                for (damaged, verified) in damaged.iter_mut().zip(verified) {
                    if verified.copy() == pb::Copy::Whole {
                        damaged.whole_on.push(other.node);
                    }
                }
            }
            Err(refusal) => report.unseen(format!("other replicas on node {}: {refusal}", other.node)),
        }
    }

    report.damage.extend(damaged);
}

/// Finds the files that reference damaged chunks.
pub(super) async fn find_files(rpc: &Rpc, scope: &Scope, report: &mut FsckReport, watch: ProgressCallback<'_>) {
    // For each chunk, the positions of its findings.
    let mut by_space: BTreeMap<SpaceId, BTreeMap<ChunkId, Vec<usize>>> = BTreeMap::new();
    for (at, damaged) in report.damage.iter().enumerate() {
        by_space.entry(damaged.space).or_default().entry(damaged.chunk).or_default().push(at);
    }

    for (space, findings) in by_space {
        let Some(group) = scope.spaces.get(&space) else { continue };
        watch(FsckProgress { what: "files of damaged chunks".into(), done: findings.len() as u64, bytes: 0 });

        let chunks: Vec<ChunkId> = findings.keys().copied().collect();
        let mut batches: Vec<&[ChunkId]> = chunks.chunks(SEARCH_SIZE).collect();
        while let Some(batch) = batches.pop() {
            match files_of(rpc, *group, space, batch).await {
                Ok((_, true)) if batch.len() > 1 => batches.extend(batch.chunks(batch.len().div_ceil(2))),
                Ok((files, is_truncated)) => {
                    if is_truncated {
                        report.unseen(format!("further files that have chunk {}", batch[0]));
                    }
                    for (chunk, file) in files {
                        for at in findings.get(&chunk).into_iter().flatten() {
                            report.damage[*at].files.push(file.clone());
                        }
                    }
                }
                Err(error) => report.unseen(format!("the files of damaged chunks of space {space}: {error}")),
            }
        }
    }
}

/// Also returns whether there are more.
async fn files_of(
    rpc: &Rpc,
    group: GroupId,
    space: SpaceId,
    chunks: &[ChunkId],
) -> Result<(Vec<(ChunkId, DamagedFile)>, bool)> {
    let mut pieces = rpc
        .leader(group, |mut client, envelope| {
            let chunks = chunks.iter().copied().map(convert::chunk_ref).collect();
            let request = pb::FilesOfRequest { envelope, group: group.0, space: space.0, chunks };
            async move { client.files_of(request).await }
        })
        .await?;

    let map = rpc.map();
    let mut found = Vec::new();
    loop {
        let piece = piece(&mut pieces).await.map_err(Error::Refused)?;
        for file in piece.files {
            let (volume, ino) = convert::parse_inode_ref(pb::InodeRef { volume: file.volume, ino: file.ino })?;
            let name = map.volume(volume).map(|known| known.name.clone());
            let named = DamagedFile {
                volume: name.unwrap_or_else(|| format!("id {volume}")),
                ino,
                paths: file.paths.iter().map(|path| path.to_vec()).collect(),
            };
            for chunk in file.chunks {
                found.push((convert::parse_chunk_ref(Some(chunk))?, named.clone()));
            }
        }

        if piece.end {
            return Ok((found, piece.more));
        }
    }
}
