//! Orphan scan: finds the chunks for which no delete request will come. These were stored but never referenced, were
//! resurrected by a delayed put, or belong to a placement group that this server has left (`hand_over`).
//!
//! A chunk that was seen referenced gets a delete request when it is freed. So each round checks only the `agenda`:
//! chunks that are new, that were not referenced at their last check, or that another member lacks. A slow full pass
//! finds the rest, such as chunks whose references were lost with a quorum. Both resume after a restart.
//!
//! Servers scan independently, so for a while some have deleted an orphan that others still hold. Replica comparison
//! does not fetch such a chunk back (`anti_entropy.rs`); otherwise it would be copied back and forth forever.

mod agenda;
mod check;
pub(super) mod hand_over;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use weft_core::ids::PgId;
use weft_core::refusal::Refusal;

pub(super) use self::agenda::{Agenda, Span};
use self::check::drop_garbage;
pub(super) use self::check::without_garbage;
use super::digest::SortKey;
use super::index::ChunkKey;
use super::server::Shared;
use super::store::Store;
use crate::env::Disk;

/// Chunks checked per request.
const PAGE: usize = 512;
const RPC_TIMEOUT: Duration = Duration::from_secs(5);
/// Bounds of the pause between two pages of a round.
const MIN_PAGE_PAUSE: Duration = Duration::from_millis(20);
const MAX_PAGE_PAUSE: Duration = Duration::from_millis(200);
/// The longest wait after a start, so that a node that restarts often still makes progress.
const FIRST_PAUSE: Duration = Duration::from_secs(60);
/// The full pass checks this many chunks in the time of a round, or more if it would exceed `MAX_ROUNDS_PER_PASS`.
const CHUNKS_PER_ROUND: u64 = 32_768;
/// Thirty days, with the default setting.
const MAX_ROUNDS_PER_PASS: u64 = 180;
const AGENDA_FILE: &str = "chunks/orphan-scan";
const SAVE_INTERVAL: Duration = Duration::from_secs(10);

/// Reads the agenda. Without one, as after an upgrade, any chunk may be an orphan.
pub(super) async fn load(disk: &dyn Disk, store: &Store) -> Agenda {
    let saved = disk.read_small(Path::new(AGENDA_FILE)).await;
    saved.ok().and_then(|bytes| Agenda::decode(&bytes)).unwrap_or_else(|| {
        let mut agenda = Agenda::default();
        store.usage_by_pg().into_keys().for_each(|pg| agenda.add(Span::rest(pg, None)));
        agenda
    })
}

/// Saves the agenda if it has changed.
pub(super) async fn save(shared: &Shared, disk: &dyn Disk) {
    let Some(bytes) = shared.agenda.lock().take_changed() else { return };
    if let Err(error) = disk.write_small(Path::new(AGENDA_FILE), &bytes).await {
        tracing::debug!(%error, "cannot save the progress of the orphan scan");
        shared.agenda.lock().mark_dirty();
    }
}

/// Scans until shutdown. `round` is the interval between two rounds.
pub(super) async fn run(shared: Arc<Shared>, disk: Arc<dyn Disk>, round: Duration) {
    let round = round.max(Duration::from_secs(1));
    let saves = async {
        loop {
            sleep(SAVE_INTERVAL).await;
            save(&shared, &*disk).await;
        }
    };
    tokio::join!(rounds(&shared, round), full_passes(&shared, round), hand_over::run(&shared, round), saves);
}

async fn rounds(shared: &Shared, round: Duration) {
    let pause = (round / 500).clamp(MIN_PAGE_PAUSE, MAX_PAGE_PAUSE);
    sleep(round.min(FIRST_PAUSE)).await;
    loop {
        let began = Instant::now();
        check_agenda(shared, pause).await;
        sleep(round.saturating_sub(began.elapsed())).await;
    }
}

