//! Direct I/O (`O_DIRECT`) for large reads and writes, and for all writes to a log.
//!
//! A multi-megabyte chunk goes from the network to the disk and is rarely read right away. Buffered I/O would allocate,
//! fill and write back each of its pages, which costs several times as much as all the node's other work on the chunk.
//! Large runs are therefore copied through one small reusable bounce buffer. The file's other writes use the page
//! cache, and the kernel keeps the two paths coherent.
//!
//! Log writes are unaligned. The last partial block stays in the buffer and is written again with the next write.
//!
//! Direct I/O alone is not durable: the data may still be in the device's cache, and the file system may not have
//! recorded its location. Durability is requested as for any other write.

use std::fs::{File, OpenOptions};
use std::io::{self, IoSlice};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};

use bytes::Bytes;

use super::sys;

/// Alignment of offsets, lengths and the buffer. Every common device accepts it.
const ALIGN: usize = 4096;
/// Size of the bounce buffer, small enough to stay in the CPU cache.
const BUFFER_BYTES: usize = 1 << 20;
/// Shorter runs use the page cache: they are cheap there, and small data is often read soon.
pub(crate) const MIN_DIRECT_BYTES: u64 = 256 << 10;

/// The direct I/O handle of one file, opened on first use.
#[derive(Default)]
pub(super) struct Direct {
    handle: Handle,
    /// The file's length if it is a log ([`crate::env::OpenMode::Append`]). Padding never extends a log.
    log_len: Option<u64>,
    /// End of the last run. The buffer starts with that run's partial last block.
    end: Option<u64>,
}

#[derive(Default)]
enum Handle {
    #[default]
    Untried,
    /// The handle, the buffer, and the offset of the buffer's aligned part.
    Open(File, Vec<u8>, usize),
    /// The file system or the device does not support direct I/O.
    Unsupported,
}

impl Direct {
    /// For a log of `len` bytes.
    pub(super) fn of_log(len: u64) -> Direct {
        Direct { log_len: Some(len), ..Direct::default() }
    }

    /// Whether a run should use direct I/O.
    pub(super) fn suits(&self, offset: u64, len: u64) -> bool {
        let aligned = |number: u64| number.is_multiple_of(ALIGN as u64);
        match (&self.handle, self.log_len) {
            (Handle::Unsupported, _) => false,
            (_, Some(log_len)) => (offset + len).next_multiple_of(ALIGN as u64) <= log_len,
            (_, None) => len >= MIN_DIRECT_BYTES && aligned(offset) && aligned(len),
        }
    }

    /// Writes `parts` contiguously at `offset`, durably if `durable` is set. The run must [suit](Direct::suits) direct
    /// I/O. Returns false if direct I/O is unavailable; the caller must then write the whole run with buffered I/O.
    ///
    /// # Errors
    /// The disk failed or is full.
    pub(super) fn write<'a>(
        &mut self,
        file: &File,
        parts: impl Iterator<Item = &'a [u8]>,
        offset: u64,
        durable: bool,
    ) -> io::Result<bool> {
        if matches!(self.handle, Handle::Untried) {
            self.handle = Handle::open(file);
        }
        let Handle::Open(direct, buffer, start) = &mut self.handle else { return Ok(false) };
        let room = &mut buffer[*start..*start + BUFFER_BYTES];
        let before = (offset % ALIGN as u64) as usize;
        let at = offset - before as u64;
        if self.end.take() != Some(offset) {
            file.read_exact_at(&mut room[..before], at)?;
        }
        match write_through(direct, room, before, parts, at, durable) {
            Ok(end) => self.end = Some(end),
            Err(error) if is_unsupported(&error) => {
                tracing::debug!(%error, "direct I/O is unavailable");
                self.handle = Handle::Unsupported;
            }
            Err(error) => return Err(error),
        }
        Ok(self.end.is_some())
    }
}

/// Writes at `at` the first `filled` bytes of `room`, then the parts, then zeroes up to a block boundary. Returns the
/// end of the parts, and leaves their partial last block in `room`.
fn write_through<'a>(
    file: &File,
    room: &mut [u8],
    mut filled: usize,
    parts: impl Iterator<Item = &'a [u8]>,
    mut at: u64,
    durable: bool,
) -> io::Result<u64> {
    for mut part in parts {
        while !part.is_empty() {
            let (now, later) = part.split_at(part.len().min(BUFFER_BYTES - filled));
            room[filled..filled + now.len()].copy_from_slice(now);
            part = later;
            filled += now.len();
            if filled == BUFFER_BYTES {
                sys::write_all(file, &mut [IoSlice::new(room)], at, durable)?;
                at += BUFFER_BYTES as u64;
                filled = 0;
            }
        }
    }
    if filled > 0 {
        let padded = filled.next_multiple_of(ALIGN);
        room[filled..padded].fill(0);
        sys::write_all(file, &mut [IoSlice::new(&room[..padded])], at, durable)?;
        room.copy_within(filled - filled % ALIGN..filled, 0);
    }
    Ok(at + filled as u64)
}

