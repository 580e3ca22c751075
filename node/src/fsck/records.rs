//! Long-running jobs on a group's records: audit, search and digest. Each streams its results.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::mpsc::{Sender, channel};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use weft_core::ids::{ChunkId, SpaceId};
use weft_core::namespace::audit::{Audit, WINDOW};
use weft_core::namespace::search::{FoundFile, Search};
use weft_core::refusal::Refusal;
use weft_core::view::{View, ViewError};
use weft_proto::{convert, pb, status};

/// Records read per step.
const PIECE: usize = 2048;
/// Steps between two progress messages when there is nothing to report.
const PROGRESS_EVERY: u32 = 16;
/// Response messages buffered for the network.
const BUFFERED_MESSAGES: usize = 2;
/// How long a message may wait for the client before the job is abandoned.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);
/// The size of the files in one message, and the paths in one of its entries.
const FILES_BYTES: usize = 1 << 20;
const PATHS: usize = 256;
/// An upper bound for a chunk and its share of an entry.
const CHUNK_REF_BYTES: usize = 64;

pub(super) type Pieces<T> = ReceiverStream<Result<T, Status>>;
type Snapshot = Arc<dyn View + Send + Sync>;

/// The client has gone, or the store failed.
struct Ended;

struct Out<T>(Sender<Result<T, Status>>);

impl<T> Out<T> {
    async fn send(&self, piece: T) -> Result<(), Ended> {
        match self.0.send_timeout(Ok(piece), SEND_TIMEOUT).await {
            Ok(()) => Ok(()),
            // The client has disconnected or stalled.
            Err(_) => Err(Ended),
        }
    }

    /// Unwraps a store result. On an error, reports it to the client and ends the stream.
    async fn or_report<V>(&self, result: Result<V, ViewError>) -> Result<V, Ended> {
        match result {
            Ok(value) => Ok(value),
            Err(error) => {
                tracing::error!(%error, "cannot read records for fsck");
                let refusal = Refusal::DiskFailed { why: error.to_string() };
                let _ = self.0.send_timeout(Err(status::to_status(&refusal)), SEND_TIMEOUT).await;
                Err(Ended)
            }
        }
    }
}

/// Spawns `work` to produce a response stream. The permit is held until it ends.
fn stream<T: Send + 'static, F>(permit: OwnedSemaphorePermit, work: impl FnOnce(Out<T>) -> F) -> Pieces<T>
where
    F: Future<Output = Result<(), Ended>> + Send + 'static,
{
    let (out, pieces) = channel(BUFFERED_MESSAGES);
    let work = work(Out(out));
    tokio::spawn(async move {
        // Any error has already been sent to the client, if it is still reading.
        let _ = work.await;
        drop(permit);
    });
    ReceiverStream::new(pieces)
}

/// Recomputes the group's counts and reports mismatches, after those that were `found` already.
pub(super) fn audit(
    permit: OwnedSemaphorePermit,
    view: Snapshot,
    spaces: Option<Vec<SpaceId>>,
    mut found: Vec<String>,
) -> Pieces<pb::AuditPiece> {
    stream(permit, |out| async move {
        let mut audit = out.or_report(Audit::new(&*view, spaces, WINDOW)).await?;
        let mut quiet = 0;
        loop {
            let more = out.or_report(audit.step(&*view, PIECE)).await?;
            found.extend(audit.take_findings());
            let wrong = std::mem::take(&mut found);
            quiet += 1;
            if !wrong.is_empty() || !more || quiet >= PROGRESS_EVERY {
                quiet = 0;
                out.send(pb::AuditPiece { records: audit.records(), wrong, end: !more }).await?;
            }
            if !more {
                return Ok(());
            }
            tokio::task::yield_now().await;
        }
    })
}

