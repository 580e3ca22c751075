//! Reads a table's files, within limits on the memory of all requests together.

use std::path::PathBuf;

use bytes::{Bytes, BytesMut};
use tokio::sync::{Semaphore, SemaphorePermit};
use weft_client::fs::Fs;
use weft_client::{File, Kind, Resolved};

use super::format::{MAX_METADATA_BYTES, Metadata, Parsed};
use super::pointer::{POINTER, Pointer};
use crate::catalog::on_large_stack;
use crate::error::{At, Error, Result, optional};
use crate::path::join;
use crate::release::Source;

/// The limit of a manifest list, a manifest or a position-delete file.
pub(crate) const MAX_FILE_BYTES: u64 = 96 << 20;
/// A small file counts as this, which also bounds the threads.
const MIN_SHARE_BYTES: u64 = 4 << 20;
const PIECE_BYTES: usize = 1 << 20;

/// The files that are being decoded. Its holders wait for no other memory.
static DECODED: Semaphore = Semaphore::const_new(MAX_FILE_BYTES as usize);
/// The metadata that is held. A task must not ask for a second share while it has one.
static METADATA: Semaphore = Semaphore::const_new(MAX_METADATA_BYTES as usize);

/// A table's directory, in the cluster or on this machine. Paths are relative to it.
#[derive(Clone)]
pub(crate) struct Files {
    pub(super) fs: Fs,
    pub(crate) root: Source,
    /// How messages name the directory.
    pub(crate) shown: String,
}

/// A share of the memory for metadata.
pub(crate) type Share = SemaphorePermit<'static>;

impl Files {
    pub(crate) fn new(fs: &Fs, root: Source) -> Files {
        Files { fs: fs.clone(), shown: root.shown(""), root }
    }

    /// A directory in a bucket, with its URL.
    pub(super) fn in_bucket(fs: &Fs, dir: &str, url: &str) -> Files {
        Files { fs: fs.clone(), root: Source::Cluster(dir.into()), shown: url.into() }
    }

    /// `None` unless a regular file is there.
    pub(crate) async fn size(&self, path: &str) -> Result<Option<u64>> {
        match self.root.find(&self.fs, path).await {
            Err(error) if error.is_absent() => Ok(None),
            found => Ok(found?.filter(|found| found.kind == Kind::File).map(|found| found.size)),
        }
    }

    pub(crate) async fn pointer(&self) -> Result<Option<Pointer>> {
        let decode = |bytes: Bytes| serde_json::from_slice::<Pointer>(&bytes).map_err(|error| error.to_string());
        optional(self.decode(POINTER, decode).await)?.map(|pointer| pointer.checked(&self.shown)).transpose()
    }

    pub(crate) async fn metadata(&self, path: &str) -> Result<(Metadata, Share)> {
        let file = self.open(path, MAX_METADATA_BYTES).await?;
        // A compressed file may expand to the limit.
        let weight = if path.contains(".gz") { MAX_METADATA_BYTES } else { file.size };
        let share = METADATA.acquire_many(weight as u32).await.expect("it is never closed");
        Ok((self.decode_opened(path, file, |bytes| Metadata::decode(&bytes)).await?, share))
    }

    /// Reads a whole file, and decodes it on a thread of its own.
    pub(crate) async fn decode<T: Send + 'static>(
        &self,
        path: &str,
        decode: impl FnOnce(Bytes) -> Parsed<T> + Send + 'static,
    ) -> Result<T> {
        self.decode_opened(path, self.open(path, MAX_FILE_BYTES).await?, decode).await
    }

    async fn decode_opened<T: Send + 'static>(
        &self,
        path: &str,
        file: Opened,
        decode: impl FnOnce(Bytes) -> Parsed<T> + Send + 'static,
    ) -> Result<T> {
        let share = DECODED.acquire_many(file.size.max(MIN_SHARE_BYTES) as u32).await.expect("it is never closed");
        let bytes = Box::pin(file.read()).await?;

        let decoded = on_large_stack(move || {
            let _share = share;
            decode(bytes)
        });
        decoded.await.map_err(|why| Error::Corrupt(format!("{}: {why}", join(&self.shown, path))))
    }

    async fn open(&self, path: &str, limit: u64) -> Result<Opened> {
        let shown = || join(&self.shown, path);
        let opened = match &self.root {
            Source::Local(root) => {
                self.size(path).await?.map(|size| Opened { size, path: root.join(path), file: None })
            }
            Source::Cluster(root) => Box::pin(Opened::in_cluster(&self.fs, join(root, path))).await?,
        };
        match opened {
            None => Err(Error::NotFound(format!("{} is missing", shown()))),
            Some(file) if file.size > limit => Err(Error::Invalid(format!("{} exceeds {} MiB", shown(), limit >> 20))),
            Some(file) => Ok(file),
        }
    }
}

/// A regular file whose size is known.
struct Opened {
    size: u64,
    path: PathBuf,
    /// `None` on this machine.
    file: Option<File>,
}

impl Opened {
    async fn in_cluster(fs: &Fs, path: String) -> Result<Option<Opened>> {
        loop {
            let Resolved { volume, found } = match fs.locate(&path).await.map_err(Error::from) {
                Ok(located) if located.found.kind == Kind::File => located,
                Err(error) if !error.is_absent() => return Err(error),
                _ => return Ok(None),
            };

            // A pointer that has been replaced may be reclaimed between the two requests.
            if let Some(file) = optional(volume.open(fs.cred(), found.ino, true, false).await.at(&path))? {
                return Ok(Some(Opened { size: found.size, path: path.into(), file: Some(file) }));
            }
        }
    }

    async fn read(self) -> Result<Bytes> {
        let Some(file) = &self.file else { return Ok(tokio::fs::read(&self.path).await.at(&self.path)?.into()) };

        let mut bytes = BytesMut::with_capacity(self.size as usize);
        loop {
            let piece = file.read_at(bytes.len() as u64, PIECE_BYTES).await.at(&self.path)?;
            bytes.extend_from_slice(&piece);
            if piece.len() < PIECE_BYTES || bytes.len() as u64 >= self.size {
                return Ok(bytes.freeze());
            }
        }
    }
}
