//! Recognises the files of a topic, which fit together only if all are of the same moment.

use std::io::ErrorKind::{InvalidFilename, NotADirectory, NotFound};
use std::path::{Path, PathBuf};

use crate::Result;
use crate::fs::Fs;

/// A directory is a topic once it has this file.
pub(super) const SETTINGS: &str = "topic.json";
/// In the log of an endpoint.
const SERVED: &str = "weft-served.json";
const LOCK: &str = "lock";
const FIRST_SEGMENT: &str = "00000000000000000000.log";

/// Whether a path is that of the settings, a partition or a partition's file, in a topic that exists.
pub(super) async fn is_in_topic(fs: &Fs, path: &Path, is_dir: bool) -> Result<bool> {
    let Some(topic) = possible_topic(path, is_dir) else { return Ok(false) };
    let first = topic.join("0");
    Ok(exists(fs, topic.join(SETTINGS)).await?
        && (exists(fs, first.join(LOCK)).await? || exists(fs, first.join(FIRST_SEGMENT)).await?))
}

async fn exists(fs: &Fs, path: PathBuf) -> Result<bool> {
    match fs.metadata(path).await {
        Ok(_) => Ok(true),
        Err(error) if matches!(error.kind(), NotFound | NotADirectory | InvalidFilename) => Ok(false),
        Err(error) => Err(error.cause),
    }
}

fn possible_topic(path: &Path, is_dir: bool) -> Option<&Path> {
    let name = path.file_name()?.to_str()?;
    if is_dir {
        return name.parse::<u16>().ok().and(path.parent());
    }
    if name == SETTINGS || name == SERVED {
        return path.parent();
    }

    let is_offset = |text: &str| text.len() == 20 && text.parse::<u64>().is_ok();
    let is_of_log = name == LOCK || name.split_once('.').is_some_and(|(stem, _)| is_offset(stem));
    possible_topic(path.parent().filter(|_| is_of_log)?, true)
}
