//! A node's segment file, opened by a client on the same machine.
#![allow(clippy::disallowed_methods, reason = "reads the files of real nodes, and only if `read_near` is set")]

use std::fs::{File, Metadata};
use std::io::{self, IoSliceMut};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use bytes::{Bytes, BytesMut};
use rustix::fs::{Mode, OFlags};
use rustix::io::{Errno, ReadWriteFlags, pread, preadv2};

/// Alignment of a direct read's offset, length and buffer. Every common device accepts it.
const ALIGN: usize = 4096;

pub(super) struct LocalFile {
    buffered: File,
    /// `None` if the file system does not support direct I/O.
    direct: Option<File>,
}

impl LocalFile {
    /// Opens a regular file, provided that it has the expected device and inode number.
    pub(super) fn open(path: &Path, id: (u64, u64)) -> io::Result<LocalFile> {
        let check = |about: Metadata| match about.is_file() && (about.dev(), about.ino()) == id {
            true => Ok(()),
            false => Err(io::Error::new(io::ErrorKind::NotFound, "the path refers to a different file")),
        };

        // Check before opening too: the path is untrusted, and opening a device or FIFO can have side effects.
        check(std::fs::symlink_metadata(path)?)?;
        let buffered = File::open(path)?;
        check(buffered.metadata()?)?;

        let same_file = format!("/proc/self/fd/{}", buffered.as_raw_fd());
        let direct = rustix::fs::open(same_file, OFlags::RDONLY | OFlags::DIRECT | OFlags::CLOEXEC, Mode::empty());
        Ok(LocalFile { buffered, direct: direct.ok().map(File::from) })
    }

    /// Reads with one system call. Returns `None` if that is not enough, or would block although it must not.
    pub(super) fn read_at_once(&self, at: u64, len: usize, may_block: bool) -> io::Result<Option<Bytes>> {
        let mut buffer = BytesMut::zeroed(len);
        let how = if may_block { ReadWriteFlags::empty() } else { ReadWriteFlags::NOWAIT };

        match preadv2(&self.buffered, &mut [IoSliceMut::new(&mut buffer)], at, how) {
            Ok(read) if read == len => Ok(Some(buffer.freeze())),
            // The range is not fully in the page cache, or the file system does not support `RWF_NOWAIT`.
            Ok(_) | Err(Errno::AGAIN | Errno::INTR | Errno::OPNOTSUPP) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Reads through the page cache.
    pub(super) fn read(&self, at: u64, len: usize) -> io::Result<Bytes> {
        let mut buffer = Vec::with_capacity(len);
        while buffer.len() < len {
            let next = at + buffer.len() as u64;
            match pread(&self.buffered, rustix::buffer::spare_capacity(&mut buffer), next) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(_) | Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }

        buffer.truncate(len);
        Ok(buffer.into())
    }

    /// Reads past the page cache, where the file system allows it.
    pub(super) fn read_direct(&self, at: u64, len: usize) -> io::Result<Bytes> {
        let Some(direct) = &self.direct else { return self.read(at, len) };
        let lead = at as usize % ALIGN;
        let span = (lead + len).next_multiple_of(ALIGN);

        let mut buffer: Vec<u8> = Vec::with_capacity(span + ALIGN);
        let start = buffer.as_ptr().align_offset(ALIGN).min(ALIGN);
        buffer.resize(start, 0);

        let count = match pread(direct, &mut buffer.spare_capacity_mut()[..span], at - lead as u64) {
            Ok((read, _)) if read.len() >= lead + len => read.len(),
            _ => return self.read(at, len),
        };
        // SAFETY: the call has initialised `count` bytes after the existing ones.
        unsafe { buffer.set_len(start + count) };
        Ok(Bytes::from(buffer).slice(start + lead..start + lead + len))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn direct_reads_return_unaligned_ranges_and_fail_past_the_end() {
        let content: Vec<u8> = (0..20_000u32).map(|at| (at % 251) as u8).collect();
        let stored = tempfile::NamedTempFile::new().expect("a temporary file");
        std::fs::write(&stored, &content).expect("written");

        let about = stored.as_file().metadata().expect("exists");
        let file = LocalFile::open(stored.path(), (about.dev(), about.ino())).expect("opened");

        for range in [0..4096, 1..2, 4095..12_289, 8192..20_000] {
            let read = file.read_direct(range.start as u64, range.len()).expect("read");
            assert_eq!(read, content[range]);
        }
        assert_eq!(file.read_direct(19_000, 1001).expect_err("too long").kind(), io::ErrorKind::UnexpectedEof);
    }
}
