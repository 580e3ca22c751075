//! The scrubber: slowly and repeatedly reads every chunk from disk, so that corruption is found while another replica
//! is intact.
//!
//! It visits the placement groups in order, saves its cursor periodically, and resumes there after a restart.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Buf, BufMut};
use tokio::time::Instant;
use weft_core::ids::{ChunkId, ClientId, PgId, SpaceId};
use weft_core::refusal::Refusal;

use super::digest::SortKey;
use super::fetch::RateLimiter;
use super::server::Shared;
use crate::env::Disk;
use crate::settings::ChunkSettings;

/// Chunks listed from the index at a time.
const PAGE: usize = 64;
/// Minimum interval between two saves of the cursor.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);
/// Retry interval before the first cluster map arrives, and after a failed listing.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const VERSION: u8 = 1;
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
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct ScrubCursor {
    pg: PgId,
    after: Option<SortKey>,
}

impl ScrubCursor {
    fn encode(self) -> Vec<u8> {
        let mut out = vec![VERSION];
        out.put_u32(self.pg.0);
        out.put_u8(u8::from(self.after.is_some()));
        let (space, chunk) = self.after.unwrap_or_default();
        out.put_u64(space.0);
        out.put_u64(chunk.client.0);
        out.put_u64(chunk.counter);
        out.put_u32(crc32fast::hash(&out));
        out
    }

    /// Returns `None` for invalid input. The pass then restarts, which is harmless.
    fn decode(bytes: &[u8]) -> Option<ScrubCursor> {
        let (mut fields, crc) = bytes.split_at_checked(30)?;
        if crc != crc32fast::hash(fields).to_be_bytes() || fields.get_u8() != VERSION {
            return None;
        }
        let pg = PgId(fields.get_u32());
        let some = fields.get_u8() != 0;
        let space = SpaceId(fields.get_u64());
        let chunk = ChunkId { client: ClientId(fields.get_u64()), counter: fields.get_u64() };
        Some(ScrubCursor { pg, after: some.then_some((space, chunk)) })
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

        let wait = match page(&shared, &pace, &mut place).await {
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

/// Scrubs the page of chunks after `place`. Returns false at the end of the pass.
async fn page(shared: &Shared, pace: &RateLimiter, place: &mut ScrubCursor) -> Result<bool, Refusal> {
    let map = shared.map.get();
    let ours = map.pgs.iter().filter(|pg| pg.members.iter().any(|member| member.replica == shared.replica));
    let Some(pg) = ours.map(|pg| pg.id).filter(|pg| *pg >= place.pg).min() else { return Ok(false) };
    if pg != place.pg {
        *place = ScrubCursor { pg, after: None };
    }
    let page = shared.store.list(pg, place.after, PAGE)?;
    if page.is_empty() {
        *place = ScrubCursor { pg: PgId(pg.0.saturating_add(1)), after: None };
        return Ok(pg.0 < u32::MAX);
    }
    for (key, len) in page {
        pace.wait(len.into()).await;
        match shared.store.verify(key).await {
            Ok(_) => {}
            Err(refusal) => shared.healer.on_read_error(key, &refusal),
        }
        shared.reread.chunks.fetch_add(1, Ordering::Relaxed);
        shared.reread.bytes.fetch_add(len.into(), Ordering::Relaxed);
        place.after = Some((key.space, key.chunk));
    }
    Ok(true)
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
        let chunk = ChunkId { client: ClientId(7), counter: u64::MAX };
        for place in [ScrubCursor::default(), ScrubCursor { pg: PgId(9), after: Some((SpaceId(3), chunk)) }] {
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
