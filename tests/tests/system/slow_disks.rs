//! Real nodes whose flushes take 60 ms, as on a busy hard disk.

use std::path::{Path, PathBuf};

use weft_tests::{Cluster, run};

const SLOW_FLUSHES: &str = "
    #include <sys/syscall.h>
    #include <unistd.h>
    int fsync(int fd) { usleep(60000); return syscall(SYS_fsync, fd); }
    int fdatasync(int fd) { usleep(60000); return syscall(SYS_fdatasync, fd); }
";

fn slow_flushes(dir: &Path) -> PathBuf {
    let [source, library] = ["slow.c", "slow.so"].map(|name| dir.join(name));
    std::fs::write(&source, SLOW_FLUSHES).unwrap();
    run("cc", &["-shared", "-fPIC", "-o", library.to_str().unwrap(), source.to_str().unwrap()]);
    library
}

#[test]
fn nodes_with_slow_disks_join_catch_up_drain_and_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start_secure_preloaded(&slow_flushes(dir.path()), 4);
    let shell = cluster.shell();
    shell.run("seq 100000 >before; seq 200000 >meanwhile; weft put before /before");

    cluster.nodes[1].kill();
    shell.run("weft put meanwhile /meanwhile");
    cluster.nodes[1].start();
    cluster.wait_healthy();

    shell.run("weft node drain 1");
    cluster.nodes.iter_mut().for_each(|node| node.kill());

    // The command is given before any node listens.
    cluster.nodes[1..].iter_mut().for_each(|node| node.spawn());
    shell.run("weft --timeout 3m cat /before | cmp - before; weft cat /meanwhile | cmp - meanwhile");
}

#[test]
fn a_command_with_a_timeout_waits_for_a_node_that_starts_later() {
    let mut cluster = Cluster::start_secure(1);
    let shell = cluster.shell();
    cluster.nodes[0].stop();
    assert!(!cluster.try_weft(&["mkdir", "/impatient"]).status.success());

    let mut patient = shell.command("weft --timeout 3m mkdir /patient 2>said").spawn().unwrap();
    let said = || std::fs::read_to_string(shell.directory.join("said")).unwrap_or_default();
    weft_tests::wait_for("the command to say that it waits", || said().contains("waiting up to"));
    cluster.nodes[0].start();

    assert!(patient.wait().unwrap().success(), "{}", said());
    assert_eq!(shell.run("weft ls /"), "patient");
}
