//! The scrubber: slowly and repeatedly reads every chunk from disk, so that corruption is found while another replica
//! is intact.
//!
//! It reads each segment from start to end, so a hard disk seeks once for a segment and not for each chunk. Segments
//! are visited from the highest number down, so new ones do not prolong a pass. The cursor is saved periodically.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Buf, BufMut};
use tokio::time::Instant;
use weft_core::ids::PgId;
use weft_core::refusal::Refusal;
use weft_proto::rate::RateLimiter;

use super::audit;
use super::index::ChunkKey;
use super::server::Shared;
use crate::env::Disk;
use crate::settings::ChunkSettings;

/// Chunks listed from the index at a time.
const PAGE: usize = 512;
/// Opening a segment and reading its table counts as this many bytes.
const SEGMENT_COST: u64 = 64 << 10;
/// With this many repairs under way, no more damage is reported, because the repair queue would drop it.
const MAX_REPAIRS: u64 = 8192;
/// Minimum interval between two saves of the cursor.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);
/// Retry interval before the first cluster map arrives, and after a failed listing.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const VERSION: u8 = 2;
/// With the default setting, the time in which a full disk is scrubbed.
const MAX_PASS: Duration = Duration::from_secs(7 * 24 * 3600);

/// Scrub counters since startup.
#[derive(Debug, Default)]
pub(crate) struct ScrubCounters {
    /// Chunks scrubbed.
    pub(crate) chunks: AtomicU64,
    /// Bytes scrubbed.
    pub(crate) bytes: AtomicU64,
}

/// Position within a scrub pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ScrubCursor {
    /// The segments from this number up are done.
    below: u64,
}

impl Default for ScrubCursor {
    fn default() -> Self {
        ScrubCursor { below: u64::MAX }
    }
}

impl ScrubCursor {
    fn encode(self) -> Vec<u8> {
        let mut out = vec![VERSION];
        out.put_u64(self.below);
        out.put_u32(crc32fast::hash(&out));
        out
    }

    /// Returns `None` for invalid input. The pass then restarts, which is harmless.
    fn decode(bytes: &[u8]) -> Option<ScrubCursor> {
        let (mut fields, crc) = bytes.split_at_checked(9)?;
        if crc != crc32fast::hash(fields).to_be_bytes() || fields.get_u8() != VERSION {
            return None;
        }
        Some(ScrubCursor { below: fields.get_u64() })
    }
}

fn file() -> PathBuf {
    PathBuf::from("chunks").join("reread")
}

/// The rate in bytes per second. The default setting is a minimum that grows with the disk; any other is exact.
fn rate(setting_mib_s: u64, disk_bytes: u64) -> u64 {
    let set = setting_mib_s.saturating_mul(1 << 20);
    let is_default = setting_mib_s == ChunkSettings::default().scrub_mib_s;
    if is_default { set.max(disk_bytes.div_ceil(MAX_PASS.as_secs())) } else { set }
}

/// Scrubs until shutdown. `setting_mib_s` must not be zero.
pub(crate) async fn run(shared: Arc<Shared>, disk: Arc<dyn Disk>, setting_mib_s: u64, pause: Duration) {
    let mut place = match disk.read_small(&file()).await {
        Ok(bytes) => ScrubCursor::decode(&bytes).unwrap_or_default(),
        Err(_) => ScrubCursor::default(),
    };
    let mut remembered = Instant::now();
    let mut bytes_per_s = 0;
    let mut pace = RateLimiter::new(bytes_per_s);
    loop {
        // The file system can grow while the node runs.
        let wanted = rate(setting_mib_s, shared.store.facts().space.total_bytes);
        if std::mem::replace(&mut bytes_per_s, wanted) != wanted {
            pace = RateLimiter::new(wanted);
        }

        let wait = match next_segment(&shared, &pace, &mut place).await {
            Ok(true) => None,
            Ok(false) if shared.map.get().version > 0 => {
                place = ScrubCursor::default();
                save_cursor(&*disk, place).await;
                Some(pause)
            }
            Ok(false) => Some(RETRY_INTERVAL),
            Err(refusal) => {
                tracing::warn!(why = %refusal, "scrub failed; will retry");
                Some(RETRY_INTERVAL)
            }
        };
        if remembered.elapsed() >= SAVE_INTERVAL {
            remembered = Instant::now();
            save_cursor(&*disk, place).await;
        }
        if let Some(wait) = wait {
            // Always pause, even if the configured pause is zero.
            tokio::time::sleep(wait.max(RETRY_INTERVAL)).await;
        }
    }
}