impl Handle {
    fn open(file: &File) -> Handle {
        match reopen(file, OpenOptions::new().write(true)) {
            Ok(file) => {
                let buffer = vec![0; BUFFER_BYTES + ALIGN];
                let start = buffer.as_ptr().align_offset(ALIGN);
                Handle::Open(file, buffer, start.min(ALIGN))
            }
            Err(error) => {
                tracing::debug!(%error, "direct I/O is unavailable");
                Handle::Unsupported
            }
        }
    }
}

/// Opens a file again for direct I/O: by its descriptor, because it may have been renamed.
pub(super) fn reopen(file: &File, options: &mut OpenOptions) -> io::Result<File> {
    options.custom_flags(libc::O_DIRECT).open(format!("/proc/self/fd/{}", file.as_raw_fd()))
}

/// Whether an error means that the file system or the device rejects direct I/O.
pub(super) fn is_unsupported(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EINVAL | libc::EOPNOTSUPP | libc::ENOSYS))
}

/// Reads exactly `len` bytes from a file that is open for direct I/O. The range need not be aligned.
pub(super) fn read(direct: &File, offset: u64, len: usize) -> io::Result<Bytes> {
    let before = (offset % ALIGN as u64) as usize;
    let blocks = (before + len).next_multiple_of(ALIGN);

    let mut buffer: Vec<u8> = Vec::with_capacity(blocks + ALIGN);
    let start = buffer.as_ptr().align_offset(ALIGN).min(ALIGN);
    buffer.resize(start, 0);

    while buffer.len() < start + before + len {
        let have = buffer.len() - start;
        let room = &mut buffer.spare_capacity_mut()[..blocks - have];
        match sys::read_once(direct, room, offset - before as u64 + have as u64) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            // SAFETY: the call initialised `count` bytes after the existing ones.
            Ok(count) => unsafe { buffer.set_len(start + have + count) },
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(Bytes::from(buffer).slice(start + before..start + before + len))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_aligned_runs_and_log_writes_use_direct_io() {
        let direct = Direct::default();
        assert!(direct.suits(0, MIN_DIRECT_BYTES) && direct.suits(8192, 5 << 20));
        assert!(!direct.suits(0, MIN_DIRECT_BYTES - 4096), "short");
        assert!(!direct.suits(512, MIN_DIRECT_BYTES) && !direct.suits(0, MIN_DIRECT_BYTES + 512), "not aligned");
        let log = Direct::of_log(9000);
        assert!(log.suits(1, 8191) && !log.suits(1, 8192), "padding would extend the log");
        assert!(!Direct { handle: Handle::Unsupported, ..direct }.suits(0, MIN_DIRECT_BYTES));
    }

    #[test]
    #[ignore = "system tier: needs a temporary directory with direct I/O"]
    fn direct_writes_are_visible_to_buffered_reads() {
        let dir = tempfile::tempdir().unwrap();
        let file = OpenOptions::new().read(true).write(true).create_new(true).open(dir.path().join("f")).unwrap();
        let bytes: Vec<u8> = (0..BUFFER_BYTES * 2 + 8 * ALIGN).map(|at| (at / 7 % 251) as u8).collect();
        file.write_all_at(&[9; 3 * ALIGN], 0).unwrap();
        let mut direct = Direct::default();
        // Unaligned parts.
        let parts = [&bytes[..1], &bytes[1..70_001], &[], &bytes[70_001..BUFFER_BYTES + 5], &bytes[BUFFER_BYTES + 5..]];
        assert!(direct.write(&file, parts.into_iter(), ALIGN as u64, false).unwrap(), "direct I/O is unavailable");
        let mut read = vec![0; bytes.len() + ALIGN];
        file.read_exact_at(&mut read, 0).unwrap();
        assert!(read[..ALIGN].iter().all(|byte| *byte == 9), "earlier data is unchanged");
        assert!(read[ALIGN..] == bytes[..]);
        let rest = file.metadata().unwrap().len();
        assert_eq!(rest, (bytes.len() + ALIGN) as u64, "nothing is written past the run");
    }

    #[test]
    fn a_file_without_direct_io_falls_back_to_buffered_io() {
        let (_reader, pipe) = io::pipe().unwrap();
        let file = File::from(std::os::fd::OwnedFd::from(pipe));
        let mut direct = Direct::default();
        let bytes = vec![1; MIN_DIRECT_BYTES as usize];
        assert!(matches!(direct.write(&file, [&bytes[..]].into_iter(), 0, false), Ok(false) | Err(_)));
    }
}
