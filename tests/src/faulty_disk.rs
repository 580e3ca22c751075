//! A disk that can be made to fail: ext4 on a loop device.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use crate::{lazily_unmount, run};

/// `EXT4_IOC_SHUTDOWN`: fails all further operations, here without flushing.
const SHUTDOWN: libc::c_ulong = 0x8004_587d;
const WITHOUT_LOG: u32 = 2;

/// An ext4 image, mounted until it is dropped.
pub struct FaultyDisk {
    image: PathBuf,
    at: PathBuf,
}

impl FaultyDisk {
    /// Moves the contents of directory `at` to a new disk of `mib` MiB, and mounts that in its place.
    ///
    /// # Panics
    /// A step fails; it needs root and loop devices.
    pub fn under(at: &Path, mib: u64) -> FaultyDisk {
        let disk = FaultyDisk { image: at.with_extension("disk"), at: at.to_path_buf() };
        let aside = at.with_extension("aside");
        File::create(&disk.image).and_then(|image| image.set_len(mib << 20)).expect("create an image");
        run("mkfs.ext4", &["-q", "-F", text(&disk.image)]);
        std::fs::rename(at, &aside).expect("move the directory aside");
        std::fs::create_dir(at).expect("recreate the directory");
        disk.mount();
        run("cp", &["-a", text(&aside.join(".")), text(at)]);
        // The node's files were durable, so their copies must be too before the disk fails.
        run("sync", &["-f", text(at)]);
        std::fs::remove_dir_all(&aside).expect("remove the original");
        disk
    }

    fn mount(&self) {
        run("mount", &["-o", "loop,errors=remount-ro", text(&self.image), text(&self.at)]);
    }

    /// Triggers a file system error, which remounts it read-only.
    ///
    /// # Panics
    /// It is not mounted.
    pub fn turn_read_only(&self) {
        let mounts = std::fs::read_to_string("/proc/self/mounts").expect("read the mounts");
        let here = mounts.lines().map(|line| line.split(' ').collect::<Vec<_>>());
        let device = here
            .filter(|words| words.get(1) == Some(&text(&self.at)))
            .find_map(|words| words.first().and_then(|device| device.strip_prefix("/dev/")).map(str::to_string));
        let device = device.expect("it is mounted");
        std::fs::write(format!("/sys/fs/ext4/{device}/trigger_fs_error"), "a test").expect("trigger the error");
    }

    /// Fails all further operations, as if the disk had been unplugged.
    ///
    /// # Panics
    /// It is not mounted.
    pub fn pull_out(&self) {
        let directory = File::open(&self.at).expect("open the directory");
        // SAFETY: the kernel reads four bytes at the pointer, which outlives the call.
        let failed = unsafe { libc::ioctl(directory.as_raw_fd(), SHUTDOWN, std::ptr::from_ref(&WITHOUT_LOG)) };
        assert_eq!(failed, 0, "shut the file system down: {}", std::io::Error::last_os_error());
    }

    /// Runs `e2fsck` and remounts the disk with its durable contents. No file on it may be open.
    ///
    /// # Panics
    /// It cannot be repaired.
    pub fn repair(&self) {
        run("umount", &[text(&self.at)]);
        // A mount namespace that another test has created holds a copy of this mount, and so keeps the file system in its
        // failed state. Removing the mount point detaches every copy.
        std::fs::remove_dir(&self.at).and_then(|()| std::fs::create_dir(&self.at)).expect("recreate the mount point");
        // Exit code 1 means that errors were corrected.
        let checked = std::process::Command::new("e2fsck").args(["-f", "-y"]).arg(&self.image).output();
        let checked = checked.expect("run e2fsck");
        assert!(matches!(checked.status.code(), Some(0 | 1)), "{}", String::from_utf8_lossy(&checked.stdout));
        self.mount();
    }
}

impl Drop for FaultyDisk {
    fn drop(&mut self) {
        lazily_unmount(&self.at);
    }
}

fn text(path: &Path) -> &str {
    path.to_str().expect("a UTF-8 path")
}
