//! How the metadata service scales: with nodes, with files, with clients that have left, and with idle groups.
//!
//! `cargo bench --profile dist -p weft-benches --bench scale [-- nodes|files|clients|groups]`. Needs root.

use std::path::Path;
use std::time::{Duration, Instant};

use futures::future::join_all;
use futures::{StreamExt, stream};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use weft_client::{Client, Connector, Cred, Ino, Name};
use weft_tests::{Cluster, number, resident, say, wait_for};

const PHASE: Duration = Duration::from_secs(10);
const FILES_PER_DIR: u64 = 1000;
/// The files that each operation is timed on.
const SAMPLE: u64 = 20_000;

#[tokio::main]
async fn main() {
    let parts: Vec<String> = std::env::args().skip(1).filter(|arg| !arg.starts_with('-')).collect();
    let wanted = |part: &str| parts.is_empty() || parts.iter().any(|wanted| wanted == part);
    for count in [3, 6, 9].into_iter().filter(|_| wanted("nodes")) {
        nodes(count).await;
    }
    if wanted("groups") {
        groups().await;
    }
    if wanted("clients") {
        clients(number("WEFT_CLIENTS", 100_000)).await;
    }
    if wanted("files") {
        files(number("WEFT_FILES", 3_000_000));
    }
}

async fn connect(addrs: &str) -> Client {
    Connector::from_env_or(Some(addrs), None).expect("an address").connect().await.expect("connect")
}

/// Each node's use of a core while `work` runs, in percent.
async fn cpu_percent(cluster: &Cluster, work: impl Future<Output = ()>) -> Vec<f64> {
    let used_ns = |pid: u32| -> f64 {
        let threads = std::fs::read_dir(format!("/proc/{pid}/task")).expect("a running node").flatten();
        let stats = threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("schedstat")).ok());
        stats.filter_map(|stat| stat.split(' ').next()?.parse::<f64>().ok()).sum()
    };
    let all = || cluster.nodes.iter().map(|node| used_ns(node.pid().expect("a running node"))).collect::<Vec<_>>();
    let before = all();
    let started = Instant::now();
    work.await;
    all().iter().zip(before).map(|(after, before)| (after - before) / started.elapsed().as_secs_f64() / 1e7).collect()
}

/// The mean of [`cpu_percent`] in an idle cluster, once its background work has ended.
async fn idle_percent(cluster: &Cluster) -> f64 {
    tokio::time::sleep(PHASE + PHASE / 2).await;
    mean(&cpu_percent(cluster, tokio::time::sleep(PHASE)).await)
}

fn mean(values: &[f64]) -> f64 {
    values.iter().sum::<f64>() / values.len() as f64
}

/// Two volumes for each node, each with a client that makes, looks up and removes directories.
async fn nodes(count: usize) {
    let cluster = Cluster::start(count);
    let client = connect(&cluster.connect()).await;
    let mut volumes = Vec::new();
    for nth in 0..2 * count {
        volumes.push(client.create_volume(&format!("v{nth}"), 3, None).await.expect("create a volume"));
    }
    wait_for("every node to lead volumes", || {
        let balance = cluster.status().and_then(|status| status["balance"].as_array().cloned());
        balance.is_some_and(|nodes| nodes.iter().all(|node| node["volumes_led"].as_u64() >= Some(2)))
    });
    let end = Instant::now() + PHASE;
    let root = Cred::root();
    let mut done = 0;
    let work = async |volume: &weft_client::Volume| {
        let name = Name::parse("d").expect("a name");
        let mut requests = 0;
        while Instant::now() < end {
            volume.mkdir(&root, Ino::ROOT, name.clone(), 0o755).await.expect("mkdir");
            volume.lookup(&root, Ino::ROOT, name.clone()).await.expect("lookup");
            volume.rmdir(&root, Ino::ROOT, name.clone()).await.expect("rmdir");
            requests += 3;
        }
        requests
    };
    let used = cpu_percent(&cluster, async { done = join_all(volumes.iter().map(work)).await.iter().sum() }).await;
    let busiest = used.iter().copied().fold(0.0, f64::max);
    say(&format!(
        "{count} nodes: busiest / mean CPU {:.2}; the busiest uses {:.0} us for each of the cluster's {done} requests",
        busiest / mean(&used),
        busiest * 1e4 * PHASE.as_secs_f64() / f64::from(done)
    ));
}

