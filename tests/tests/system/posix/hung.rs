//! While a quorum hangs, calls on a mount block but remain interruptible.

use std::process::{Command, Stdio};

use weft_tests::{Cluster, ends, signal, wait_for};

#[test]
#[ignore = "system tier: needs a mount"]
fn calls_blocked_on_a_hung_quorum_are_interruptible_and_resume() {
    let mut cluster = Cluster::start(3);
    let mut mount = cluster.mount();
    // Separate directories: the kernel locks a directory during a change, and waiting for that lock is uninterruptible.
    for directory in ["one", "two"] {
        std::fs::create_dir(mount.path.join(directory)).expect("a directory");
    }
    cluster.weft(&["sync", mount.path.to_str().expect("a UTF-8 path")]);
    for node in &cluster.nodes[..2] {
        node.signal(libc::SIGSTOP);
    }
    let mkdir = |name: &str| {
        let mut command = Command::new("mkdir");
        command.arg(mount.path.join(name)).stdin(Stdio::null()).stderr(Stdio::null());
        command.spawn().expect("run mkdir")
    };
    let mut freed = mkdir("one/freed");
    let mut patient = mkdir("two/patient");
    // `wchan` shows that a process is blocked in FUSE.
    wait_for("both to wait", || {
        [freed.id(), patient.id()].iter().all(|pid| {
            let stat = std::fs::read_to_string(format!("/proc/{pid}/wchan")).unwrap_or_default();
            stat.contains("request_wait") || stat.contains("fuse")
        })
    });
    signal(freed.id(), libc::SIGTERM);
    assert!(ends(&mut freed), "a signal interrupts the call");
    assert!(patient.try_wait().expect("poll the process").is_none(), "there is no quorum yet");
    for node in &cluster.nodes[..2] {
        node.signal(libc::SIGCONT);
    }
    assert!(ends(&mut patient));
    assert!(patient.wait().expect("poll the process").success(), "the blocked call completes: {}", cluster.mount_log());
    assert!(mount.path.join("two/patient").is_dir());
    cluster.wait_healthy();
    mount.unmount();
}
