//! Detects a degraded disk: one that still accepts writes, but hangs, stays slow, or cannot read many chunks.
//!
//! While chunks are written, a probe flushes one page and reads another every second. It is the same on every node, so
//! the latencies are comparable, and it goes on when a degraded disk receives no more chunks. `detector` judges the
//! results against the other nodes', which arrive in heartbeat replies. The leader decides what follows
//! (`site/degraded_disks.rs`).

mod detector;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;
use weft_proto::pb;

use self::detector::{Detector, Sample};
use super::format::PAGE;
use super::segment;
use super::server::Shared;
use super::store::Inner;
use crate::disk::is_full;
use crate::env::{self, Disk, DiskFile, OpenMode};

const PROBE_FILE: &str = "chunks/probe";
const PROBE_PAGE: &[u8] = &[0x5a; 4096];
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The time that a modest hard disk needs for a seek, or for 1 MiB.
const UNIT_COST_US: u64 = 20_000;
/// A faster read came from a cache, or from a disk that does not seek.
const MIN_DISK_READ: Duration = Duration::from_millis(2);

/// What a chunk server observes of its disk.
pub(crate) struct DiskHealth {
    detector: Mutex<Detector>,
    is_probe_wanted: AtomicBool,
    /// The time that a modest hard disk would have needed for the I/O since the last probe.
    work_us: AtomicU64,
    /// Identifies a start that may have lost chunks; otherwise 0.
    recovery: u64,
}

impl DiskHealth {
    /// Flushes that take less than `slow_from` never count as slow. Zero turns the detection off.
    pub(super) fn new(slow_from: Duration, recovery: u64) -> DiskHealth {
        DiskHealth {
            detector: Mutex::new(Detector::new(slow_from)),
            is_probe_wanted: AtomicBool::new(false),
            work_us: AtomicU64::new(0),
            recovery,
        }
    }

    pub(super) fn request_probe(&self) {
        self.is_probe_wanted.store(true, Ordering::Relaxed);
    }

    /// Writes are appended and share their flushes, so only their bytes count.
    pub(super) fn note_write(&self, bytes: usize) {
        self.work_us.fetch_add(transfer_us(bytes), Ordering::Relaxed);
        self.detector.lock().note_progress(Instant::now());
    }

    pub(super) fn note_read(&self, bytes: usize, took: Duration) {
        if took >= MIN_DISK_READ {
            self.work_us.fetch_add(UNIT_COST_US + transfer_us(bytes), Ordering::Relaxed);
        }
    }

    /// Notes a segment in which a read has failed twice with an I/O error.
    pub(super) fn note_unreadable(&self, segment: u64) {
        self.detector.lock().note_unreadable(segment, Instant::now());
    }

    pub(crate) fn report(&self) -> pb::DiskReport {
        pb::DiskReport { recovery: self.recovery, ..self.detector.lock().report(Instant::now()) }
    }

    pub(crate) fn on_heartbeat(&self, reply: &pb::HeartbeatReply) {
        if reply.probe_disk {
            self.request_probe();
        }
        let peers = (reply.peer_flush_us > 0).then(|| Duration::from_micros(reply.peer_flush_us));
        self.detector.lock().judge(peers, Instant::now());
    }
}

fn transfer_us(bytes: usize) -> u64 {
    (bytes as u64 * UNIT_COST_US) >> 20
}

/// Probes the disk until shutdown. An idle disk is left alone, unless some disk of the cluster is suspected.
pub(super) async fn run(shared: Arc<Shared>, disk: Arc<dyn Disk>) {
    let health = &shared.disk_health;
    let mut file = None;
    loop {
        let window = Instant::now();
        health.work_us.store(0, Ordering::Relaxed);
        tokio::time::sleep(PROBE_INTERVAL).await;

        let began = Instant::now();
        let is_wanted = health.is_probe_wanted.swap(false, Ordering::Relaxed);
        if !health.detector.lock().begin_probe(is_wanted, began) {
            continue;
        }

        // The store reports a full disk and failed writes. Here they only leave the latency unknown.
        let probed = probe(&*disk, &mut file).await.inspect_err(|error| tracing::debug!(%error, "disk probe failed"));
        let flushed = Instant::now();
        read_any_page(&shared.store.inner).await;

        let latency = (flushed - began).max(flushed.elapsed());
        let work = Duration::from_micros(health.work_us.load(Ordering::Relaxed));
        let sample = Sample::new(latency, work.div_duration_f64(window.elapsed()));
        health.detector.lock().end_probe(probed.is_ok().then_some(sample));
    }
}

/// Whether the disk as a whole works, so that a read error concerns only a part of it.
pub(super) async fn is_working(disk: &dyn Disk) -> bool {
    probe(disk, &mut None).await.err().is_none_or(|error| is_full(error.kind()))
}

/// A file whose flush has failed takes no more writes, so `open` keeps it only after a success.
async fn probe(disk: &dyn Disk, open: &mut Option<Arc<dyn DiskFile>>) -> io::Result<()> {
    let file = match open.take() {
        Some(file) => file,
        None => disk.open(Path::new(PROBE_FILE), OpenMode::Create { len: PROBE_PAGE.len() as u64 }).await?,
    };
    env::write_durable(&*file, 0, vec![Bytes::from_static(PROBE_PAGE)]).await?;
    *open = Some(file);
    Ok(())
}

/// Reads a random page, which on a large disk is seldom cached. The scrub reports errors; the segment may also be gone.
async fn read_any_page(inner: &Inner) {
    let header = {
        let segments = &inner.state.lock().segments;
        let Some((last, _)) = segments.last_key_value() else { return };
        segments.range(inner.rng.roll() % (last + 1)..).next().map(|(_, known)| known.header)
    };

    if let Some(header) = header
        && let Ok(file) =
            inner.disk.open(&segment::path(&inner.segments, header.instance.segment), OpenMode::Read).await
    {
        let offset = inner.rng.roll() % header.len.max(1) / PAGE * PAGE;
        let _ = file.read(offset, PAGE as usize).await;
    }
}
