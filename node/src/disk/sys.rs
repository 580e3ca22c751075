//! The system calls that std lacks, each in a safe wrapper.

use std::fs::File;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::num::NonZeroU64;
use std::os::fd::AsRawFd;
use std::path::Path;

use rustix::fs::{Advice, FallocateFlags};
use rustix::io::ReadWriteFlags;

use crate::env::Space;

/// Rejects an offset or length that the kernel would take as negative. To some calls, -1 means the current position.
fn checked(value: u64) -> io::Result<u64> {
    if libc::off_t::try_from(value).is_ok() { Ok(value) } else { Err(io::ErrorKind::InvalidInput.into()) }
}

/// Reads from the page cache without blocking. Returns `WouldBlock` if none of the data is cached.
pub(super) fn read_cached(file: &File, buffer: &mut [MaybeUninit<u8>], offset: u64) -> io::Result<usize> {
    let offset = checked(offset)? as libc::off_t;
    let slice = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };

    // rustix's `preadv2` takes only initialised buffers, so each read would have to zero its buffer first.
    // SAFETY: the one slice is `buffer`, valid and exclusively borrowed for the call; the kernel only writes into it.
    let count = unsafe { libc::preadv2(file.as_raw_fd(), &slice, 1, offset, libc::RWF_NOWAIT) };
    usize::try_from(count).map_err(|_| io::Error::last_os_error())
}

/// One blocking `pread`.
pub(super) fn read_once(file: &File, buffer: &mut [MaybeUninit<u8>], offset: u64) -> io::Result<usize> {
    let (filled, _) = rustix::io::pread(file, buffer, checked(offset)?)?;
    Ok(filled.len())
}

/// Starts read-ahead of a range into the page cache. Only a hint, so errors are ignored.
pub(super) fn will_read(file: &File, offset: u64, len: u64) {
    if checked(offset).is_ok() && checked(len).is_ok() {
        let _ = rustix::fs::fadvise(file, offset, NonZeroU64::new(len), Advice::WillNeed);
    }
}

/// Writes non-empty slices contiguously. With `durable`, they are durable on return.
pub(super) fn write_all(file: &File, mut slices: &mut [IoSlice<'_>], mut at: u64, durable: bool) -> io::Result<()> {
    while !slices.is_empty() {
        match write_once(file, slices, at, durable) {
            Ok(0) => return Err(io::Error::from(io::ErrorKind::WriteZero)),
            Ok(written) => {
                at += written as u64;
                IoSlice::advance_slices(&mut slices, written);
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// One `pwritev2`, of the first `IOV_MAX` slices at most.
fn write_once(file: &File, slices: &[IoSlice<'_>], offset: u64, durable: bool) -> io::Result<usize> {
    let flags = if durable { ReadWriteFlags::DSYNC } else { ReadWriteFlags::empty() };
    Ok(rustix::io::pwritev2(file, slices, checked(offset)?, flags)?)
}

/// Preallocates a range with `fallocate`, extending the file if necessary.
pub(super) fn reserve(file: &File, offset: u64, len: u64) -> io::Result<()> {
    Ok(rustix::fs::fallocate(file, FallocateFlags::empty(), checked(offset)?, checked(len)?)?)
}

/// Punches a hole, returning the range's space to the file system.
pub(super) fn punch(file: &File, offset: u64, len: u64) -> io::Result<()> {
    let mode = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    Ok(rustix::fs::fallocate(file, mode, checked(offset)?, checked(len)?)?)
}

/// Size and free bytes of the file system that holds `path`.
pub(super) fn space(path: &Path) -> io::Result<Space> {
    let stat = rustix::fs::statvfs(path)?;
    Ok(Space { total_bytes: stat.f_blocks * stat.f_frsize, free_bytes: stat.f_bavail * stat.f_frsize })
}
