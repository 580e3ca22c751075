//! An edge with a small disk serves the champion of a large volume, over a link that keeps failing.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use weft_tests::{Cluster, LinkProfile, Relay, ends, free_port, number, say, signal, wait_for};

use super::CUT;
use crate::lifecycle::SERVER;
use crate::mirrors::{trust, trust_by};

const VERSION_MIB: u64 = 20;
/// The settings for a small disk in `docs/guide/edges.md`.
const SMALL_DISK: &str = "role = \"edge\"\n[raft]\nsegment_mib = 8\n[chunks]\nsegment_mib = 8\nreserve_mib = 32\n";

fn ask(port: u16) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.write_all(b"GET / HTTP/1.0\r\nHost: localhost\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;

    let body = response.split_once("\r\n\r\n").filter(|(head, _)| head.contains(" 200 ")).map(|(_, body)| body.trim());
    body.map(String::from).ok_or_else(|| std::io::Error::other(response.clone()))
}

#[test]
#[ignore = "long tier: writes 2 GiB"]
fn an_edge_with_a_small_disk_follows_promotions_and_fails_no_request() {
    let hub = Cluster::start(1);
    let edge = hub.start_beside_on(Some(256), SMALL_DISK);
    let wan =
        LinkProfile { delay: Duration::from_millis(25), lost: 5, bytes_per_s: 25_000_000, ..LinkProfile::default() };
    let relay = Relay::start(&hub.nodes[0].addr, wan);
    trust(&edge, &hub, "hub", &relay.addr);
    trust_by(&hub, &edge, "edge", &[]);

    let here = hub.shell();
    let promote = |version: u64| {
        here.run(&format!(
            "mkdir -p out; echo {version} > out/answer; head -c {VERSION_MIB}M /dev/urandom > out/weights
            weft model publish out /models/churn --alias champion"
        ))
    };
    here.run(&format!(
        "weft volume create models; head -c {}M /dev/urandom | weft put - /models/bulk",
        number("WEFT_MIB", 2048)
    ));
    promote(0);

    let there = edge.shell();
    let port = free_port();
    std::fs::write(there.directory.join("server.pl"), SERVER).unwrap();
    there.run("weft mirror create --from hub:models --to models --lazy --continuous; weft mirror keep models churn/@champion --wait");
    let serve = format!(
        "exec weft model serve /models/churn --listen :{port} -- perl $PWD/server.pl {{dir}} {{port}} &>served.log"
    );
    let mut endpoint = there.command(&serve).spawn().unwrap();
    wait_for("the endpoint", || ask(port).is_ok());

    let is_over = AtomicBool::new(false);
    let served = AtomicU64::new(0);
    let (requests, failures) = std::thread::scope(|scope| {
        scope.spawn(|| {
            for up_ms in [700, 2500, 300, 4000].into_iter().cycle().take_while(|_| !is_over.load(Ordering::Relaxed)) {
                relay.set(wan);
                std::thread::sleep(Duration::from_millis(up_ms));
                relay.set(CUT);
                std::thread::sleep(Duration::from_millis(2 * up_ms));
            }
        });
        let client = scope.spawn(|| {
            let answers = std::iter::from_fn(|| (!is_over.load(Ordering::Relaxed)).then(|| ask(port)));
            let answers = answers.inspect(|_| std::thread::sleep(Duration::from_millis(10)));
            let results: Vec<_> = answers
                .map(|answer| answer.map(|text| served.store(text.parse().unwrap(), Ordering::Relaxed)))
                .collect();
            (results.len(), results.into_iter().filter_map(Result::err).collect::<Vec<_>>())
        });

        let followed = scope.spawn(|| {
            for version in 1..=number("WEFT_ROUNDS", 20) {
                promote(version);
                wait_for("the new champion", || served.load(Ordering::Relaxed) == version);
            }
        });
        let followed = followed.join();
        is_over.store(true, Ordering::Relaxed);
        let answers = client.join().unwrap();
        signal(endpoint.id(), libc::SIGTERM);
        ends(&mut endpoint);
        followed.map(|()| answers).unwrap()
    });

    say(&format!("{requests} requests, {} connections over the link", relay.handshakes()));
    assert!(failures.is_empty(), "{failures:?}");
}
