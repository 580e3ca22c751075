//! `weft rm PATH..`.

use std::path::PathBuf;

use futures::StreamExt;
use weft_client::fs::{Fs, WalkOptions};
use weft_client::{Cred, Found, Ino, Kind, Name, Refusal, ResolvedParent, SlotRef, Volume, Whoami};

use crate::args::{ConnectArgs, RmArgs};
use crate::connect::{close, connect_fs};
use crate::failure::{Doing, Failure};
use crate::interrupt::FailureLog;
use crate::path::{ClusterPath, escape_path};

/// Removes each path, continuing after failures.
pub(crate) async fn run(to: &ConnectArgs, args: RmArgs) -> Result<(), Failure> {
    let fs = connect_fs(to).await?;
    let client = fs.client();
    let cred = fs.cred();

    let failures = FailureLog::default();
    for path in &args.paths {
        let removed = async {
            if !path.ends_in_name() {
                return Err(Failure::new(format!(
                    "remove {path}: the path must end in a name, not in `.`, `..` or the root"
                )));
            }

            let at = client.resolve_parent(cred, path.as_bytes()).await;
            let found = match at {
                Ok(at) if at.volume.is_snapshot_dir() => {
                    return Err(Failure::new(format!("remove {path}: snapshots are read-only"))
                        .hint("`weft snapshot delete VOLUME@NAME` deletes one"));
                }
                Ok(at) => at.volume.lookup(cred, at.parent, at.name.clone()).await.map(|found| (at, found)),
                Err(error) => Err(error),
            };
            let (at, found) = match found {
                Err(error) if args.force && error.refusal() == Some(&Refusal::NoEntry) => return Ok(()),
                found => found.doing(format!("remove {path}"))?,
            };

            remove(&fs, at, found, path, &args, &failures).await
        };
        if let Err(failure) = removed.await {
            failures.report(&failure);
        }
    }

    close(client).await?;
    failures.outcome()
}

async fn remove(
    fs: &Fs,
    ResolvedParent { volume, parent, name }: ResolvedParent,
    found: Found,
    path: &ClusterPath,
    args: &RmArgs,
    failures: &FailureLog,
) -> Result<(), Failure> {
    let cred = fs.cred();
    let doing = || format!("remove {path}");
    let attr = match found {
        Found::Junction(slot) => return remove_junction(&volume, parent, name, slot, &doing()).await,
        Found::Inode(attr) => attr,
    };

    if attr.kind != Kind::Directory {
        if path.must_be_directory() {
            return Err(Failure::new(format!("{}: it is not a directory", doing())));
        }
        return ignore_missing(volume.unlink(cred, parent, name).await.map(drop)).doing(doing());
    }

    if !args.recursive {
        return Err(Failure::new(format!("{}: it is a directory", doing())).hint("-r removes it recursively"));
    }

    if !empty(fs, path, failures).await {
        return Err(Failure::reported());
    }
    ignore_missing(volume.rmdir(cred, parent, name).await.map(drop)).doing(doing())
}

/// Removes a junction, but only if its volume has been deleted.
async fn remove_junction(volume: &Volume, parent: Ino, name: Name, slot: SlotRef, doing: &str) -> Result<(), Failure> {
    match volume.follow_junction(slot).await {
        Ok(there) => {
            let there = &there.info().name;
            return Err(Failure::new(format!("{doing}: it is a junction to a volume"))
                .hint(format!("`weft volume delete {there}` deletes the volume and all its files")));
        }
        Err(error) if matches!(error.refusal(), Some(Refusal::NoSlot { .. })) => {}
        Err(error) => return Err(error).doing(doing),
    }
    // A tenant's user cannot tell another tenant's volume from a deleted one.
    if let Whoami::User(user) = volume.client().whoami().await.doing(doing)?
        && user.tenant.0 != 0
    {
        return Err(Failure::new(format!("{doing}: it is a junction to a deleted volume or to another tenant's"))
            .hint("ask a cluster administrator to check and remove it"));
    }
    volume.remove_junction(&Cred::root(), parent, name).await.doing(doing)
}

/// Removes a directory's contents, and reports each entry that cannot be removed. Returns whether it is empty now.
async fn empty(fs: &Fs, path: &ClusterPath, failures: &FailureLog) -> bool {
    let mut entries = fs.walk_with(path, WalkOptions::default().contents_first(true).same_volume(true).no_follow(true));
    // The last entry that had to stay. Its ancestors are not empty, which needs no further report.
    let mut kept: Option<PathBuf> = None;
    let mut met_release = false;

    while let Some(entry) = entries.next().await {
        let (at, removed) = match entry {
            Err(error) => (error.path.clone(), Err(error).doing("list")),
            Ok(entry) if kept.as_ref().is_some_and(|kept| kept.starts_with(entry.path())) => continue,
            Ok(entry) if entry.is_junction() => {
                let why = format!("remove {}: it is a junction to a volume", escape_path(entry.path()));
                (entry.path().to_path_buf(), Err(Failure::new(why)))
            }
            Ok(entry) => {
                let removed = entry.remove().await;
                // Every file of a release would give the same error.
                let sealed = removed.as_ref().is_err_and(|error| error.cause.refusal() == Some(&Refusal::Sealed));
                let repeated = sealed && std::mem::replace(&mut met_release, true);
                (entry.path().to_path_buf(), if repeated { Err(Failure::reported()) } else { removed.doing("remove") })
            }
        };

        if let Err(failure) = removed {
            failures.report(&failure);
            kept = Some(at);
        }
    }
    kept.is_none()
}

/// Treats an entry that another client removed first as success.
fn ignore_missing(removed: weft_client::Result<()>) -> weft_client::Result<()> {
    match removed {
        Err(error) if error.refusal() == Some(&Refusal::NoEntry) => Ok(()),
        removed => removed,
    }
}
