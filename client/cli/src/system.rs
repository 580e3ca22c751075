//! Direct operating system calls: the only unsafe code in the binary.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;

use rustix::fs::Mode;
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, setrlimit, setsid};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use weft_client::{Cred, Resources};

/// Tunes glibc's allocator to retain large buffers. Messages of a megabyte or more are allocated constantly, and
/// faulting in fresh pages for each costs more than copying it (decision 0006). With `small`, it returns them to the
/// kernel instead. `threads` are those of the runtime, if not one per CPU.
pub(crate) fn tune_buffers(small: bool, threads: Option<usize>) {
    #[cfg(target_env = "gnu")]
    {
        /// The mmap and trim thresholds on a small machine.
        const SMALL_THRESHOLD: i32 = 256 << 10;
        /// The mmap threshold. Falls back to 32 MiB if this glibc rejects it.
        const MMAP_THRESHOLD: i32 = 256 << 20;
        const FALLBACK_MMAP_THRESHOLD: i32 = 32 << 20;
        /// The trim threshold: free memory retained at the top of the heap.
        const TRIM_THRESHOLD: i32 = 256 << 20;
        /// Address space reserved whenever a heap grows. Without it, secondary arenas make one system call per page.
        const TOP_PAD: i32 = 64 << 20;

        let machine = Resources::get();
        let arenas = arenas(machine, if small { Some(1) } else { threads });
        let retained = |usual: i32| machine.cache_size(usual as u64).min(usual as u64) as i32;

        // SAFETY: mallopt only sets allocator parameters, and no other thread is running yet.
        unsafe {
            if libc::mallopt(libc::M_MMAP_THRESHOLD, if small { SMALL_THRESHOLD } else { MMAP_THRESHOLD }) == 0 {
                libc::mallopt(libc::M_MMAP_THRESHOLD, FALLBACK_MMAP_THRESHOLD);
            }
            libc::mallopt(libc::M_TRIM_THRESHOLD, if small { SMALL_THRESHOLD } else { retained(TRIM_THRESHOLD) });
            if !small {
                libc::mallopt(libc::M_TOP_PAD, retained(TOP_PAD));
            }
            libc::mallopt(libc::M_ARENA_MAX, arenas);
        }
    }
}

/// One arena for each busy thread avoids lock contention. Each retains free memory, so there is at most one per GiB.
#[cfg(target_env = "gnu")]
fn arenas(machine: Resources, threads: Option<usize>) -> i32 {
    let cores = machine.cores_for(threads.unwrap_or(0)) as u64;
    cores.min(machine.memory_bytes >> 30).clamp(2, 16) as i32
}

/// Raises the soft limit on open files to the hard limit: stores and connections need many.
pub(crate) fn raise_open_files() {
    let limit = getrlimit(Resource::Nofile);
    if limit.current != limit.maximum {
        // This fails only under unusual policies, and then the old limit stays.
        let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
    }
}

/// The current time in Unix seconds.
pub(crate) fn now_s() -> i64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    since.map_or(0, |since| i64::try_from(since.as_secs()).unwrap_or(i64::MAX))
}

/// The identity of this process, on whose behalf requests are made.
pub(crate) fn cred() -> Cred {
    Cred { umask: 0, ..weft_client::process_cred() }
}

/// Moves this process into the mount namespace that a file refers to. It must not have started threads yet.
pub(crate) fn enter_mount_namespace(path: &Path) -> io::Result<()> {
    let namespace = File::open(path)?;
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Mount)).map_err(io::Error::from)
}

/// The umask of this process.
pub(crate) fn umask() -> u16 {
    // Reading it takes a change. This is called once, at the start of a command, so no other thread is creating files.
    let mask = rustix::process::umask(Mode::from_raw_mode(0o022));
    rustix::process::umask(mask);
    (mask.as_raw_mode() & 0o777) as u16
}

/// Leaves the terminal's session, so that closing the terminal does not end this process.
pub(crate) fn leave_session() {
    // It fails only for the leader of a process group.
    let _ = setsid();
}

/// Sets close-on-exec for all descriptors but the standard ones, including those that this process has inherited.
pub(crate) fn keep_descriptors_from_children() {
    let names = std::fs::read_dir("/proc/self/fd").into_iter().flatten().flatten().map(|entry| entry.file_name());
    for descriptor in names.filter_map(|name| name.to_str()?.parse::<i32>().ok()).filter(|number| *number > 2) {
        // SAFETY: it takes no pointer, and fails for a descriptor that has been closed since.
        unsafe { libc::fcntl(descriptor, libc::F_SETFD, libc::FD_CLOEXEC) };
    }
}

/// Whether SIGHUP is ignored, as `nohup` arranges.
pub(crate) fn ignores_hangup() -> bool {
    // SAFETY: all zeroes are a valid `sigaction`, and without a new action the call only fills it.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(libc::SIGHUP, std::ptr::null(), &mut action) == 0 && action.sa_sigaction == libc::SIG_IGN
    }
}

/// The number of CPUs available to this process.
pub(crate) fn cpus() -> usize {
    Resources::get().cores
}

/// Sends SIGTERM to a child process. It must not have been reaped, or its pid could have been reused.
pub(crate) fn terminate(pid: u32) {
    if let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) {
        let _ = kill_process(pid, Signal::TERM);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    #[test]
    #[cfg(target_env = "gnu")]
    fn arenas_follow_threads_and_memory() {
        let server = Resources::new(32, 128 << 30);
        assert_eq!([None, Some(8), Some(1)].map(|threads| arenas(server, threads)), [16, 8, 2]);
        assert_eq!(arenas(Resources::new(32, 4 << 30), None), 4);
    }

    #[test]
    fn cred_matches_the_process() {
        let cred = cred();
        let own = std::fs::metadata("/proc/self").unwrap();
        assert_eq!((cred.uid, cred.gid), (own.uid(), own.gid()));
        assert_eq!(cred.pid, std::process::id());
    }
}
