//! Mount points as other processes see them: preparing one for a mount, remounting, and unmounting durably.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use rustix::io::Errno;

use crate::flags::MountFlags;
use crate::fs::SYNC_XATTR;
use crate::mount::MountError;
use crate::{detach, mountinfo};

/// The file system type after `fuse.`.
pub(crate) const NAME: &str = "weft";

/// Why [`unmount`] failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum UnmountError {
    /// The path is not the root of a Weft mount.
    #[error("it is not a weft mount point; `findmnt -t fuse.weft` lists them")]
    NotMounted,
    /// The data is durable, and the mount stays.
    #[error("the mount is in use; `fuser -vm PATH` lists the processes that use it")]
    Busy,
    /// The mount stays.
    #[error(
        "its data could not be made durable ({0}), so it stays mounted; see the mount's log and `weft cluster status`"
    )]
    NotDurable(io::Error),
    /// The mount was removed.
    #[error("its process had died: the mount point is free again, but changes that were not synced may be lost")]
    Dead,
    /// Any other failure.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Makes all data of the mount at `path` durable, then unmounts it. The mount may belong to any process. Blocks.
///
/// # Errors
/// Each [`UnmountError`] says whether the mount stays.
pub fn unmount(path: &Path) -> Result<(), UnmountError> {
    let path = absolute(path)?;
    let synced = sync_for_unmount(&path);
    if matches!(synced, Err(UnmountError::Dead)) {
        detach::detach_lazily(&path)?;
    }
    synced?;

    match detach::unmount(&path, false) {
        Err(error) if error.raw_os_error() == Some(libc::EBUSY) => Err(UnmountError::Busy),
        result => Ok(result?),
    }
}

/// The first half of [`unmount`], for a caller that unmounts by itself: makes all data durable, and so all changes of
/// the next few seconds. Blocks.
///
/// # Errors
/// As [`unmount`], but the mount always stays.
pub fn sync_for_unmount(path: &Path) -> Result<(), UnmountError> {
    let path = absolute(path)?;
    if !is_weft(&path) {
        return Err(UnmountError::NotMounted);
    }

    sync(&path).map_err(|error| match Errno::from_io_error(&error) {
        Some(Errno::NOTCONN | Errno::CONNABORTED) => UnmountError::Dead,
        Some(Errno::ACCESS | Errno::PERM) => UnmountError::Io(error),
        _ => UnmountError::NotDurable(error),
    })
}

fn sync(path: &Path) -> io::Result<()> {
    match rustix::fs::getxattr(path, SYNC_XATTR, &mut [0u8; 0]) {
        Ok(_) => Ok(()),
        // A mount of Weft 0.1 or a bind mount of a subdirectory, which can only sync one volume.
        Err(Errno::NODATA | Errno::OPNOTSUPP) => File::open(path)?.sync_all(),
        Err(error) => Err(error.into()),
    }
}

/// Replaces the flags of the mount at `path`, which may belong to any process. It needs root. A mount that becomes
/// read-only has all its data durable on return. Blocks.
///
/// # Errors
/// `EBUSY` if it is to become read-only while a file is open for writing.
pub fn remount(path: &Path, flags: MountFlags) -> io::Result<()> {
    let path = absolute(path)?;
    if !is_weft(&path) {
        return Err(io::Error::other(UnmountError::NotMounted));
    }

    flags.set(&path)?;

    // The mount's process maintains atime, and the kernel does not tell it of a remount.
    match rustix::fs::getxattr(&path, flags.atime_policy().xattr(), &mut [0u8; 0]) {
        // The process of an earlier release keeps its policy.
        Ok(_) | Err(Errno::NODATA | Errno::OPNOTSUPP) => {}
        Err(error) => return Err(after_remount(error.into())),
    }

    if flags.read_only {
        sync(&path).map_err(after_remount)?;
    }
    Ok(())
}

fn after_remount(error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("the flags have changed, but the mount's process failed to follow: {error}"))
}

/// The absolute path of a directory that can be mounted on. Dead Weft mounts on it are removed.
pub(crate) fn prepare(path: &Path) -> Result<PathBuf, MountError> {
    let shown = || path.display().to_string();
    let explain = |source: io::Error| match source.raw_os_error() {
        Some(libc::ENOENT) => MountError::Missing { path: shown() },
        Some(libc::ENOTDIR) => MountError::NotDirectory { path: shown() },
        Some(libc::ENOTCONN | libc::ECONNABORTED) => MountError::Stale { path: shown() },
        _ => MountError::Io { what: "access", path: shown(), source },
    };
    let path = absolute(path).map_err(explain)?;
    while is_weft(&path) {
        // Unlike `stat`, this is never answered from the kernel's cache.
        if !matches!(rustix::fs::statfs(&path), Err(Errno::NOTCONN | Errno::CONNABORTED)) {
            return Err(MountError::AlreadyMounted { path: shown() });
        }
        tracing::warn!(path = %path.display(), "removing a mount whose process has died");
        detach::detach_lazily(&path).map_err(|_| MountError::Stale { path: shown() })?;
    }
    if !std::fs::metadata(&path).map_err(explain)?.is_dir() {
        return Err(MountError::NotDirectory { path: shown() });
    }
    Ok(path)
}

/// Resolves a path whose last component may be a dead mount.
fn absolute(path: &Path) -> io::Result<PathBuf> {
    // A trailing slash would make the C library look inside.
    let path: PathBuf = std::path::absolute(path)?.components().collect();
    match (path.canonicalize(), path.parent(), path.file_name()) {
        (Err(error), Some(parent), Some(name)) if error.raw_os_error() == Some(libc::ENOTCONN) => {
            Ok(parent.canonicalize()?.join(name))
        }
        (resolved, ..) => resolved,
    }
}

/// Whether an absolute path is in a Weft mount, or would be once it is made.
pub fn is_in_weft_mount(path: &Path) -> bool {
    let real = path.ancestors().find_map(|path| path.canonicalize().ok());
    real.is_some_and(|real| real.ancestors().find(|path| mountinfo::top(path).is_some()).is_some_and(is_weft))
}

/// Whether the topmost mount at an absolute path is Weft's.
fn is_weft(path: &Path) -> bool {
    mountinfo::top(path).is_some_and(|mount| mount.kind.strip_prefix("fuse.") == Some(NAME))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unusable_mount_point_gives_an_actionable_error() {
        let dir = tempfile::tempdir().unwrap();
        let message = prepare(&dir.path().join("missing")).unwrap_err().to_string();
        assert!(message.contains("mkdir -p"), "{message}");
        let file = dir.path().join("file");
        std::fs::write(&file, "").unwrap();
        assert!(matches!(prepare(&file), Err(MountError::NotDirectory { .. })));
        assert!(matches!(prepare(&file.join("below")), Err(MountError::NotDirectory { .. })));
        assert_eq!(prepare(dir.path()).unwrap(), dir.path().canonicalize().unwrap());
        assert!(matches!(unmount(dir.path()), Err(UnmountError::NotMounted)));
    }
}
