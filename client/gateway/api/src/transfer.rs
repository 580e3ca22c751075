//! Files as the bodies of requests and responses, a piece at a time.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::LazyLock;

use futures::{Stream, StreamExt, TryStreamExt, stream};
use http::{HeaderValue, Method, Response, StatusCode, header};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::{JoinError, JoinHandle};
use weft_client::{Attr, Baseline, Caller, Download, Kind, Refusal, Resources, fs};
use weft_listener::{for_caller, start_download};

use crate::call::Call;
use crate::error::{Cause, Error, Result};

/// One chunk.
const UPLOAD_PIECE_BYTES: usize = 4 << 20;
const DOWNLOAD_PIECE_BYTES: u64 = 256 << 10;
/// Every transfer may have this many, so stalled downloads cannot stop others.
const PIECES_IN_FLIGHT: usize = 3;
/// As much as the readahead of a client, and so of S3.
const MAX_WINDOW_PIECES: usize = 64;
const READAHEAD_BYTES: usize = 32 << 20;

/// The further pieces that all downloads share.
static SPARE_PIECES: LazyLock<Semaphore> =
    LazyLock::new(|| Semaphore::new(Resources::get().cache_bytes(READAHEAD_BYTES) / DOWNLOAD_PIECE_BYTES as usize));

/// Writes the body to a file, shows it to `inspect` in order, and returns its size. The caller closes the file.
pub(crate) async fn receive(
    call: &mut Call,
    caller: &Caller,
    file: &weft_client::File,
    inspect: &mut (dyn FnMut(&[u8]) + Send),
) -> Result<u64> {
    let mut size = 0;
    let pieces = stream::try_unfold((call, 0usize), |(call, in_chunk)| async move {
        // After a short piece, the next one ends at the chunk's boundary.
        let piece = call.piece(UPLOAD_PIECE_BYTES - in_chunk).await?;
        let in_chunk = (in_chunk + piece.bytes.len()) % UPLOAD_PIECE_BYTES;
        Ok::<_, Error>((!piece.bytes.is_empty()).then_some((piece, (call, in_chunk))))
    });

    // A piece keeps its share of the memory until it is stored.
    let stored = pieces.try_for_each_concurrent(PIECES_IN_FLIGHT, |piece| {
        let offset = size;
        size += piece.bytes.len() as u64;
        inspect(&piece.bytes);
        async move {
            caller.confirm_key().await?;
            file.write_at(offset, piece.bytes.clone()).await?;
            file.flush().await?;
            drop(piece);
            Ok(())
        }
    });
    stored.await?;
    Ok(size)
}

/// Answers a GET or HEAD with a file, or with one range of it. The status of a GET waits for the first piece.
///
/// The ETag is `hash`, or else the file's identity and version.
pub(crate) async fn send(call: &mut Call, caller: &Caller, path: &str, hash: Option<&str>) -> Result {
    let mut file = caller.fs.open(path).await?;
    let attr = file.metadata().await?;
    if attr.kind == Kind::Directory {
        return Err(fs::Error::new(path, Refusal::IsDirectory { ino: attr.ino }).into());
    }

    let etag_of = |attr: &Attr| match hash {
        Some(hash) => format!("\"{hash}\""),
        None => format!("\"{}-{}-{}-{}\"", attr.volume, attr.ino, attr.generation, attr.version),
    };
    let if_range = call.header("if-range");
    let asked = call.header("range");
    let range_of = |attr: &Attr| {
        let is_unchanged = if_range.is_none_or(|tag| tag == etag_of(attr));
        if is_unchanged { parse_range(asked?, attr.size) } else { None }
    };
    let is_head = call.head.method == Method::HEAD;
    let sent_of = |attr: &Attr| if is_head { 0..0 } else { range_of(attr).unwrap_or(0..attr.size) };

    let baseline = Baseline::take(file.handle(), sent_of).await.map_err(|cause| fs::Error::new(path, cause))?;
    let attr = baseline.attr().clone();
    let size = attr.size;

    let etag = etag_of(&attr);
    let is_listed = |tags: &str| tags == "*" || tags.split(',').any(|tag| tag.trim() == etag);
    if !call.header("if-match").is_none_or(is_listed) {
        return Err(Cause::Stale.with(format!("{path} does not have the ETag of If-Match: download it again")));
    }
    let etag = HeaderValue::try_from(etag).map_err(|_| Cause::Conflict.with("the manifest is damaged"))?;

    // These are users' bytes, which a browser must never run.
    let mut response = Response::builder()
        .header(header::CONTENT_TYPE, "application/octet-stream")
        .header(header::X_CONTENT_TYPE_OPTIONS, "nosniff")
        .header(header::ETAG, etag)
        .header(header::ACCEPT_RANGES, "bytes");

    let range = range_of(&attr);
    if let Some(Range { start, end }) = range {
        let status = if start < end { StatusCode::PARTIAL_CONTENT } else { StatusCode::RANGE_NOT_SATISFIABLE };
        let part = if start < end { format!("{start}-{}", end - 1) } else { "*".into() };
        response = response.status(status).header(header::CONTENT_RANGE, format!("bytes {part}/{size}"));
    }
    let Range { start, end } = range.unwrap_or(0..size);

    let source = (file.handle().clone(), path.to_string());
    let read = move |offset: u64| {
        let (file, path) = source.clone();
        async move {
            let len = DOWNLOAD_PIECE_BYTES.min(end - offset) as usize;
            let cause = match file.read_at(offset, len).await {
                Ok(piece) if piece.len() == len => return Ok(piece),
                Ok(_) => weft_client::Error::Local { what: "cannot read", why: "it was truncated meanwhile".into() },
                Err(cause) => cause,
            };
            Err(fs::Error::new(path, cause))
        }
    };

    let sent = sent_of(&attr);
    let download = Download::new(baseline, sent.clone());
    let pieces = read_ahead(sent.step_by(DOWNLOAD_PIECE_BYTES as usize).map(read), &SPARE_PIECES);
    // A slow client takes a piece long after it was read.
    let state = (pieces.boxed(), download, path.to_string());
    let pieces = stream::try_unfold(state, |(mut pieces, mut download, path)| async move {
        let Some(piece) = pieces.try_next().await? else { return Ok(None) };
        download.confirm(std::slice::from_ref(&piece)).await.map_err(|cause| fs::Error::new(&path, cause))?;
        Ok(Some((piece, (pieces, download, path))))
    });
    let body = start_download(for_caller(caller.clone(), path.into(), pieces.boxed())).await?;

    Ok(response.header(header::CONTENT_LENGTH, end - start).body(body).expect("the headers are valid"))
}

