//! Memory use with many open files and many clients that read and write concurrently. For the full load:
//! `WEFT_FILES=10000 WEFT_CLIENTS=1000 cargo test --release -p weft-tests --test system memory -- --include-ignored
//! --nocapture`.

use std::fs::{self, File};
use std::io::Write;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::join_all;
use weft_client::{Client, ClientEnv, ConnectOptions, Cred};
use weft_tests::{Cluster, resident, say};

const MAX_NODE_MEMORY: u64 = 512 << 20;
const MAX_MOUNT_MEMORY: u64 = 384 << 20;
/// Open files per directory.
const FILES_PER_DIR: usize = 500;

fn load(name: &str, usual: usize) -> usize {
    std::env::var(name).map_or(usual, |text| text.parse().expect("a number"))
}

/// Raises this process's open file limit to the hard limit.
pub(crate) fn raise_open_file_limit() {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: both calls only read or write the struct given to them.
    let raised = unsafe {
        libc::getrlimit(libc::RLIMIT_NOFILE, &mut limit);
        limit.rlim_cur = limit.rlim_max;
        libc::setrlimit(libc::RLIMIT_NOFILE, &limit)
    };
    assert_eq!(raised, 0, "raise the limit of open files: {}", std::io::Error::last_os_error());
}

/// A full-size chunk, which costs a server the most memory.
const CHUNK: usize = 4 << 20;

/// All clients write a chunk concurrently, then read another client's. Servers apply backpressure when out of buffer
/// space.
async fn all_at_once(sessions: &[(Arc<Client>, weft_client::File)]) {
    let whole = |n: usize| Bytes::from(vec![n as u8 | 1; CHUNK]);
    let written = sessions.iter().enumerate().map(|(n, (_, file))| async move {
        file.write_at(0, whole(n)).await?;
        file.flush().await
    });
    for (n, written) in join_all(written).await.into_iter().enumerate() {
        written.unwrap_or_else(|error| panic!("client {n} writes: {error}"));
    }
    let read = sessions.iter().enumerate().map(|(n, (client, _))| async move {
        let cred = Cred::root();
        let of = (n + 1) % sessions.len();
        let to = client.resolve(&cred, format!("/client{of}").as_bytes()).await?;
        let file = to.volume.open(&cred, to.found.ino, true, false).await?;
        let mut at = 0;
        while at < CHUNK {
            let piece = file.read_at(at as u64, 1 << 20).await?;
            // All clients share this task, and an unoptimised loop over the bytes would make the others time out.
            assert!(
                !piece.is_empty() && piece == vec![of as u8 | 1; piece.len()],
                "client {n} reads another client's data"
            );
            at += piece.len();
        }
        file.close().await
    });
    for (n, read) in join_all(read).await.into_iter().enumerate() {
        read.unwrap_or_else(|error| panic!("client {n} reads: {error}"));
    }
}

/// Connects `count` library clients, each of which creates a file, writes it and keeps it open.
async fn clients(addrs: Vec<String>, count: usize) -> Vec<(Arc<Client>, weft_client::File)> {
    let mut made = Vec::new();
    for n in 0..count {
        let client = Client::connect(ConnectOptions::new(addrs.clone()), ClientEnv::real()).await.expect("connect");
        let cred = Cred::root();
        let to = client.resolve_parent(&cred, format!("/client{n}").as_bytes()).await.expect("the root");
        let (file, ..) = to.volume.create_file(&cred, to.parent, to.name, 0o644, false).await.expect("create");
        file.write_at(0, vec![n as u8; 20_000].into()).await.expect("write");
        file.flush().await.expect("flush");
        made.push((Arc::new(client), file));
    }
    made
}

#[test]
#[ignore = "long tier: starts many clients"]
fn memory_is_bounded_under_many_open_files_and_clients() {
    let files = load("WEFT_FILES", 500);
    let count = load("WEFT_CLIENTS", 16);
    raise_open_file_limit();
    let mut cluster = Cluster::start(3);
    let mut mount = cluster.mount();
    let mut open = Vec::new();
    for n in 0..files {
        let directory = mount.path.join(format!("d{}", n / FILES_PER_DIR));
        if n % FILES_PER_DIR == 0 {
            fs::create_dir(&directory).expect("create a directory");
        }
        let mut file =
            File::options().create(true).read(true).write(true).truncate(true).open(directory.join(n.to_string()));
        let file_ = file.as_mut().expect("create");
        file_.write_all(&vec![n as u8; 10_000]).expect("write");
        open.push(file.expect("created"));
    }
    let addrs: Vec<String> = cluster.nodes.iter().map(|node| node.addr.clone()).collect();
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime");
    let sessions = runtime.block_on(clients(addrs, count));
    runtime.block_on(all_at_once(&sessions));
    // Everything is written once more and read, through the open files.
    for (n, file) in open.iter_mut().enumerate() {
        use std::os::unix::fs::FileExt;
        file.write_all_at(&[1; 100], 5000).expect("write");
        let mut byte = [0];
        file.read_exact_at(&mut byte, 9000).expect("read");
        assert_eq!(byte[0], n as u8);
    }
    let mib = |bytes: u64| bytes >> 20;
    for (n, node) in cluster.nodes.iter().enumerate() {
        let (now, peak) = resident(node.pid().expect("the process is running"));
        say(&format!("node {}: {} MiB, peak {} MiB", n + 1, mib(now), mib(peak)));
        assert!(peak < MAX_NODE_MEMORY, "node {} used {} MiB", n + 1, mib(peak));
    }
    let pid = mount.child().expect("the process is running").id();
    let (now, peak) = resident(pid);
    say(&format!("mount: {} MiB, peak {} MiB, {files} files open, {count} clients", mib(now), mib(peak)));
    assert!(peak < MAX_MOUNT_MEMORY, "the mount used {} MiB", mib(peak));
    runtime.block_on(async {
        for (client, file) in sessions {
            file.close().await.expect("close");
            client.close().await.expect("end the session");
        }
    });
    drop(open);
    mount.unmount();
}
