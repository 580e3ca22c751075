//! The audit logs, in JSON Lines. `log` records rejected peers and denied calls; `changes` records changes to users,
//! keys, nodes and volumes. Both are append-only and are rotated when full.
//!
//! Invariants:
//! - No line contains a secret.
//! - No peer can make `log` grow faster than [`LINES_PER_S`], or flood it with file permission errors. Dropped lines
//!   are counted in the next line.
//! - Denials never displace a line in `changes`.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::{mpsc, watch};
use tokio::time::{Duration, Instant};
use weft_core::ids::PrincipalId;
use weft_core::refusal::Refusal;
use weft_proto::trust::{HandshakeObserver, Name, VerifyError, Who};

use crate::env::{Clock, Disk, DiskFile, OpenMode, write_durable};
use crate::shutdown::stopped;

/// Capacity of each log's write queue, in lines.
const QUEUE_LINES: usize = 1024;
/// Maximum lines written to one log per second.
const LINES_PER_S: usize = 200;
/// Maximum lines per second about file permission errors, which are routine.
const FORBIDDEN_PER_S: u32 = 20;
/// Maximum characters of the `what` and `why` fields in `log`. Callers control part of them, and could otherwise rotate
/// earlier lines away quickly.
const MAX_FIELD_CHARS: usize = 300;
/// Size at which a file is rotated.
const FILE_BYTES: u64 = 8 << 20;
/// Number of rotated files kept.
const ROTATED_FILES: u32 = 4;
const AUDIT_DIR: &str = "audit";

/// A handle for recording audit events. Clones share it.
#[derive(Clone)]
pub struct Audit(Arc<Shared>);

struct Shared {
    queues: Option<Queues>,
    clock: Arc<dyn Clock>,
    forbidden: AtomicU64,
    /// The current second, and the number of file permission errors in it.
    forbidden_rate: Mutex<(i64, u32)>,
    denied: AtomicU64,
    refused: AtomicU64,
    crowded: AtomicU64,
    left_out: AtomicU64,
}

struct Queues {
    log: mpsc::Sender<Line>,
    changes: mpsc::Sender<Line>,
}

#[derive(Debug, Serialize)]
struct Line {
    time_s: i64,
    event: &'static str,
    #[serde(skip_serializing_if = "String::is_empty")]
    who: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    from: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    what: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    why: String,
    #[serde(skip_serializing_if = "is_zero")]
    left_out: u64,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// The task that writes both audit logs.
pub struct Writer {
    log: AuditFile,
    changes: AuditFile,
}

/// One audit log: the current file and its rotated predecessors.
struct AuditFile {
    name: &'static str,
    disk: Arc<dyn Disk>,
    lines: mpsc::Receiver<Line>,
    /// Size at which the file is rotated.
    full: u64,
}

/// Event counts since the node started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Calls denied by authentication or authorisation.
    pub denied: u64,
    /// Calls denied by file permissions, ACLs or ownership.
    pub forbidden: u64,
    /// Peers that failed certificate verification or the TLS handshake.
    pub refused: u64,
    /// Connections and requests shed because of a concurrency limit.
    pub crowded: u64,
}

impl Audit {
    /// Creates a handle that counts events and queues them for the returned writer.
    pub fn new(clock: Arc<dyn Clock>, disk: Arc<dyn Disk>) -> (Audit, Writer) {
        let (log, log_lines) = mpsc::channel(QUEUE_LINES);
        let (changes, change_lines) = mpsc::channel(QUEUE_LINES);
        let audit_file = |name, lines| AuditFile { name, disk: disk.clone(), lines, full: FILE_BYTES };
        let writer = Writer { log: audit_file("log", log_lines), changes: audit_file("changes", change_lines) };
        (Audit::with(clock, Some(Queues { log, changes })), writer)
    }

    /// Creates a handle that only counts events, for plaintext clusters.
    pub fn silent(clock: Arc<dyn Clock>) -> Audit {
        Audit::with(clock, None)
    }

    fn with(clock: Arc<dyn Clock>, queues: Option<Queues>) -> Audit {
        Audit(Arc::new(Shared {
            queues,
            clock,
            forbidden: AtomicU64::new(0),
            forbidden_rate: Mutex::default(),
            denied: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            crowded: AtomicU64::new(0),
            left_out: AtomicU64::new(0),
        }))
    }

