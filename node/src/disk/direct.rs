//! Writes past the page cache: long ones, and all of a log.
//!
//! A chunk of megabytes goes from the network to the disk and is seldom read at once. Through the page cache each of its
//! pages is taken, copied into, and written out again, which costs a node several times what all its other work on the
//! chunk does. So long runs are copied into one small buffer that is used again and again, and go to the device from
//! there. The file's other writes stay in the page cache; the kernel keeps both ways of one file in agreement.
//!
//! A log's writes begin and end anywhere. The block in which one ends stays in the buffer, and is written again with the next.
//!
//! Nothing is durable by this alone: the device may still hold it in its own cache, and the file system may not have
//! recorded where it lies. That is asked for as with any other write.

use std::fs::{File, OpenOptions};
use std::io::{self, IoSlice};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};

use super::sys;

/// Where writes begin and end, and the buffer in memory: every common device takes this.
const ALIGN: usize = 4096;
/// Bytes of the buffer: it stays in the processor's cache.
const ROOM: usize = 1 << 20;
/// Shorter runs go through the page cache: they are cheap there, and what is small is often read soon.
pub(super) const SHORTEST: u64 = 256 << 10;

/// The way past the page cache of one file, opened when it is first of use.
#[derive(Default)]
pub(super) struct Direct {
    way: Way,
    /// Where the file is a log ([`crate::parts::OpenMode::Append`]), its length: no zeroes are added to that.
    log_len: Option<u64>,
    /// Where the last run ended. The buffer begins with what it has of that block.
    end: Option<u64>,
}

#[derive(Default)]
enum Way {
    #[default]
    Untried,
    /// Open, with a buffer and where in it the aligned part begins.
    Open(File, Vec<u8>, usize),
    /// The file system or the device does not have it.
    No,
}

impl Direct {
    /// For a log of so many bytes.
    pub(super) fn of_log(len: u64) -> Direct {
        Direct { log_len: Some(len), ..Direct::default() }
    }

    /// Whether a run should be written this way.
    pub(super) fn suits(&self, offset: u64, len: u64) -> bool {
        let aligned = |number: u64| number.is_multiple_of(ALIGN as u64);
        match (&self.way, self.log_len) {
            (Way::No, _) => false,
            (_, Some(log_len)) => (offset + len).next_multiple_of(ALIGN as u64) <= log_len,
            (_, None) => len >= SHORTEST && aligned(offset) && aligned(len),
        }
    }

    /// Writes `parts` one behind the other from `offset`, a run that [suits](Direct::suits); with `durable` it is on media then.
    /// False: this way is closed, and the whole run must be written the other.
    ///
    /// # Errors
    /// The disk failed, or is full.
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
                tracing::debug!(%error, "no writes past the page cache");
                self.way = Way::No;
            }
            Err(error) => return Err(error),
        }
        Ok(self.end.is_some())
    }
}

/// Writes from `at` the bytes that `room` is filled with, then the parts, then zeroes to the end of their last block. Returns where
/// the parts end, and leaves in `room` what that block has of them.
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
        // By its descriptor, since the file may have another name by now.
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        match OpenOptions::new().write(true).custom_flags(libc::O_DIRECT).open(path) {
            Ok(file) => {
                let buffer = vec![0; ROOM + ALIGN];
                let start = buffer.as_ptr().align_offset(ALIGN);
                Way::Open(file, buffer, start.min(ALIGN))
            }
            Err(error) => {
                tracing::debug!(%error, "no writes past the page cache");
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
        assert!(log.suits(1, 8191) && !log.suits(1, 8192), "its last block is not whole");
        assert!(!Direct { way: Way::No, ..direct }.suits(0, SHORTEST));
    }

    #[test]
    fn what_is_written_is_what_is_read_through_the_page_cache() {
        let folder = tempfile::tempdir().unwrap();
        let file = OpenOptions::new().read(true).write(true).create_new(true).open(folder.path().join("f")).unwrap();
        let bytes: Vec<u8> = (0..ROOM * 2 + 8 * ALIGN).map(|at| (at / 7 % 251) as u8).collect();
        file.write_all_at(&[9; 3 * ALIGN], 0).unwrap();
        let mut direct = Direct::default();
        // Parts that begin and end anywhere.
        let parts = [&bytes[..1], &bytes[1..70_001], &[], &bytes[70_001..ROOM + 5], &bytes[ROOM + 5..]];
        if !direct.write(&file, parts.into_iter(), ALIGN as u64, false).unwrap() {
            return;
        }
        let mut read = vec![0; bytes.len() + ALIGN];
        file.read_exact_at(&mut read, 0).unwrap();
        assert!(read[..ALIGN].iter().all(|byte| *byte == 9), "what lies before stays");
        assert!(read[ALIGN..] == bytes[..]);
        let rest = file.metadata().unwrap().len();
        assert_eq!(rest, (bytes.len() + ALIGN) as u64, "nothing is written behind it");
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
