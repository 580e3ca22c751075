//! `weft rm PATH..`.

use weft_client::{Cred, Dirent, Found, Ino, Kind, Name, Refusal, SlotRef, Volume, Whoami};

use crate::args::{ConnectArgs, RmArgs};
use crate::connect::{close, connect};
use crate::failure::{Doing, Failure};
use crate::interrupt::FailureLog;
use crate::path::ClusterPath;
use crate::system;

/// Directory entries per request.
const PAGE: u32 = 1024;

/// Removes each path, continuing after failures.
pub(crate) async fn run(to: &ConnectArgs, args: RmArgs) -> Result<(), Failure> {
    let client = connect(to).await?;
    let cred = system::cred();
    let failures = FailureLog::default();
    for path in &args.paths {
        let removed = async {
            if path.name().is_none() || path.ends_in_dot() {
                return Err(Failure::new(format!(
                    "remove {path}: the path must end in a name, not in `.`, `..` or the root"
                )));
            }
            let at = client.resolve_parent(&cred, path.as_bytes()).await;
            let found = match at {
                Ok(at) => at.volume.lookup(&cred, at.parent, at.name.clone()).await.map(|found| (at, found)),
                Err(error) => Err(error),
            };
            let (at, found) = match found {
                Err(error) if args.force && error.refusal() == Some(&Refusal::NoEntry) => return Ok(()),
                found => found.doing(format!("remove {path}"))?,
            };
            remove(&at.volume, &cred, at.parent, at.name, found, path, &args, &failures).await
        };
        if let Err(failure) = removed.await {
            failures.report(&failure);
        }
    }
    close(&client).await?;
    failures.outcome()
}

#[allow(clippy::too_many_arguments)]
async fn remove(
    volume: &Volume,
    cred: &Cred,
    parent: Ino,
    name: Name,
    found: Found,
    path: &ClusterPath,
    args: &RmArgs,
    failures: &FailureLog,
) -> Result<(), Failure> {
    let doing = || format!("remove {path}");
    let attr = match found {
        Found::Junction(slot) => return remove_junction(volume, parent, name, slot, &doing()).await,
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
    empty(volume, cred, attr.ino, path, failures).await?;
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

/// Removes a directory's contents, depth first. Iterative, because a deep tree could overflow the stack.
async fn empty(
    volume: &Volume,
    cred: &Cred,
    dir: Ino,
    path: &ClusterPath,
    failures: &FailureLog,
) -> Result<(), Failure> {
    struct Level {
        dir: Ino,
        path: ClusterPath,
        /// Its name in the parent directory.
        name: Option<Name>,
        after: Option<Name>,
        subs: Vec<(Ino, Name)>,
        end: bool,
        /// Whether an entry in it could not be removed.
        kept: bool,
    }
    let level = |dir, path, name| Level { dir, path, name, after: None, subs: Vec::new(), end: false, kept: false };
    let mut levels = vec![level(dir, path.clone(), None)];
    while let Some(at) = levels.last_mut() {
        if let Some((ino, name)) = at.subs.pop() {
            let path = at.path.join(name.as_bytes());
            levels.push(level(ino, path, Some(name)));
            continue;
        }
        if at.end {
            let (done, kept) = (levels.pop(), levels.last_mut());
            if let (Some(done), Some(above)) = (done, kept) {
                let name = done.name.clone().unwrap_or_else(|| unreachable!("only the first level has no name"));
                let removed = match done.kept {
                    true => Err(Failure::reported()),
                    false => ignore_missing(volume.rmdir(cred, above.dir, name).await.map(drop))
                        .doing(format!("remove {}", done.path)),
                };
                if let Err(failure) = removed {
                    failures.report(&failure);
                    above.kept = true;
                }
                continue;
            }
            return Ok(());
        }
        let page = volume.readdir(cred, at.dir, at.after.take(), PAGE, false).await;
        let page = page.doing(format!("list {}", at.path))?;
        at.end = page.end || page.entries.is_empty();
        at.after = page.entries.last().map(|entry| entry.name.clone());
        for entry in page.entries {
            let doing = || format!("remove {}", at.path.join(entry.name.as_bytes()));
            let removed = match entry.dirent {
                Dirent::Inode { ino, kind: Kind::Directory } => {
                    at.subs.push((ino, entry.name));
                    continue;
                }
                Dirent::Inode { .. } => {
                    ignore_missing(volume.unlink(cred, at.dir, entry.name.clone()).await.map(drop)).doing(doing())
                }
                Dirent::Junction(_) => Err(Failure::new(format!("{}: it is a junction to a volume", doing()))),
            };
            if let Err(failure) = removed {
                failures.report(&failure);
                at.kept = true;
            }
        }
    }
    Ok(())
}

/// Treats an entry that another client removed first as success.
fn ignore_missing(removed: weft_client::Result<()>) -> weft_client::Result<()> {
    match removed {
        Err(error) if error.refusal() == Some(&Refusal::NoEntry) => Ok(()),
        removed => removed,
    }
}