/// Runs one round, with a pause after each page.
pub(super) async fn check_agenda(shared: &Shared, pause: Duration) {
    shared.agenda.lock().begin_round();
    while check_due(shared).await {
        sleep(pause).await;
    }
}

/// Checks the next page of the round. Returns false if there is none.
async fn check_due(shared: &Shared) -> bool {
    let due = shared.agenda.lock().due(PAGE);
    let mut keys = Vec::new();
    let mut progress = Vec::new();
    for span in due {
        let reached = fill(shared, span, &mut keys).unwrap_or_else(|refusal| postpone(shared, span, &refusal));
        progress.push((span, reached));
        if keys.len() == PAGE {
            break;
        }
    }

    drop_garbage(shared, &keys).await;
    let mut agenda = shared.agenda.lock();
    progress.iter().for_each(|(span, reached)| agenda.advance(*span, *reached));
    !progress.is_empty()
}

async fn full_passes(shared: &Shared, round: Duration) {
    let pause = || full_pass_pause(round, shared.store.facts().chunks, shared.store.usage_by_pg().len());
    sleep(pause().min(FIRST_PAUSE)).await;
    loop {
        advance_full_pass(shared).await;
        sleep(pause()).await;
    }
}

/// The pause between two pages of the full pass.
fn full_pass_pause(round: Duration, chunks: u64, pgs: usize) -> Duration {
    let rounds = (chunks / CHUNKS_PER_ROUND).clamp(1, MAX_ROUNDS_PER_PASS) as u32;
    let pages = u32::try_from(chunks / PAGE as u64 + pgs as u64 + 1).unwrap_or(u32::MAX);
    (round.saturating_mul(rounds) / pages).max(MIN_PAGE_PAUSE)
}

async fn advance_full_pass(shared: &Shared) {
    let cursor = shared.agenda.lock().cursor();
    let held = shared.store.usage_by_pg();
    let Some((&pg, _)) = held.range(cursor.pg..).next().or(held.first_key_value()) else { return };
    let span = if pg == cursor.pg { cursor } else { Span::rest(pg, None) };

    let mut keys = Vec::new();
    let reached = fill(shared, span, &mut keys).unwrap_or_else(|refusal| postpone(shared, span, &refusal));
    drop_garbage(shared, &keys).await;

    match reached < span.last {
        true => shared.agenda.lock().set_cursor(pg, Some(reached)),
        false => shared.agenda.lock().set_cursor(PgId(pg.0.wrapping_add(1)), None),
    }
}

/// Adds chunks of a span to `keys`, until they make a page. Returns up to where the span is covered.
fn fill(shared: &Shared, span: Span, keys: &mut Vec<ChunkKey>) -> Result<SortKey, Refusal> {
    // Most spans are short, so the listings start small.
    let mut limit = 4;
    let mut after = span.after;
    loop {
        let listed = shared.store.list(span.pg, after, limit)?;
        for (key, _) in &listed {
            let at = (key.space, key.chunk);
            if at > span.last {
                return Ok(span.last);
            }
            keys.push(*key);
            if keys.len() >= PAGE {
                return Ok(at);
            }
            after = Some(at);
        }

        if listed.len() < limit {
            return Ok(span.last);
        }
        limit = (limit * 4).min(PAGE - keys.len());
    }
}

/// Leaves a span to the next round, and returns its end.
fn postpone(shared: &Shared, span: Span, why: &Refusal) -> SortKey {
    tracing::warn!(%why, pg = %span.pg, "orphan scan cannot list chunks");
    shared.agenda.lock().add(span);
    span.last
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_pass_takes_between_a_round_and_a_month() {
        let hours = |chunks: u64| {
            let pause = full_pass_pause(Duration::from_secs(4 * 3600), chunks, 12);
            (pause.as_secs_f64() * (chunks / PAGE as u64 + 12) as f64 / 3600.0).round() as u64
        };
        assert_eq!([10_000, 1_000_000, 21_000_000].map(hours), [4, 120, 720]);
    }
}
