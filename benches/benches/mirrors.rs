//! A mirror against `rsync`: the same files over the same relay, at 200 Mbit/s and a 50 ms round trip, with 0% and 1%
//! packet loss. Also a mirror within one machine, limited only by the two nodes.
//!
//! `WEFT_FILES=20000 WEFT_MIB=1024 cargo bench --profile dist -p weft-benches --bench mirrors` takes five minutes if
//! TCP uses BBR, otherwise most of an hour: at 1% loss Cubic moves 1 to 2 MB/s. The default sizes are a tenth of these.
//! Needs root, `/dev/net/tun`, `ip`, `python3` and `rsync`.
//!
//! Each site has its own network namespace. `tunnel.py` carries all packets between the two, both `rsync`'s TCP and
//! QUIC, as datagrams through the relay of `weft-tests`.

use std::fs;
use std::io::{self, Write};
use std::net::UdpSocket;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use weft_tests::{Cluster, LinkProfile, Relay, is_mount, number, run, say, wait_for, weft};

const MIB: u64 = 1 << 20;
const WAN_LINK: LinkProfile = LinkProfile {
    delay: Duration::from_millis(25),
    jitter: Duration::ZERO,
    lost: 0,
    corrupted: 0,
    duplicated: 0,
    bytes_per_s: 25_000_000,
    cut: false,
};
/// Packet loss rates to measure, per thousand.
const LOST: [u32; 2] = [0, 10];
/// Files stored inline in the records, small files mostly stored as chunks, and one large file.
const VOLUMES: [&str; 3] = ["even", "small", "large"];
/// Files per directory.
const FILES_PER_DIR: u64 = 500;
/// One file in this many is modified.
const CHANGED: usize = 100;

/// A single-node site in its own network namespace.
struct Host {
    name: &'static str,
    addr: &'static str,
    directory: PathBuf,
    running: Vec<Child>,
}

impl Host {
    fn new(name: &'static str, addr: &'static str, directory: &Path) -> Host {
        let directory = directory.join(name);
        fs::create_dir_all(&directory).expect("create a directory");
        // A killed run may have left the namespace behind.
        let _ = Command::new("ip").args(["netns", "delete", name]).stderr(Stdio::null()).status();
        run("ip", &["netns", "add", name]);
        let host = Host { name, addr, directory, running: Vec::new() };
        host.run("ip", &["link", "set", "lo", "up"]);
        host
    }

    fn command(&self, program: impl AsRef<Path>, args: &[&str]) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/run/netns/{}", self.name)).arg(program.as_ref()).args(args);
        command.env("WEFT_CONNECT", format!("{}:7400", self.addr));
        command.env("WEFT_CREDENTIAL", self.directory.join("credential")).stdin(Stdio::null());
        command
    }

    fn try_run(&self, program: impl AsRef<Path>, args: &[&str]) -> Result<String, String> {
        let output = self.command(program, args).output().expect("run nsenter");
        let said = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        if output.status.success() { Ok(said(&output.stdout)) } else { Err(said(&output.stderr)) }
    }

    fn run(&self, program: impl AsRef<Path>, args: &[&str]) -> String {
        self.try_run(program, args).unwrap_or_else(|error| panic!("{args:?} on {}: {error}", self.name))
    }

    fn weft(&self, args: &[&str]) -> String {
        self.run(weft(), args)
    }

    fn start(&mut self, program: impl AsRef<Path>, args: &[&str], input: Option<UdpSocket>) {
        let mut command = self.command(program, args);
        if let Some(socket) = input {
            command.stdin(OwnedFd::from(socket));
        }
        let log = fs::File::options().create(true).append(true).open(self.directory.join("log")).expect("open a log");
        command.stdout(log.try_clone().expect("duplicate the log descriptor")).stderr(log);
        self.running.push(command.spawn().expect("start the process"));
    }

    /// Creates the tunnel interface, whose packets go over a socket of the outer namespace.
    fn join(&mut self, socket: UdpSocket, to: Option<&str>) {
        let tunnel = concat!(env!("CARGO_MANIFEST_DIR"), "/tunnel.py");
        let own = format!("{}/30", self.addr);
        let args: Vec<&str> = [tunnel, "weft0", &own].into_iter().chain(to).collect();
        self.start("python3", &args, Some(socket));
        wait_for("an interface", || self.try_run("ip", &["address"]).is_ok_and(|shown| shown.contains(self.addr)));
    }

    /// Initialises a cluster and starts its node.
    fn found(&mut self) {
        let config = self.directory.join("node.toml");
        let data = self.directory.join("data");
        let text = format!("data = {data:?}\nlisten = \"{}:7400\"\nhttp = \"\"\n", self.addr);
        fs::write(&config, text).expect("write the configuration");
        let config = text_of(&config).to_string();
        self.weft(&["cluster", "init", "--config", &config, "--name", self.name, "--replication", "1"]);
        self.start(weft(), &["node", "--config", &config], None);
        let is_healthy = |status: String| status.replace(' ', "").contains("\"healthy\":true");
        wait_for("a healthy cluster", || self.try_run(weft(), &["cluster", "status", "--json"]).is_ok_and(is_healthy));
    }

    /// Imports another site's trust bundle.
    fn trust(&self, other: &Host) {
        let bundle = self.directory.join(format!("{}.site", other.name));
        fs::write(&bundle, other.weft(&["site", "trust", "export"])).expect("write the trust bundle");
        self.weft(&["site", "trust", "import", text_of(&bundle)]);
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        let mount = self.directory.join("mnt");
        if is_mount(&mount) {
            let _ = Command::new("umount").arg("-l").arg(mount).status();
        }
        for child in &mut self.running {
            // It may have exited already.
            let _ = child.kill();
            let _ = child.wait();
        }
        let _ = Command::new("ip").args(["netns", "delete", self.name]).status();
    }
}