    /// The event counts.
    pub fn tally(&self) -> Tally {
        let Shared { forbidden, denied, refused, crowded, .. } = &*self.0;
        Tally {
            forbidden: forbidden.load(Ordering::Relaxed),
            denied: denied.load(Ordering::Relaxed),
            refused: refused.load(Ordering::Relaxed),
            crowded: crowded.load(Ordering::Relaxed),
        }
    }

    /// Records a call that was denied by the auth middleware or by the service.
    pub fn denied(&self, who: &Who, from: Option<SocketAddr>, what: &str, why: &Refusal) {
        let shared = &self.0;
        let (event, count) = match why {
            Refusal::Denied | Refusal::NotPermitted => ("forbidden", &shared.forbidden),
            Refusal::Busy { .. } => ("crowded", &shared.crowded),
            _ => ("denied", &shared.denied),
        };
        count.fetch_add(1, Ordering::Relaxed);
        if event == "forbidden" && !self.may_log_forbidden() {
            shared.left_out.fetch_add(1, Ordering::Relaxed);
            return;
        }
        self.log(event, peer_name(who), from, what.to_string(), why.to_string());
    }

    fn may_log_forbidden(&self) -> bool {
        let now = self.0.clock.now().secs;
        let mut forbidden_rate = self.0.forbidden_rate.lock();
        let (second, lines) = &mut *forbidden_rate;
        if *second != now {
            *second = now;
            *lines = 0;
        }
        *lines += 1;
        *lines <= FORBIDDEN_PER_S
    }

    /// Records an administrative change by a user, or by a node if `by` is 0.
    pub fn changed(&self, event: &'static str, by: PrincipalId, what: String) {
        let who = if by.0 == 0 { String::new() } else { format!("user number {by}") };
        tracing::info!(event, who, what, "trust");
        let Some(queues) = &self.0.queues else { return };
        let line = Line {
            time_s: self.0.clock.now().secs,
            event,
            who,
            from: String::new(),
            what,
            why: String::new(),
            left_out: 0,
        };
        if let Err(error) = queues.changes.try_send(line) {
            tracing::error!(%error, event, "an audit record was dropped: the disk is not keeping up");
        }
    }

    fn log(&self, event: &'static str, who: String, from: Option<SocketAddr>, what: String, why: String) {
        let Some(queues) = &self.0.queues else { return };
        let time_s = self.0.clock.now().secs;
        let from = from.map(|from| from.to_string()).unwrap_or_default();
        let what = truncated(what);
        let why = truncated(why);
        let left_out = self.0.left_out.swap(0, Ordering::Relaxed);
        if queues.log.try_send(Line { time_s, event, who, from, what, why, left_out }).is_err() {
            self.0.left_out.fetch_add(left_out + 1, Ordering::Relaxed);
        }
    }
}

impl HandshakeObserver for Audit {
    fn refused(&self, from: Option<SocketAddr>, why: &VerifyError) {
        self.0.refused.fetch_add(1, Ordering::Relaxed);
        tracing::debug!(?from, %why, "rejected a peer");
        self.log("refused", String::new(), from, String::new(), why.to_string());
    }

    fn crowded(&self, from: Option<SocketAddr>) {
        self.0.crowded.fetch_add(1, Ordering::Relaxed);
        self.log("crowded", String::new(), from, String::new(), "too many connections".into());
    }

    fn misled(&self, addr: &str, why: &VerifyError) {
        self.0.refused.fetch_add(1, Ordering::Relaxed);
        self.log("refused", String::new(), None, format!("who answers at {addr}"), why.to_string());
    }
}

fn truncated(mut text: String) -> String {
    let end = text.char_indices().nth(MAX_FIELD_CHARS).map_or(text.len(), |(at, _)| at);
    text.truncate(end);
    text
}

/// The name of a peer in an audit record.
fn peer_name(who: &Who) -> String {
    match who {
        Who::Plain | Who::Nobody(_) => String::new(),
        Who::Known(name) => match &**name {
            Name::Node(node) => format!("node {}", node.replica.node),
            Name::User(user) => format!("user {} ({})", user.principal.name, user.principal.id),
        },
    }
}

impl Writer {
    /// Writes records until `ended` is true or its sender is dropped, then drains the queues. A record that cannot be
    /// written is logged with the error.
    pub async fn run(self, ended: watch::Receiver<bool>) {
        tokio::join!(self.log.run(ended.clone()), self.changes.run(ended));
    }
}

