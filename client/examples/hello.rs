//! Writes a file to a cluster and reads it back:
//!
//! ```text
//! weft dev &
//! cargo run -p weft-client --example hello
//! ```

use std::io::Write;

use bytes::Bytes;
use weft_client::fs::{self, Fs};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let fs = Fs::connect().await?;
    let content = hello(&fs).await?;
    fs.client().close().await?;
    writeln!(std::io::stdout(), "{}", String::from_utf8_lossy(&content))?;
    Ok(())
}

/// `write` is atomic: a reader sees the old file or the new one, never a part.
pub async fn hello(fs: &Fs) -> fs::Result<Bytes> {
    fs.create_dir_all("/examples").await?;
    fs.write("/examples/hello.txt", "hello, world").await?;
    fs.read("/examples/hello.txt").await
}
