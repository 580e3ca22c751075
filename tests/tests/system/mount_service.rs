//! The mount as a service: signals, unmounting, `mount -t`, subdirectories and containers.

use std::fs::{self, File};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use weft_tests::{Cluster, ends, is_mount, run, signal, wait_for, weft};

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn errors(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Writes and closes files in a new directory, where they stay in the mount's write-back batch.
fn write_files(dir: &Path) {
    fs::create_dir(dir).unwrap();
    (0..200).for_each(|n| fs::write(dir.join(n.to_string()), vec![n as u8; 6000]).unwrap());
}

fn check_files(dir: &Path) {
    let whole = (0..200).filter(|n| fs::read(dir.join(n.to_string())).is_ok_and(|bytes| bytes == vec![*n as u8; 6000]));
    assert_eq!(whole.count(), 200, "{}", dir.display());
}

/// A mount point whose mount runs in the background. Unmounting ends that process.
struct Point(PathBuf);

impl Point {
    fn new(cluster: &Cluster) -> Point {
        let point = Point(cluster.directory().join("mnt-point"));
        fs::create_dir(&point.0).unwrap();
        point
    }

    /// The process that was given this path.
    fn pid(&self) -> Option<u32> {
        let pids = fs::read_dir("/proc").unwrap().filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
        let has_path = |line: Vec<u8>| line.split(|byte| *byte == 0).any(|arg| arg == text(&self.0).as_bytes());
        pids.into_iter().find(|pid| fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(has_path))
    }
}

impl Drop for Point {
    fn drop(&mut self) {
        self.pid().into_iter().for_each(|pid| signal(pid, libc::SIGKILL));
        let _ = Command::new("umount").arg("-l").arg(&self.0).output();
    }
}

#[test]
#[ignore = "system tier: needs a mount"]
fn sighup_ends_a_mount_cleanly() {
    let mut cluster = Cluster::start(1);
    let mut mount = cluster.mount();
    write_files(&mount.path.join("dir"));
    let child = mount.child().unwrap();
    signal(child.id(), libc::SIGHUP);
    assert!(ends(child) && child.wait().unwrap().success());
    assert!(!is_mount(&mount.path));
    check_files(&cluster.mount().path.join("dir"));
}

#[test]
#[ignore = "system tier: needs a mount"]
fn unmount_returns_once_every_volume_is_durable() {
    let mut cluster = Cluster::start(1);
    cluster.weft(&["volume", "create", "team", "--at", "/team"]);
    let mut mount = cluster.mount();
    let held = File::open(&mount.path).unwrap();
    let busy = cluster.try_weft(&["unmount", text(&mount.path)]);
    assert!(errors(&busy).contains("in use") && !busy.status.success() && is_mount(&mount.path), "{}", errors(&busy));
    drop(held);
    mount.unmount();

    let mut mount = cluster.mount();
    ["dir", "team/dir"].iter().for_each(|dir| write_files(&mount.path.join(dir)));
    cluster.weft(&["unmount", text(&mount.path)]);
    mount.child().unwrap().kill().unwrap();
    assert!(!is_mount(&mount.path));
    assert!(errors(&cluster.try_weft(&["unmount", text(&mount.path)])).contains("not a weft mount point"));
    let mount = cluster.mount();
    ["dir", "team/dir"].iter().for_each(|dir| check_files(&mount.path.join(dir)));
}

#[test]
#[ignore = "system tier: needs a mount"]
fn unmount_fails_while_data_cannot_be_stored() {
    let mut cluster = Cluster::start(1);
    let mount = cluster.mount_with(None, &["--timeout", "3s"]);
    let mut file = File::create(mount.path.join("file")).unwrap();
    cluster.nodes[0].signal(libc::SIGSTOP);
    std::io::Write::write_all(&mut file, b"held").unwrap();
    // Use a private descriptor table: closing an inherited descriptor would wait for the stopped node.
    let failed = std::thread::scope(|scope| {
        let unmount = scope.spawn(|| {
            weft_tests::unshare_fd_table();
            cluster.try_weft(&["unmount", text(&mount.path)])
        });
        unmount.join().unwrap()
    });
    cluster.nodes[0].signal(libc::SIGCONT);
    assert!(errors(&failed).contains("could not be made durable") && is_mount(&mount.path), "{}", errors(&failed));
}

#[test]
#[ignore = "system tier: needs a mount"]
fn fstab_mounts_a_subdirectory_in_the_background_and_over_a_dead_mount() {
    let mut cluster = Cluster::start_secure(1);
    cluster.weft(&["volume", "create", "team", "--at", "/team"]);
    let whole = cluster.mount();
    let point = Point::new(&cluster);
    fs::create_dir_all(whole.path.join("team/models/churn")).unwrap();
    fs::write(whole.path.join("team/models/churn/weights"), "7").unwrap();
    let credential = cluster.directory().join("shared.credential");
    let fstab = cluster.directory().join("fstab");
    fs::copy(cluster.credential().unwrap(), &credential).unwrap();
    fs::set_permissions(&credential, fs::Permissions::from_mode(0o440)).unwrap();
    let mount =
        |args: &[&str]| Command::new("mount").args(args).env("XDG_STATE_HOME", cluster.directory()).output().unwrap();
    // `mount` ignores PATH, and the binary is not installed. So its path stands for the `weft` of `fuse.weft`.
    // `mount` splits a type at its last dot, which the checkout's path may have.
    let binary = cluster.directory().join("weft-binary");
    std::os::unix::fs::symlink(weft(), &binary).unwrap();
    let kind = format!("fuse.{}", text(&binary));
    let options = format!("ro,volume=team,subdir=/models,credential={}", text(&credential));
    let refused = mount(&["-t", &kind, &cluster.connect(), text(&point.0), "-o", &options]);
    assert!(!refused.status.success() && errors(&refused).contains("group-readable"), "{}", errors(&refused));

    let line =
        format!("{} {} {kind} _netdev,credential_group_readable,{options} 0 0\n", cluster.connect(), text(&point.0));
    fs::write(&fstab, line).unwrap();
    // The second run finds it in the mount table and does nothing.
    for _ in 0..2 {
        let mounted = mount(&["--all", "--fstab", text(&fstab)]);
        assert!(mounted.status.success(), "{}", errors(&mounted));
    }
    assert_eq!(run("ls", &["-A", text(&point.0)]), "churn\n");
    assert_eq!(fs::write(point.0.join("new"), "").unwrap_err().raw_os_error(), Some(libc::EROFS));
    let pid = point.pid().unwrap();
    let session = rustix::process::getsid(rustix::process::Pid::from_raw(pid as i32)).unwrap();
    assert_eq!(session.as_raw_nonzero().get() as u32, pid, "it has left the terminal's session");

    signal(pid, libc::SIGKILL);
    wait_for("the mount to die", || rustix::fs::statfs(&point.0).is_err());
    let mounted = mount(&["--fstab", text(&fstab), text(&point.0)]);
    assert!(mounted.status.success(), "{}", errors(&mounted));
    assert_eq!(fs::read(point.0.join("churn/weights")).unwrap(), b"7");
    cluster.weft(&["unmount", text(&point.0)]);
    assert!(!is_mount(&point.0), "the dead mount is gone too");
}

#[test]
#[ignore = "system tier: needs a mount"]
fn supplementary_groups_count_outside_the_mounts_pid_namespace() {
    let cluster = Cluster::start(1);
    let point = Point::new(&cluster);
    fs::set_permissions(cluster.directory(), fs::Permissions::from_mode(0o755)).unwrap();
    let mut unshare = Command::new("unshare");
    unshare.args(["--pid", "--kill-child"]).arg(weft()).args([
        "--connect",
        &cluster.connect(),
        "mount",
        text(&point.0),
    ]);
    let mut mount = unshare.env("XDG_CONFIG_HOME", cluster.directory()).spawn().unwrap();
    wait_for("the mount", || is_mount(&point.0));
    let dir = point.0.join("team");
    fs::create_dir(&dir).unwrap();
    chown(&dir, Some(0), Some(500)).unwrap();
    fs::set_permissions(&dir, fs::Permissions::from_mode(0o2770)).unwrap();
    fs::write(dir.join("shared"), "a").unwrap();
    fs::set_permissions(dir.join("shared"), fs::Permissions::from_mode(0o660)).unwrap();
    let in_group = |group: &str, script: &str| {
        let mut user = Command::new("setpriv");
        user.args(["--reuid", "1000", "--regid", "1000", "--groups", group, "sh", "-ec", script, text(&dir)])
            .output()
            .unwrap()
    };
    let member = in_group("500", "cd $0; echo b >>shared; touch f; mkdir d; mv f d; ls d; cat shared; rm -r d");
    assert_eq!(String::from_utf8_lossy(&member.stdout), "f\nab\n", "{}", errors(&member));
    assert!(member.status.success(), "{}", errors(&member));
    for script in ["touch $0/f", "cat $0/shared"] {
        assert!(errors(&in_group("501", script)).contains("Permission denied"), "{script}");
    }
    cluster.weft(&["unmount", text(&point.0)]);
    assert!(ends(&mut mount));
    mount.wait().unwrap();
}
