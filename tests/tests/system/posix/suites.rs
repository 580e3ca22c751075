//! pjdfstest and fsx.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};

use weft_tests::{Cluster, say, tools};

use crate::posix::{number, text};

/// Everything that passes on ext4 passes here, except two kinds of test that are skipped: `link_count_max`, because the
/// C library knows no link limit for FUSE (`proto/core/tests/machine/posix.rs` covers it), and `erofs`, because
/// mount(8) cannot remount FUSE.
const PASSED: usize = 384;

const PJDFSTEST: &str = r#"
[features]
posix_fallocate = {}
rename_ctime = {}
utime_now = {}
utimensat = {}
[settings]
naptime = 0.01
allow_remount = false
[dummy_auth]
entries = [["nobody", "nogroup"], ["daemon", "daemon"]]
"#;

const FSX: &str = r#"
flen = 1048576
[opsize]
max = 65536
[weights]
close_open = 1
invalidate = 1
truncate = 10
read = 10
write = 10
mapread = 10
mapwrite = 10
fsync = 0.5
fdatasync = 0.5
posix_fallocate = 5
punch_hole = 5
sendfile = 1
posix_fadvise = 1
copy_file_range = 5
"#;

/// Other users must be able to traverse the path to the mount.
fn open_to_all(path: &Path) {
    use std::os::unix::fs::PermissionsExt;
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).expect("chmod");
}

#[test]
#[ignore = "system tier: needs a mount"]
fn pjdfstest_passes() {
    let program = tools::pjdfstest();
    let mut cluster = Cluster::start(3);
    let mut mount = cluster.mount();
    open_to_all(cluster.directory());
    let config = cluster.directory().join("pjdfstest.toml");
    fs::write(&config, PJDFSTEST).expect("write the configuration");
    let other = cluster.directory().join("other-file-system");
    fs::create_dir(&other).expect("a directory");
    open_to_all(&other);
    let inside = mount.path.join("p");
    fs::create_dir(&inside).expect("a directory");
    let output = Command::new(program)
        .args(["-c", text(&config), "-s", text(&other), "-p", text(&inside)])
        .stdin(Stdio::null())
        .output()
        .expect("run pjdfstest");
    let said = String::from_utf8_lossy(&output.stdout);
    let faults: Vec<&str> = said.split("\n\n").filter(|part| part.contains("FAILED")).collect();
    assert!(output.status.success() && faults.is_empty(), "{}\n{}", faults.join("\n"), cluster.mount_log());
    let summary = said.lines().find(|line| line.starts_with("Summary:")).expect("a summary");
    say(summary);
    let passed = summary.split(", ").find_map(|part| part.strip_suffix(" passed")).expect("how many passed");
    assert!(passed.parse::<usize>().expect("a number") >= PASSED, "{summary}: expected at least {PASSED} to pass");
    mount.unmount();
}

/// Odd seeds run in the mount's root, where each change waits for a quorum. Even seeds run in a leased directory, where
/// reads merge the write-back batch with stored data.
#[test]
#[ignore = "long tier: builds fsx"]
fn fsx_passes() {
    fsx(Cluster::start(3), 300);
}

/// The same on tmpfs, which allows many more operations. `.ci/long fsx` runs it at full length.
#[test]
#[ignore = "long tier: many operations"]
fn fsx_in_memory_passes() {
    fsx(Cluster::start_on(&[Some(4096)], ""), 5000);
}

fn fsx(mut cluster: Cluster, ops: u64) {
    /// Seeds that run in parallel.
    const AT_ONCE: usize = 4;
    let program = tools::fsx();
    let seeds = number("WEFT_FSX_SEEDS", 2);
    let ops = number("WEFT_FSX_OPS", ops).to_string();
    let mut mount = cluster.mount();
    let config = cluster.directory().join("fsx.toml");
    fs::write(&config, FSX).expect("write the configuration");
    let own = mount.path.join("own");
    fs::create_dir(&own).expect("a directory");
    let run = |seed: u64| {
        let file = if seed % 2 == 1 { &mount.path } else { &own }.join(format!("fsx{seed}"));
        let output = Command::new(&program)
            .args(["-f", text(&config), "-S", &seed.to_string(), "-N", &ops, "-P", text(cluster.directory())])
            .arg(&file)
            .stdin(Stdio::null())
            .output()
            .expect("run fsx");
        let said = String::from_utf8_lossy(&output.stdout);
        let errors = String::from_utf8_lossy(&output.stderr);
        let log = cluster.mount_log();
        assert!(output.status.success(), "{}, {ops} operations:\n{said}\n{errors}\n{log}", file.display());
        say(&format!("fsx: seed {seed}, {ops} operations on {} passed", file.display()));
        fs::remove_file(&file).expect("remove the file");
    };
    let next = AtomicU64::new(1);
    let left = || std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed)).take_while(|seed| *seed <= seeds);
    std::thread::scope(|threads| {
        for _ in 0..AT_ONCE {
            threads.spawn(|| left().for_each(run));
        }
    });
    mount.unmount();
}
