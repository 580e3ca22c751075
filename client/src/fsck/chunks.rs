//! Compares the referenced chunks with the chunks stored on the servers, as a merge join of sorted, paginated lists.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use weft_core::ids::{ChunkId, ClientId, PgId, ReplicaId, SpaceId};
use weft_core::machine::ReferencedChunk;
use weft_core::site::{MemberState, Pg};
use weft_proto::pb;
use weft_proto::rate::RateLimiter;

use super::cursor::{Cursor, Key};
use super::report::{Degraded, FsckReport, Surplus};
use super::rpc::{Listing, Rpc};
use super::suspects::{Suspect, Suspects};
use super::{FsckOptions, FsckProgress, ProgressCallback, Scope};
use crate::error::Result;

/// Target size in bytes of a verification batch, which covers one placement group.
const BATCH_BYTES: u64 = 16 << 20;
/// Maximum number of chunks in a verification batch.
const BATCH_CHUNKS: usize = 256;
/// Chunks in one chunk state query.
pub(super) const STATE_QUERY_CHUNKS: usize = 512;

/// One member of a placement group.
type Member = (PgId, ReplicaId);

/// The state of the comparison.
struct Comparison<'a> {
    rpc: &'a Rpc,
    scope: &'a Scope,
    options: &'a FsckOptions,
    report: &'a mut FsckReport,
    /// The placement groups at the start of the check.
    pgs: BTreeMap<PgId, Pg>,
    cursors: BTreeMap<Member, Cursor<Listing>>,
    /// Members that stopped replying.
    gone: BTreeSet<Member>,
    used: BTreeSet<PgId>,
    batches: BTreeMap<PgId, Vec<(Key, u32)>>,
    /// Chunks that are stored but not referenced.
    others: Vec<Key>,
    suspects: Suspects,
    pace: RateLimiter,
}

/// Checks all chunks. Returns the suspect replicas, which must be rechecked.
pub(super) async fn check(
    rpc: &Rpc,
    scope: &Scope,
    options: &FsckOptions,
    report: &mut FsckReport,
    watch: ProgressCallback<'_>,
) -> Result<Suspects> {
    let pgs: BTreeMap<PgId, Pg> = rpc.map().pgs.iter().map(|pg| (pg.id, pg.clone())).collect();
    let pace = RateLimiter::new(options.bytes_per_s);
    let mut walk = Comparison {
        rpc,
        scope,
        options,
        report,
        pgs,
        cursors: BTreeMap::new(),
        gone: BTreeSet::new(),
        used: BTreeSet::new(),
        batches: BTreeMap::new(),
        others: Vec::new(),
        suspects: Suspects::default(),
        pace,
    };

    for (space, group) in &scope.spaces {
        let mut after = None;
        loop {
            let (named, next) = match walk.rpc.named(*group, *space, after).await {
                Ok(page) => page,
                Err(error) => {
                    walk.report.unseen(format!("the chunks of space {space}: {error}"));
                    break;
                }
            };

            for named in &named {
                walk.check_chunk(*space, named).await;
            }
            let what = if options.deep { "verifying chunks" } else { "chunks" };
            watch(FsckProgress { what: what.into(), done: walk.report.chunks, bytes: walk.report.bytes });

            after = next;
            if after.is_none() {
                break;
            }
        }
        if scope.partial {
            // The next space in scope may start far beyond the cursors.
            walk.cursors.clear();
        }
    }

    walk.finish().await;
    Ok(walk.suspects)
}

