//! A mount's disk cache, `weft warm` and `weft bench`.

use weft_tests::{Cluster, evict};

const MIB: u64 = 1 << 20;

#[test]
#[ignore = "system tier: needs a mount"]
fn a_second_pass_asks_the_nodes_for_no_bytes() {
    let mut cluster = Cluster::start(1);
    let shell = cluster.shell();
    let cache =
        shell.run("mkdir data; head -c 5M /dev/urandom >data/a; head -c 70k /dev/urandom >data/b; echo $PWD/cache");
    shell.run("weft put -r data /data");
    let sent = |cluster: &Cluster| cluster.metric(0, "weft_chunk_get_bytes_total").expect("the metric");
    let compare = |mount: &weft_tests::Mount| {
        evict(&mount.path);
        shell.run(&format!("diff -r data {}/data", mount.path.display()));
    };

    let mut mount = cluster.mount_with(None, &["--cache-dir", &cache]);
    let warmed = shell.json(&format!("weft warm --json {}/data", mount.path.display()));
    assert_eq!((warmed["files"].as_u64(), warmed["bytes"].as_u64()), (Some(2), Some(5 * MIB + (70 << 10))));
    shell.fails("mkdir other; weft mount --cache-dir cache other", "another mount is using it");
    shell.fails("weft warm data", "not in a Weft mount with a disk cache");
    let closed = format!("{}/closed", mount.path.display());
    let as_owner = "setpriv --bounding-set -dac_override,-dac_read_search";
    shell.fails(&format!("mkdir -m 0 {closed}; {as_owner} weft warm {closed}/.."), "Permission denied");
    mount.unmount();

    let mut mount = cluster.mount_with(None, &["--cache-dir", &cache]);
    let filled = sent(&cluster);
    compare(&mount);
    assert!(filled > 5 * MIB && sent(&cluster) == filled, "{filled} bytes, then {}", sent(&cluster));

    shell.run("for f in cache/*/*/*.chunk; do echo damage | dd of=$f bs=1 seek=9000 conv=notrunc status=none; done");
    compare(&mount);
    assert!(sent(&cluster) > filled, "the damaged blocks were fetched again");
    mount.unmount();
}

#[test]
#[ignore = "system tier: needs a mount"]
fn a_full_cache_disk_fails_no_read() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell();
    shell.run("head -c 6M /dev/urandom >data; weft put data /data; mkdir small mnt");
    // The mounts end with their namespace.
    let script = "mount -t tmpfs -o size=2m none small; weft mount --background --cache-dir small mnt; \
                  trap \"weft unmount mnt\" EXIT; cmp data mnt/data; weft warm mnt/data";
    shell.fails(&format!("unshare --mount bash -ec '{script}'"), "check the free space of the cache disk");
}

#[test]
#[ignore = "system tier: needs a mount"]
fn bench_runs_every_test_and_removes_its_files() {
    let mut cluster = Cluster::start(1);
    let shell = cluster.shell();
    let mut mount = cluster.mount();
    let rows = shell.json(&format!("weft bench --json --duration 1 --size 2M {}", mount.path.display()));
    let rows = rows.as_array().expect("rows");
    assert!(rows.len() == 14 && rows.iter().all(|row| row["count"].as_u64() > Some(0)), "{rows:?}");
    assert_eq!(shell.run(&format!("ls {}", mount.path.display())), "");
    mount.unmount();
}
