//! An unlinked temporary file for a body that arrives slowly while memory is scarce.

use std::io;

use bytes::Bytes;
use ring::rand::{SecureRandom, SystemRandom};
use tokio::fs::{File, OpenOptions, remove_file};
use tokio::io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt};

use crate::error::{Cause, Error, Result};
use crate::memory::FREE_BYTES;

pub(crate) struct Spool {
    file: File,
    pub(crate) len: usize,
}

impl Spool {
    pub(crate) async fn create() -> Result<Spool> {
        let mut id = [0_u8; 16];
        SystemRandom::new().fill(&mut id).map_err(|_| failed(io::Error::other("no random numbers")))?;
        let path = std::env::temp_dir().join(format!("weft-body-{:x}", u128::from_le_bytes(id)));

        let mut options = OpenOptions::new();
        options.read(true).write(true).create_new(true).mode(0o600);
        let mut file = options.open(&path).await.map_err(failed)?;
        remove_file(&path).await.map_err(failed)?;

        file.set_max_buf_size(FREE_BYTES);
        Ok(Spool { file, len: 0 })
    }

    pub(crate) async fn append(&mut self, bytes: Bytes) -> Result<()> {
        self.len += bytes.len();
        self.file.write_all(&bytes).await.map_err(failed)?;
        self.file.flush().await.map_err(failed)
    }

    pub(crate) async fn into_bytes(mut self) -> Result<Bytes> {
        let mut bytes = vec![0_u8; self.len];
        self.file.rewind().await.map_err(failed)?;
        self.file.read_exact(&mut bytes).await.map_err(failed)?;
        Ok(bytes.into())
    }
}

fn failed(error: io::Error) -> Error {
    tracing::warn!(%error, "cannot keep a slow request in a temporary file; check TMPDIR");
    Cause::Unavailable
        .with(format!("the gateway is short of memory and cannot use a temporary file; try again: {error}"))
}
