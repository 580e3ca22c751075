//! Short reads through io_uring, without a thread.
//!
//! A random 4 KiB read that misses the page cache takes the disk some tens of microseconds. Handing it to a thread and
//! being woken costs at least as much again. With io_uring the kernel fills the buffer and signals an eventfd, which
//! the runtime polls like a socket.
//!
//! Invariant: a buffer that the kernel may still write to is never freed or moved. It stays in its slot until the
//! completion arrives, even if the caller was cancelled, and is leaked if the ring closes first.
//!
//! If the kernel lacks io_uring or denies it to this process, reads fall back to threads.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::sync::{Arc, Weak};

use bytes::BytesMut;
use io_uring::{IoUring, opcode, types};
use parking_lot::Mutex;
use rustix::event::{EventfdFlags, eventfd};
use tokio::io::unix::AsyncFd;
use tokio::sync::oneshot;

/// Maximum reads in flight. Further ones go to threads.
const SLOTS: u32 = 128;
/// Longer reads go to threads, because the kernel would copy their data on the thread that serves requests.
pub(super) const MAX_READ_BYTES: usize = 64 << 10;

/// An io_uring for reads. Dropping it ends its completion task.
pub(super) struct Ring(Arc<Shared>);

struct Shared {
    ring: IoUring,
    /// The eventfd that the kernel signals on each completion.
    event_fd: File,
    state: Mutex<State>,
}

struct State {
    slots: Vec<Option<Slot>>,
    free: Vec<usize>,
    /// The completion task has ended or a submission failed, so nothing new is submitted.
    broken: bool,
}

/// A submitted read.
struct Slot {
    /// Keeps the descriptor open.
    _file: Arc<File>,
    buffer: BytesMut,
    done: Option<oneshot::Sender<Completion>>,
}

/// The buffer with the new data appended, and the result of the read.
type Completion = (BytesMut, io::Result<usize>);

impl Ring {
    /// Returns `None` if io_uring is unavailable. Must be called within a runtime, which then runs the completion task.
    pub(super) fn open() -> Option<Ring> {
        match Ring::try_open() {
            Ok(ring) => Some(ring),
            Err(error) => {
                tracing::debug!(%error, "io_uring is unavailable; reads use threads");
                None
            }
        }
    }

    fn try_open() -> io::Result<Ring> {
        let ring = IoUring::builder().setup_coop_taskrun().build(SLOTS)?;
        let event_fd = File::from(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?);
        ring.submitter().register_eventfd(event_fd.as_raw_fd())?;
        // SAFETY: the file owns its descriptor, and is neither replaced nor closed while it is registered.
        let readiness = unsafe { AsyncFd::register(event_fd.try_clone()?)? };
        let free = (0..SLOTS as usize).rev().collect();
        let slots = (0..SLOTS).map(|_| None).collect();
        let shared = Arc::new(Shared { ring, event_fd, state: Mutex::new(State { slots, free, broken: false }) });
        tokio::spawn(listen(Listener(Arc::downgrade(&shared)), readiness));
        Ok(Ring(shared))
    }

    /// Does one read of up to `len` bytes at `offset` into the buffer's spare capacity. `WouldBlock` means that the
    /// caller should read on a thread instead.
    pub(super) async fn read(&self, file: &Arc<File>, buffer: BytesMut, offset: u64, len: usize) -> Completion {
        let elsewhere = || io::Error::from(io::ErrorKind::WouldBlock);
        let wait = match self.ask(file, buffer, offset, len) {
            Ok(wait) => wait,
            Err(buffer) => return (buffer, Err(elsewhere())),
        };
        match wait.await {
            Ok((buffer, Err(error))) if matches!(error.raw_os_error(), Some(libc::EAGAIN | libc::ECANCELED)) => {
                (buffer, Err(elsewhere()))
            }
            Ok(answer) => answer,
            // The buffer stays in its slot; the caller gets a new one.
            Err(_) => (BytesMut::new(), Err(elsewhere())),
        }
    }

