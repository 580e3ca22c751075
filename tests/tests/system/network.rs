//! Nodes with changed addresses, slow links, or a listening socket that cannot reach every peer.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use weft_tests::{Cluster, free_port, run};

use crate::mirrors::caught_up;

#[test]
fn nodes_that_all_restart_at_new_addresses_elect_a_leader() {
    let mut cluster = Cluster::start_secure(3);
    cluster.weft(&["mkdir", "/before"]);
    let mut silent = Vec::new();
    for node in &mut cluster.nodes {
        node.stop();
        // The old address accepts connections and never replies, which is as slow as dropping packets.
        silent.push(TcpListener::bind(&node.addr).unwrap());
        node.addr = format!("localhost:{}", free_port());
    }
    let peers = format!("peers = {:?}", cluster.connect().split(',').collect::<Vec<_>>());
    for node in &mut cluster.nodes {
        node.configure(&peers);
        node.start();
    }
    cluster.wait_healthy();
    cluster.weft(&["mkdir", "/after"]);
    assert_eq!(cluster.weft(&["ls", "/"]), "after\nbefore\n");
    assert!((0..3).all(|node| cluster.report(node).is_some()), "the map has the names, not what they resolve to");
}

/// Forwards connections to `to`; while `slow` is set, at 2 MiB/s each.
fn proxy(to: String, slow: Arc<AtomicBool>) -> String {
    let listener = TcpListener::bind(("127.0.0.1", free_port())).unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for (near, far) in listener.incoming().filter_map(|near| Some((near.ok()?, TcpStream::connect(&to).ok()?))) {
            for (mut from, mut to) in [(near.try_clone().unwrap(), far.try_clone().unwrap()), (far, near)] {
                let slow = slow.clone();
                let mut buffer = [0; 16 << 10];
                to.set_nodelay(true).unwrap();
                std::thread::spawn(move || {
                    while let Ok(len @ 1..) = from.read(&mut buffer)
                        && to.write_all(&buffer[..len]).is_ok()
                    {
                        if slow.load(Ordering::Relaxed) {
                            std::thread::sleep(Duration::from_micros(len as u64 / 2));
                        }
                    }
                    let _ = to.shutdown(Shutdown::Both);
                });
            }
        }
    });
    addr
}

#[test]
#[ignore = "system tier: needs a mount"]
fn a_new_leader_commits_over_a_slow_link() {
    let mut cluster = Cluster::start(3);
    let slow = Arc::new(AtomicBool::new(false));
    for node in 0..3 {
        let outside = proxy(cluster.nodes[node].addr.clone(), slow.clone());
        cluster.nodes[node].stop();
        cluster.nodes[node].configure(&format!("advertise = {outside:?}"));
        cluster.nodes[node].start();
        cluster.wait_healthy();
    }
    // Small synced writes are inline in log entries, and a replication probe carries half of the log.
    let mut mount = cluster.mount();
    let mut file = File::create(mount.path.join("file")).unwrap();
    (0..300).for_each(|_| file.write_all(&[7; 16 << 10]).and_then(|()| file.sync_all()).unwrap());
    drop(file);
    mount.unmount();
    cluster.nodes.iter_mut().for_each(|node| node.stop());
    slow.store(true, Ordering::Relaxed);
    cluster.nodes[..2].iter_mut().for_each(|node| node.start());
    weft_tests::wait_for("a commit", || {
        cluster.try_weft(&["--timeout", "10", "mkdir", "-p", "/after"]).status.success()
    });
}

/// A network namespace. The calling thread, and the processes that it starts, are in the one that it last entered.
struct Namespace(File);

impl Namespace {
    fn create() -> Namespace {
        // SAFETY: it takes a number and touches no memory.
        assert_eq!(unsafe { libc::unshare(libc::CLONE_NEWNET) }, 0, "{}", std::io::Error::last_os_error());
        ip("link set lo up");
        Namespace(File::open("/proc/thread-self/ns/net").unwrap())
    }

    fn enter(&self) {
        // SAFETY: the descriptor is open, and the call touches no memory.
        assert_eq!(unsafe { libc::setns(self.0.as_raw_fd(), libc::CLONE_NEWNET) }, 0);
    }
}

fn ip(command: &str) {
    run("ip", &command.split(' ').collect::<Vec<_>>());
}

#[test]
#[ignore = "system tier: needs a network namespace"]
fn a_node_on_loopback_mirrors_from_a_second_address_of_a_wildcard_socket() {
    let cloud = Namespace::create();
    let mut source = Cluster::start_secure(1);
    let edge = Namespace::create();
    ip(&format!("link add edge type veth peer name cloud netns {}", source.nodes[0].pid().unwrap()));
    ip("address add 10.77.0.9/24 dev edge");
    ip("link set edge up");
    let target = source.start_beside();
    let edge_bundle = target.weft(&["site", "trust", "export"]);

    cloud.enter();
    ip("address add 10.77.0.1/24 dev cloud");
    ip("address add 10.77.0.2/24 dev cloud");
    ip("link set cloud up");
    let node = &mut source.nodes[0];
    let loopback = node.addr.clone();
    let outside = node.addr.replace("127.0.0.1", "10.77.0.2");
    node.stop();
    node.addr = loopback.replace("127.0.0.1", "0.0.0.0");
    node.configure(&format!("advertise = {outside:?}"));
    node.addr = loopback;
    node.start();
    source.wait_healthy();
    source.weft(&["volume", "create", "data", "--at", "/data"]);
    source.weft(&["mkdir", "/data/mirrored"]);
    let bundle = source.directory().join("card");
    fs::write(&bundle, edge_bundle).unwrap();
    source.weft(&["site", "trust", "import", bundle.to_str().unwrap(), "--as", "edge"]);
    fs::write(&bundle, source.weft(&["site", "trust", "export"])).unwrap();

    edge.enter();
    target.weft(&["site", "trust", "import", bundle.to_str().unwrap(), "--as", "cloud"]);
    target.weft(&["volume", "create", "copy", "--at", "/copy"]);
    target.weft(&["mirror", "create", "--from", "cloud:data", "--to", "copy", "--continuous"]);
    caught_up(&target, "copy");
    assert_eq!(target.weft(&["ls", "/copy"]), "mirrored\n");
}
