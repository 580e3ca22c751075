//! Direct I/O (`O_DIRECT`) for large writes and for all writes to a log.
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

use super::sys;

/// Alignment of offsets, lengths and the buffer. Every common device accepts it.
const ALIGN: usize = 4096;
/// Size of the bounce buffer, small enough to stay in the CPU cache.
const ROOM: usize = 1 << 20;
/// Shorter runs use the page cache: they are cheap there, and small data is often read soon.
pub(super) const SHORTEST: u64 = 256 << 10;

/// The direct I/O handle of one file, opened on first use.
#[derive(Default)]
pub(super) struct Direct {
    way: Way,
    /// The file's length if it is a log ([`crate::parts::OpenMode::Append`]). Padding never extends a log.
    log_len: Option<u64>,
    /// End of the last run. The buffer starts with that run's partial last block.
    end: Option<u64>,
}

#[derive(Default)]
enum Way {
    #[default]
    Untried,
    /// The handle, the buffer, and the offset of the buffer's aligned part.
    Open(File, Vec<u8>, usize),
    /// The file system or the device does not support direct I/O.
    No,
}

impl Direct {
    /// For a log of `len` bytes.
    pub(super) fn of_log(len: u64) -> Direct {
        Direct { log_len: Some(len), ..Direct::default() }
    }

    /// Whether a run should use direct I/O.
    pub(super) fn suits(&self, offset: u64, len: u64) -> bool {
        let aligned = |number: u64| number.is_multiple_of(ALIGN as u64);
        match (&self.way, self.log_len) {
            (Way::No, _) => false,
            (_, Some(log_len)) => (offset + len).next_multiple_of(ALIGN as u64) <= log_len,
            (_, None) => len >= SHORTEST && aligned(offset) && aligned(len),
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
        if matches!(self.way, Way::Untried) {
            self.way = Way::open(file);
        }
        let Way::Open(direct, buffer, start) = &mut self.way else { return Ok(false) };
        let room = &mut buffer[*start..*start + ROOM];
        let before = (offset % ALIGN as u64) as usize;
        let at = offset - before as u64;
        if self.end.take() != Some(offset) {
            file.read_exact_at(&mut room[..before], at)?;
        }
        match write_through(direct, (room, before), parts, at, durable) {
            Ok(end) => self.end = Some(end),
            Err(error) if matches!(error.raw_os_error(), Some(libc::EINVAL | libc::EOPNOTSUPP | libc::ENOSYS)) => {
                tracing::debug!(%error, "direct I/O is unavailable");
                self.way = Way::No;
            }
            Err(error) => return Err(error),
        }
        Ok(self.end.is_some())
    }
}

/// Writes at `at` the bytes already in `room`, then the parts, then zeroes up to a block boundary. Returns the end of
/// the parts, and leaves their partial last block in `room`.
fn write_through<'a>(
    file: &File,
    (room, mut filled): (&mut [u8], usize),
    parts: impl Iterator<Item = &'a [u8]>,
    mut at: u64,
    durable: bool,
) -> io::Result<u64> {
    for mut part in parts {
        while !part.is_empty() {
            let (now, later) = part.split_at(part.len().min(ROOM - filled));
            room[filled..filled + now.len()].copy_from_slice(now);
            (part, filled) = (later, filled + now.len());
            if filled == ROOM {
                sys::write_all(file, &mut [IoSlice::new(room)], at, durable)?;
                (at, filled) = (at + ROOM as u64, 0);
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

impl Way {
    fn open(file: &File) -> Way {
        // Reopen by descriptor, because the file may have been renamed.
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        match OpenOptions::new().write(true).custom_flags(libc::O_DIRECT).open(path) {
            Ok(file) => {
                let buffer = vec![0; ROOM + ALIGN];
                let start = buffer.as_ptr().align_offset(ALIGN);
                Way::Open(file, buffer, start.min(ALIGN))
            }
            Err(error) => {
                tracing::debug!(%error, "direct I/O is unavailable");
                Way::No
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_and_aligned_runs_go_this_way_and_those_of_a_log() {
        let direct = Direct::default();
        assert!(direct.suits(0, SHORTEST) && direct.suits(8192, 5 << 20));
        assert!(!direct.suits(0, SHORTEST - 4096), "short");
        assert!(!direct.suits(512, SHORTEST) && !direct.suits(0, SHORTEST + 512), "not aligned");
        let log = Direct::of_log(9000);
        assert!(log.suits(1, 8191) && !log.suits(1, 8192), "padding would extend the log");
        assert!(!Direct { way: Way::No, ..direct }.suits(0, SHORTEST));
    }

    #[test]
    fn what_is_written_is_what_is_read_through_the_page_cache() {
        let folder = tempfile::tempdir().unwrap();
        let file = OpenOptions::new().read(true).write(true).create_new(true).open(folder.path().join("f")).unwrap();
        let bytes: Vec<u8> = (0..ROOM * 2 + 8 * ALIGN).map(|at| (at / 7 % 251) as u8).collect();
        file.write_all_at(&[9; 3 * ALIGN], 0).unwrap();
        let mut direct = Direct::default();
        // Unaligned parts.
        let parts = [&bytes[..1], &bytes[1..70_001], &[], &bytes[70_001..ROOM + 5], &bytes[ROOM + 5..]];
        if !direct.write(&file, parts.into_iter(), ALIGN as u64, false).unwrap() {
            return;
        }
        let mut read = vec![0; bytes.len() + ALIGN];
        file.read_exact_at(&mut read, 0).unwrap();
        assert!(read[..ALIGN].iter().all(|byte| *byte == 9), "earlier data is unchanged");
        assert!(read[ALIGN..] == bytes[..]);
        let rest = file.metadata().unwrap().len();
        assert_eq!(rest, (bytes.len() + ALIGN) as u64, "nothing is written past the run");
    }

    #[test]
    fn a_file_that_cannot_be_opened_so_is_written_the_other_way() {
        let (_reader, pipe) = io::pipe().unwrap();
        let file = File::from(std::os::fd::OwnedFd::from(pipe));
        let mut direct = Direct::default();
        let bytes = vec![1; SHORTEST as usize];
        assert!(matches!(direct.write(&file, [&bytes[..]].into_iter(), 0, false), Ok(false) | Err(_)));
    }
}
