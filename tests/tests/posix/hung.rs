//! While a quorum hangs, calls on a mount block but remain interruptible.

use std::process::{Command, Stdio};

use weft_tests::{Fabric, ends, signal, wait_for};

#[test]
fn a_signal_frees_who_waits_for_a_majority_that_hangs_and_the_others_finish_when_it_wakes() {
    let mut fabric = Fabric::start(3);
    let mut mount = fabric.mount();
    // Separate directories: the kernel locks a directory during a change, and waiting for that lock is uninterruptible.
    for folder in ["one", "two"] {
        std::fs::create_dir(mount.path.join(folder)).expect("a directory");
    }
    fabric.weft(&["sync", mount.path.to_str().expect("a UTF-8 path")]);
    for node in &fabric.nodes[..2] {
        node.signal(libc::SIGSTOP);
    }
    let mkdir = |name: &str| {
        let mut command = Command::new("mkdir");
        command.arg(mount.path.join(name)).stdin(Stdio::null()).stderr(Stdio::null());
        command.spawn().expect("run mkdir")
    };
    let (mut freed, mut patient) = (mkdir("one/freed"), mkdir("two/patient"));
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
    for node in &fabric.nodes[..2] {
        node.signal(libc::SIGCONT);
    }
    assert!(ends(&mut patient));
    assert!(patient.wait().expect("poll the process").success(), "the blocked call completes: {}", fabric.mount_log());
    assert!(mount.path.join("two/patient").is_dir());
    fabric.wait_whole();
    mount.unmount();
}
