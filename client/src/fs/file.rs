//! An open file with a position, as an async byte stream.

use std::io::{self, SeekFrom};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncSeek, AsyncWrite, ReadBuf};
use tokio::task::JoinHandle;
use weft_core::namespace::inode::Attr;

use super::error::at;
use super::open::Destination;
use super::{Error, Result, STEP};

/// An open file: [`AsyncRead`], [`AsyncWrite`] and [`AsyncSeek`].
///
/// Writes are buffered. `flush` makes them durable and visible to other clients, and so do `shutdown` and
/// [`File::close`]. A dropped file is flushed in the background, where errors are only logged.
pub struct File {
    inner: crate::File,
    path: PathBuf,
    position: u64,
    append: bool,
    /// Bytes at `position` that did not fit into the caller's buffer.
    unread: Bytes,
    reading: Option<BoxFuture<'static, crate::Result<Bytes>>>,
    /// The target of a seek that has not completed, with the size lookup of a seek from the end.
    seeking: Option<(SeekFrom, Option<BoxFuture<'static, crate::Result<Attr>>>)>,
    /// At most one change is in flight. It is a task, so it completes even if the caller stops polling.
    task: Option<(Change, JoinHandle<crate::Result<Option<u64>>>)>,
    /// For an atomic file: where it appears when it is closed.
    destination: Option<Destination>,
    /// The first failure of a change to an atomic file, which must then never appear.
    failure: Option<Error>,
    atomic: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Change {
    Write,
    Flush,
    Close,
}

impl File {
    pub(super) fn new(inner: crate::File, path: &Path, append: bool, destination: Option<Destination>) -> File {
        File {
            inner,
            path: path.to_path_buf(),
            position: 0,
            append,
            unread: Bytes::new(),
            reading: None,
            seeking: None,
            task: None,
            atomic: destination.is_some(),
            destination,
            failure: None,
        }
    }

    /// The handle of the API by inode number, for locks and holes. Flush before mixing it with stream writes.
    pub fn handle(&self) -> &crate::File {
        &self.inner
    }

    /// Up to `len` bytes at `offset`; fewer only at the end of the file. The position does not move.
    pub async fn read_at(&mut self, offset: u64, len: usize) -> Result<Bytes> {
        self.idle().await?;
        self.inner.read_at(offset, len).await.map_err(at(&self.path))
    }

    /// Writes at `offset`. The position does not move.
    pub async fn write_at(&mut self, offset: u64, data: Bytes) -> Result<()> {
        self.idle().await?;
        self.discard_read();
        let written = self.inner.write_at(offset, data).await;
        written.map_err(|error| self.fail(error))
    }

    /// The attributes, including buffered writes.
    pub async fn metadata(&mut self) -> Result<Attr> {
        self.idle().await?;
        self.inner.attr().await.map_err(at(&self.path))
    }

    /// Truncates the file, or extends it with a hole. The position does not move.
    pub async fn set_len(&mut self, size: u64) -> Result<()> {
        self.idle().await?;
        self.discard_read();
        let truncated = self.inner.truncate(size).await;
        truncated.map(drop).map_err(|error| self.fail(error))
    }

    /// Makes all writes durable, and publishes a file from [`Fs::create_atomic`].
    pub async fn close(mut self) -> Result<()> {
        std::future::poll_fn(|cx| self.poll_close(cx)).await
    }

    async fn idle(&mut self) -> Result<()> {
        std::future::poll_fn(|cx| self.poll_task(cx)).await.map(drop)
    }

    fn discard_read(&mut self) {
        (self.unread, self.reading) = (Bytes::new(), None);
    }

    fn fail(&mut self, cause: crate::Error) -> Error {
        let error = at(&self.path)(cause);
        if self.atomic {
            self.failure.get_or_insert_with(|| error.clone());
        }
        error
    }

    /// Waits for the change in flight, and returns which it was.
    fn poll_task(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Change>>> {
        let Some((change, task)) = &mut self.task else { return Poll::Ready(Ok(None)) };
        // A task is cancelled only when the runtime shuts down.
        let change = *change;
        let result = ready!(task.poll_unpin(cx)).unwrap_or(Err(crate::Error::Closed));
        self.task = None;

        if let Some(position) = result.map_err(|error| self.fail(error))? {
            self.position = position;
        }
        Poll::Ready(Ok(Some(change)))
    }

    fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<Result<()>> {
        while ready!(self.poll_task(cx))? != Some(Change::Close) {
            if let Some(failure) = &self.failure {
                return Poll::Ready(Err(failure.clone()));
            }

            let inner = self.inner.clone();
            let destination = self.destination.take();
            let close = async move {
                inner.close().await?;
                if let Some(destination) = destination {
                    destination.publish(inner).await?;
                }
                Ok(None)
            };
            self.task = Some((Change::Close, tokio::spawn(close)));
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for File {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_task(cx))?;

        if this.unread.is_empty() && buf.remaining() > 0 {
            let reading = this.reading.get_or_insert_with(|| {
                let inner = this.inner.clone();
                let offset = this.position;
                let len = buf.remaining().min(STEP);
                async move { inner.read_at(offset, len).await }.boxed()
            });
            let read = ready!(reading.poll_unpin(cx));
            this.reading = None;
            this.unread = read.map_err(at(&this.path))?;
        }

        let piece = this.unread.split_to(this.unread.len().min(buf.remaining()));
        buf.put_slice(&piece);
        this.position += piece.len() as u64;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for File {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        ready!(this.poll_task(cx))?;
        this.discard_read();

        let data = Bytes::copy_from_slice(&data[..data.len().min(STEP)]);
        let inner = this.inner.clone();
        let position = this.position;
        let append = this.append;
        let len = data.len();
        let mut write = Box::pin(async move {
            let start = match append {
                true => inner.append(data).await?,
                false => inner.write_at(position, data).await.map(|()| position)?,
            };
            Ok(start + len as u64)
        });

        // A write completes at once unless the write buffer is full.
        match write.poll_unpin(cx) {
            Poll::Ready(end) => this.position = end.map_err(|error| this.fail(error))?,
            Poll::Pending => this.task = Some((Change::Write, tokio::spawn(write.map(|end| end.map(Some))))),
        }
        Poll::Ready(Ok(len))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        while ready!(this.poll_task(cx))? != Some(Change::Flush) {
            let inner = this.inner.clone();
            this.task = Some((Change::Flush, tokio::spawn(async move { inner.flush().await.map(|()| None) })));
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll_close(cx).map_err(io::Error::from)
    }
}

impl AsyncSeek for File {
    fn start_seek(self: Pin<&mut Self>, target: SeekFrom) -> io::Result<()> {
        let this = self.get_mut();
        this.discard_read();
        this.seeking = Some((target, None));
        Ok(())
    }

    fn poll_complete(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<u64>> {
        let this = self.get_mut();
        ready!(this.poll_task(cx))?;

        let target = match &mut this.seeking {
            None => Ok(Some(this.position)),
            Some((SeekFrom::Start(offset), _)) => Ok(Some(*offset)),
            Some((SeekFrom::Current(delta), _)) => Ok(this.position.checked_add_signed(*delta)),
            Some((SeekFrom::End(delta), lookup)) => {
                let inner = this.inner.clone();
                let lookup = lookup.get_or_insert_with(|| async move { inner.attr().await }.boxed());
                ready!(lookup.poll_unpin(cx)).map(|attr| attr.size.checked_add_signed(*delta))
            }
        };

        if this.seeking.take().is_some() {
            this.discard_read();
        }

        let out_of_range = || io::Error::new(io::ErrorKind::InvalidInput, "seek to a negative or overflowing offset");
        this.position = target.map_err(at(&this.path))?.ok_or_else(out_of_range)?;
        Poll::Ready(Ok(this.position))
    }
}

impl std::fmt::Debug for File {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("File").field("path", &self.path).field("position", &self.position).finish_non_exhaustive()
    }
}
