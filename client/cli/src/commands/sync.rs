//! `weft sync`.

use std::fs::File;
use std::path::PathBuf;

use crate::failure::{Doing, Failure};

/// Calls fsync on a directory of the mount, which makes the whole volume durable.
pub(crate) async fn run(path: PathBuf) -> Result<(), Failure> {
    let doing = format!("make {} durable", path.display());
    let synced = tokio::task::spawn_blocking(move || {
        // For a file, also sync its directory, which covers all other changes.
        let dir = if path.is_dir() { path.clone() } else { path.parent().unwrap_or(&path).to_path_buf() };
        let dir = if dir.as_os_str().is_empty() { PathBuf::from(".") } else { dir };
        File::open(&path)?.sync_all()?;
        File::open(dir)?.sync_all()
    });
    synced.await.map_err(|error| Failure::new(format!("{doing}: {error}")))?.doing(doing)
}
