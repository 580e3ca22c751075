//! The steps of writing a tree on this machine. Transfers, copies of releases and extracts of backups share them.
//!
//! No step follows a symlink in the last component of its path, so a tree that is written from the top down changes
//! nothing outside itself. A path that ends in a slash does follow one.

#![allow(clippy::disallowed_methods, reason = "the simulator copies no local trees")]

use std::fs::{DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_OMIT};

use crate::{SetAttr, SetTime};

/// Creates a directory, or accepts one that exists. Returns whether it is new.
pub fn create_directory(path: &Path) -> io::Result<bool> {
    create_directory_like(path, 0o777)
}

/// As [`create_directory`], for the copy of a directory with `mode`. A new one is no more open to other users than
/// that, and its owner can fill it. The umask applies.
pub fn create_directory_like(path: &Path, mode: u16) -> io::Result<bool> {
    let Err(error) = DirBuilder::new().mode(u32::from((mode & 0o777) | 0o700)).create(path) else { return Ok(true) };

    match path.symlink_metadata() {
        Ok(found) if found.is_dir() => Ok(false),
        Ok(found) if found.is_symlink() => {
            let why = "it is a symlink here and a directory in the source: remove the link, and retry";
            Err(io::Error::new(io::ErrorKind::AlreadyExists, why))
        }
        _ => Err(error),
    }
}

/// Creates a file that must be new. The umask applies to `mode`.
pub fn create_file(path: &Path, mode: u32) -> io::Result<File> {
    File::options().write(true).create_new(true).mode(mode).open(path)
}

/// Sets the explicit times and the mode among `attributes`. A symlink has times, but must be given no mode.
pub fn set_attributes(path: &Path, attributes: &SetAttr) -> io::Result<()> {
    if attributes.atime.is_some() || attributes.mtime.is_some() {
        let times =
            Timestamps { last_access: timespec(attributes.atime), last_modification: timespec(attributes.mtime) };
        rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?;
    }

    let Some(mode) = attributes.mode else { return Ok(()) };

    // The copy belongs to the caller, so it gets no set-id bit of the source. A directory keeps its parent's.
    let present = path.metadata()?;
    let inherited = if present.is_dir() { present.permissions().mode() & 0o2000 } else { 0 };
    std::fs::set_permissions(path, Permissions::from_mode(u32::from(mode & 0o1777) | inherited))
}

fn timespec(time: Option<SetTime>) -> Timespec {
    match time {
        Some(SetTime::To(time)) => Timespec { tv_sec: time.secs, tv_nsec: time.nanos.into() },
        Some(SetTime::Now) | None => Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, symlink};

    use super::*;
    use crate::Timestamp;

    #[test]
    fn a_symlink_is_followed_only_after_a_slash() {
        let dir = tempfile::tempdir().unwrap();
        let real = dir.path().join("real");
        let link = dir.path().join("link");
        assert!(create_directory(&real).unwrap());
        assert!(!create_directory(&real).unwrap());

        symlink(&real, &link).unwrap();
        assert!(create_directory(&link).unwrap_err().to_string().contains("remove the link"));
        assert!(!create_directory(&link.join("")).unwrap());

        symlink(real.join("file"), dir.path().join("dangling")).unwrap();
        assert_eq!(create_file(&dir.path().join("dangling"), 0o600).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
    }

    #[test]
    fn a_copy_keeps_a_time_before_1970_and_loses_its_set_id_bits() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let accessed = create_file(&path, 0o600).unwrap().metadata().unwrap().atime();

        let mtime = Some(SetTime::To(Timestamp { secs: -86_400, nanos: 0 }));
        set_attributes(&path, &SetAttr { mode: Some(0o6750), mtime, ..SetAttr::default() }).unwrap();

        let found = path.metadata().unwrap();
        assert_eq!((found.mode() & 0o7777, found.mtime(), found.atime()), (0o750, -86_400, accessed));

        std::fs::set_permissions(dir.path(), Permissions::from_mode(0o2770)).unwrap();
        set_attributes(dir.path(), &SetAttr { mode: Some(0o750), ..SetAttr::default() }).unwrap();
        assert_eq!(dir.path().metadata().unwrap().mode() & 0o7777, 0o2750);
    }
}
