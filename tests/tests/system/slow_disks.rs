//! Real nodes whose flushes take 60 ms, as on a busy hard disk.

use std::path::{Path, PathBuf};

use weft_tests::{Cluster, run};

/// Durable writes bypass the C library. The filter refuses them as some file systems do, so a node flushes instead.
const SLOW_FLUSHES: &str = "
    #include <errno.h>
    #include <linux/filter.h>
    #include <linux/fs.h>
    #include <linux/seccomp.h>
    #include <stddef.h>
    #include <sys/prctl.h>
    #include <sys/syscall.h>
    #include <unistd.h>

    static void delay(void) { do usleep(60000); while (access(HUNG, F_OK) == 0); }
    int fsync(int fd) { delay(); return syscall(SYS_fsync, fd); }
    int fdatasync(int fd) { delay(); return syscall(SYS_fdatasync, fd); }

    __attribute__((constructor)) static void refuse_durable_writes(void) {
        struct sock_filter filter[] = {
            BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
            BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_pwritev2, 0, 3),
            BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, args[5])),
            BPF_JUMP(BPF_JMP | BPF_JSET | BPF_K, RWF_DSYNC, 0, 1),
            BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ERRNO | EOPNOTSUPP),
            BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
        };
        struct sock_fprog program = { sizeof filter / sizeof *filter, filter };
        prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0);
        prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &program);
    }
";

/// Builds the library to preload. Its flushes hang while `dir` has a file `hung`.
pub(crate) fn slow_flushes(dir: &Path) -> PathBuf {
    let [source, library] = ["slow.c", "slow.so"].map(|name| dir.join(name));
    std::fs::write(&source, format!("#define HUNG {:?}{SLOW_FLUSHES}", dir.join("hung"))).unwrap();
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

#[test]
fn a_missing_credential_or_token_is_not_waited_for() {
    let cluster = Cluster::start_secure(1);
    let shell = cluster.shell().with("PORT", weft_tests::free_port().to_string());
    shell.fails("env -u WEFT_CREDENTIAL weft --timeout 1h ls /", "needs a credential");

    shell.run(r#"echo "listen = '127.0.0.1:$PORT'" >node.toml"#);
    shell.fails("weft cluster join --timeout 1h --config node.toml --peer $WEFT_CONNECT", "--token");
}
