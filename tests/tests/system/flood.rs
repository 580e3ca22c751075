//! A connection flood against a node under load: idle connections and invalid TLS handshakes. For the full load, which
//! also measures the remaining throughput: `WEFT_FLOOD=full cargo test --release -p weft-tests --test system flood --
//! --nocapture`.

use std::io::Write;
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use weft_client::{Client, ClientEnv, ConnectOptions, Cred, Credential, Ino, Name};
use weft_tests::{Cluster, resident, say, wait_for};

use crate::memory::raise_open_file_limit;

/// Memory limit of the node during the flood.
const MAX_NODE_MEMORY: u64 = 512 << 20;
/// Limit on its open descriptors: far fewer than the connection attempts.
const MAX_OPEN_FDS: usize = 900;
/// Minimum fraction of the throughput under the full flood.
const MIN_THROUGHPUT: f64 = 0.7;
/// Duration of each measurement, without and with the flood.
const MEASURED: Duration = Duration::from_secs(20);

const GARBAGE: [&[u8]; 3] = [
    b"GET / HTTP/1.1\r\nhost: weft\r\n\r\n",
    // A ClientHello that is shorter than its declared length.
    &[22, 3, 1, 2, 0, 1, 0, 1, 252, 3, 3, 7, 7, 7, 7, 7, 7, 7, 7],
    &[0xff; 300],
];

/// Writes, reads and removes small files until `stop`. Returns the number of files.
fn work(cluster: &Cluster, stop: &AtomicBool) -> usize {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let credential = Credential::load(cluster.credential().expect("the cluster uses TLS")).expect("a credential");
    runtime.expect("a runtime").block_on(async {
        let parts = ClientEnv::with_credential(&credential).expect("a valid credential");
        let client = Client::connect(ConnectOptions::new([cluster.connect()]), parts).await.expect("connect");
        let volume = client.volume("root").await.expect("the root volume");
        let tasks = (0..4u8).map(|task| {
            let volume = volume.clone();
            async move {
                let cred = Cred::root();
                let mut done = 0;
                let name = Name::parse(format!("task{task}").into_bytes()).expect("a name");
                while done == 0 || !stop.load(Ordering::Relaxed) {
                    let bytes = Bytes::from(vec![task; 50_000]);
                    let (file, ..) =
                        volume.create_file(&cred, Ino::ROOT, name.clone(), 0o644, true).await.expect("create");
                    file.write_at(0, bytes.clone()).await.expect("write");
                    file.flush().await.expect("flush");
                    assert_eq!(file.read_at(0, bytes.len()).await.expect("read"), bytes);
                    volume.unlink(&cred, Ino::ROOT, name.clone()).await.expect("unlink");
                    done += 1;
                }
                done
            }
        });
        let done = futures::future::join_all(tasks).await.into_iter().sum();
        client.close().await.expect("end the session");
        done
    })
}

/// Opens `senseless` connections that send garbage and `silent` idle ones, over the time `spread`.
fn flood(addr: &str, senseless: usize, silent: usize, spread: Duration) -> Vec<TcpStream> {
    let began = Instant::now();
    let mut idle = Vec::new();
    for n in 0..senseless.max(silent) {
        if n < silent {
            idle.push(TcpStream::connect(addr).expect("connect"));
        }
        if n < senseless
            && let Ok(mut stream) = TcpStream::connect(addr)
        {
            // It may have been closed already.
            let _ = stream.write_all(GARBAGE[n % GARBAGE.len()]);
        }
        let due = spread.mul_f64(n as f64 / senseless.max(silent) as f64);
        std::thread::sleep(due.saturating_sub(began.elapsed()));
    }
    idle
}

#[test]
fn a_connection_flood_blocks_no_client_and_uses_bounded_resources() {
    let full = std::env::var_os("WEFT_FLOOD").is_some();
    let (senseless, silent) = if full { (10_000, 2_000) } else { (1_000, 1_500) };
    raise_open_file_limit();
    let cluster = Cluster::start_secure(1);
    let addr = cluster.nodes[0].addr.clone();
    let pid = cluster.nodes[0].pid().expect("the process is running");
    let timed = |stop: &AtomicBool| {
        std::thread::sleep(MEASURED);
        stop.store(true, Ordering::Relaxed);
    };
    let alone = full.then(|| {
        let stop = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| timed(&stop));
            work(&cluster, &stop)
        })
    });

    let spread = if full { MEASURED } else { Duration::ZERO };
    let stop = AtomicBool::new(false);
    let peak_open = AtomicUsize::new(0);
    let done = std::thread::scope(|scope| {
        let working = scope.spawn(|| work(&cluster, &stop));
        let crowding = scope.spawn(|| flood(&addr, senseless, silent, spread));
        while !crowding.is_finished() {
            let open = std::fs::read_dir(format!("/proc/{pid}/fd")).expect("the node runs").count();
            peak_open.fetch_max(open, Ordering::Relaxed);
            std::thread::sleep(Duration::from_millis(20));
        }
        let idle = crowding.join().expect("the flood finishes");
        stop.store(true, Ordering::Relaxed);
        let done = working.join().expect("work without an error");
        drop(idle);
        done
    });
    wait_for("most connections to be counted", || {
        let count = |name: &str| cluster.metric(0, name).unwrap_or(0) as usize;
        count("weft_trust_refused_total") + count("weft_trust_crowded_total") > (senseless + silent) / 2
    });
    let open = peak_open.load(Ordering::Relaxed);
    let (_, peak) = resident(pid);
    say(&format!("peak: {open} open descriptors, {} MiB", peak >> 20));
    assert!(open < MAX_OPEN_FDS, "{open} descriptors were open");
    assert!(peak < MAX_NODE_MEMORY, "the node used {} MiB", peak >> 20);
    if let Some(alone) = alone {
        let left = done as f64 / alone as f64;
        say(&format!("throughput under the flood: {left:.2} of {alone} files in {MEASURED:?}"));
        assert!(left > MIN_THROUGHPUT, "less than {MIN_THROUGHPUT} of the throughput is left");
    }
}
