//! Common programs on a mount.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use weft_tests::{Cluster, is_mount, make_tree, run, signal, wait_for};

use crate::posix::{number, text};

/// Number of files; `WEFT_FILES=3000` for more.
fn files() -> usize {
    number("WEFT_FILES", 80) as usize
}

/// Compares with rsync: checksums, times, modes, owners, hard links, ACLs and xattrs.
fn assert_same(a: &Path, b: &Path) {
    let from = format!("{}/", a.display());
    let to = format!("{}/", b.display());
    let differences = run("rsync", &["-aHAXn", "--checksum", "--delete", "--itemize-changes", &from, &to]);
    assert_eq!(differences, "", "{from} and {to} differ");
}

fn shell(command: &str) {
    run("sh", &["-c", command]);
}

#[test]
#[ignore = "system tier: needs a mount"]
fn rsync_cp_and_tar_preserve_everything() {
    let mut cluster = Cluster::start(3);
    let mut mount = cluster.mount();
    let source = cluster.directory().join("source");
    make_tree(&source, files(), 6).expect("make the tree");
    let some: Vec<_> = fs::read_dir(&source).expect("list").map(|entry| entry.expect("an entry").path()).collect();
    for path in some.iter().filter(|path| !path.is_symlink()).take(20) {
        run("setfattr", &["-n", "user.origin", "-v", "a test", text(path)]);
        run("setfacl", &["-m", "u:daemon:r-x,g:nogroup:r--", text(path)]);
    }
    // As `setcap cap_net_bind_service=ep` sets it.
    let capability = "0x0100000200040000000000000000000000000000";
    let program = some.iter().find(|path| path.is_file() && !path.is_symlink()).expect("a file");
    run("setfattr", &["-n", "security.capability", "-v", capability, text(program)]);
    shell(&format!("mkfifo {0}/pipe; touch -d @1.000000005 {0}/pipe", source.display()));
    let inside = |name: &str| mount.path.join(name);
    let from = format!("{}/", source.display());
    let by_rsync = inside("rsync");
    run("rsync", &["-aHAX", "--checksum", &from, text(&by_rsync)]);
    assert_same(&source, &by_rsync);
    let back = cluster.directory().join("back");
    run("rsync", &["-aHAX", "--checksum", &format!("{}/", by_rsync.display()), text(&back)]);
    assert_same(&source, &back);
    run("cp", &["-a", text(&source), text(&inside("cp"))]);
    assert_same(&source, &inside("cp"));
    let by_tar = inside("tar");
    fs::create_dir(&by_tar).expect("a directory");
    let options = "--acls --xattrs --xattrs-include='*'";
    shell(&format!("tar {options} -C {} -cf - . | tar {options} -C {} -xpf -", source.display(), by_tar.display()));
    assert_same(&source, &by_tar);
    assert_listed_alike(&source, &by_tar);
    mount.unmount();
}

/// Compares the output of `find`, `ls` and `du`. Ignores directory sizes, which depend on the file system.
fn assert_listed_alike(a: &Path, b: &Path) {
    let same = |command: &str| {
        let [here, there] = [a, b].map(|root| run("sh", &["-c", &format!("cd {} && {command}", root.display())]));
        assert_eq!(here, there, "{command}");
        here
    };
    assert_ne!(same("find . -size +4k | sort"), "");
    same("find . ! -type d -printf '%P %y %m %U:%G %n %s %T@ %l\\n' | sort");
    same("find . -type d -printf '%P %m %U:%G %n %T@\\n' | sort");
    let no_sizes = r"sed -E 's/^total .*//; s/^(d[^ ]* [0-9]+ [^ ]+ [^ ]+) [0-9]+/\1/'";
    same(&format!("find . -type d | sort | xargs ls -lA --time-style=full-iso | tr -s ' ' | {no_sizes}"));
    same("find . -type f -print0 | sort -z | du --apparent-size -b -l --files0-from=-");
    // Weft accounts allocated space to the byte, the local file system in 4 KiB blocks.
    let blocks = |root: &Path| -> (u64, u64) {
        let taken = run("find", &[text(root), "-type", "f", "-printf", "%b\n"]);
        let blocks: Vec<u64> = taken.lines().map(|blocks| blocks.parse().expect("a number")).collect();
        (blocks.iter().sum(), blocks.len() as u64)
    };
    let (there, files) = blocks(a);
    let (here, _) = blocks(b);
    assert!(
        here <= there && there < here + files * 8,
        "{files} files take {here} blocks on the mount, {there} locally"
    );
}

