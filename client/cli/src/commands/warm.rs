//! `weft warm`: reads files through a mount, which stores them in its disk cache.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Mutex;

use rustix::fs::{Advice, fadvise};
use serde::Serialize;

use crate::args::WarmArgs;
use crate::failure::{Doing, Failure};
use crate::interrupt::FailureLog;
use crate::progress::Progress;
use crate::{human, output};

/// Files read at once.
const THREADS: usize = 8;

#[derive(Serialize)]
struct Warmed {
    files: u64,
    bytes: u64,
    cache_used_bytes: u64,
    cache_limit_bytes: u64,
}

pub(crate) async fn run(args: WarmArgs) -> Result<(), Failure> {
    tokio::task::spawn_blocking(move || warm(&args)).await.map_err(|error| Failure::new(error.to_string()))?
}

fn warm(args: &WarmArgs) -> Result<(), Failure> {
    args.paths.iter().try_for_each(|path| cache_usage(path).map(drop))?;

    let progress = Progress::new(args.json);
    let failures = FailureLog::default();
    let walk = |path| walkdir::WalkDir::new(path).same_file_system(true).max_open(16);
    let entries = Mutex::new(args.paths.iter().flat_map(walk));
    let next = || entries.lock().ok()?.next();

    let work = || {
        let mut buffer = vec![0; 1 << 20];
        while let Some(entry) = next() {
            let read = match entry {
                // A path that the user named is followed if it is a link.
                Ok(entry) if entry.file_type().is_file() || entry.depth() == 0 && entry.path().is_file() => {
                    read(entry.path(), &mut buffer, &progress).doing(format!("read {}", entry.path().display()))
                }
                Ok(_) => Ok(()),
                Err(error) => {
                    let what = format!("list {}", error.path().unwrap_or(Path::new("")).display());
                    // Only a walk that follows symlinks has errors of another kind.
                    Err(error.into_io_error().unwrap_or_else(|| io::ErrorKind::Other.into())).doing(what)
                }
            };
            read.unwrap_or_else(|failure| progress.suspend(|| failures.report(&failure)));
        }
    };
    std::thread::scope(|scope| (0..THREADS).for_each(|_| drop(scope.spawn(work))));

    let totals = progress.totals();
    let (used, limit) = cache_usage(&args.paths[0])?;
    drop(progress);

    let read = human::bytes(totals.bytes);
    let held = human::bytes(used);
    if args.json {
        let files = totals.files;
        let bytes = totals.bytes;
        output::json(&Warmed { files, bytes, cache_used_bytes: used, cache_limit_bytes: limit })?;
    } else {
        output::line(format!(
            "read {} files, {read}; the cache holds {held} of {}",
            totals.files,
            human::bytes(limit)
        ))?;
    }

    if totals.bytes > limit {
        let failure = Failure::new(format!("only {held} of the {read} are cached"));
        return Err(failure.hint("mount with a larger --cache-size, and check the free space of the cache disk"));
    }
    failures.outcome()
}

fn read(path: &Path, buffer: &mut [u8], progress: &Progress) -> io::Result<()> {
    let mut file = File::open(path)?;
    let bytes = file.metadata()?.len();
    progress.begin(&path.to_string_lossy(), bytes);

    // Pages that the kernel kept from a write would never reach the disk cache.
    fadvise(&file, 0, None, Advice::DontNeed)?;
    while let read @ 1.. = file.read(buffer)? {
        progress.advance(read as u64);
    }

    progress.count(|totals| (totals.files, totals.bytes) = (totals.files + 1, totals.bytes + bytes));
    Ok(())
}

/// The used bytes and the limit of the cache of the mount that contains `path`.
fn cache_usage(path: &Path) -> Result<(u64, u64), Failure> {
    path.metadata().doing(format!("warm {}", path.display()))?;
    let mut value = [0; 64];
    let len = rustix::fs::getxattr(path, weft_fuse::CACHE_XATTR, &mut value).unwrap_or(0);
    let usage = str::from_utf8(&value[..len]).ok().and_then(|text| text.split_once(' '));
    usage.and_then(|(used, limit)| Some((used.parse().ok()?, limit.parse().ok()?))).ok_or_else(|| {
        Failure::new(format!("{} is not in a Weft mount with a disk cache", path.display()))
            .hint("mount with --cache-dir DIR, and give a path below the mount point")
    })
}