    fn ask(
        &self,
        file: &Arc<File>,
        mut buffer: BytesMut,
        offset: u64,
        len: usize,
    ) -> Result<oneshot::Receiver<Completion>, BytesMut> {
        let state = &mut *self.0.state.lock();
        let room = buffer.spare_capacity_mut();
        let to = room.as_mut_ptr().cast();
        let len = room.len().min(len).min(MAX_READ_BYTES) as u32;
        if state.broken || len == 0 {
            return Err(buffer);
        }
        let Some(slot) = state.free.pop() else { return Err(buffer) };
        let (done, wait) = oneshot::channel();
        state.slots[slot] = Some(Slot { _file: file.clone(), buffer, done: Some(done) });
        let read = opcode::Read::new(types::Fd(file.as_raw_fd()), to, len).offset(offset).build();
        // SAFETY: the lock gives exclusive access to the queue. The slot owns the buffer's memory and the file's
        // descriptor until the completion is consumed.
        let taken = unsafe { self.0.ring.submission_shared().push(&read.user_data(slot as u64)) };
        let submitted = match taken {
            Ok(()) => self.0.ring.submit().map(drop),
            Err(full) => Err(io::Error::other(full)),
        };
        if let Err(error) = submitted {
            // The kernel may still pick the request up later, so the slot stays occupied.
            tracing::warn!(%error, "io_uring submission failed; reads use threads from now on");
            state.give_up();
        }
        Ok(wait)
    }
}

impl State {
    fn give_up(&mut self) {
        self.broken = true;
        // Dropping the senders wakes the waiters, which fall back to threads.
        self.slots.iter_mut().flatten().for_each(|slot| slot.done = None);
    }
}

impl Shared {
    /// Delivers the pending completions.
    fn deliver_completions(&self) {
        let mut answers = Vec::new();
        {
            let state = &mut *self.state.lock();
            // SAFETY: the lock gives exclusive access to the queue.
            for answer in unsafe { self.ring.completion_shared() } {
                let at = answer.user_data() as usize;
                let Some(Slot { mut buffer, done, .. }) = state.slots.get_mut(at).and_then(Option::take) else {
                    continue;
                };
                state.free.push(at);
                let result = match usize::try_from(answer.result()) {
                    Ok(count) => {
                        // SAFETY: the kernel initialised `count` bytes after the existing ones.
                        unsafe { buffer.set_len(buffer.len() + count) };
                        Ok(count)
                    }
                    Err(_) => Err(io::Error::from_raw_os_error(-answer.result())),
                };
                answers.push((done, (buffer, result)));
            }
        }
        for (done, answer) in answers {
            // The caller may have stopped waiting.
            let _ = done.map(|done| done.send(answer));
        }
    }
}

impl Drop for Ring {
    fn drop(&mut self) {
        // Wakes the task, which finds the ring gone and ends. The write fails only if the eventfd is already signalled.
        let _ = (&self.0.event_fd).write(&1u64.to_ne_bytes());
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        for slot in std::mem::take(&mut self.state.get_mut().slots).into_iter().flatten() {
            // The kernel may still write to it.
            std::mem::forget(slot.buffer);
        }
    }
}

/// Guard held by the completion task. When it is dropped, all waiters fall back to threads.
struct Listener(Weak<Shared>);

impl Drop for Listener {
    fn drop(&mut self) {
        if let Some(shared) = self.0.upgrade() {
            shared.state.lock().give_up();
        }
    }
}