fn text_of(path: &Path) -> &str {
    path.to_str().expect("a UTF-8 path")
}

/// Incompressible bytes, different for each seed.
fn noise(seed: u64, len: u64) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let next = std::iter::repeat_with(|| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_be_bytes()
    });
    next.flatten().take(len as usize).collect()
}

fn timed(work: impl FnOnce()) -> f64 {
    let since = Instant::now();
    work();
    since.elapsed().as_secs_f64()
}

/// Seconds that `rsync` and Weft took for one workload.
struct Row {
    what: String,
    lost: u32,
    rsync: f64,
    weft: f64,
}

/// The source files: one copy for `rsync`, one in the source site.
struct Source {
    plain: PathBuf,
    mount: PathBuf,
    small: Vec<String>,
}

impl Source {
    fn write(&self, path: &str, bytes: &[u8]) {
        for root in [&self.plain, &self.mount] {
            let path = root.join(path);
            fs::create_dir_all(path.parent().expect("a parent directory")).expect("create a directory");
            fs::write(path, bytes).expect("write a file");
        }
    }

    /// Changes some of the small files.
    fn change(&self, round: u64) {
        for (n, path) in self.small.iter().enumerate().step_by(CHANGED) {
            self.write(path, &noise((round << 32) + n as u64, 3000));
        }
    }
}

