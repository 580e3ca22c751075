//! The system calls that std lacks, each in a safe wrapper.

use std::fs::File;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use crate::env::Space;

/// Maximum slices per vectored call (`IOV_MAX` on Linux).
const MAX_SLICES: usize = 1024;

fn offset_of(offset: u64) -> io::Result<libc::off_t> {
    libc::off_t::try_from(offset).map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))
}

fn counted(result: libc::ssize_t) -> io::Result<usize> {
    usize::try_from(result).map_err(|_| io::Error::last_os_error())
}

/// Reads from the page cache without blocking. Returns `WouldBlock` if none of the data is cached.
pub(super) fn read_cached(file: &File, buffer: &mut [MaybeUninit<u8>], offset: u64) -> io::Result<usize> {
    let slice = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
    // SAFETY: the one slice is `buffer`, valid and exclusively borrowed for the call; the kernel only writes into it.
    counted(unsafe { libc::preadv2(file.as_raw_fd(), &slice, 1, offset_of(offset)?, libc::RWF_NOWAIT) })
}

/// One blocking `pread`.
pub(super) fn read_once(file: &File, buffer: &mut [MaybeUninit<u8>], offset: u64) -> io::Result<usize> {
    // SAFETY: `buffer` is valid and exclusively borrowed for the call; the kernel only writes into it.
    counted(unsafe { libc::pread(file.as_raw_fd(), buffer.as_mut_ptr().cast(), buffer.len(), offset_of(offset)?) })
}

/// Starts read-ahead of a range into the page cache. Only a hint, so errors are ignored.
pub(super) fn will_read(file: &File, offset: u64, len: u64) {
    if let (Ok(offset), Ok(len)) = (offset_of(offset), offset_of(len)) {
        // SAFETY: plain integers and an open descriptor.
        unsafe { libc::posix_fadvise(file.as_raw_fd(), offset, len, libc::POSIX_FADV_WILLNEED) };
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

/// Writes at most [`MAX_SLICES`] slices.
fn write_once(file: &File, slices: &[IoSlice<'_>], offset: u64, durable: bool) -> io::Result<usize> {
    let count = slices.len().min(MAX_SLICES) as libc::c_int;
    let flags = if durable { libc::RWF_DSYNC } else { 0 };
    // SAFETY: `IoSlice` has the layout of `iovec`, and the slices borrow valid bytes for the whole call.
    counted(unsafe { libc::pwritev2(file.as_raw_fd(), slices.as_ptr().cast(), count, offset_of(offset)?, flags) })
}

/// Preallocates a range with `fallocate`, extending the file if necessary.
pub(super) fn reserve(file: &File, offset: u64, len: u64) -> io::Result<()> {
    // SAFETY: plain integers and an open descriptor.
    let result = unsafe { libc::fallocate(file.as_raw_fd(), 0, offset_of(offset)?, offset_of(len)?) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Punches a hole, returning the range's space to the file system.
pub(super) fn punch(file: &File, offset: u64, len: u64) -> io::Result<()> {
    let mode = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
    // SAFETY: plain integers and an open descriptor.
    let result = unsafe { libc::fallocate(file.as_raw_fd(), mode, offset_of(offset)?, offset_of(len)?) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Size and free bytes of the file system that holds `path`.
pub(super) fn space(path: &Path) -> io::Result<Space> {
    let path = std::ffi::CString::new(path.as_os_str().as_bytes())?;
    let mut stat = MaybeUninit::<libc::statvfs>::zeroed();
    // SAFETY: `path` ends with NUL and `stat` is large enough for what the call fills in.
    if unsafe { libc::statvfs(path.as_ptr(), stat.as_mut_ptr()) } != 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the call succeeded and filled it; it was zeroed before, and every bit pattern is valid.
    let stat = unsafe { stat.assume_init() };
    Ok(Space { total_bytes: stat.f_blocks * stat.f_frsize, free_bytes: stat.f_bavail * stat.f_frsize })
}