/// Runs reads ahead of their consumer, and yields the results in order. The window doubles whenever the consumer has
/// to wait, so it grows with the bandwidth-delay product.
///
/// Each read is a task. One that a stalled consumer left unpolled would hold its connection's flow-control window.
fn read_ahead<T: Send + 'static>(
    mut reads: impl Iterator<Item: Future<Output = T> + Send + 'static>,
    spare: &'static Semaphore,
) -> impl Stream<Item = T> {
    let mut started: VecDeque<JoinHandle<T>> = VecDeque::new();
    let mut borrowed: Vec<SemaphorePermit<'static>> = Vec::new();
    let mut pieces_since_wait = 0;

    let next_read = move || {
        pieces_since_wait += 1;
        if started.front().is_some_and(|read| !read.is_finished()) {
            let window = PIECES_IN_FLIGHT + borrowed.len();
            let growth = window.min(MAX_WINDOW_PIECES - window);
            borrowed.extend((0..growth).map_while(|_| spare.try_acquire().ok()));
            pieces_since_wait = 0;
        } else if pieces_since_wait > MAX_WINDOW_PIECES {
            // The consumer is the slower side, and other downloads may need the memory.
            borrowed.pop();
        }

        let free = PIECES_IN_FLIGHT + borrowed.len() - started.len();
        started.extend(reads.by_ref().take(free).map(tokio::spawn));
        started.pop_front()
    };

    stream::iter(std::iter::from_fn(next_read)).then(|read| async {
        match read.await.map_err(JoinError::try_into_panic) {
            Ok(result) => result,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            // The runtime is shutting down, and drops the consumer too.
            Err(Err(_)) => std::future::pending().await,
        }
    })
}

/// `None` unless it is one range, which means the whole file. An empty range cannot be satisfied.
fn parse_range(text: &str, size: u64) -> Option<Range<u64>> {
    match text.strip_prefix("bytes=")?.trim().split_once('-')? {
        ("", suffix) => Some(size.saturating_sub(suffix.parse().ok()?)..size),
        (first, last) => {
            let first: u64 = first.parse().ok()?;
            let last = if last.is_empty() { u64::MAX } else { last.parse().ok()? };
            (first <= last).then(|| first.min(size)..last.saturating_add(1).min(size))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    /// Consumes 200 pieces of an endless download from a slow cluster. Returns the most in flight, and the download.
    async fn download(spare: &'static Semaphore) -> (usize, impl Stream<Item = usize> + Unpin) {
        let started = Arc::new(AtomicUsize::new(0));
        let counter = started.clone();
        let reads = std::iter::repeat_with(move || {
            let number = counter.fetch_add(1, Ordering::Relaxed);
            async move {
                tokio::time::sleep(std::time::Duration::from_millis(10)).await;
                number
            }
        });

        let mut pieces = read_ahead(reads, spare).boxed();
        let mut most = 0;
        for number in 0..200 {
            assert_eq!(pieces.next().await, Some(number));
            most = most.max(started.load(Ordering::Relaxed) - number);
        }
        (most, pieces)
    }

    #[tokio::test(start_paused = true)]
    async fn downloads_widen_their_windows_within_a_shared_budget() {
        const SPARE: usize = MAX_WINDOW_PIECES - PIECES_IN_FLIGHT;
        static BUDGET: Semaphore = Semaphore::const_new(SPARE);

        let (most, mut stalled) = download(&BUDGET).await;
        assert_eq!(most, MAX_WINDOW_PIECES);
        assert_eq!(download(&BUDGET).await.0, PIECES_IN_FLIGHT);

        for _ in 0..2 * MAX_WINDOW_PIECES {
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
            stalled.next().await;
        }
        assert_eq!(BUDGET.available_permits(), SPARE, "a slow consumer returns what it borrowed");
    }

    #[test]
    fn ranges_are_clipped_to_the_file() {
        let cases = [("2-4", Some(2..5)), ("2-", Some(2..10)), ("-30", Some(0..10)), ("10-", Some(10..10))];
        for (text, expected) in cases.into_iter().chain([("4-2", None), ("0-1,3-4", None)]) {
            assert_eq!(parse_range(&format!("bytes={text}"), 10), expected, "{text}");
        }
    }
}
