//! Write coalescing, like `TCP_CORK`: the frames of one request are sent in one write.
//!
//! An HTTP/2 client flushes after the headers, after the message and after the empty final frame, because a different
//! task produces each. Every write costs both sides a system call and the server a wake-up, which is more than most
//! requests cost. Short writes are therefore buffered until all runnable tasks have run once without adding more.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The maximum number of buffered bytes. Longer writes are passed through without copying.
const MAX_BUFFERED: usize = 32 << 10;

/// A stream that coalesces short writes. The user must flush on every wake-up, as an `h2` connection does: a flush may
/// defer the write to the next flush, and wakes its task to trigger that.
pub(crate) struct Corked<S> {
    stream: S,
    buffer: BytesMut,
    /// Whether data was added since the last flush.
    grown: bool,
}

impl<S: AsyncWrite + Unpin> Corked<S> {
    pub(crate) fn new(stream: S) -> Corked<S> {
        Corked { stream, buffer: BytesMut::new(), grown: false }
    }

    fn poll_drain(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.buffer.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.buffer))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.buffer.advance(written),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Corked<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Corked<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let len: usize = bufs.iter().map(|buf| buf.len()).sum();
        if self.buffer.len() + len > MAX_BUFFERED {
            ready!(self.poll_drain(cx))?;
            return Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        }
        bufs.iter().for_each(|buf| self.buffer.extend_from_slice(buf));
        self.grown = true;
        Poll::Ready(Ok(len))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if std::mem::take(&mut self.grown) {
            cx.waker().wake_by_ref();
            return Poll::Ready(Ok(()));
        }
        ready!(self.poll_drain(cx))?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_drain(cx))?;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::io::AsyncWriteExt;

    use super::*;

    fn done(work: impl Future<Output = io::Result<()>>) {
        work.now_or_never().expect("an in-memory write never blocks").expect("an in-memory write never fails");
    }

    #[test]
    fn short_writes_are_sent_by_the_first_flush_without_new_data() {
        let mut corked = Corked::new(Vec::new());
        for frame in [&b"headers "[..], b"message ", b"end"] {
            done(corked.write_all(frame));
            done(corked.flush());
            assert!(corked.stream.is_empty());
        }
        done(corked.flush());
        assert_eq!(corked.stream, b"headers message end");
    }

    #[test]
    fn writes_stay_in_order_and_shutdown_flushes_the_buffer() {
        let mut corked = Corked::new(Vec::new());
        let long = vec![7; MAX_BUFFERED];
        for part in [b"first", &long[..], b"last"] {
            done(corked.write_all(part));
        }
        assert_eq!(corked.stream, [b"first", &long[..]].concat());
        done(corked.shutdown());
        assert!(corked.stream.ends_with(b"last"));
    }
}