async fn save_cursor(disk: &dyn Disk, place: ScrubCursor) {
    if let Err(error) = disk.write_small(&file(), &place.encode()).await {
        tracing::debug!(%error, "cannot save the scrub cursor");
    }
}

/// Scrubs the segment after `place`. Returns false at the end of the pass, and before the first cluster map.
async fn next_segment(shared: &Shared, pace: &RateLimiter, place: &mut ScrubCursor) -> Result<bool, Refusal> {
    let inner = &shared.store.inner;
    let ours = own_groups(shared);
    let next = inner.state.lock().segments.range(..place.below).next_back().map(|(number, _)| *number);
    let Some(number) = next else { return Ok(false) };
    if ours.is_empty() {
        return Ok(false);
    }

    pace.wait(SEGMENT_COST).await;
    for entry in audit::live_chunks(inner, number).await? {
        if ours.contains(&entry.key.pg) {
            pace.wait(entry.len.into()).await;
            verify(shared, entry.key, entry.len).await;
        }
    }
    place.below = number;
    Ok(true)
}

fn own_groups(shared: &Shared) -> BTreeSet<PgId> {
    let map = shared.map.get();
    let ours = map.pgs.iter().filter(|pg| pg.members.iter().any(|member| member.replica == shared.replica));
    ours.map(|pg| pg.id).collect()
}

async fn verify(shared: &Shared, key: ChunkKey, len: u32) {
    if let Err(refusal) = shared.store.verify(key).await {
        shared.healer.on_read_error(key, refusal);
    }
    shared.reread.chunks.fetch_add(1, Ordering::Relaxed);
    shared.reread.bytes.fetch_add(len.into(), Ordering::Relaxed);
}

/// Verifies the chunks of damaged segments until shutdown, also if scrubbing is off.
pub(crate) async fn verify_unlisted(shared: Arc<Shared>) {
    let inner = &shared.store.inner;
    loop {
        inner.unlisted.notified().await;
        while shared.map.get().version == 0 {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }

        let started = Instant::now();
        let mut segments = std::mem::take(&mut inner.state.lock().unlisted);
        segments.retain(|number| inner.state.lock().usage.live(*number) > 0);
        if segments.is_empty() {
            continue;
        }
        for pg in own_groups(&shared) {
            if let Err(refusal) = verify_in(&shared, pg, &segments).await {
                tracing::warn!(why = %refusal, "cannot find the chunks of damaged segments");
            }
        }
        // A round searches the whole index, so further damage is collected for a while.
        tokio::time::sleep(started.elapsed().max(RETRY_INTERVAL)).await;
    }
}

async fn verify_in(shared: &Shared, pg: PgId, segments: &BTreeSet<u64>) -> Result<(), Refusal> {
    let inner = &shared.store.inner;
    let mut after = None;
    loop {
        let (waiting, unhealed) = shared.healer.counts();
        if waiting.saturating_sub(unhealed) >= MAX_REPAIRS {
            tokio::time::sleep(RETRY_INTERVAL).await;
            continue;
        }

        let page = inner.index.list(pg, after, PAGE).map_err(|error| inner.index_failed(&error))?;
        let Some((last, _)) = page.last() else { return Ok(()) };
        after = Some((last.space, last.chunk));
        for (key, place) in page {
            if segments.contains(&place.segment) {
                verify(shared, key, place.len).await;
            }
        }
        tokio::task::yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_rate_scrubs_any_disk_in_a_week_and_a_chosen_one_is_kept() {
        const TB: u64 = 1_000_000_000_000;
        let default = ChunkSettings::default().scrub_mib_s;

        assert_eq!(rate(default, TB), default << 20);
        assert_eq!((20 * TB / rate(default, 20 * TB)).div_ceil(24 * 3600), 7);
        assert_eq!([rate(2, 20 * TB), rate(100, TB)], [2 << 20, 100 << 20]);
    }

    #[test]
    fn cursor_round_trips_and_corruption_is_detected() {
        for place in [ScrubCursor::default(), ScrubCursor { below: 9 }] {
            let bytes = place.encode();
            assert_eq!(ScrubCursor::decode(&bytes), Some(place));
            for at in 0..bytes.len() {
                let mut corrupt = bytes.clone();
                corrupt[at] ^= 8;
                assert_eq!(ScrubCursor::decode(&corrupt), None, "byte {at}");
                assert_eq!(ScrubCursor::decode(&bytes[..at]), None, "truncated at {at}");
            }
        }
    }
}
