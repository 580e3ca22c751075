//! Streaming copies into and out of the cluster.

use bytes::BytesMut;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use weft_core::entry::Cred;
use weft_core::namespace::inode::{Attr, Kind};
use weft_core::namespace::op::SetAttr;
use weft_core::refusal::Refusal;

use crate::client::Client;
use crate::error::{Error, Result};

/// Size of the copy buffer, in bytes.
const BUFFER_BYTES: usize = 1 << 20;

impl Client {
    /// Streams `source` into the file at `path`, which is created with `mode` or truncated. The data is durable on
    /// return. `progress` is called with the number of bytes copied so far. Returns the file's attributes.
    ///
    /// # Errors
    /// Resolving the path, reading the source or writing the file failed. The file may be partly written.
    pub async fn copy_in<R>(
        &self,
        cred: &Cred,
        source: &mut R,
        path: &[u8],
        mode: u16,
        progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<Attr>
    where
        R: tokio::io::AsyncRead + Unpin + Send,
    {
        let to = self.resolve_parent(cred, path).await?;
        let (file, attr, fresh) = to.volume.create_file(cred, to.parent, to.name, mode, false).await?;
        if !fresh && attr.size > 0 {
            file.truncate_with(cred, 0, SetAttr::default()).await?;
        }

        let mut at = 0u64;
        loop {
            let mut step = BytesMut::with_capacity(BUFFER_BYTES);
            while step.len() < BUFFER_BYTES {
                let room = BUFFER_BYTES - step.len();
                let read = (&mut *source).take(room as u64).read_buf(&mut step).await;
                if read.map_err(|error| local("cannot read the source", &error))? == 0 {
                    break;
                }
            }
            if step.is_empty() {
                break;
            }

            let len = step.len() as u64;
            file.write_at(at, step.freeze()).await?;
            at += len;
            progress(at);
        }

        file.close().await?;
        file.attr().await
    }

    /// Streams the file at `path` into `target`. `progress` is called with the number of bytes copied so far. Returns
    /// the total.
    ///
    /// # Errors
    /// Resolving the path, reading the file or writing the target failed, or the file was truncated or overwritten meanwhile.
    /// The target may be partly written.
    pub async fn copy_out<W>(
        &self,
        cred: &Cred,
        path: &[u8],
        target: &mut W,
        progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<u64>
    where
        W: tokio::io::AsyncWrite + Unpin + Send,
    {
        let from = self.resolve_follow(cred, path).await?;
        if from.found.kind == Kind::Directory {
            return Err(Error::Refused(Refusal::IsDirectory { ino: from.found.ino }));
        }

        let file = from.volume.open(cred, from.found.ino, true, false).await?;
        let baseline = crate::Baseline::of(&file).await?;
        let size = baseline.attr().size;
        let mut download = crate::Download::new(baseline, 0..size);

        let mut at = 0u64;
        while at < size {
            let bytes = file.read_at(at, (size - at).min(BUFFER_BYTES as u64) as usize).await?;
            download.confirm(std::slice::from_ref(&bytes)).await?;

            target.write_all(&bytes).await.map_err(|error| local("cannot write the target", &error))?;
            at += bytes.len() as u64;
            progress(at);
        }

        target.flush().await.map_err(|error| local("cannot write the target", &error))?;
        file.close().await?;
        Ok(at)
    }
}

fn local(what: &'static str, error: &std::io::Error) -> Error {
    Error::Local { what, why: error.to_string() }
}
