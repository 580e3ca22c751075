//! Helpers that corrupt or fill a node's files, and that measure its disk and memory use.

use std::ffi::CString;
use std::fs::File;
use std::mem::MaybeUninit;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;

/// Flips `times` bits in nonzero bytes of the files below `directory`.
///
/// # Panics
/// A file cannot be read or written, or no file has data.
pub fn flip(directory: &Path, times: usize, rng: &mut SmallRng) {
    let mut files = Vec::new();
    let mut directories = vec![directory.to_path_buf()];
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(&directory).expect("list a directory") {
            let path = entry.expect("an entry").path();
            match path.is_dir() {
                true => directories.push(path),
                false => files.push(path),
            }
        }
    }
    // Directory order is arbitrary.
    files.sort();
    // Only written blocks: a log is mostly preallocated space.
    let files = files.iter().map(|path| (path, written_blocks(path)));
    let files: Vec<_> = files.filter(|(_, blocks)| !blocks.is_empty()).collect();
    let mut flipped = 0;
    while flipped < times {
        let chosen = files.choose(rng);
        let (path, blocks) = chosen.unwrap_or_else(|| panic!("nothing was written below {}", directory.display()));
        let file = File::options().read(true).write(true).open(path).expect("open a file");
        let block = blocks.choose(rng).expect("a block");
        let at = rng.random_range(block.clone());
        let mut byte = [0];
        file.read_exact_at(&mut byte, at).expect("read a byte");
        if byte[0] != 0 {
            byte[0] ^= 1 << rng.random_range(0..8);
            file.write_all_at(&byte, at).expect("flip a bit");
            flipped += 1;
        }
    }
}

/// The blocks of a file that are not all zeroes.
fn written_blocks(path: &Path) -> Vec<Range<u64>> {
    const ZEROS: [u8; 512] = [0; 512];
    let bytes = std::fs::read(path).expect("read a file");
    let blocks = bytes.chunks(ZEROS.len()).zip((0..).step_by(ZEROS.len()));
    blocks.filter(|(block, _)| !ZEROS.starts_with(block)).map(|(block, at)| at..at + block.len() as u64).collect()
}

/// Disk usage of a directory tree in bytes, as `du` counts it; 0 if it is missing.
pub fn used(path: &Path) -> u64 {
    let Ok(meta) = std::fs::symlink_metadata(path) else { return 0 };
    let below = std::fs::read_dir(path).into_iter().flatten().flatten().map(|entry| used(&entry.path()));
    meta.blocks() * 512 + below.sum::<u64>()
}

/// Drops the kernel's cached pages of a file, or of all files below a directory, so that the next read reaches the
/// mount.
///
/// # Panics
/// Something cannot be opened.
pub fn evict(path: &Path) {
    if path.is_symlink() {
        return;
    }
    if path.is_dir() {
        return std::fs::read_dir(path).expect("list").for_each(|entry| evict(&entry.expect("an entry").path()));
    }
    let file = File::open(path).unwrap_or_else(|error| panic!("open {}: {error}", path.display()));
    // SAFETY: it only reads its arguments.
    let failed = unsafe { libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) };
    assert_eq!(failed, 0, "evict {}", path.display());
}

/// A process's current and peak resident memory, in bytes.
///
/// # Panics
/// There is no such process.
pub fn resident(pid: u32) -> (u64, u64) {
    (of_status(pid, "VmRSS:"), of_status(pid, "VmHWM:"))
}

/// A process's anonymous resident memory. Excludes mapped files, since unoptimised binaries are large.
///
/// # Panics
/// There is no such process.
pub fn resident_own(pid: u32) -> u64 {
    of_status(pid, "RssAnon:")
}

fn of_status(pid: u32, name: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("the process runs");
    let line = status.lines().find_map(|line| line.strip_prefix(name)).expect("the field exists");
    line.trim().trim_end_matches(" kB").parse::<u64>().expect("a number") << 10
}

/// A file that fills a disk; removed on drop.
pub struct Ballast(PathBuf);

impl Ballast {
    /// Fills the file system of `directory`, leaving `mib` MiB free.
    ///
    /// # Panics
    /// Less is free already, or the file system cannot preallocate.
    pub fn leave(directory: &Path, mib: u64) -> Ballast {
        let name = CString::new(directory.as_os_str().as_bytes()).expect("a UTF-8 path");
        let mut stat = MaybeUninit::<libc::statvfs>::zeroed();
        // SAFETY: the name ends with NUL, `stat` is large enough, and every bit pattern of it is valid.
        let (status, stat) = unsafe { (libc::statvfs(name.as_ptr(), stat.as_mut_ptr()), stat.assume_init()) };
        assert_eq!(status, 0, "statvfs {}", directory.display());
        let free = stat.f_bavail * stat.f_frsize;
        let len = free.checked_sub(mib << 20).filter(|len| *len > 0);
        let len = len.unwrap_or_else(|| panic!("only {} MiB are free on {}", free >> 20, directory.display()));
        let path = directory.join("ballast");
        let file = File::create(&path).expect("create the ballast");
        // SAFETY: it only reads its arguments.
        let failed = unsafe { libc::posix_fallocate(file.as_raw_fd(), 0, len as i64) };
        assert_eq!(failed, 0, "reserve {len} bytes on {}", directory.display());
        Ballast(path)
    }
}

impl Drop for Ballast {
    fn drop(&mut self) {
        // Otherwise it is removed with the test's directory.
        let _ = std::fs::remove_file(&self.0);
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn flip_finds_the_data_in_a_sparse_file() {
        let directory = tempfile::tempdir().expect("a directory");
        let file = File::create(directory.path().join("log")).expect("create");
        file.write_all_at(&[0xff; 4], 32 << 20).expect("write");
        flip(directory.path(), 1, &mut SmallRng::seed_from_u64(1));
        let bytes = std::fs::read(directory.path().join("log")).expect("read");
        assert_eq!(bytes[32 << 20..].iter().map(|byte| byte.count_zeros()).sum::<u32>(), 1);
    }
}