fn compare(files: u64, mib: u64) -> Vec<Row> {
    let directory = tempfile::Builder::new().prefix("weft-bench-").tempdir().expect("a temporary directory");
    let mut centre = Host::new("weft-centre", "10.209.0.1", directory.path());
    let mut edge = Host::new("weft-edge", "10.209.0.2", directory.path());
    let sockets = [(); 2].map(|()| UdpSocket::bind("127.0.0.1:0").expect("a UDP port"));
    let [near, far] = sockets;
    let relay = Relay::start(&near.local_addr().expect("an address").to_string(), WAN_LINK);
    centre.join(near, None);
    edge.join(far, Some(&relay.addr));
    centre.found();
    edge.found();
    edge.trust(&centre);
    centre.trust(&edge);

    let plain = centre.directory.join("plain");
    let mount = centre.directory.join("mnt");
    fs::create_dir_all(&mount).expect("create the mount point");
    centre.start(weft(), &["mount", text_of(&mount)], None);
    wait_for("the mount", || is_mount(&mount));
    for name in VOLUMES {
        centre.weft(&["volume", "create", name]);
    }
    let small = (0..files).map(|n| format!("small/d{}/{n}", n / FILES_PER_DIR)).collect();
    let source = Source { plain, mount, small };
    say(&format!("writing two sets of {files} small files and one file of {mib} MiB"));
    for (n, path) in source.small.iter().enumerate() {
        let n = n as u64;
        source.write(path, &noise(n, 200 + n * 7919 % 16_000));
        source.write(&path.replace("small", "even"), &noise(files + n, 4096));
    }
    source.write("large/file", &noise(1 << 40, mib * MIB));
    centre.weft(&["sync", text_of(&source.mount)]);
    let config = centre.directory.join("rsyncd.conf");
    let text = format!("uid = 0\ngid = 0\nuse chroot = no\n[plain]\npath = {}\n", source.plain.display());
    fs::write(&config, text).expect("write the configuration");
    centre.start("rsync", &["--daemon", "--no-detach", "--port=8730", "--config", text_of(&config)], None);

    let mut rows = Vec::new();
    for (round, lost) in LOST.into_iter().enumerate() {
        relay.set(LinkProfile { lost, ..WAN_LINK });
        let rsync = |what: &str| {
            let to = edge.directory.join(format!("copy{round}/{what}/"));
            fs::create_dir_all(&to).expect("create a directory");
            let from = format!("rsync://{}:8730/plain/{what}/", centre.addr);
            timed(|| drop(edge.run("rsync", &["-aHAX", "--delete", &from, text_of(&to)])))
        };
        let mirror = |what: &str| {
            let from = format!("{}:{what}", centre.name);
            let to = format!("{what}{round}");
            timed(|| {
                edge.weft(&["mirror", "create", "--from", &from, "--to", &to, "--continuous", "--wait"]);
            })
        };
        let mut row = |what: String, rsync: f64, weft: f64| {
            say(&format!("{what}, {lost} of 1000 lost: rsync {rsync:.1} s, weft {weft:.1} s"));
            rows.push(Row { what, lost, rsync, weft });
        };
        row(format!("{files} files of 4 KiB"), rsync("even"), mirror("even"));
        row(format!("{files} files of up to 16 kB"), rsync("small"), mirror("small"));
        let small = format!("small{round}");
        edge.weft(&["mirror", "pause", &small]);
        source.change(round as u64 + 1);
        centre.weft(&["sync", text_of(&source.mount)]);
        let again = timed(|| {
            edge.weft(&["mirror", "resume", &small, "--wait"]);
        });
        row(format!("1 of {CHANGED} of them changed"), rsync("small"), again);
        edge.weft(&["mirror", "pause", &small]);
        row(format!("one file of {mib} MiB"), rsync("large"), mirror("large"));
        // Chunks that another mirror on this site already has would not be sent in the next round.
        for name in VOLUMES {
            edge.weft(&["mirror", "delete", &format!("{name}{round}")]);
        }
    }
    rows
}

/// CPU seconds that a process has used so far.
fn processor_s(pid: u32) -> f64 {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).expect("the process runs");
    let fields = stat.rsplit(") ").next().expect("fields after the process name").split(' ').skip(11).take(2);
    // Clock ticks are 10 ms on every Linux.
    fields.map(|ticks| ticks.parse::<f64>().expect("a number") / 100.0).sum()
}

/// Mirrors a large file between two nodes on this machine. Returns MB/s and CPU seconds per GB.
fn beside(mib: u64) -> (f64, f64) {
    let mut north = Cluster::start(1);
    let south = north.start_beside();
    for (here, there, name) in [(&south, &north, "north"), (&north, &south, "south")] {
        let bundle = here.directory().join(format!("{name}.site"));
        fs::write(&bundle, there.weft(&["site", "trust", "export"])).expect("write the trust bundle");
        here.weft(&["site", "trust", "import", text_of(&bundle), "--as", name]);
    }
    north.weft(&["volume", "create", "data"]);
    let mount = north.mount();
    fs::write(mount.path.join("data/file"), noise(7, mib * MIB)).expect("write a file");
    north.weft(&["sync", text_of(&mount.path)]);
    let pids = [&north, &south].map(|site| site.nodes[0].pid().expect("the node is running"));
    let spent = || pids.into_iter().map(processor_s).sum::<f64>();
    let before = spent();
    let took = timed(|| {
        south.weft(&["mirror", "create", "--from", "north:data", "--to", "copy", "--continuous", "--wait"]);
    });
    let megabytes = (mib * MIB) as f64 / 1e6;
    (megabytes / took, (spent() - before) / (megabytes / 1e3))
}

fn main() -> io::Result<()> {
    let files = number("WEFT_FILES", 2000);
    let mib = number("WEFT_MIB", 100);
    let rows = compare(files, mib);
    let (rate, cost) = beside(mib);
    let mut out = io::stdout().lock();
    writeln!(out, "\n| 200 Mbit/s, 50 ms | lost | rsync | weft | times as fast |\n|---|---|---|---|---|")?;
    for Row { what, lost, rsync, weft } in rows {
        let lost = f64::from(lost) / 10.0;
        writeln!(out, "| {what} | {lost} % | {rsync:.1} s | {weft:.1} s | {:.2} |", rsync / weft)?;
    }
    writeln!(out, "\nOn one machine: {rate:.0} MB/s, {cost:.1} s of CPU time per GB.")
}
