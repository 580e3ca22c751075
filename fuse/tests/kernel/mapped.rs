//! A shared mapping of a file, held by a child process.
//!
//! The mounts of these tests run in the test's own process. A page fault there can hold the process's memory lock while
//! it waits for the mount, which needs that lock to allocate memory: a deadlock.

use std::fs::File;
use std::io::{Read, Write};
use std::ops::Range;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;

const READ: usize = 0;
const WRITE: usize = 1;
const SYNC: usize = 2;
const EXIT: usize = 3;

pub(crate) struct Mapped {
    socket: UnixStream,
    child: libc::pid_t,
}

impl Mapped {
    pub(crate) fn new(file: &File, len: usize) -> Mapped {
        let (socket, theirs) = UnixStream::pair().unwrap();
        // SAFETY: the child makes only system calls, and never returns.
        let child = unsafe { libc::fork() };
        if child == 0 {
            // SAFETY: as above.
            unsafe { libc::_exit(i32::from(serve(&theirs, file.as_raw_fd(), len).is_none())) };
        }
        assert!(child > 0, "{}", std::io::Error::last_os_error());
        Mapped { socket, child }
    }

    pub(crate) fn read(&mut self, range: Range<usize>) -> Vec<u8> {
        let mut bytes = vec![0; range.len()];
        self.ask(READ, range, &[]);
        self.socket.read_exact(&mut bytes).unwrap();
        bytes
    }

    pub(crate) fn write(&mut self, at: usize, bytes: &[u8]) {
        self.ask(WRITE, at..at + bytes.len(), bytes);
    }

    pub(crate) fn sync(&mut self) {
        self.ask(SYNC, 0..0, &[]);
    }

    fn ask(&mut self, command: usize, range: Range<usize>, bytes: &[u8]) {
        self.socket.write_all([command, range.start, range.end].map(usize::to_ne_bytes).as_flattened()).unwrap();
        self.socket.write_all(bytes).and_then(|()| self.socket.read_exact(&mut [0])).unwrap();
    }
}

impl Drop for Mapped {
    fn drop(&mut self) {
        // It may have died, which the failed call has reported.
        let _ = self.socket.write_all([EXIT, 0, 0].map(usize::to_ne_bytes).as_flattened());
        // SAFETY: the child is ours, and no status is asked for.
        unsafe { libc::waitpid(self.child, std::ptr::null_mut(), 0) };
    }
}

/// Runs in the child, so it must not allocate.
fn serve(mut socket: &UnixStream, file: RawFd, len: usize) -> Option<()> {
    let access = libc::PROT_READ | libc::PROT_WRITE;
    // SAFETY: a new mapping of an open descriptor, at an address that the kernel chooses.
    let at = unsafe { libc::mmap(std::ptr::null_mut(), len, access, libc::MAP_SHARED, file, 0) };
    // SAFETY: the mapping has `len` bytes, and lasts until the process exits.
    let mapping = (at != libc::MAP_FAILED).then(|| unsafe { std::slice::from_raw_parts_mut(at.cast::<u8>(), len) })?;
    // Inherited descriptors would keep the test's files and mounts open.
    let own = socket.as_raw_fd().unsigned_abs();
    for (first, last) in [(0, own - 1), (own + 1, u32::MAX)] {
        // SAFETY: the child uses no descriptor but the socket.
        unsafe { libc::syscall(libc::SYS_close_range, first, last, 0) };
    }
    loop {
        let mut request = [[0; size_of::<usize>()]; 3];
        socket.read_exact(request.as_flattened_mut()).ok()?;
        let [command, start, end] = request.map(usize::from_ne_bytes);
        let bytes = mapping.get_mut(start..end)?;
        match command {
            READ => {}
            WRITE => socket.read_exact(bytes).ok()?,
            // SAFETY: the mapping is ours.
            SYNC => (unsafe { libc::msync(at, len, libc::MS_SYNC) } == 0).then_some(())?,
            _ => return Some(()),
        }
        socket.write_all(&[0]).ok()?;
        if command == READ {
            socket.write_all(bytes).ok()?;
        }
    }
}
