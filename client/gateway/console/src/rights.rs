//! Predicts refusals, so that a page offers only the changes that its user can make.

use std::path::Path;

use rustix::io::Errno;
use weft_client::fs::Fs;
use weft_client::governance::WriteRights;

use crate::error::Result;

/// The user's rights in a directory or, if that is missing, in the nearest one above it.
pub(crate) async fn at(fs: &Fs, path: &Path) -> Result<WriteRights> {
    for dir in path.ancestors() {
        match fs.locate(dir).await {
            Ok(dir) => return Ok(dir.volume.write_rights(fs.cred(), dir.found.ino).await?),
            Err(error) => match Errno::from_raw_os_error(error.errno()) {
                Errno::NOENT => {}
                Errno::ACCESS | Errno::NOTDIR | Errno::LOOP => break,
                _ => return Err(error.into()),
            },
        }
    }
    Ok(WriteRights::default())
}

pub(crate) async fn may_write(fs: &Fs, path: String) -> Result<bool> {
    Ok(Box::pin(at(fs, Path::new(&path))).await?.may_write())
}