impl Comparison<'_> {
    async fn check_chunk(&mut self, space: SpaceId, named: &ReferencedChunk) {
        let key = (space, named.chunk);
        self.report.chunks += 1;
        self.report.bytes += u64::from(named.len);

        let Some(pg) = self.pgs.get(&named.pg) else {
            self.report.unseen(format!("placement group {}, which is not in the cluster map", named.pg));
            return;
        };
        self.used.insert(pg.id);

        let members: Vec<ReplicaId> = serving(pg).collect();
        if !members.iter().any(|member| self.rpc.is_in_map(*member)) {
            return members.into_iter().for_each(|on| self.suspects.add(Suspect { key, pg: named.pg, on }));
        }

        for member in members {
            let place = (named.pg, member);
            if self.gone.contains(&place) {
                continue;
            }

            let start = self.scope.partial.then(|| before(space));
            let listing = || Listing { rpc: self.rpc.clone(), pg: named.pg, of: member };
            let cursor = self.cursors.entry(place).or_insert_with(|| Cursor::new(listing(), start.flatten()));
            match cursor.find(key, &mut self.others).await {
                Ok(found) => {
                    self.report.copies += 1;
                    if found != Some(named.len) {
                        self.suspects.add(Suspect { key, pg: named.pg, on: member });
                    }
                }
                Err(refusal) => {
                    self.report.unseen(format!("the chunks on node {}: {refusal}", member.node));
                    self.gone.insert(place);
                }
            }
        }

        self.classify_unreferenced(STATE_QUERY_CHUNKS).await;
        if self.options.deep {
            let batch = self.batches.entry(named.pg).or_default();
            batch.push((key, named.len));
            let bytes: u64 = batch.iter().map(|(_, len)| u64::from(*len)).sum();
            if bytes >= BATCH_BYTES || batch.len() >= BATCH_CHUNKS {
                self.reread(named.pg).await;
            }
        }
    }

    /// Verifies a batch on all members concurrently.
    async fn reread(&mut self, pg: PgId) {
        let Some(batch) = self.batches.remove(&pg) else { return };
        let Some(members) = self.pgs.get(&pg) else { return };

        let members: Vec<ReplicaId> = serving(members).filter(|at| !self.gone.contains(&(pg, *at))).collect();
        let asked = members.iter().map(|member| self.rpc.verify(*member, pg, &batch));
        let answers = join_all(asked).await;

        let bytes: u64 = batch.iter().map(|(_, len)| u64::from(*len)).sum();
        for (member, answer) in members.iter().zip(answers) {
            let verified = match answer {
                Ok(verified) => verified,
                Err(refusal) => {
                    self.report.unseen(format!("chunk verification on node {}: {refusal}", member.node));
                    self.gone.insert((pg, *member));
                    continue;
                }
            };

            self.report.reread += bytes;
            for ((key, _), verified) in batch.iter().zip(verified) {
                match verified.copy() {
                    pb::Copy::Whole => {}
                    pb::Copy::Unread => {
                        self.report.unseen(format!("a chunk on node {}: {}", member.node, verified.why));
                    }
                    _ => self.suspects.add(Suspect { key: *key, pg, on: *member }),
                }
            }
        }

        self.pace.pay(bytes).await;
    }

    /// Processes the remaining batches and the rest of each cursor.
    async fn finish(&mut self) {
        for pg in self.batches.keys().copied().collect::<Vec<_>>() {
            self.reread(pg).await;
        }
        if !self.scope.partial {
            self.drain().await;
        }

        self.classify_unreferenced(1).await;
        self.collect_known_damage().await;

        for pg in self.used.iter().filter_map(|pg| self.pgs.get(pg)) {
            let held: Vec<_> = serving(pg).map(|member| member.node).collect();
            if held.len() < usize::from(pg.factor) || held.len() < pg.members.len() {
                let lacking = pg.members.iter().filter(|member| member.state != MemberState::Serving);
                self.report.degraded.push(Degraded {
                    pg: pg.id,
                    factor: pg.factor,
                    serving: held,
                    lacking: lacking.map(|member| member.replica.node).collect(),
                });
            }
        }
    }

    /// Collects the damage that the servers detected themselves, which chunk listings do not show.
    async fn collect_known_damage(&mut self) {
        let used = self.used.iter().filter_map(|pg| self.pgs.get(pg));
        let servers: BTreeSet<ReplicaId> = used.flat_map(serving).collect();
        for on in servers.into_iter().filter(|on| !self.gone.iter().any(|(_, gone)| gone == on)) {
            match self.rpc.damaged_chunks(on).await {
                Ok(damaged) => {
                    let here = damaged.into_iter().filter(|((space, _), _)| self.scope.spaces.contains_key(space));
                    here.for_each(|(key, pg)| self.suspects.add(Suspect { key, pg, on }));
                }
                Err(refusal) => {
                    self.report.unseen(format!("the list of damaged chunks on node {}: {refusal}", on.node))
                }
            }
        }
    }

    /// Lists the chunks stored beyond the last referenced one. Skips members that lost their data directory if their
    /// placement group has no referenced chunks: nothing is missing there, and a placement group that no volume uses
    /// may keep such a member.
    async fn drain(&mut self) {
        let places: Vec<Member> = self.pgs.values().flat_map(|pg| serving(pg).map(|member| (pg.id, member))).collect();
        let rpc = self.rpc.clone();
        let places = places.into_iter().filter(|(pg, member)| self.used.contains(pg) || rpc.is_in_map(*member));
        let places: Vec<Member> = places.collect();

        for place in places {
            loop {
                if self.gone.contains(&place) {
                    break;
                }

                let listing = || Listing { rpc: self.rpc.clone(), pg: place.0, of: place.1 };
                let cursor = self.cursors.entry(place).or_insert_with(|| Cursor::new(listing(), None));
                match cursor.rest().await {
                    Ok(rest) if rest.is_empty() => break,
                    Ok(rest) => self.others.extend(rest),
                    Err(refusal) => {
                        self.report.unseen(format!("the chunks on node {}: {refusal}", place.1.node));
                        self.gone.insert(place);
                    }
                }
                self.classify_unreferenced(STATE_QUERY_CHUNKS).await;
            }
        }
    }

    /// Classifies the unreferenced replicas, once at least `enough` have accumulated.
    async fn classify_unreferenced(&mut self, enough: usize) {
        if self.others.len() < enough {
            return;
        }

        let mut by_space: BTreeMap<SpaceId, Vec<ChunkId>> = BTreeMap::new();
        for (space, chunk) in std::mem::take(&mut self.others) {
            by_space.entry(space).or_default().push(chunk);
        }

        for (space, chunks) in by_space {
            let Some(group) = self.scope.spaces.get(&space) else {
                if !self.scope.partial {
                    self.report.surplus.unknown += chunks.len() as u64;
                }
                continue;
            };
            for chunks in chunks.chunks(STATE_QUERY_CHUNKS) {
                match self.rpc.states(*group, space, chunks).await {
                    Ok(states) => states.iter().for_each(|state| count(&mut self.report.surplus, state.standing())),
                    Err(error) => self.report.unseen(format!("surplus chunks of space {space}: {error}")),
                }
            }
        }
    }
}

fn count(surplus: &mut Surplus, status: pb::Standing) {
    match status {
        // Referenced since it was listed, or about to lose its replicas.
        pb::Standing::Named | pb::Standing::Located => {}
        pb::Standing::Freed => surplus.freed += 1,
        pb::Standing::Open => surplus.open += 1,
        pb::Standing::Abandoned => surplus.abandoned += 1,
        pb::Standing::Unknown => surplus.unknown += 1,
    }
}

/// The members that have all chunks of a placement group.
pub(super) fn serving(pg: &Pg) -> impl Iterator<Item = ReplicaId> {
    pg.members.iter().filter(|member| member.state == MemberState::Serving).map(|member| member.replica)
}

/// The last key before a space.
pub(super) fn before(space: SpaceId) -> Option<Key> {
    let last = ChunkId { client: ClientId(u64::MAX), counter: u64::MAX };
    space.0.checked_sub(1).map(|below| (SpaceId(below), last))
}