async fn listen(listener: Listener, event_fd: AsyncFd<File>) {
    loop {
        let mut ready = match event_fd.readable().await {
            Ok(ready) => ready,
            Err(error) => {
                tracing::warn!(%error, "cannot poll io_uring; reads use threads from now on");
                return;
            }
        };
        // Clear the eventfd before draining the queue, so that a concurrent completion signals it again.
        let silenced = ready.try_io(|event_fd| event_fd.get_ref().read(&mut [0; 8]));
        drop(ready);
        if let Ok(Err(error)) = silenced {
            tracing::warn!(%error, "cannot poll io_uring; reads use threads from now on");
            return;
        }
        let Some(shared) = listener.0.upgrade() else { return };
        shared.deliver_completions();
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;
    use std::os::unix::fs::FileExt;

    use super::*;

    fn file(bytes: &[u8]) -> (tempfile::TempDir, Arc<File>) {
        let dir = tempfile::tempdir().unwrap();
        let mut options = std::fs::OpenOptions::new();
        let file = options.read(true).write(true).create_new(true).open(dir.path().join("f")).unwrap();
        file.write_all_at(bytes, 0).unwrap();
        (dir, Arc::new(file))
    }

    #[tokio::test]
    #[ignore = "system tier: needs io_uring, which containers often forbid"]
    async fn concurrent_reads_each_get_their_own_data() {
        let bytes: Vec<u8> = (0..1 << 20).map(|at| (at / 4096) as u8).collect();
        let (_dir, file) = file(&bytes);
        let ring = Ring::open().expect("io_uring");
        for _ in 0..3 {
            let reads = (0..256u64).map(|block| {
                let ring = &ring;
                let file = &file;
                async move { (block, ring.read(file, BytesMut::with_capacity(4096), block * 4096, 4096).await) }
            });
            let mut elsewhere = 0;
            for (block, (buffer, result)) in futures::future::join_all(reads).await {
                match result {
                    Ok(count) => {
                        assert_eq!(count, buffer.len());
                        assert!(count > 0 && buffer.iter().all(|byte| *byte == block as u8), "block {block}");
                    }
                    Err(error) => {
                        assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
                        elsewhere += 1;
                    }
                }
            }
            assert!(elsewhere <= 256 - SLOTS, "only reads without a slot fall back: {elsewhere}");
        }
        assert_eq!(ring.0.state.lock().free.len(), SLOTS as usize, "every slot is free again");
    }

    #[tokio::test]
    #[ignore = "system tier: needs io_uring, which containers often forbid"]
    async fn reads_append_to_the_buffer_and_return_zero_at_eof() {
        let (_dir, file) = file(b"0123456789");
        let ring = Ring::open().expect("io_uring");
        let mut buffer = BytesMut::with_capacity(64);
        buffer.extend_from_slice(b"ab");
        let (buffer, result) = ring.read(&file, buffer, 4, 62).await;
        assert_eq!((&buffer[..], result.unwrap()), (&b"ab456789"[..], 6));
        assert_eq!(ring.read(&file, buffer, 10, 5).await.1.unwrap(), 0);
        let closed = Arc::new(File::open("/").unwrap());
        assert!(ring.read(&closed, BytesMut::with_capacity(8), 0, 8).await.1.is_err(), "a directory cannot be read");
    }

    #[tokio::test]
    #[ignore = "system tier: needs io_uring, which containers often forbid"]
    async fn a_cancelled_read_frees_its_slot() {
        // A read of this pipe blocks until something is written.
        let (reader, mut writer) = io::pipe().unwrap();
        let pipe = Arc::new(File::from(OwnedFd::from(reader)));
        let ring = Ring::open().expect("io_uring");
        let wait = ring.ask(&pipe, BytesMut::with_capacity(8), u64::MAX, 8).ok().unwrap();
        assert_eq!(ring.0.state.lock().free.len(), SLOTS as usize - 1);
        drop(wait);
        writer.write_all(b"late").unwrap();
        for _ in 0..1000 {
            if ring.0.state.lock().free.len() == SLOTS as usize {
                return;
            }
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
        panic!("the slot is never freed");
    }

    #[test]
    #[ignore = "system tier: needs io_uring, which containers often forbid"]
    fn runtime_shutdown_wakes_all_waiters() {
        let (reader, _writer) = io::pipe().unwrap();
        let pipe = Arc::new(File::from(OwnedFd::from(reader)));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let ring = runtime.block_on(async { Ring::open() }).expect("io_uring");
        let wait = ring.ask(&pipe, BytesMut::with_capacity(8), u64::MAX, 8).ok().unwrap();
        drop(runtime);
        assert!(wait.blocking_recv().is_err());
        assert!(ring.ask(&pipe, BytesMut::with_capacity(8), u64::MAX, 8).is_err(), "nothing new is submitted");
    }
}
