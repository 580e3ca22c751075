//! The generic flags of a mount, which a remount can change.

use std::io;
use std::path::Path;

use rustix::mount::{MountFlags as KernelFlags, mount_remount};

use crate::fs::AtimePolicy;
use crate::mount::{MountOptions, MountSource};

/// The flags for [`crate::remount`]. All are off by default, and `nosuid` and `nodev` always apply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MountFlags {
    /// As [`MountOptions::read_only`].
    pub read_only: bool,
    /// As [`MountOptions::no_atime`].
    pub no_atime: bool,
    /// As [`MountSource::no_dir_atime`].
    pub no_dir_atime: bool,
    /// As [`MountSource::no_exec`].
    pub no_exec: bool,
    /// As [`MountSource::no_symfollow`].
    pub no_symfollow: bool,
    /// As [`MountSource::sync`].
    pub sync: bool,
}

impl MountFlags {
    pub(crate) fn of(options: &MountOptions, source: &MountSource) -> MountFlags {
        let MountOptions { read_only, no_atime, .. } = *options;
        let MountSource { no_dir_atime, no_exec, no_symfollow, sync, .. } = *source;
        MountFlags { read_only, no_atime, no_dir_atime, no_exec, no_symfollow, sync }
    }

    pub(crate) fn atime_policy(self) -> AtimePolicy {
        if self.no_atime {
            AtimePolicy::Never
        } else if self.read_only {
            AtimePolicy::Warming
        } else if self.no_dir_atime {
            AtimePolicy::Files
        } else {
            AtimePolicy::All
        }
    }

    /// Replaces the flags of the mount point and of its file system.
    pub(crate) fn set(self, path: &Path) -> io::Result<()> {
        Ok(mount_remount(path, self.for_kernel(), "")?)
    }

    /// Replaces only the flags of the mount point.
    pub(crate) fn set_on_mount_point(self, path: &Path) -> io::Result<()> {
        Ok(mount_remount(path, self.for_kernel() | KernelFlags::BIND, "")?)
    }

    fn for_kernel(self) -> KernelFlags {
        let mut flags = KernelFlags::NOSUID | KernelFlags::NODEV;
        flags.set(KernelFlags::RDONLY, self.read_only);
        flags.set(KernelFlags::NOATIME, self.no_atime);
        // A remount that names no atime flag keeps the old ones.
        flags.set(KernelFlags::RELATIME, !self.no_atime);
        flags.set(KernelFlags::NODIRATIME, self.no_dir_atime);
        flags.set(KernelFlags::NOEXEC, self.no_exec);
        flags.set(KernelFlags::NOSYMFOLLOW, self.no_symfollow);
        flags.set(KernelFlags::SYNCHRONOUS, self.sync);
        flags
    }
}
