//! Backups and restores beside restic, which reads and writes a mount of the same cluster. One node with TLS; both
//! repositories are directories on its disk.
//!
//! `cargo bench -p weft-benches --bench backup [-- large small memory]`. It needs FUSE and restic.

use weft_benches::{median, write_files};
use weft_tests::{Cluster, Shell, measure, number, resident, say, used};

const RESTIC: &str = "restic --quiet --repo restic --password-file key --cache-dir cache";
/// restic is stopped after this many times as long as Weft took, so a ratio of that size is a lower bound.
const RESTORE_LIMIT: f64 = 5.0;

fn main() {
    let named: Vec<String> = std::env::args().skip(1).filter(|arg| !arg.starts_with('-')).collect();
    let is_wanted = |name: &str| named.is_empty() || named.iter().any(|named| named == name);

    if is_wanted("large") {
        let change = "for file in $MOUNT/data/0/*; do for mib in 17 99 211; do
            dd if=/dev/urandom of=$file bs=874K count=1 seek=$mib conv=notrunc status=none; done; done";
        compare("8 files of 256 MiB", 8, 256 << 20, change);
    }
    if is_wanted("small") {
        let change = "for file in $MOUNT/data/*/*00; do head -c 4K /dev/urandom >$file; done";
        compare("100,000 files of 4 KiB", 100_000, 4096, change);
    }
    if is_wanted("memory") {
        memory(number("WEFT_FILES", 1_000_000));
    }
}

/// A cluster with files of random bytes in the volume `data`.
fn start(count: u64, size: u64) -> (Cluster, Shell) {
    let cluster = Cluster::start_secure(1);
    let shell = cluster.shell().with("WEFT_BACKUP_KEY_FILE", "key");
    write_files(&shell.directory.join("data"), count, size, 1);
    shell.run("weft volume create data; weft put -rq -j 64 data/* /data/; rm -r data; sync");
    (cluster, shell)
}

fn connected(shell: &Shell, to: &Cluster) -> Shell {
    shell.clone().with("WEFT_CONNECT", to.connect()).with("WEFT_CREDENTIAL", to.credential().unwrap())
}

/// `change` rewrites 1 % of the data.
fn compare(what: &str, count: u64, size: u64, change: &str) {
    let (mut cluster, shell) = start(count, size);
    let pairs = number("WEFT_PAIRS", 3);
    report(&format!("{what}, backup"), (0..pairs).map(|_| back_up(&mut cluster, &shell)).collect());
    report(&format!("{what}, restore"), (0..pairs).map(|_| restore(&cluster, &shell)).collect());

    let mount = cluster.mount();
    let repository = shell.directory.join("weft");
    let before = used(&repository);
    shell.clone().with("MOUNT", &mount.path).run(&format!("{change}; weft backup create weft"));
    let percent = 100.0 * (used(&repository) - before) as f64 / before as f64;
    say(&format!("{what}: after 1 % has changed, the repository grows by {percent:.2} %"));
}

/// The seconds of Weft, and of restic. Each pair has new repositories, and a mount with nothing cached.
fn back_up(cluster: &mut Cluster, shell: &Shell) -> (f64, f64) {
    shell.run(&format!("rm -rf weft restic cache; weft backup init weft; {RESTIC} init; sync"));
    let ours = measure(shell, "weft backup create weft");

    let mount = cluster.mount();
    let theirs = measure(shell, &format!("{RESTIC} backup {:?}", mount.path.join("data")));
    (ours.seconds, theirs.seconds)
}

/// Each restores into a new cluster.
fn restore(cluster: &Cluster, shell: &Shell) -> (f64, f64) {
    let empty = cluster.start_beside();
    let ours = measure(&connected(shell, &empty), "weft backup restore weft");
    drop(empty);

    let mut empty = cluster.start_beside();
    let mount = empty.mount();
    let limit = ours.seconds * RESTORE_LIMIT;
    let command = format!("timeout {limit:.0} {RESTIC} restore latest --target {}", mount.path.display());
    let theirs = measure(shell, &format!("sh -c '{command} || [ $? = 124 ]'"));
    (ours.seconds, theirs.seconds)
}

fn report(what: &str, pairs: Vec<(f64, f64)>) {
    let ratio = median(pairs.iter().map(|(ours, theirs)| theirs / ours).collect());
    say(&format!("{what}: {ratio:.2} times as fast as restic; seconds of each: {pairs:.1?}"));
}

fn memory(count: u64) {
    let (cluster, shell) = start(count, 100);
    shell.run("weft backup init weft");
    let empty = cluster.start_beside();
    let there = connected(&shell, &empty);

    for (shell, command) in [
        (&shell, "create weft"),
        (&shell, "create weft"),
        (&shell, "verify weft --deep"),
        (&shell, "prune weft --keep-last 1"),
        (&there, "restore weft"),
    ] {
        let measured = measure(shell, &format!("weft backup {command}"));
        say(&format!("{count} files, {command}: {} MiB, {:.1} s", measured.peak_mib, measured.seconds));
    }
    for (name, cluster) in [("backed up", &cluster), ("restored", &empty)] {
        let (_, peak) = resident(cluster.nodes[0].pid().unwrap());
        say(&format!("the node that was {name}: {} MiB at most", peak >> 20));
    }
}
