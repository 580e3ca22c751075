//! Checks that a copy within the cluster does not destroy or contain its own source.

use std::path::Path;

use rustix::io::Errno;
use weft_client::fs::{self, Fs};
use weft_client::{Refusal, Resolved};

use crate::error::{Error, Result};

/// Fails if the symlink `link` leads to the file at `to`: replacing that file with the link would destroy it.
pub async fn check_link_target(fs: &Fs, link: &Path, to: &Path) -> Result<()> {
    let Some(existing) = definite(fs.locate_symlink(to).await)? else { return Ok(()) };
    match definite(fs.locate(link).await)? {
        Some(linked) if is_same(&linked, &existing) => Err(invalid(link, format!("it and {to:?} are the same file"))),
        _ => Ok(()),
    }
}

/// Fails if `to`, which need not exist, is `from` or lies below it.
pub(super) async fn check_outside(fs: &Fs, from: &Path, to: &Path) -> Result<()> {
    let source = fs.locate(from).await?;

    let mut path = to.to_path_buf();
    let mut current = definite(fs.locate(&path).await)?;
    if current.is_none() && path.pop() {
        current = definite(fs.locate(&path).await)?;
    }

    while let Some(resolved) = current {
        if is_same(&resolved, &source) {
            return Err(invalid(from, format!("the target is the source, or inside it: {to:?}")));
        }
        path.push("..");
        current = definite(fs.locate(&path).await)?.filter(|parent| !is_same(parent, &resolved));
    }
    Ok(())
}

/// `None` if the cluster says that the path leads nowhere. Without a definite reply a check must fail.
fn definite(resolved: fs::Result<Resolved>) -> Result<Option<Resolved>> {
    const LEADS_NOWHERE: [Errno; 5] = [Errno::NOENT, Errno::NOTDIR, Errno::LOOP, Errno::ACCESS, Errno::NAMETOOLONG];
    match resolved {
        Err(error) if LEADS_NOWHERE.contains(&Errno::from_raw_os_error(error.errno())) => Ok(None),
        resolved => Ok(Some(resolved?)),
    }
}

fn is_same(one: &Resolved, other: &Resolved) -> bool {
    one.volume.is_same(&other.volume) && one.found.ino == other.found.ino
}

fn invalid(path: &Path, why: String) -> Error {
    fs::Error::new(path, Refusal::Invalid { why }).into()
}
