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
    Err(helper_errno(&said).map_or_else(|| io::Error::other(said), io::Error::from_raw_os_error))
}

/// The errno that the system call would have returned. `fusermount3`, and `umount` if it runs that, report only text.
/// The text includes the path, which may have the same words.
fn helper_errno(said: &str) -> Option<i32> {
    let ends_with = |end: &str| said.lines().any(|line| line.trim_end_matches('.').ends_with(end));
    let has_no_entry = said.contains(": entry for ") && said.contains(" not found in ");

    if ends_with(" busy") {
        Some(libc::EBUSY)
    } else if ends_with(" not mounted") || has_no_entry {
        Some(libc::EINVAL)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_path_does_not_decide_the_helpers_errno() {
        for (said, errno) in [
            ("fusermount3: failed to unmount /mnt/a: Device or resource busy", Some(libc::EBUSY)),
            ("umount: /mnt/a: target is busy.", Some(libc::EBUSY)),
            ("fusermount3: /mnt/a not mounted", Some(libc::EINVAL)),
            ("fusermount3: entry for /mnt/busybox not found in /etc/mtab", Some(libc::EINVAL)),
            ("fusermount3: failed to unmount /mnt/not found: Operation not permitted", None),
        ] {
            assert_eq!(helper_errno(said), errno, "{said}");
        }
    }
}
