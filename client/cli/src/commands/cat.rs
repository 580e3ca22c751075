//! `weft cat PATH..`.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::AsyncWrite;

use crate::args::{CatArgs, ConnectArgs};
use crate::connect::{close, connect_fs};
use crate::failure::{Doing, Failure};
use crate::output;

/// Bytes for each read.
const BUFFER_BYTES: usize = 1 << 20;

/// Concatenates the files to standard output.
pub(crate) async fn run(to: &ConnectArgs, args: CatArgs) -> Result<(), Failure> {
    let fs = connect_fs(to).await?;
    for path in &args.paths {
        let mut file = fs.open(path).await.doing("read")?;
        let mut offset = 0;
        loop {
            let piece = file.read_at(offset, BUFFER_BYTES).await.doing("read")?;
            if piece.is_empty() {
                break;
            }

            output::bytes(&piece)?;
            offset += piece.len() as u64;
        }
    }

    close(fs.client()).await
}

/// Standard output with blocking writes: the process has nothing else to do while its reader is slow.
pub(crate) struct Stdout;

impl AsyncWrite for Stdout {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        Poll::Ready(match output::bytes(data) {
            Ok(()) => Ok(data.len()),
            Err(failure) => Err(io::Error::other(failure.what().unwrap_or_default().to_string())),
        })
    }
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
