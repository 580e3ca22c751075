//! Reading a file in pieces while hashing it, on this machine or in the cluster.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use bytes::Bytes;
use ring::digest::{Context, SHA256};
use weft_client::fs::{self, Fs};

use crate::error::{At, Error, Result, blocking};

const PIECE_BYTES: usize = 1 << 20;

/// SHA-256.
#[derive(Clone)]
pub(crate) struct Hasher(Context);

impl Hasher {
    pub(crate) fn new() -> Hasher {
        Hasher(Context::new(&SHA256))
    }

    pub(crate) fn update(&mut self, data: &[u8]) {
        self.0.update(data);
    }

    /// In hexadecimal.
    pub(crate) fn finish(self) -> String {
        hex::encode(self.0.finish())
    }
}

/// The SHA-256 of `data`, in hexadecimal.
pub(crate) fn sha256(data: impl AsRef<[u8]>) -> String {
    let mut hasher = Hasher::new();
    hasher.update(data.as_ref());
    hasher.finish()
}

/// Reads a file that should have a known size. It stops one byte past that size.
pub(super) struct Reader {
    file: Option<File>,
    path: PathBuf,
    size: u64,
    offset: u64,
    hasher: Hasher,
}

enum File {
    /// Opened with the first read, which saves a trip to another thread.
    Unopened,
    /// With its modification time when it was opened.
    Local(std::fs::File, SystemTime),
    Cluster(Box<fs::File>),
}

impl Reader {
    pub(super) fn local(path: &Path, size: u64) -> Reader {
        Reader { file: Some(File::Unopened), path: path.into(), size, offset: 0, hasher: Hasher::new() }
    }

    pub(super) async fn cluster(fs: &Fs, path: &str, size: u64) -> Result<Reader> {
        let file = Some(File::Cluster(Box::new(fs.open(path).await?)));
        Ok(Reader { file, ..Reader::local(path.as_ref(), size) })
    }

    /// The next piece and its offset; `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<(u64, Bytes)>> {
        let Some(mut file) = self.file.take() else { return Ok(None) };

        let offset = self.offset;
        let left = self.size - self.offset;
        let len = if left > PIECE_BYTES as u64 { PIECE_BYTES } else { left as usize + 1 };
        let fetched = match &mut file {
            File::Cluster(file) => file.read_at(offset, len).await?,
            File::Unopened | File::Local(..) => Bytes::new(),
        };

        let path = self.path.clone();
        let mut hasher = self.hasher.clone();
        let (file, piece, hasher) = blocking(move || {
            if matches!(file, File::Unopened) {
                let opened = std::fs::File::open(&path).at(&path)?;
                let modified = modified(&opened).at(&path)?;
                file = File::Local(opened, modified);
            }

            let mut piece = fetched;
            if let File::Local(file, at_open) = &file {
                let mut read = Vec::with_capacity(len);
                file.take(len as u64).read_to_end(&mut read).at(&path)?;
                if modified(file).at(&path)? != *at_open {
                    return Err(changed(&path));
                }
                piece = read.into();
            }

            hasher.update(&piece);
            Ok((file, piece, hasher))
        })
        .await?;

        self.hasher = hasher;
        self.offset += piece.len() as u64;
        self.file = (piece.len() == len && self.offset < self.size).then_some(file);
        Ok(Some((offset, piece)))
    }

    /// Reads the rest, and returns the hash; `None` if the file does not have the expected size.
    pub(super) async fn finish(mut self) -> Result<Option<String>> {
        while self.next().await?.is_some() {}
        Ok((self.offset == self.size).then(|| self.hasher.finish()))
    }

    /// As [`Reader::finish`], for a file that is being published.
    pub(super) async fn finish_source(self) -> Result<String> {
        let path = self.path.clone();
        self.finish().await?.ok_or_else(|| changed(&path))
    }
}

fn modified(file: &std::fs::File) -> std::io::Result<SystemTime> {
    file.metadata()?.modified()
}

/// The error for a source that was written to while it was read.
pub(super) fn changed(path: &Path) -> Error {
    Error::Conflict(format!("{} changed while it was being read: wait for its writer, and retry", path.display()))
}