/// An open file and its append offset.
type Open = (Arc<dyn DiskFile>, u64);

impl AuditFile {
    async fn run(mut self, mut ended: watch::Receiver<bool>) {
        let ended = stopped(&mut ended);
        tokio::pin!(ended);
        let mut file: Option<Open> = None;
        let mut closed = false;
        let mut second = Instant::now();
        let mut written = 0;
        loop {
            // One flush for all that has queued meanwhile.
            let mut lines = Vec::new();
            tokio::select! {
                biased;
                () = &mut ended, if !closed => {
                    closed = true;
                    self.lines.close();
                    continue;
                }
                _ = self.lines.recv_many(&mut lines, LINES_PER_S) => {}
            }
            if lines.is_empty() {
                return;
            }

            if written >= LINES_PER_S && !closed {
                tokio::time::sleep_until(second + Duration::from_secs(1)).await;
            }
            if second.elapsed() >= Duration::from_secs(1) {
                second = Instant::now();
                written = 0;
            }
            written += lines.len();

            match self.write(file.take(), &lines).await {
                Ok(open) => file = Some(open),
                Err(error) => tracing::error!(%error, ?lines, "failed to write the audit log"),
            }
        }
    }

    async fn write(&self, open: Option<Open>, lines: &[Line]) -> std::io::Result<Open> {
        let mut text = String::new();
        let (mut file, mut end) = match open {
            Some(open) => open,
            None => {
                self.disk.make_folder(Path::new(AUDIT_DIR)).await?;
                let file = self.disk.open(&self.path(0), OpenMode::Create { len: 0 }).await?;
                let end = file.len();
                if end > 0 && &file.read(end - 1, 1).await?[..] != b"\n" {
                    // A crash left a partial line; terminate it.
                    text.push('\n');
                }
                (file, end)
            }
        };

        for line in lines.iter().map(json) {
            let used = end + text.len() as u64;
            if used > 0 && used + line.len() as u64 > self.full {
                if !text.is_empty() {
                    write_durable(&*file, end, vec![std::mem::take(&mut text).into()]).await?;
                }
                self.rotate().await?;
                file = self.disk.open(&self.path(0), OpenMode::Create { len: 0 }).await?;
                end = 0;
            }
            text += &line;
        }

        let len = text.len() as u64;
        write_durable(&*file, end, vec![text.into()]).await?;
        Ok((file, end + len))
    }

    /// Rotates the files: `log` becomes `log.1` and so on, and the oldest is dropped.
    async fn rotate(&self) -> std::io::Result<()> {
        let there = self.disk.list(Path::new(AUDIT_DIR)).await?;
        let has = |number: u32| there.iter().any(|file| self.path(number).ends_with(file));
        for number in (0..ROTATED_FILES).rev().filter(|number| has(*number)) {
            self.disk.rename(&self.path(number), &self.path(number + 1)).await?;
        }
        Ok(())
    }

    fn path(&self, number: u32) -> PathBuf {
        match number {
            0 => Path::new(AUDIT_DIR).join(self.name),
            number => Path::new(AUDIT_DIR).join(format!("{}.{number}", self.name)),
        }
    }
}

