//! `weft du PATH..`.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use futures::StreamExt;
use serde::Serialize;
use weft_client::fs::{Fs, WalkOptions};
use weft_client::{Attr, Kind};

use crate::args::{ConnectArgs, DuArgs};
use crate::connect::{close, connect_fs};
use crate::failure::{Doing, Failure};
use crate::interrupt::FailureLog;
use crate::path::escape_path;
use crate::table::{Align, Table};
use crate::{human, output};

/// The totals of a directory and everything below it.
#[derive(Clone, Debug, Default, Serialize)]
struct Usage {
    path: String,
    /// Bytes stored, without holes.
    allocated: u64,
    /// The sum of the file sizes.
    size: u64,
    files: u64,
    directories: u64,
}

impl Usage {
    fn add(&mut self, attr: &Attr) {
        if attr.kind == Kind::Directory {
            self.directories += 1;
        } else {
            self.files += 1;
            self.allocated = self.allocated.saturating_add(attr.allocated);
            self.size = self.size.saturating_add(attr.size);
        }
    }
}

/// Prints the usage of each path, after that of its subdirectories.
pub(crate) async fn run(to: &ConnectArgs, args: DuArgs) -> Result<(), Failure> {
    let fs = connect_fs(to).await?;

    let failures = FailureLog::default();
    let mut rows = Vec::new();
    for path in &args.paths {
        if let Err(failure) = measure(&fs, path.as_ref(), &args, &failures, &mut rows).await {
            failures.report(&failure);
        }
    }

    if args.json {
        output::json(&rows)?;
    } else if !rows.is_empty() {
        use Align::{Left, Right};
        let mut table = Table::new([("ALLOCATED", Right), ("SIZE", Right), ("FILES", Right), ("PATH", Left)]);
        for row in rows {
            table.row([human::bytes(row.allocated), human::bytes(row.size), row.files.to_string(), row.path]);
        }
        output::bytes(table.render().as_bytes())?;
    }

    close(fs.client()).await?;
    failures.outcome()
}

async fn measure(
    fs: &Fs,
    top: &Path,
    args: &DuArgs,
    failures: &FailureLog,
    rows: &mut Vec<Usage>,
) -> Result<(), Failure> {
    let level = |path: &Path| (path.to_path_buf(), Usage { path: escape_path(path), ..Usage::default() });
    let max_depth = if args.summarize { 0 } else { args.max_depth };

    // The directories that are shown and contain the current entry, outermost first.
    let mut open: Vec<(PathBuf, Usage)> = vec![level(top)];
    let attr = fs.metadata(top).await.doing("measure")?;

    if attr.kind == Kind::Directory {
        let mut linked = HashSet::new();
        let mut entries = fs.walk_with(top, WalkOptions::default().same_volume(args.one_volume));
        while let Some(entry) = entries.next().await {
            let found = match entry {
                Ok(entry) if entry.is_junction() && args.one_volume => continue,
                Ok(entry) => entry.metadata().await.map(|attr| (entry, attr)),
                Err(error) => Err(error),
            };
            let Ok((entry, attr)) = found.doing("measure").inspect_err(|failure| failures.report(failure)) else {
                continue;
            };

            while let Some((_, done)) = open.pop_if(|(dir, _)| !entry.path().starts_with(dir)) {
                rows.push(done);
            }
            if attr.kind == Kind::Directory || attr.nlink < 2 || linked.insert((attr.volume, attr.ino)) {
                open.iter_mut().for_each(|(_, usage)| usage.add(&attr));
            }
            if attr.kind == Kind::Directory && open.len() <= max_depth {
                open.push(level(entry.path()));
            }
        }
    } else {
        open[0].1.add(&attr);
    }

    rows.extend(open.into_iter().rev().map(|(_, usage)| usage));
    Ok(())
}
