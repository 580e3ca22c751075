//! POSIX and Linux features beyond the basic calls.

use std::ffi::CString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt, chown};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use weft_core::limits::LEASE_MS;

use crate::Rig;

fn c(path: &Path) -> CString {
    CString::new(path.as_os_str().as_bytes()).unwrap()
}

fn check(result: i32) -> io::Result<()> {
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

fn errno(result: io::Result<()>) -> i32 {
    result.unwrap_err().raw_os_error().unwrap_or(0)
}

fn sh(command: &str) -> String {
    let output = Command::new("sh").args(["-c", command]).output().unwrap();
    assert!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Whether a process exits within a generous timeout.
fn ends(child: &mut Child) -> bool {
    let since = Instant::now();
    while since.elapsed() < Duration::from_secs(60) {
        if child.try_wait().unwrap().is_some() {
            return true;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    false
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn signal_interrupts_a_hung_call_and_leaves_others_waiting() {
    let rig = Rig::start(1).await;
    let dir = rig.path(0);
    fs::write(dir.join("file"), b"there").unwrap();
    // Use separate directories: the kernel locks a directory during a mutation, and the wait for that lock is
    // uninterruptible.
    fs::create_dir(dir.join("one")).unwrap();
    fs::create_dir(dir.join("two")).unwrap();
    let hung = rig.site.hang().await;
    let mut freed = Command::new("mkdir").arg(dir.join("one/freed")).spawn().unwrap();
    let mut patient = Command::new("mkdir").arg(dir.join("two/patient")).spawn().unwrap();
    while rig.site.waiting() < 2 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    // SAFETY: the pid is of a child that was not waited for.
    unsafe { libc::kill(freed.id() as i32, libc::SIGTERM) };
    let ended = tokio::task::spawn_blocking(move || ends(&mut freed)).await.unwrap();
    assert!(ended, "the signal interrupts the call");
    assert!(patient.try_wait().unwrap().is_none(), "the other call is still waiting");
    drop(hung);
    let ended = tokio::task::spawn_blocking(move || ends(&mut patient) && patient.wait().unwrap().success());
    assert!(ended.await.unwrap(), "the other call completes when the cluster resumes");
    assert!(dir.join("two/patient").is_dir());
    assert_eq!(fs::read(dir.join("file")).unwrap(), b"there");
    rig.stop().await;
}

/// Each process opens its file before the cluster hangs, because the open would hang too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn signal_interrupts_a_hung_read_fsync_or_close() {
    let rig = Rig::start(1).await;
    let file = rig.path(0).join("read");
    fs::write(&file, vec![7; 1 << 20]).unwrap();
    // Drop the cached pages, so that the kernel sends a READ. SAFETY: the descriptor is open; the call touches no
    // memory of ours.
    let forget = |file: File| unsafe { libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) };
    assert_eq!(forget(File::open(&file).unwrap()), 0);
    let ready = |redirect: &str, then: &str| {
        let script = format!("exec 3{redirect}; echo ready; read go; exec dd bs=4k count=1 status=none {then}");
        let mut command = Command::new("sh");
        command.args(["-c", &script]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let mut said = [0; 6];
        child.stdout.as_mut().unwrap().read_exact(&mut said).unwrap();
        child
    };
    let read = format!("<{}", file.display());
    let written = format!(">{}/written", rig.path(0).display());
    let mut children = [
        ready(&read, "<&3 >/dev/null"),
        ready(&format!("{written}1"), "if=/dev/zero conv=fsync >&3"),
        ready(&format!("{written}2"), "if=/dev/zero >&3"),
    ];
    let hung = rig.site.hang().await;
    // Wait for the lease to expire: until then the file is served from the cache.
    tokio::time::sleep(Duration::from_millis(u64::from(LEASE_MS) + 200)).await;
    for child in &mut children {
        child.stdin.take().unwrap().write_all(b"go\n").unwrap();
    }
    while rig.site.waiting() < 3 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    for child in &children {
        // `dd` would handle SIGINT and close its output. SAFETY: the pid is of a child that was not waited for.
        unsafe { libc::kill(child.id() as i32, libc::SIGTERM) };
    }
    let freed = tokio::task::spawn_blocking(move || children.map(|mut child| ends(&mut child)));
    assert_eq!(freed.await.unwrap(), [true; 3]);
    drop(hung);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn tmpfile_can_be_written_and_linked() {
    let rig = Rig::start(1).await;
    let dir = rig.path(0);
    let mut open = OpenOptions::new();
    let mut file = open.read(true).write(true).mode(0o640).custom_flags(libc::O_TMPFILE).open(&dir).unwrap();
    file.write_all(b"made without a name").unwrap();
    assert_eq!((file.metadata().unwrap().nlink(), fs::read_dir(&dir).unwrap().count()), (0, 0));
    // Wait until the cluster has asked whether the orphan is still open.
    tokio::time::sleep(Duration::from_millis(700)).await;
    let from = CString::new(format!("/proc/self/fd/{}", file.as_raw_fd())).unwrap();
    let to = c(&dir.join("named"));
    // SAFETY: both are NUL-terminated strings that outlive the call.
    check(unsafe { libc::linkat(libc::AT_FDCWD, from.as_ptr(), libc::AT_FDCWD, to.as_ptr(), libc::AT_SYMLINK_FOLLOW) })
        .unwrap();
    drop(file);
    assert_eq!(fs::read(dir.join("named")).unwrap(), b"made without a name");
    assert_eq!(fs::metadata(dir.join("named")).unwrap().mode() & 0o7777, 0o640 & !umask());
    rig.stop().await;
}

fn umask() -> u32 {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("Umask:")).unwrap();
    u32::from_str_radix(line.trim(), 8).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn birth_time_is_reported_and_constant() {
    let rig = Rig::start(1).await;
    let path = rig.path(0).join("file");
    fs::write(&path, b"x").unwrap();
    let born = fs::metadata(&path).unwrap().created().unwrap();
    assert!(born.elapsed().unwrap() < Duration::from_secs(600));
    File::options().append(true).open(&path).unwrap().write_all(b"more").unwrap();
    assert_eq!(fs::metadata(&path).unwrap().created().unwrap(), born);
    rig.stop().await;
}

fn acl(entries: &[(u16, u16, u32)]) -> Vec<u8> {
    let mut value = 2u32.to_le_bytes().to_vec();
    for (tag, rights, id) in entries {
        value.extend(tag.to_le_bytes());
        value.extend(rights.to_le_bytes());
        value.extend(id.to_le_bytes());
    }
    value
}

fn set_xattr(path: &Path, name: &str, value: &[u8]) -> io::Result<()> {
    let path = c(path);
    let name = CString::new(name).unwrap();
    // SAFETY: the strings are NUL-terminated, the value has the given length, and all outlive the call.
    check(unsafe { libc::setxattr(path.as_ptr(), name.as_ptr(), value.as_ptr().cast(), value.len(), 0) })
}

fn get_xattr(path: &Path, name: &str) -> Option<Vec<u8>> {
    let path = c(path);
    let name = CString::new(name).unwrap();
    let mut value = vec![0u8; 70_000];
    // SAFETY: the strings are NUL-terminated, the buffer has the given length, and all outlive the call.
    let len = unsafe { libc::getxattr(path.as_ptr(), name.as_ptr(), value.as_mut_ptr().cast(), value.len()) };
    usize::try_from(len).ok().map(|len| value[..len].to_vec())
}

const ANY: u32 = u32::MAX;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn acls_are_enforced_and_inherited() {
    let rig = Rig::start(1).await;
    let file = rig.path(0).join("file");
    fs::write(&file, b"secret").unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
    let as_4000 = |command: &str| {
        let status = Command::new("setpriv")
            .args(["--reuid=4000", "--regid=4000", "--clear-groups", "sh", "-c", command])
            .stderr(std::process::Stdio::null())
            .stdout(std::process::Stdio::null())
            .status();
        status.unwrap().success()
    };
    let cat = format!("cat {}", file.display());
    assert!(!as_4000(&cat));
    let list = acl(&[(1, 6, ANY), (2, 4, 4000), (4, 0, ANY), (16, 4, ANY), (32, 0, ANY)]);
    set_xattr(&file, "system.posix_acl_access", &list).unwrap();
    assert_eq!(fs::metadata(&file).unwrap().mode() & 0o7777, 0o640);
    assert!(as_4000(&cat), "the ACL grants user 4000 access");
    assert!(!as_4000(&format!("echo x >> {}", file.display())));
    assert_eq!(get_xattr(&file, "system.posix_acl_access"), Some(list));
    // `cp -a` preserves the ACL.
    let copy = rig.path(0).join("copy");
    sh(&format!("cp -a {} {}", file.display(), copy.display()));
    assert_eq!(get_xattr(&copy, "system.posix_acl_access"), get_xattr(&file, "system.posix_acl_access"));
    fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
    assert!(!as_4000(&cat), "chmod cleared the ACL mask");

    let dir = rig.path(0).join("dir");
    fs::create_dir(&dir).unwrap();
    fs::set_permissions(&dir, fs::Permissions::from_mode(0o755)).unwrap();
    let default = acl(&[(1, 7, ANY), (2, 6, 4000), (4, 5, ANY), (16, 7, ANY), (32, 0, ANY)]);
    set_xattr(&dir, "system.posix_acl_default", &default).unwrap();
    sh(&format!("umask 077; echo x > {0}/made; mkdir {0}/below", dir.display()));
    assert_eq!(fs::metadata(dir.join("made")).unwrap().mode() & 0o777, 0o660, "a default ACL overrides the umask");
    assert!(as_4000(&format!("echo more >> {}/made", dir.display())), "the inherited ACL grants user 4000 access");
    assert_eq!(get_xattr(&dir.join("below"), "system.posix_acl_default"), Some(default));
    sh(&format!("umask 027; echo x > {}/plain", rig.path(0).display()));
    assert_eq!(fs::metadata(rig.path(0).join("plain")).unwrap().mode() & 0o777, 0o640);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn xattrs_have_the_linux_limits() {
    let rig = Rig::start(1).await;
    let file = rig.path(0).join("file");
    fs::write(&file, b"x").unwrap();
    let long = format!("user.{}", "n".repeat(250));
    let names = [("user.large", 65_536), ("trusted.of-root", 3), ("security.selinux", 3), (&long, 0)];
    for (name, len) in names {
        set_xattr(&file, name, &vec![7; len]).unwrap();
        assert_eq!(get_xattr(&file, name), Some(vec![7; len]), "{name}");
    }
    assert_eq!(errno(set_xattr(&file, "user.larger", &vec![7; 65_537])), libc::E2BIG);
    assert_eq!(errno(set_xattr(&file, &format!("{long}n"), b"")), libc::ERANGE);
    assert_eq!(errno(set_xattr(&file, "other.space", b"")), libc::EOPNOTSUPP);
    assert_eq!(get_xattr(&file, "user.none"), None);
    rig.stop().await;
}

/// As `setcap cap_net_bind_service=ep` sets it.
const CAPABILITY: [u8; 20] = [1, 0, 0, 2, 0, 4, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn file_capabilities_are_cleared_by_write_and_chown() {
    let rig = Rig::start(1).await;
    let file = rig.path(0).join("file");
    let name = "security.capability";
    let open = |how: &mut OpenOptions| how.open(&file).unwrap();
    let end = |what| match what {
        "write" => open(File::options().write(true)).write_all(b"x").unwrap(),
        "append" => open(File::options().append(true)).write_all(b"x").unwrap(),
        "truncate" => open(File::options().write(true)).set_len(1).unwrap(),
        "chown" => chown(&file, Some(4000), None).unwrap(),
        _ => chown(&file, None, Some(4000)).unwrap(),
    };
    for what in ["write", "append", "truncate", "chown", "chgrp"] {
        fs::write(&file, b"a program").unwrap();
        set_xattr(&file, name, &CAPABILITY).unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o755)).unwrap();
        assert_eq!(get_xattr(&file, name), Some(CAPABILITY.to_vec()), "before {what}");
        let copy = rig.path(0).join("copy");
        sh(&format!("rm -f {1}; cp -a {0} {1}", file.display(), copy.display()));
        assert_eq!(get_xattr(&copy, name), Some(CAPABILITY.to_vec()), "`cp -a` preserves the capability");
        end(what);
        assert_eq!(get_xattr(&file, name), None, "after {what}");
    }
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn large_offsets_long_names_and_deep_paths_work() {
    let rig = Rig::start(1).await;
    let file = OpenOptions::new().read(true).write(true).create_new(true).open(rig.path(0).join("sparse")).unwrap();
    let end = 16u64 << 40;
    file.write_all_at(b"the end", end - 7).unwrap();
    file.sync_all().unwrap();
    let mut found = [0; 7];
    file.read_exact_at(&mut found, end - 7).unwrap();
    assert_eq!((&found, file.metadata().unwrap().len()), (b"the end", end));
    assert!(file.metadata().unwrap().blocks() < 100);
    drop(file);
    let long = rig.path(0).join("n".repeat(255));
    fs::write(&long, b"x").unwrap();
    let longer = rig.path(0).join("n".repeat(256));
    assert_eq!(fs::write(longer, b"x").unwrap_err().raw_os_error(), Some(libc::ENAMETOOLONG));
    // The longest path that the kernel accepts: 4095 bytes.
    let mut path = rig.path(0);
    while path.as_os_str().len() + 101 < 4095 {
        path = path.join("d".repeat(100));
    }
    fs::create_dir_all(&path).unwrap();
    let last = path.join("f".repeat(4094 - path.as_os_str().len()));
    fs::write(&last, b"deep").unwrap();
    assert_eq!((last.as_os_str().len(), fs::read(&last).unwrap()), (4095, b"deep".to_vec()));
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn fallocate_honours_its_modes() {
    let rig = Rig::start(1).await;
    let file = OpenOptions::new().read(true).write(true).create_new(true).open(rig.path(0).join("file")).unwrap();
    let allocate = |mode, offset, len| {
        // SAFETY: the descriptor is open; the call touches no memory of ours.
        check(unsafe { libc::fallocate(file.as_raw_fd(), mode, offset, len) })
    };
    let shape = || (file.metadata().unwrap().len(), file.metadata().unwrap().blocks() * 512);
    allocate(libc::FALLOC_FL_KEEP_SIZE, 0, 1 << 20).unwrap();
    assert_eq!(shape(), (0, 1 << 20));
    allocate(0, 0, 2 << 20).unwrap();
    assert_eq!(shape(), (2 << 20, 2 << 20));
    file.write_all_at(&[7; 8192], 0).unwrap();
    allocate(libc::FALLOC_FL_ZERO_RANGE, 4096, 4096).unwrap();
    allocate(libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE, 1 << 20, 1 << 20).unwrap();
    assert_eq!(shape(), (2 << 20, 1 << 20));
    let mut bytes = vec![9; 3 << 20];
    let mut reader = &file;
    assert_eq!(reader.read(&mut bytes[..8192]).unwrap(), 8192);
    assert!(bytes[..4096].iter().all(|byte| *byte == 7) && bytes[4096..8192].iter().all(|byte| *byte == 0));
    assert_eq!(errno(allocate(libc::FALLOC_FL_COLLAPSE_RANGE, 0, 4096)), libc::EOPNOTSUPP);
    assert_eq!(errno(allocate(libc::FALLOC_FL_INSERT_RANGE, 0, 4096)), libc::EOPNOTSUPP);
    drop(file);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn rename_honours_its_flags() {
    let rig = Rig::start(1).await;
    let a = rig.path(0).join("a");
    let b = rig.path(0).join("b");
    fs::write(&a, b"a").unwrap();
    fs::write(&b, b"b").unwrap();
    let rename = |flags| {
        let from = c(&a);
        let to = c(&b);
        // SAFETY: both are NUL-terminated strings that outlive the call.
        check(unsafe { libc::renameat2(libc::AT_FDCWD, from.as_ptr(), libc::AT_FDCWD, to.as_ptr(), flags) })
    };
    assert_eq!(errno(rename(libc::RENAME_NOREPLACE)), libc::EEXIST);
    rename(libc::RENAME_EXCHANGE).unwrap();
    assert_eq!((fs::read(&a).unwrap(), fs::read(&b).unwrap()), (b"b".to_vec(), b"a".to_vec()));
    rename(0).unwrap();
    assert_eq!((a.exists(), fs::read(&b).unwrap()), (false, b"b".to_vec()));
    // Overlayfs uses a whiteout to hide a name in a lower layer.
    fs::write(&a, b"a").unwrap();
    rename(libc::RENAME_WHITEOUT).unwrap();
    let left = fs::metadata(&a).unwrap();
    assert!(left.file_type().is_char_device() && left.rdev() == 0);
    assert_eq!(fs::read(&b).unwrap(), b"a");
    assert_eq!(errno(rename(libc::RENAME_WHITEOUT | libc::RENAME_EXCHANGE)), libc::EINVAL);
    fs::remove_file(&a).unwrap();
    fs::write(&a, b"again").unwrap();
    assert_eq!(errno(rename(libc::RENAME_WHITEOUT | libc::RENAME_NOREPLACE)), libc::EEXIST);
    fs::remove_file(&b).unwrap();
    rename(libc::RENAME_WHITEOUT | libc::RENAME_NOREPLACE).unwrap();
    assert!(fs::metadata(&a).unwrap().file_type().is_char_device());
    assert_eq!(fs::read(&b).unwrap(), b"again");
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn fifos_and_sockets_work_and_devices_cannot_be_opened() {
    let rig = Rig::start(1).await;
    let at = |name: &str| rig.path(0).join(name);
    assert_eq!(sh(&format!("mkfifo {0}; echo through > {0} & cat {0}", at("pipe").display())), "through\n");
    let listener = UnixListener::bind(at("socket")).unwrap();
    let mut near = UnixStream::connect(at("socket")).unwrap();
    near.write_all(b"through").unwrap();
    drop(near);
    let mut said = String::new();
    listener.accept().unwrap().0.read_to_string(&mut said).unwrap();
    assert_eq!(said, "through");
    // The device numbers of `/dev/null`.
    sh(&format!("mknod {} c 1 3", at("device").display()));
    let device = fs::metadata(at("device")).unwrap();
    assert!(device.file_type().is_char_device() && device.rdev() == 0x103);
    assert_eq!(errno(File::open(at("device")).map(drop)), libc::EACCES);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn listing_returns_each_stable_entry_once_during_mutations() {
    let rig = Rig::start(1).await;
    let dir = rig.path(0).join("dir");
    fs::create_dir(&dir).unwrap();
    for n in 0..5000 {
        File::create(dir.join(format!("kept{n:04}"))).unwrap();
    }
    let mut seen = std::collections::BTreeMap::new();
    for (n, entry) in fs::read_dir(&dir).unwrap().enumerate() {
        *seen.entry(entry.unwrap().file_name()).or_insert(0) += 1;
        if n % 50 == 0 {
            File::create(dir.join(format!("new{n}"))).unwrap();
            fs::remove_file(dir.join(format!("new{n}"))).unwrap();
        }
    }
    let kept: Vec<_> = seen.iter().filter(|(name, _)| name.as_bytes().starts_with(b"kept")).collect();
    assert_eq!(kept.len(), 5000, "every entry that exists throughout is listed");
    assert!(kept.iter().all(|(_, times)| **times == 1), "once");
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn flock_and_fcntl_locks_exclude_others_and_are_released_on_close() {
    let rig = Rig::start(1).await;
    let path = rig.path(0).join("file");
    fs::write(&path, b"x").unwrap();
    let holder = File::options().read(true).write(true).open(&path).unwrap();
    // SAFETY: the descriptor is open; the call touches no memory of ours.
    check(unsafe { libc::flock(holder.as_raw_fd(), libc::LOCK_EX) }).unwrap();
    let flock = |how: &str| Command::new("flock").arg(how).arg(&path).arg("true").status().unwrap().success();
    assert!(!flock("--nonblock"), "another open of the file conflicts");
    let script = format!(
        "import fcntl; f = open({:?}, 'r+'); fcntl.lockf(f, fcntl.LOCK_EX | fcntl.LOCK_NB)",
        path.display().to_string()
    );
    let fcntl = || Command::new("python3").args(["-c", &script]).stderr(std::process::Stdio::null()).status();
    assert!(fcntl().unwrap().success(), "fcntl locks are independent of flock locks");
    // SAFETY: a plain structure; zeroes mean the whole file.
    let mut whole: libc::flock = unsafe { std::mem::zeroed() };
    whole.l_type = libc::F_WRLCK as i16;
    // SAFETY: the descriptor is open and the structure outlives the call.
    check(unsafe { libc::fcntl(holder.as_raw_fd(), libc::F_SETLK, &whole) }).unwrap();
    assert!(!fcntl().unwrap().success());
    // A waiting process can be terminated, and does not get the lock afterwards.
    let mut waiting = Command::new("flock").arg(&path).arg("true").spawn().unwrap();
    let call = format!("/proc/{}/syscall", waiting.id());
    let waits = format!("{} ", libc::SYS_flock);
    while !fs::read_to_string(&call).unwrap().starts_with(&waits) {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    // SAFETY: the pid is of a child that was not waited for.
    unsafe { libc::kill(waiting.id() as i32, libc::SIGTERM) };
    assert_eq!(waiting.wait().unwrap().signal(), Some(libc::SIGTERM));
    drop(holder);
    assert!(flock("--nonblock") && fcntl().unwrap().success());
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn statfs_reports_limits_and_usage() {
    let rig = Rig::start(1).await;
    let shown = || sh(&format!("stat -f -c '%T %l %s %S' {}", rig.path(0).display()));
    assert_eq!(shown().split_once(' ').unwrap().1, "255 4096 4096\n");
    let used = || {
        let text = sh(&format!("stat -f -c '%b %f' {}", rig.path(0).display()));
        let (all, free) = text.trim().split_once(' ').unwrap();
        all.parse::<u64>().unwrap() - free.parse::<u64>().unwrap()
    };
    let before = used();
    fs::write(rig.path(0).join("file"), vec![7; 1 << 20]).unwrap();
    assert_eq!(used() - before, 256);
    rig.stop().await;
}
