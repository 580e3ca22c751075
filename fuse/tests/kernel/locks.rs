//! `fcntl` and `flock` locks, on one mount and across two.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::Rig;

fn open(path: &Path) -> File {
    File::options().read(true).write(true).open(path).unwrap()
}

/// Calls `fcntl` with a lock of `len` bytes from `start`; a length of 0 means to the end of the file.
fn fcntl(file: &File, command: i32, kind: i32, start: i64, len: i64) -> io::Result<libc::flock> {
    // SAFETY: all zeroes is a valid `flock` structure.
    let mut lock: libc::flock = unsafe { std::mem::zeroed() };
    (lock.l_type, lock.l_start, lock.l_len) = (kind as i16, start, len);
    // SAFETY: the descriptor is open and the structure outlives the call.
    match unsafe { libc::fcntl(file.as_raw_fd(), command, &mut lock) } {
        0 => Ok(lock),
        _ => Err(io::Error::last_os_error()),
    }
}

fn flock(file: &File, how: i32) -> io::Result<()> {
    // SAFETY: the descriptor is open; the call touches no memory of ours.
    match unsafe { libc::flock(file.as_raw_fd(), how) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

fn taken<T: std::fmt::Debug>(result: io::Result<T>) -> bool {
    match result {
        Ok(_) => false,
        Err(error) => {
            assert_eq!(error.raw_os_error(), Some(libc::EAGAIN));
            true
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn locks_are_exclusive_across_mounts_and_the_next_holder_sees_the_writes() {
    let rig = Rig::start(2).await;
    fs::write(rig.path(0).join("file"), b"0").unwrap();
    let a = open(&rig.path(0).join("file"));
    let b = open(&rig.path(1).join("file"));
    let read = |file: &File| {
        let mut bytes = vec![0; 100];
        let len = file.read_at(&mut bytes, 0).unwrap();
        assert_eq!(file.metadata().unwrap().len(), len as u64);
        bytes.truncate(len);
        String::from_utf8(bytes).unwrap()
    };
    for round in 1..20 {
        let (here, there) = if round % 2 == 0 { (&a, &b) } else { (&b, &a) };
        fcntl(here, libc::F_SETLKW, libc::F_WRLCK, 0, 0).unwrap();
        assert!(taken(fcntl(there, libc::F_SETLK, libc::F_RDLCK, 5, 5)));
        let found = fcntl(there, libc::F_GETLK, libc::F_RDLCK, 5, 5).unwrap();
        assert_eq!((i32::from(found.l_type), found.l_start, found.l_len, found.l_pid), (libc::F_WRLCK, 0, 0, 0));
        let text = read(here);
        assert_eq!(text.len(), round, "{text}");
        here.write_all_at(b"x", round as u64).unwrap();
        fcntl(here, libc::F_SETLK, libc::F_UNLCK, 0, 0).unwrap();
        assert_eq!(i32::from(fcntl(there, libc::F_GETLK, libc::F_RDLCK, 5, 5).unwrap().l_type), libc::F_UNLCK);
    }
    // Disjoint ranges do not conflict, nor do `fcntl` locks with `flock` locks.
    fcntl(&a, libc::F_SETLK, libc::F_WRLCK, 0, 10).unwrap();
    fcntl(&b, libc::F_SETLK, libc::F_WRLCK, 10, 0).unwrap();
    flock(&b, libc::LOCK_SH | libc::LOCK_NB).unwrap();
    flock(&a, libc::LOCK_SH | libc::LOCK_NB).unwrap();
    assert!(taken(flock(&a, libc::LOCK_EX | libc::LOCK_NB)));
    // Closing any descriptor of the file releases all of the process's `fcntl` locks.
    assert!(taken(fcntl(&b, libc::F_SETLK, libc::F_RDLCK, 0, 1)));
    drop(open(&rig.path(0).join("file")));
    fcntl(&b, libc::F_SETLK, libc::F_RDLCK, 0, 1).unwrap();
    drop((a, b));
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn closing_a_read_only_descriptor_releases_its_lock() {
    let rig = Rig::start(2).await;
    fs::write(rig.path(0).join("file"), b"0").unwrap();
    for _ in 0..2 {
        let reader = File::open(rig.path(0).join("file")).unwrap();
        let other = open(&rig.path(1).join("file"));
        fcntl(&reader, libc::F_SETLK, libc::F_RDLCK, 0, 0).unwrap();
        assert!(taken(fcntl(&other, libc::F_SETLK, libc::F_WRLCK, 0, 0)));
        drop(reader);
        // The kernel reports the first close asynchronously, so wait for the lock.
        fcntl(&other, libc::F_SETLKW, libc::F_WRLCK, 0, 0).unwrap();
    }
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn signal_cancels_a_lock_wait_without_leaving_a_lock() {
    let rig = Rig::start(2).await;
    fs::write(rig.path(0).join("file"), b"0").unwrap();
    // The lock is held on the same mount, then on another.
    for mount in [0, 1] {
        let holder = open(&rig.path(0).join("file"));
        let path = rig.path(mount).join("file");
        fcntl(&holder, libc::F_SETLK, libc::F_WRLCK, 0, 0).unwrap();
        let script = "
import fcntl, signal, sys
class Rings(Exception): pass
def ring(*_): raise Rings
signal.signal(signal.SIGALRM, ring)
file = open(sys.argv[1], 'r+')
try:
    signal.setitimer(signal.ITIMER_REAL, 0.3)
    fcntl.lockf(file, fcntl.LOCK_EX)
    sys.exit('there is no lock to be had')
except Rings:
    print('rang', flush=True)
sys.stdin.read()
";
        let mut waiting = Command::new("python3")
            .args(["-c", script])
            .arg(&path)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut out = waiting.stdout.take().unwrap();
        let received = tokio::task::spawn_blocking(move || {
            let mut line = [0; 5];
            io::Read::read_exact(&mut out, &mut line).map(|()| line)
        });
        assert_eq!(&received.await.unwrap().unwrap(), b"rang\n");
        drop(holder);
        // The interrupted process still has the file open.
        let other = open(&rig.path(1).join("file"));
        fcntl(&other, libc::F_SETLK, libc::F_WRLCK, 0, 0).unwrap();
        drop(other);
        // A process that is killed while waiting exits promptly.
        let holder = open(&rig.path(0).join("file"));
        flock(&holder, libc::LOCK_EX).unwrap();
        let mut killed = Command::new("flock").arg(&path).arg("true").spawn().unwrap();
        tokio::time::sleep(Duration::from_millis(300)).await;
        killed.kill().unwrap();
        let since = Instant::now();
        tokio::task::spawn_blocking(move || killed.wait().unwrap()).await.unwrap();
        assert!(since.elapsed() < Duration::from_secs(30), "the killed process did not exit");
        drop(holder);
        flock(&open(&path), libc::LOCK_EX).unwrap();
        drop(waiting.stdin.take());
        assert!(waiting.wait().unwrap().success());
    }
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn name_never_resolves_to_a_replaced_file() {
    let rig = Rig::start(2).await;
    let here = rig.path(0);
    let there = rig.path(1);
    fs::write(here.join("state"), b"0").unwrap();
    for round in 1..20 {
        // Let the other mount's kernel cache the dentry.
        assert_eq!(fs::read_to_string(there.join("state")).unwrap(), (round - 1).to_string());
        fs::write(here.join("new"), round.to_string()).unwrap();
        fs::rename(here.join("new"), here.join("state")).unwrap();
        assert_eq!(fs::read_to_string(there.join("state")).unwrap(), round.to_string());
    }
    fs::remove_file(here.join("state")).unwrap();
    assert_eq!(fs::read(there.join("state")).unwrap_err().kind(), io::ErrorKind::NotFound);
    rig.stop().await;
}