/// `WEFT_FIO_MIB=1024` for more.
#[test]
#[ignore = "system tier: needs a mount"]
fn fio_verifies_mixed_block_sizes() {
    let mut cluster = Cluster::start(3);
    let mut mount = cluster.mount();
    let size = format!("--size={}m", number("WEFT_FIO_MIB", 8));
    // The first job runs in the mount's root, the others in a directory that the mount leases.
    let blocks = "--bssplit=512/10:4k/30:12k/20:64k/30:256k/10";
    let pages = "--bssplit=4k/40:12k/30:64k/30";
    let jobs =
        [("", "randwrite", "psync", blocks), ("own", "randrw", "psync", blocks), ("own", "write", "mmap", pages)];
    fs::create_dir(mount.path.join("own")).expect("a directory");
    for (directory, pattern, engine, blocks) in jobs {
        let directory = format!("--directory={}", mount.path.join(directory).display());
        let pattern = format!("--rw={pattern}");
        let engine = format!("--ioengine={engine}");
        let check = ["--verify=crc32c", "--verify_fatal=1", "--do_verify=1", "--fsync=32", "--randseed=7"];
        // Otherwise fio saves its verification state in the test's working directory.
        let job = ["--name=mixed", "--verify_state_save=0", &directory, &size, &pattern, &engine, blocks];
        run("fio", &[&job[..], &check].concat());
    }
    mount.unmount();
}

#[test]
#[ignore = "system tier: needs a mount"]
fn git_works_on_the_mount() {
    let mut cluster = Cluster::start(3);
    let mut mount = cluster.mount();
    let origin = cluster.directory().join("origin");
    let clone = mount.path.join("clone");
    make_tree(&origin, files(), 7).expect("make the tree");
    // Git does not track empty directories.
    run("find", &[text(&origin), "-type", "d", "-empty", "-delete"]);
    let git = "git -c user.name=test -c user.email=test@localhost -c safe.directory='*'";
    shell(&format!("cd {} && git init -q && git add . && {git} commit -qm first", origin.display()));
    shell(&format!("git clone -q file://{} {}", origin.display(), clone.display()));
    shell(&format!("cd {} && test -z \"$(git status --porcelain)\"", clone.display()));
    shell(&format!(
        "cd {} && for n in 1 2 3; do echo $n > change && git add . && {git} commit -qm change$n; done && git gc -q && \
         git fsck --full --strict && test -z \"$(git status --porcelain)\"",
        clone.display()
    ));
    shell(&format!("cd {} && git checkout -q HEAD~3 && git checkout -q - && git log --oneline", clone.display()));
    run("diff", &["-r", "--exclude=.git", "--exclude=change", text(&origin), text(&clone)]);
    mount.unmount();
}

/// Kills the mount mid-run: the database must be intact and hold every acknowledged transaction.
/// `WEFT_TRANSACTIONS=1000` for more.
#[test]
#[ignore = "system tier: needs a mount"]
fn a_database_survives_a_kill_of_the_mount() {
    let transactions = number("WEFT_TRANSACTIONS", 40) as usize;
    let mut cluster = Cluster::start(3);
    let mut mount = cluster.mount();
    let inserts = |from: usize, to: usize| {
        let mut script = String::from(".bail on\nPRAGMA synchronous = FULL;\n");
        for n in from..to {
            script += &format!("INSERT INTO t VALUES ({n}, hex(zeroblob(200)));\nSELECT 'done', {n};\n");
        }
        script
    };
    let sqlite = |path: &Path| {
        let mut command = Command::new("stdbuf");
        command.args(["-oL", "sqlite3"]).arg(path).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        command.spawn().expect("run sqlite3")
    };
    let base = mount.path.join("base.db");
    run("sqlite3", &[text(&base), "CREATE TABLE t (n INTEGER PRIMARY KEY, text TEXT);"]);
    let mut writer = sqlite(&base);
    let mut input = writer.stdin.take().expect("its input");
    let script = inserts(0, transactions);
    let feeder = std::thread::spawn(move || {
        // The write fails once the mount is killed.
        let _ = input.write_all(script.as_bytes());
    });
    let mut done = 0;
    for line in BufReader::new(writer.stdout.take().expect("its output")).lines().map_while(Result::ok) {
        let Some(n) = line.strip_prefix("done|") else { continue };
        done = n.parse::<usize>().expect("a number") + 1;
        if done == transactions / 2 {
            signal(mount.child().expect("a process").id(), libc::SIGKILL);
        }
    }
    writer.wait().expect("wait for the process");
    feeder.join().expect("the feeder");
    assert!(done >= transactions / 2);
    mount.forget();
    shell(&format!("umount -l {}", mount.path.display()));
    wait_for("the end of the mount", || !is_mount(&mount.path));
    let mut mount = cluster.mount();
    let base = mount.path.join("base.db");
    assert_eq!(run("sqlite3", &[text(&base), "PRAGMA integrity_check;"]), "ok\n");
    let rows = |base: &Path| run("sqlite3", &[text(base), "SELECT count(*) FROM t;"]).trim().parse::<usize>();
    let found = rows(&base).expect("a number");
    assert!(found == done || found == done + 1, "{done} were acknowledged, {found} are there");
    let mut rest = sqlite(&base);
    let script = inserts(found, transactions);
    rest.stdin.take().expect("its input").write_all(script.as_bytes()).expect("feed sqlite3");
    assert!(rest.wait_with_output().expect("wait for the process").status.success());
    assert_eq!(rows(&base).expect("a number"), transactions);
    assert_eq!(run("sqlite3", &[text(&base), "PRAGMA integrity_check;"]), "ok\n");
    mount.unmount();
}
