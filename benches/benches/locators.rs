//! Reads of data that is not on the cluster's disks.
//!
//! `cargo bench -p weft-benches --bench locators [-- tier lazy local]`:
//! - `tier`: a cold read from MinIO, beside `curl`. It installs MinIO.
//! - `lazy`: a lazy mirror over a relay of 200 Mbit/s and a 50 ms round trip.
//! - `local`: reads of replicas, beside the binary that `WEFT_BASELINE` names.

use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

use weft_benches::median;
use weft_tests::{Cluster, LinkProfile, Relay, ends, free_port, measure, number, say, signal, tools, wait_for};

const MIB: u64 = 1 << 20;
const LINK_BYTES_PER_S: u64 = 25_000_000;
const PAIRS: usize = 3;
const CURL: &str =
    "curl -sSf --aws-sigv4 aws:amz:us-east-1:s3 -u yard:yard-secret -H x-amz-content-sha256:UNSIGNED-PAYLOAD";

fn main() {
    let named: Vec<String> = std::env::args().skip(1).filter(|arg| !arg.starts_with('-')).collect();
    let is_wanted = |name: &str| named.is_empty() || named.iter().any(|named| named == name);

    if is_wanted("tier") {
        tier(number("WEFT_MIB", 1024));
    }
    if is_wanted("lazy") {
        lazy();
    }
    if let Some(baseline) = std::env::var_os("WEFT_BASELINE").filter(|_| is_wanted("local")) {
        local(baseline.as_ref(), number("WEFT_MIB", 512));
    }
}

struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        signal(self.0.id(), libc::SIGTERM);
        ends(&mut self.0);
    }
}

/// All that a process has written, to sockets too.
fn written(pid: u32) -> u64 {
    let counters = std::fs::read_to_string(format!("/proc/{pid}/io")).expect("read the counters");
    counters.lines().find_map(|line| line.strip_prefix("wchar: ")?.parse().ok()).expect("a counter")
}

fn tier(mib: u64) {
    let cluster = Cluster::start_on(&[None], "[chunks]\ngc_grace_s = 1\n");
    let endpoint = format!("127.0.0.1:{}", free_port());
    let shell = cluster.shell().with_programs(&tools::conda_package("minio-server").join("bin"));
    let server = format!(
        "mkdir -p minio/yard
        export MINIO_ROOT_USER=yard MINIO_ROOT_PASSWORD=yard-secret MINIO_UPDATE=off MINIO_CALLHOME_ENABLE=off
        MINIO_BROWSER=off exec minio server --quiet --certs-dir certs --address {endpoint} minio"
    );
    let minio = Server(shell.command(&server).stdout(Stdio::null()).spawn().expect("start MinIO"));
    wait_for("MinIO", || std::net::TcpStream::connect(&endpoint).is_ok());

    shell.run(&format!(
        "export AWS_ENDPOINT_URL=http://{endpoint} AWS_REGION=us-east-1 AWS_EC2_METADATA_DISABLED=true
        export AWS_ACCESS_KEY_ID=yard AWS_SECRET_ACCESS_KEY=yard-secret
        head -c {mib}M /dev/urandom > file; {CURL} --retry 5 --retry-all-errors -T file http://{endpoint}/yard/file
        weft volume create v; weft put file /v/; rm file
        weft tier create cold s3://yard/tier --key-file key; weft volume tier v cold --after 0 --wait"
    ));

    let pair = |_| {
        shell.run(
            "weft tier update cold --cache-size 0; sleep 6; weft tier update cold --cache-size 1GiB; sync; sleep 3",
        );
        let before = written(minio.0.id());
        let ours = measure(&shell, "weft cat /v/file").seconds;
        let fetched = (written(minio.0.id()) - before) as f64 / (mib * MIB) as f64;

        shell.run("sync");
        (ours, measure(&shell, &format!("{CURL} http://{endpoint}/yard/file")).seconds, fetched)
    };
    let pairs: Vec<(f64, f64, f64)> = (0..PAIRS).map(pair).collect();
    let ratio = median(pairs.iter().map(|(ours, theirs, _)| theirs / ours).collect());
    say(&format!(
        "{mib} MiB from a tier: {ratio:.2} times as fast as curl; seconds, and fetches per byte: {pairs:.2?}"
    ));
}

fn lazy() {
    let hub = Cluster::start(1);
    let edge = hub.start_beside();
    let wan = LinkProfile { delay: Duration::from_millis(25), bytes_per_s: LINK_BYTES_PER_S, ..LinkProfile::default() };
    let relay = Relay::start(&hub.nodes[0].addr, wan);
    hub.shell().run(
        "weft volume create v; head -c 256M /dev/urandom | weft put - /v/file
        for file in $(seq 1000); do openssl rand $((8 << 20)) | weft put - /v/$file; done",
    );
    let token = hub.shell().run(&format!("weft site token --read v --name edge --at {}", relay.addr));

    let shell = edge.shell().with("TOKEN", token);
    let seconds =
        measure(&shell, "sh -c 'weft site enrol $TOKEN --as hub --wait && weft cat /sites/hub/v/1000'").seconds;
    say(&format!("1,000 files of 8 MiB: enrolled, and one of them read, after {seconds:.1} s"));

    let before = relay.bytes();
    let seconds = measure(&shell, "weft cat /sites/hub/v/file").seconds;
    let share = (256 * MIB) as f64 / seconds / LINK_BYTES_PER_S as f64;
    let sent = (relay.bytes() - before) as f64 / (256 * MIB) as f64;
    say(&format!("256 MiB from a lazy mirror: {share:.2} of the link, which carried {sent:.2} bytes for each"));
}

fn local(baseline: &Path, mib: u64) {
    let read = |binary: &Path| {
        let cluster = Cluster::start_secure_with(binary, 1);
        let shell = cluster.shell().with("BINARY", binary);
        shell.run(&format!("head -c {mib}M /dev/urandom | $BINARY put - /file; sync"));
        median((0..3).map(|_| measure(&shell, "$BINARY cat /file").seconds).collect())
    };

    let pairs: Vec<[f64; 2]> = (0..PAIRS).map(|_| [weft_tests::weft(), baseline].map(read)).collect();
    let ratio = median(pairs.iter().map(|[ours, theirs]| theirs / ours).collect());
    say(&format!("{mib} MiB from replicas: {ratio:.2} times as fast as the baseline; seconds of each: {pairs:.2?}"));
}
