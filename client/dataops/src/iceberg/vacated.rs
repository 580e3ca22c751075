//! The places that tables have moved away from. A job that has loaded a table before would make its directory again, out of
//! reach of the table's shares and policies. So for a day a hidden file beside the place tells S3 to refuse that.

use weft_client::fs::Fs;
use weft_client::{Attr, Expect, Kind};

use crate::dir::Dir;
use crate::error::{Result, visible};
use crate::governance::now_s;
use crate::path::{join, split};

const PREFIX: &str = ".weft-moved-";
const LIFETIME_S: i64 = 24 * 3600;
/// With the prefix, it still is a file name.
const MAX_NAME_BYTES: usize = 234;

/// The path of the mark that keeps engines from making the directory `path`, if there is one.
pub async fn vacancy_mark(fs: &Fs, path: &str) -> Result<Option<String>> {
    if !fs.client().is_authenticated() {
        return Ok(None);
    }

    let (parent, name) = split(path);
    let Some(dir) = visible(fs.metadata(join(parent, "")).await.map_err(Into::into))? else { return Ok(None) };
    let path = join(parent, mark_of(&dir, name));
    let mark = visible(fs.symlink_metadata(&path).await.map_err(Into::into))?;
    Ok(mark.filter(holds).map(|_| path))
}

/// Precedes the move of a subdirectory. It also removes the marks that have expired.
pub(super) async fn mark(parent: &Dir, name: &str) -> Result<()> {
    let files = visible(parent.entries_of_kind(Kind::File).await)?.unwrap_or_default();
    for (expired, attr) in
        files.iter().filter(|(file, attr)| file.starts_with(PREFIX) && attr.size == 0 && !holds(attr))
    {
        visible(parent.remove_revision(expired, attr).await)?;
    }
    parent.put(&mark_of(&parent.attr, name), Default::default(), None, Expect::Any).await.map(drop)
}

fn holds(mark: &Attr) -> bool {
    mark.mtime.secs > now_s() - LIFETIME_S
}

/// A copy in another directory is no mark. Clones, mirrors and backups keep the time of birth.
fn mark_of(dir: &Attr, name: &str) -> String {
    let birth = dir.btime.secs as u32 ^ dir.btime.nanos;
    format!("{PREFIX}{birth:08x}-{}", &name[..name.floor_char_boundary(MAX_NAME_BYTES)])
}