/// Finds the files that reference the given chunks.
pub(super) fn files_of(
    permit: OwnedSemaphorePermit,
    view: Snapshot,
    space: SpaceId,
    wanted: BTreeSet<ChunkId>,
) -> Pieces<pb::FilesOfPiece> {
    stream(permit, |out| async move {
        let mut search = out.or_report(Search::new(&*view, space, wanted)).await?;
        let mut quiet = 0;
        while out.or_report(search.step(&*view, PIECE)).await? {
            quiet += 1;
            if quiet >= PROGRESS_EVERY {
                quiet = 0;
                out.send(pb::FilesOfPiece::default()).await?;
            }
            tokio::task::yield_now().await;
        }
        let (found, more) = search.into_found();
        let mut files = Vec::new();
        let mut bytes = 0;
        for file in found.iter().flat_map(on_wire) {
            bytes += CHUNK_REF_BYTES * file.chunks.len() + file.paths.iter().map(Bytes::len).sum::<usize>();
            files.push(file);
            if bytes >= FILES_BYTES {
                bytes = 0;
                out.send(pb::FilesOfPiece { files: std::mem::take(&mut files), more: false, end: false }).await?;
            }
        }
        out.send(pb::FilesOfPiece { files, more, end: true }).await
    })
}

/// A file with many paths takes several entries, so that each fits into a message.
fn on_wire(file: &FoundFile) -> Vec<pb::FileOf> {
    let entry = |paths: &[Vec<u8>]| pb::FileOf {
        volume: file.volume.0,
        ino: file.ino.0,
        chunks: file.chunks.iter().copied().map(convert::chunk_ref).collect(),
        paths: paths.iter().map(|path| Bytes::copy_from_slice(path)).collect(),
    };
    if file.paths.is_empty() { vec![entry(&[])] } else { file.paths.chunks(PATHS).map(entry).collect() }
}

/// Computes a digest of all records.
pub(super) fn digest(permit: OwnedSemaphorePermit, view: Snapshot) -> Pieces<pb::DigestPiece> {
    stream(permit, |out| async move {
        let mut digest = Digest::default();
        let mut quiet = 0;
        while out.or_report(digest.step(&*view, PIECE)).await? {
            quiet += 1;
            if quiet >= PROGRESS_EVERY {
                quiet = 0;
                out.send(pb::DigestPiece { records: digest.records, ..Default::default() }).await?;
            }
            tokio::task::yield_now().await;
        }
        let Digest { records, bytes, sum, .. } = digest;
        out.send(pb::DigestPiece { records, end: true, bytes, sum: sum.finalize() }).await
    })
}

/// A checksum over all records in key order, for comparing replicas.
#[derive(Default)]
struct Digest {
    cursor: Vec<u8>,
    records: u64,
    bytes: u64,
    sum: crc32fast::Hasher,
}

impl Digest {
    /// Adds up to `limit` more records. Returns false at the end.
    fn step(&mut self, view: &dyn View, limit: usize) -> Result<bool, ViewError> {
        let from = std::mem::take(&mut self.cursor);
        let mut left = limit;
        view.scan(&from, &[0xff; 64], &mut |key, value| {
            if left == 0 {
                self.cursor = key.to_vec();
                return ControlFlow::Break(());
            }
            left -= 1;
            self.records += 1;
            self.bytes += (key.len() + value.len()) as u64;
            for part in [key, &value[..]] {
                self.sum.update(&(part.len() as u64).to_be_bytes());
                self.sum.update(part);
            }
            ControlFlow::Continue(())
        })?;
        Ok(left == 0 && !self.cursor.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn digest(records: &[(&'static str, &'static str)], piece: usize) -> (u64, u64, u32) {
        let view: BTreeMap<Bytes, Bytes> = records
            .iter()
            .map(|(key, value)| (Bytes::from_static(key.as_bytes()), Bytes::from_static(value.as_bytes())))
            .collect();
        let mut digest = Digest::default();
        while digest.step(&view, piece).expect("an in-memory map cannot fail") {}
        (digest.records, digest.bytes, digest.sum.finalize())
    }

    #[test]
    fn a_digest_depends_on_the_records_and_not_on_the_step_size() {
        let records = [("a", "1"), ("b", "22"), ("c", "")];
        let whole = digest(&records, 100);
        assert_eq!((whole.0, whole.1), (3, 6));
        for piece in 1..5 {
            assert_eq!(digest(&records, piece), whole);
        }
        for other in [
            &[("a", "1"), ("b", "23"), ("c", "")][..],
            &[("a", "1b"), ("b", "22")],
            &[("ab", "1"), ("b", "2"), ("c", "")],
        ] {
            assert_ne!(digest(other, 2), whole, "{other:?}");
        }
        assert_eq!(digest(&[], 1).0, 0);
    }
}
