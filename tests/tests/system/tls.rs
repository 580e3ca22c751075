//! The cost of TLS: the same work on a TLS cluster and a plain-text one, interleaved so that both see the same machine
//! load. For the full length, which enforces the limits: `WEFT_TLS=full cargo test --release -p weft-tests --test
//! system tls -- --nocapture`.

use std::collections::BTreeMap;
use std::time::Instant;

use bytes::Bytes;
use futures::future::join_all;
use weft_client::{Client, ClientEnv, ConnectOptions, Cred, Credential, Found, Ino, Name};
use weft_tests::{Cluster, number, say};

/// Minimum throughput with TLS as a fraction of plain text: for bytes, and for files.
const MIN_BYTE_RATIO: f64 = 0.7;
const MIN_FILE_RATIO: f64 = 0.85;
const MIB: usize = 1 << 20;
/// Concurrent tasks that create, look up and remove files.
const TASKS: usize = 8;

#[derive(Clone, Copy)]
struct Load {
    /// Size of the large file.
    mib: usize,
    /// Small files per task.
    files: usize,
    rounds: usize,
}

fn name(text: &str) -> Name {
    Name::parse(text.as_bytes().to_vec()).expect("a name")
}

async fn client(cluster: &Cluster) -> Client {
    let parts = match cluster.credential() {
        Some(path) => {
            let credential = Credential::load(path).expect("a credential");
            ClientEnv::with_credential(&credential).expect("a valid credential")
        }
        None => ClientEnv::real(),
    };
    let addrs = cluster.nodes.iter().map(|node| node.addr.clone());
    Client::connect(ConnectOptions::new(addrs), parts).await.expect("connect")
}

fn rate(amount: usize, began: Instant) -> f64 {
    amount as f64 / began.elapsed().as_secs_f64()
}

/// Runs `work` on each small file, and returns the rate per second.
async fn each<F: Future<Output = ()>>(files: usize, work: impl Fn(Name) -> F) -> f64 {
    let began = Instant::now();
    let work = &work;
    let task = |task: usize| async move {
        for n in 0..files {
            work(name(&format!("{task}-{n}"))).await;
        }
    };
    join_all((0..TASKS).map(task)).await;
    rate(TASKS * files, began)
}

/// Measures a cluster's rates. Reads use a fresh client with empty caches.
async fn work(cluster: &Cluster, load: Load, round: usize) -> [(&'static str, f64); 5] {
    let cred = &Cred::root();
    let block = |n: usize| Bytes::from(vec![(round + n) as u8; MIB]);
    let writer = client(cluster).await;
    let volume = &writer.volume("root").await.expect("the root volume");
    let directory =
        volume.mkdir(cred, Ino::ROOT, name(&format!("round{round}")), 0o755).await.expect("a directory").ino;
    let began = Instant::now();
    let (large, ..) = volume.create_file(cred, directory, name("large"), 0o644, true).await.expect("create");
    for n in 0..load.mib {
        large.write_at((n * MIB) as u64, block(n)).await.expect("write");
    }
    large.flush().await.expect("flush");
    let written = rate(load.mib, began);
    let made = each(load.files, |name| async move {
        let (file, ..) = volume.create_file(cred, directory, name, 0o644, true).await.expect("create");
        file.write_at(0, Bytes::from_static(&[7; 4096])).await.expect("write");
        file.flush().await.expect("flush");
    });
    let made = made.await;
    drop(large);
    writer.close().await.expect("end the session");

    let reader = client(cluster).await;
    let volume = &reader.volume("root").await.expect("the root volume");
    let found = volume.lookup(cred, directory, name("large")).await.expect("it is there");
    let Found::Inode(attr) = found else { panic!("{found:?}") };
    let large = volume.open(cred, attr.ino, true, false).await.expect("open");
    let began = Instant::now();
    for n in 0..load.mib {
        assert!(large.read_at((n * MIB) as u64, MIB).await.expect("read") == block(n), "the data reads back");
    }
    let read = rate(load.mib, began);
    let looked = each(load.files, |name| async move {
        volume.lookup(cred, directory, name).await.expect("it is there");
    });
    let looked = looked.await;
    let removed = each(load.files, |name| async move {
        volume.unlink(cred, directory, name).await.expect("remove");
    });
    let removed = removed.await;
    volume.unlink(cred, directory, name("large")).await.expect("remove");
    reader.close().await.expect("end the session");
    [
        ("MiB written", written),
        ("MiB read", read),
        ("files created", made),
        ("files looked up", looked),
        ("files removed", removed),
    ]
}

#[test]
fn tls_throughput_is_close_to_plain_text() {
    let full = std::env::var_os("WEFT_TLS").is_some();
    let (nodes, load) = match full {
        true => (3, Load { mib: number("WEFT_MIB", 256) as usize, files: 250, rounds: 5 }),
        false => (1, Load { mib: 8, files: 5, rounds: 1 }),
    };
    let plain = Cluster::start(nodes);
    let secure = plain.start_other_kind();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = runtime.expect("a runtime");
    // Keep the best round of each: slower ones were disturbed by other load.
    let mut best = BTreeMap::<&str, [f64; 2]>::new();
    for round in 0..load.rounds {
        for kind in [round % 2, 1 - round % 2] {
            for (what, rate) in runtime.block_on(work([&plain, &secure][kind], load, round)) {
                let known = &mut best.entry(what).or_default()[kind];
                *known = known.max(rate);
            }
        }
    }
    let mut too_slow = Vec::new();
    for (what, [plain, secure]) in best {
        let left = secure / plain;
        say(&format!("{what} per second: {plain:.0} in plain text, {secure:.0} with TLS: {left:.2}"));
        let least = if what.starts_with("MiB") { MIN_BYTE_RATIO } else { MIN_FILE_RATIO };
        if left < least {
            too_slow.push(what);
        }
    }
    assert!(!full || too_slow.is_empty(), "TLS costs too much: {too_slow:?}");
}