/// A line of JSON.
fn json(line: &Line) -> String {
    let mut text =
        serde_json::to_string(line).unwrap_or_else(|error| format!("{{\"event\":\"unprintable: {error}\"}}"));
    text.push('\n');
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemDisk;
    use crate::real::RealClock;

    async fn lines(disk: &MemDisk, file: &str) -> Vec<serde_json::Value> {
        let bytes = disk.read_small(&Path::new(AUDIT_DIR).join(file)).await.unwrap_or_default();
        let text = String::from_utf8(bytes.to_vec()).expect("text");
        text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
    }

    fn numbers(lines: &[serde_json::Value]) -> Vec<u64> {
        lines.iter().map(|line| line["what"].as_str().expect("what").parse().expect("a number")).collect()
    }

    /// Simulates one run of a node that records changes with these numbers.
    async fn run_node(disk: &MemDisk, full: u64, numbers: std::ops::Range<u64>) {
        let (audit, mut writer) = Audit::new(Arc::new(RealClock), Arc::new(disk.clone()));
        writer.changes.full = full;
        numbers.for_each(|number| audit.changed("test", PrincipalId(1), number.to_string()));
        // Shutdown is signalled before anything is written, while a handle is still alive.
        writer.run(watch::channel(true).1).await;
        drop(audit);
    }

    #[tokio::test(start_paused = true)]
    async fn logs_are_appended_across_restarts_and_rotated_when_full() {
        let disk = MemDisk::new();
        run_node(&disk, 1 << 20, 0..10).await;
        run_node(&disk, 1 << 20, 10..20).await;
        assert_eq!(numbers(&lines(&disk, "changes").await), (0..20).collect::<Vec<_>>());
        // Ten lines are about 700 bytes, so each file holds ten or eleven.
        run_node(&disk, 800, 20..100).await;
        let mut kept = Vec::new();
        for file in ["changes.4", "changes.3", "changes.2", "changes.1", "changes"] {
            let there = numbers(&lines(&disk, file).await);
            assert!((1..=20).contains(&there.len()), "{file}: {there:?}");
            kept.extend(there);
        }
        let first = kept[0];
        assert!(first > 20, "the oldest lines were dropped");
        assert_eq!(kept, (first..100).collect::<Vec<_>>(), "no later line is missing");
        assert!(lines(&disk, "changes.5").await.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn queued_lines_share_a_flush() {
        let disk = MemDisk::new();
        disk.hold(true);
        let node = tokio::spawn({
            let disk = disk.clone();
            async move { run_node(&disk, 1 << 20, 0..1000).await }
        });

        let mut flushes = 0;
        while !node.is_finished() {
            tokio::time::sleep(Duration::from_millis(60)).await;
            flushes += u32::from(disk.release());
        }
        assert_eq!(numbers(&lines(&disk, "changes").await), (0..1000).collect::<Vec<_>>());
        assert!(flushes <= 5, "{flushes} flushes");
    }

    #[tokio::test(start_paused = true)]
    async fn long_fields_are_truncated() {
        let disk = MemDisk::new();
        let (audit, writer) = Audit::new(Arc::new(RealClock), Arc::new(disk.clone()));
        audit.denied(&Who::Plain, None, &"é".repeat(16 << 10), &Refusal::NotTrusted { why: "forged".into() });
        writer.run(watch::channel(true).1).await;
        let logged = lines(&disk, "log").await;
        assert_eq!(logged[0]["what"].as_str().map(|what| what.chars().count()), Some(MAX_FIELD_CHARS));
    }

    #[tokio::test(start_paused = true)]
    async fn a_torn_line_does_not_corrupt_the_next() {
        let disk = MemDisk::new();
        run_node(&disk, 1 << 20, 0..2).await;
        let path = Path::new(AUDIT_DIR).join("changes");
        let there = disk.read_small(&path).await.unwrap();
        disk.write_small(&path, &there[..there.len() - 9]).await.unwrap();
        run_node(&disk, 1 << 20, 2..4).await;
        assert_eq!(numbers(&lines(&disk, "changes").await), [0, 2, 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_of_denials_is_counted_and_does_not_displace_changes() {
        let disk = MemDisk::new();
        let (audit, writer) = Audit::new(Arc::new(RealClock), Arc::new(disk.clone()));
        let forged = Refusal::NotTrusted { why: "forged".into() };
        for _ in 0..3000 {
            audit.denied(&Who::Plain, None, "Get", &forged);
            audit.denied(&Who::Plain, None, "Query", &Refusal::Denied);
        }
        audit.changed("user revoked", PrincipalId(1), "7".into());
        let (_runs, ended) = watch::channel(false);
        let written = tokio::spawn(writer.run(ended));
        while !written.is_finished() && numbers(&lines(&disk, "changes").await) != [7] {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        tokio::time::sleep(Duration::from_secs(60)).await;
        audit.denied(&Who::Plain, None, "Get", &forged);
        drop(audit);
        written.await.expect("the writer ends when the last handle is dropped");
        let logged = lines(&disk, "log").await;
        let of = |event: &str| logged.iter().filter(|line| line["event"] == event).count() as u64;
        let left_out: u64 = logged.iter().filter_map(|line| line["left_out"].as_u64()).sum();
        // The wall clock may have advanced a few seconds meanwhile.
        assert!((1..=200).contains(&of("forbidden")), "{}", of("forbidden"));
        assert_eq!(of("forbidden") + of("denied") + left_out, 6001, "each denial is logged or counted");
    }
}
