//! Unmounting, with the system call if permitted and with `fusermount3` otherwise.

use std::io;
use std::path::Path;
use std::process::Command;

use rustix::io::Errno;
use rustix::mount::UnmountFlags;

/// The result of [`detach`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Detach {
    /// Fully unmounted.
    Gone,
    /// Detached from the file tree, but files are still open.
    InUse,
}

/// Unmounts, lazily if files are open. Succeeds if nothing is mounted at `path`.
pub(crate) fn detach(path: &Path) -> io::Result<Detach> {
    match unmount(path, false) {
        Ok(()) => Ok(Detach::Gone),
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => Ok(Detach::Gone),
        Err(error) if error.raw_os_error() == Some(libc::EBUSY) => {
            detach_lazily(path)?;
            Ok(Detach::InUse)
        }
        Err(error) => Err(error),
    }
}

/// Detaches the mount from the file tree even if it is in use.
pub(crate) fn detach_lazily(path: &Path) -> io::Result<()> {
    unmount(path, true)
}

/// Unmounts; unless `lazy`, fails with `EBUSY` while the mount is in use.
pub(crate) fn unmount(path: &Path, lazy: bool) -> io::Result<()> {
    let mut flags = UnmountFlags::NOFOLLOW;
    flags.set(UnmountFlags::DETACH, lazy);

    match rustix::mount::unmount(path, flags) {
        Err(Errno::PERM) => by_helper(path, lazy),
        result => result.map_err(io::Error::from),
    }
}

/// Unmounts through the setuid helper, for unprivileged users.
fn by_helper(path: &Path, lazy: bool) -> io::Result<()> {
    let mut command = Command::new("fusermount3");
    command.arg("-u");
    if lazy {
        command.arg("-z");
    }
    let output = command.arg("--").arg(path).output()?;
    if output.status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&output.stderr).trim().to_string();
    if said.contains("busy") {
        return Err(io::Error::from_raw_os_error(libc::EBUSY));
    }
    if said.contains("not found") || said.contains("not mounted") {
        return Err(io::Error::from_raw_os_error(libc::EINVAL));
    }
    Err(io::Error::other(said))
}