/// The cost of groups without requests. Volumes make the cluster add them.
async fn groups() {
    let cluster = Cluster::start(3);
    let client = connect(&cluster.connect()).await;
    for volumes in [0, 80] {
        for nth in 0..volumes {
            client.create_volume(&format!("v{nth}"), 3, None).await.expect("create a volume");
        }
        let percent = idle_percent(&cluster).await;
        let groups = client.refresh_map().await.expect("the map").groups.len();
        say(&format!("{groups} idle groups: {percent:.2}% of a core and {} MiB on each node", node_mib(&cluster).0));
    }
}

/// An idle cluster before and after many clients have each opened and ended a session.
async fn clients(count: u64) {
    let cluster = Cluster::start(3);
    let before = idle_percent(&cluster).await;
    let mib_before = node_mib(&cluster).0;
    let visit = |_| {
        let addrs = cluster.connect();
        tokio::spawn(async move {
            let client = connect(&addrs).await;
            let root = client.volume("root").await.expect("the root volume");
            root.getattr(&Cred::root(), Ino::ROOT).await.expect("stat");
            client.close().await.expect("close");
        })
    };
    stream::iter(0..count).map(visit).buffer_unordered(64).for_each(async |done| done.expect("a client")).await;
    let after = idle_percent(&cluster).await;
    let mib_after = node_mib(&cluster).0;
    say(&format!(
        "idle node: {before:.2}% of a core and {mib_before} MiB; after {count} clients {after:.2}% and {mib_after} MiB"
    ));
}

/// The largest resident set of a node, and the largest peak.
fn node_mib(cluster: &Cluster) -> (u64, u64) {
    let sizes = cluster.nodes.iter().map(|node| resident(node.pid().expect("a running node")));
    sizes.fold((0, 0), |max, (now, peak)| (max.0.max(now >> 20), max.1.max(peak >> 20)))
}

/// One volume at a tenth of `count` files and at `count`: microseconds for each operation through a new mount.
fn files(count: u64) {
    let mut cluster = Cluster::start(3);
    let mut rng = SmallRng::seed_from_u64(1);
    let mut made = 0;
    let path = |root: &Path, nth: u64| root.join(format!("{}/{nth}", nth / FILES_PER_DIR));
    let create = |root: &Path, nth: u64| {
        if nth.is_multiple_of(FILES_PER_DIR) {
            std::fs::create_dir(root.join((nth / FILES_PER_DIR).to_string())).expect("create a directory");
        }
        std::fs::write(path(root, nth), nth.to_string()).expect("write a file");
    };
    let timed = |count: u64, work: &mut dyn FnMut(u64)| {
        let started = Instant::now();
        (0..count).for_each(work);
        started.elapsed().as_micros() as f64 / count as f64
    };
    for size in [count / 10, count] {
        let mut mount = cluster.mount();
        let root = mount.path.clone();
        let first = size - SAMPLE;
        (made..first).for_each(|nth| create(&root, nth));
        let create_us = timed(SAMPLE, &mut |nth| create(&root, first + nth));
        let mount_mib = resident(mount.child().expect("a mount").id()).1 >> 20;
        mount.unmount();
        made = size;

        // Whole directories, so that the client's cache helps equally at both sizes.
        let mut mount = cluster.mount();
        let mut sample = |work: &dyn Fn(&Path)| {
            let dirs: Vec<u64> =
                (0..SAMPLE / FILES_PER_DIR).map(|_| rng.random_range(0..size / FILES_PER_DIR)).collect();
            let file = |nth: u64| dirs[(nth / FILES_PER_DIR) as usize] * FILES_PER_DIR + nth % FILES_PER_DIR;
            timed(SAMPLE, &mut |nth| work(&path(&mount.path, file(nth))))
        };
        let stat_us = sample(&|file| assert!(file.is_file()));
        let read_us = sample(&|file| drop(std::fs::read(file).expect("read")));
        let rename_us = sample(&|file| {
            let other = file.with_extension("new");
            std::fs::rename(file, &other).and_then(|()| std::fs::rename(&other, file)).expect("rename");
        }) / 2.0;
        mount.unmount();
        say(&format!(
            "{size} files: create {create_us:.0} us, stat {stat_us:.0}, read {read_us:.0}, rename {rename_us:.0}; peak \
             MiB: node {}, mount {mount_mib}",
            node_mib(&cluster).1
        ));
    }
}
