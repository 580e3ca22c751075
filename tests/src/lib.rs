//! A real cluster for tests: `weft` processes on loopback, each node with its own directory and configuration, and real
//! mounts. Dropping the cluster kills and unmounts everything, even after a failed test.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use serde_json::Value;

mod faulty_disk;
mod files;
mod node;
mod process;
mod relay;
mod shell;
mod support;

pub use faulty_disk::FaultyDisk;
pub use files::{Ballast, evict, flip, resident, resident_own, used};
pub use node::NodeProcess;
pub use process::{ends, signal};
pub use relay::{LinkProfile, Relay};
pub use shell::{Measured, Shell, guide_code, measure};
pub use support::{PATIENCE, PATIENT_SETTINGS, capture_logs, free_port, until};

pub mod fuzz;
pub mod tools;

/// Whether this is an optimised build, as in the long tier and the benchmarks. Only then may a test assert on timing.
pub const OPTIMISED: bool = !cfg!(debug_assertions);

/// Longer than the pauses between the rounds in which a cluster spreads its placement groups.
const BETWEEN_ROUNDS: Duration = Duration::from_secs(2);

/// The `weft` binary of the tests' profile, rebuilt if it is missing or stale. `WEFT_BINARY` overrides it, for example
/// with a release.
pub fn weft() -> &'static Path {
    static BINARY: OnceLock<PathBuf> = OnceLock::new();
    BINARY.get_or_init(|| std::env::var_os("WEFT_BINARY").map_or_else(|| built().join("weft"), Into::into))
}

/// The directory with the binary and the Python module, once they are up to date.
pub fn built() -> &'static Path {
    static DIRECTORY: OnceLock<PathBuf> = OnceLock::new();
    DIRECTORY.get_or_init(|| {
        let directory = tools::profile_directory();
        // The tests of one run are separate processes, and one build is enough for all of them.
        let built = std::env::var_os("WEFT_TEST_RUN").map(|run| Path::new(&run).join("built"));
        if built.as_ref().is_some_and(|built| built.exists()) {
            return directory;
        }
        let manifest = Path::new(env!("CARGO_MANIFEST_DIR")).join("../Cargo.toml");
        let mut build = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
        // Build scripts watch these variables; inheriting them would rebuild everything that depends on ring.
        for (name, _) in std::env::vars_os() {
            if ["CARGO_MANIFEST_", "CARGO_PKG_"]
                .iter()
                .any(|of_package| name.as_encoded_bytes().starts_with(of_package.as_bytes()))
            {
                build.env_remove(name);
            }
        }
        // The workspace's default members have the same features as its tests.
        build.args(["build", "--quiet", "--locked", "--manifest-path"]);
        build.arg(manifest);
        if OPTIMISED {
            build.arg("--profile").arg(directory.file_name().expect("the profile's directory"));
        }
        assert!(build.status().expect("run cargo").success(), "build the weft binary");
        if let Some(built) = built {
            File::create(built).expect("note the build");
        }
        directory
    })
}

/// A test size from the environment variable `name`, or `default`.
///
/// # Panics
/// The variable is not a number.
pub fn number(name: &str, default: u64) -> u64 {
    std::env::var(name)
        .map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name} is not a number: {text}")))
}

/// Prints a progress message, bypassing output capture.
pub fn say(text: &str) {
    // Stderr may be closed.
    let _ = writeln!(io::stderr(), "{text}");
}

/// Gives this thread a private file descriptor table with only the standard streams.
///
/// A spawned process closes the descriptors that it inherits, and closing a file on a mount waits for the nodes, which
/// may be the very processes being spawned. The private table starts empty because a copied pipe to a process that
/// another thread is spawning would stay open, and its reader would never see EOF.
///
/// # Panics
/// The system call fails.
pub fn unshare_fd_table() {
    // SAFETY: it touches no memory, and closes other threads' descriptors only in this thread's copy of the table.
    let result = unsafe { libc::syscall(libc::SYS_close_range, 3, u32::MAX, libc::CLOSE_RANGE_UNSHARE) };
    assert_eq!(result, 0, "unshare the open files: {}", std::io::Error::last_os_error());
}

/// Allows one cluster at a time per process; `tests/runner.sh` explains why.
pub fn alone() -> MutexGuard<'static, ()> {
    static ALONE: Mutex<()> = Mutex::new(());
    ALONE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Waits until `done` is true.
///
/// # Panics
/// It takes longer than [`PATIENCE`].
pub fn wait_for(what: &str, mut done: impl FnMut() -> bool) {
    let since = Instant::now();
    while !done() {
        assert!(since.elapsed() < PATIENCE, "waited {PATIENCE:?} for {what}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// A mount and its process.
pub struct Mount {
    /// The mount point.
    pub path: PathBuf,
    child: Option<Child>,
}

impl Mount {
    /// Unmounts by SIGTERM to the process, as Ctrl-C does, and waits.
    pub fn unmount(&mut self) {
        if let Some(mut child) = self.child.take() {
            signal(child.id(), libc::SIGTERM);
            assert!(ends(&mut child), "weft mount did not exit on SIGTERM");
            assert!(!is_mount(&self.path), "{} is still mounted", self.path.display());
        }
    }

    /// The process.
    pub fn child(&mut self) -> Option<&mut Child> {
        self.child.as_mut()
    }

    /// Reaps the process after it was terminated by other means.
    pub fn forget(&mut self) {
        if let Some(mut child) = self.child.take() {
            assert!(ends(&mut child), "weft mount did not exit");
        }
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            lazily_unmount(&self.path);
            // It may have exited already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

fn lazily_unmount(path: &Path) {
    let mut unmount = Command::new("umount");
    unmount.arg("-l").arg(path).stdout(Stdio::null()).stderr(Stdio::null());
    // It may be unmounted already.
    let _ = unmount.status();
}

/// Whether something is mounted at a path.
pub fn is_mount(path: &Path) -> bool {
    let mounts = std::fs::read_to_string("/proc/self/mounts").expect("read the mounts");
    let path = path.display().to_string();
    mounts.lines().any(|line| line.split(' ').nth(1) == Some(&path))
}

/// A cluster of real processes.
pub struct Cluster {
    /// All nodes, including stopped ones.
    pub nodes: Vec<NodeProcess>,
    /// The binary for commands and new mounts.
    pub binary: PathBuf,
    directory: tempfile::TempDir,
    mounts: usize,
    /// The tmpfs mounts created for nodes.
    disks: Vec<PathBuf>,
    /// The administrator's credential, if the cluster uses TLS.
    credential: Option<PathBuf>,
    /// `None` for a second cluster started beside the first.
    _alone: Option<MutexGuard<'static, ()>>,
}

impl Cluster {
    /// Initialises and starts a plain-text cluster of `nodes` nodes, and waits until it is healthy.
    pub fn start(nodes: usize) -> Cluster {
        Cluster::start_on(&vec![None; nodes], "")
    }

    /// Like [`Cluster::start`], with each node on its own tmpfs of the given MiB, or in the temporary directory for
    /// `None`. `more` has further settings for each node.
    pub fn start_on(disks: &[Option<u64>], more: &str) -> Cluster {
        Cluster::make(weft(), disks, more, false, Some(alone()))
    }

    /// Like [`Cluster::start`], for a test of failover itself: with the product's own timeouts.
    pub fn start_for_failover(nodes: usize) -> Cluster {
        let timeouts = "lease_ms = 3000\nraft = { heartbeat_ms = 150, election_min_ms = 600, election_max_ms = 1200 }";
        Cluster::start_on(&vec![None; nodes], timeouts)
    }

    /// Like [`Cluster::start`], with mutual TLS. [`Cluster::weft`] runs as the administrator.
    pub fn start_secure(nodes: usize) -> Cluster {
        Cluster::make(weft(), &vec![None; nodes], "", true, Some(alone()))
    }

    /// Like [`Cluster::start_secure`], with a library that is preloaded into the nodes.
    pub fn start_secure_preloaded(library: &Path, nodes: usize) -> Cluster {
        let mut cluster = Cluster::init(weft(), &vec![None; nodes], "", true, Some(alone()));
        cluster.nodes.iter_mut().for_each(|node| node.preload = Some(library.into()));
        cluster.boot()
    }

    /// Like [`Cluster::start_secure`], at feature level 0, as if Weft 0.1 had created the cluster.
    pub fn start_at_level_0(nodes: usize) -> Cluster {
        let cluster = Cluster::init(weft(), &vec![None; nodes], "", true, Some(alone()));
        let format = format!("format 5\ncrc32 {:08x}\n", crc32fast::hash(b"format 5\n"));
        std::fs::write(cluster.nodes[0].directory.join("data/format"), format).expect("write the format");
        cluster.boot()
    }

    /// Like [`Cluster::start_secure`], with another build of `weft` for nodes, commands and mounts.
    pub fn start_secure_with(binary: &Path, nodes: usize) -> Cluster {
        Cluster::make(binary, &vec![None; nodes], "", true, Some(alone()))
    }

    /// Starts a second, single-node site.
    pub fn start_beside(&self) -> Cluster {
        self.start_beside_on(None, "")
    }

    /// Like [`Cluster::start_beside`], with the disk and configuration options of [`Cluster::start_on`].
    pub fn start_beside_on(&self, disk: Option<u64>, more: &str) -> Cluster {
        Cluster::make(weft(), &[disk], more, self.credential.is_some(), None)
    }

    /// Starts a second cluster of the same size, with TLS if this one has none, and the reverse.
    pub fn start_other_kind(&self) -> Cluster {
        Cluster::make(weft(), &vec![None; self.nodes.len()], "", self.credential.is_none(), None)
    }

    fn make(
        binary: &Path,
        disks: &[Option<u64>],
        more: &str,
        secure: bool,
        alone: Option<MutexGuard<'static, ()>>,
    ) -> Cluster {
        Cluster::init(binary, disks, more, secure, alone).boot()
    }

    /// Configures the nodes, and runs `weft cluster init` for the first.
    fn init(
        binary: &Path,
        disks: &[Option<u64>],
        more: &str,
        secure: bool,
        _alone: Option<MutexGuard<'static, ()>>,
    ) -> Cluster {
        // Short, because the path of a socket below it has at most 108 bytes.
        let directory = tempfile::Builder::new().prefix("w").tempdir().expect("a directory");
        let mut cluster = Cluster {
            nodes: Vec::new(),
            binary: binary.into(),
            directory,
            mounts: 0,
            disks: Vec::new(),
            credential: None,
            _alone,
        };
        if secure {
            cluster.credential = Some(cluster.directory.path().join("admin.credential"));
        }
        for (n, mib) in disks.iter().enumerate() {
            let directory = cluster.directory.path().join(format!("n{}", n + 1));
            if let Some(mib) = mib {
                std::fs::create_dir(&directory).expect("create the node's directory");
                let size = format!("size={mib}m");
                run("mount", &["-t", "tmpfs", "-o", &size, "weft-test", directory.to_str().expect("a UTF-8 path")]);
                cluster.disks.push(directory.clone());
            }
            let node = NodeProcess::new(directory, binary);
            node.configure(more);
            cluster.nodes.push(node);
        }
        let replication = cluster.nodes.len().min(3).to_string();
        let config = cluster.nodes[0].config();
        let config = config.to_str().expect("a UTF-8 path");
        let mut init = vec!["cluster", "init", "--config", config, "--name", "test", "--replication", &replication];
        if !secure {
            init.push("--plain");
        }
        cluster.weft(&init);
        cluster
    }

    /// Starts the first node, and joins and starts the others.
    fn boot(mut self) -> Cluster {
        self.nodes[0].start();
        for node in 1..self.nodes.len() {
            self.join(node);
            self.nodes[node].start();
        }
        self.settle();
        self
    }

    /// Joins a node to the cluster, which creates its data directory. Another node must be running.
    pub fn join(&self, node: usize) {
        let config = self.nodes[node].config();
        let config = config.to_str().expect("a UTF-8 path");
        let peer = &self.nodes[if node == 0 { 1 } else { 0 }].addr;
        wait_for("a join", || {
            let mut join = vec!["cluster", "join", "--config", config, "--peer", peer];
            let token;
            if self.credential.is_some() {
                let made = self.try_weft(&["cluster", "token", "--expires", "600"]);
                token = String::from_utf8_lossy(&made.stdout).trim().to_string();
                if !made.status.success() {
                    return false;
                }
                join.extend(["--token", &token]);
            }
            self.try_weft(&join).status.success()
        });
    }

    /// A scratch directory for the test.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Addresses of all nodes, as `--connect` takes them.
    pub fn connect(&self) -> String {
        let addrs: Vec<&str> = self.nodes.iter().map(|node| node.addr.as_str()).collect();
        addrs.join(",")
    }

    /// A `weft` command, with the administrator's credential if the cluster uses TLS.
    fn command(&self) -> Command {
        let mut command = Command::new(&self.binary);
        command.env("WEFT_CONNECT", self.connect()).env("XDG_CONFIG_HOME", self.directory.path().join("none"));
        match &self.credential {
            Some(credential) => command.env("WEFT_CREDENTIAL", credential),
            None => command.env_remove("WEFT_CREDENTIAL"),
        };
        command.stdin(Stdio::null());
        command
    }

    /// Runs `weft` with arguments.
    pub fn try_weft(&self, args: &[&str]) -> Output {
        self.command().args(args).output().expect("run weft")
    }

    /// The administrator's credential.
    pub fn credential(&self) -> Option<&Path> {
        self.credential.as_deref()
    }

    /// Runs `weft` with the given credential, or with none.
    pub fn try_weft_as(&self, credential: Option<&Path>, args: &[&str]) -> Output {
        let mut command = self.command();
        match credential {
            Some(credential) => command.env("WEFT_CREDENTIAL", credential),
            None => command.env_remove("WEFT_CREDENTIAL"),
        };
        command.args(args).output().expect("run weft")
    }

    /// Runs `weft` and returns its standard output.
    ///
    /// # Panics
    /// The command failed.
    pub fn weft(&self, args: &[&str]) -> String {
        let output = self.try_weft(args);
        let errors = String::from_utf8_lossy(&output.stderr);
        let said = String::from_utf8(output.stdout).expect("UTF-8 from weft");
        assert!(output.status.success(), "{}\nweft {args:?}: {errors}\n{said}", self.logs());
        said
    }

    /// `weft cluster status --json`, if it answers.
    pub fn status(&self) -> Option<Value> {
        let output = self.try_weft(&["cluster", "status", "--json"]);
        output.status.success().then(|| serde_json::from_slice(&output.stdout).expect("JSON from weft"))
    }

    /// Waits until every node is up, every group has all its voters, and placement groups are served by all members.
    pub fn wait_healthy(&self) {
        let mut last = String::new();
        let since = Instant::now();
        while since.elapsed() < PATIENCE {
            if let Some(status) = self.status() {
                if status["healthy"] == true {
                    return;
                }
                last = status.to_string();
            }
            std::thread::sleep(Duration::from_millis(200));
        }
        panic!("the cluster did not become healthy: {last}\n{}", self.logs());
    }

    /// Waits until the cluster is healthy and its background work has ended: no replica, chunk or leader moves.
    pub fn settle(&self) {
        self.wait_healthy();
        if self.nodes.len() == 1 {
            return;
        }

        let at_rest = || {
            let status = self.status().filter(|status| status["healthy"] == true)?;
            let is_placed = |pg: &Value| pg["members"].as_array().is_some_and(|members| members.len() == pg["factor"]);
            let leaders: Vec<Value> =
                status["groups"].as_array()?.iter().map(|group| group["leader"].clone()).collect();
            status["placement"].as_array()?.iter().all(is_placed).then(|| (status["map_version"].clone(), leaders))
        };
        wait_for("the background work to end", || {
            let before = at_rest();
            std::thread::sleep(BETWEEN_ROUNDS);
            before.is_some() && before == at_rest()
        });
    }

    /// The tail of each node's log.
    pub fn logs(&self) -> String {
        let tail = |node: &NodeProcess| {
            let log = node.log();
            let lines: Vec<&str> = log.lines().collect();
            format!("--- {}\n{}", node.directory.display(), lines[lines.len().saturating_sub(30)..].join("\n"))
        };
        self.nodes.iter().map(tail).collect::<Vec<_>>().join("\n")
    }

    /// A node's own report in `weft cluster status --json`, if available.
    pub fn report(&self, node: usize) -> Option<Value> {
        let status = self.status()?;
        let shown = status["nodes"].as_array()?.iter().find(|shown| shown["addr"] == self.nodes[node].addr.as_str())?;
        Some(shown["report"].clone()).filter(|report| !report.is_null())
    }

    /// The index of a group's leader, if it has one and the cluster responds.
    pub fn leader(&self, group: u64) -> Option<usize> {
        let status = self.status()?;
        let leader = status["groups"].as_array()?.iter().find(|known| known["id"] == group)?["leader"].as_u64()?;
        let node = status["nodes"].as_array()?.iter().find(|node| node["id"] == leader)?;
        self.nodes.iter().position(|known| node["addr"] == known.addr.as_str())
    }

    /// Kills a node, deletes its data directory, and joins and starts it again.
    pub fn wipe(&mut self, node: usize) {
        self.nodes[node].kill();
        std::fs::remove_dir_all(self.nodes[node].directory.join("data")).expect("remove the data directory");
        self.join(node);
        self.nodes[node].start();
    }

    /// Mounts the root volume on a new directory.
    pub fn mount(&mut self) -> Mount {
        self.mount_as(None)
    }

    /// Mounts with the given credential; `None` is the administrator's.
    pub fn mount_as(&mut self, credential: Option<&Path>) -> Mount {
        self.mount_with(credential, &[])
    }

    /// Like [`Cluster::mount_as`], with extra arguments.
    pub fn mount_with(&mut self, credential: Option<&Path>, args: &[&str]) -> Mount {
        self.mounts += 1;
        let path = self.directory.path().join(format!("mnt{}", self.mounts));
        std::fs::create_dir_all(&path).expect("make the mount point");
        let log = File::create(self.directory.path().join(format!("mount{}.log", self.mounts))).expect("create a log");
        let mut command = self.command();
        if let Some(credential) = credential {
            command.env("WEFT_CREDENTIAL", credential);
        }
        let child = command
            .arg("mount")
            .arg(&path)
            .args(args)
            .env("WEFT_LOG", "info")
            .stdout(log.try_clone().expect("duplicate the log descriptor"))
            .stderr(log)
            .spawn()
            .expect("start weft mount");
        let mut mount = Mount { path, child: Some(child) };
        wait_for("the mount", || {
            let ended = mount.child().is_some_and(|child| child.try_wait().expect("poll the process").is_some());
            assert!(!ended, "weft mount exited: {}", self.mount_log());
            is_mount(&mount.path)
        });
        mount
    }

    /// The value of one of a node's metrics, such as `weft_trust_refused_total`.
    pub fn metric(&self, node: usize, name: &str) -> Option<u64> {
        self.metrics(node)?.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
    }

    /// The number of requests to an RPC, such as `Meta/Query`, summed over all nodes.
    pub fn requests(&self, rpc: &str) -> u64 {
        let name = format!("weft_requests_total{{rpc=\"{rpc}\",");
        let pages: Vec<String> = (0..self.nodes.len()).filter_map(|node| self.metrics(node)).collect();
        let lines = pages.iter().flat_map(|page| page.lines()).filter(|line| line.starts_with(&name));
        lines.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum()
    }

    /// A node's metrics page, if it responds.
    pub fn metrics(&self, node: usize) -> Option<String> {
        self.nodes[node].page("/metrics")
    }

    /// The output of the newest mount.
    pub fn mount_log(&self) -> String {
        let path = self.directory.path().join(format!("mount{}.log", self.mounts));
        std::fs::read_to_string(path).unwrap_or_default()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // The logs are about to be deleted with the directory.
            say(&self.logs());
        }
        for node in &mut self.nodes {
            node.kill();
        }
        for n in 1..=self.mounts {
            let path = self.directory.path().join(format!("mnt{n}"));
            if is_mount(&path) {
                lazily_unmount(&path);
            }
        }
        self.disks.iter().for_each(|disk| lazily_unmount(disk));
    }
}

/// Runs a command and returns its standard output.
///
/// # Panics
/// It cannot be run, or fails.
pub fn run(program: &str, args: &[&str]) -> String {
    let output = Command::new(program).args(args).stdin(Stdio::null()).output();
    let output = output.unwrap_or_else(|error: io::Error| panic!("run {program}: {error}"));
    let out = String::from_utf8_lossy(&output.stdout);
    let err = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{program} {args:?}: {}\n{out}\n{err}", output.status);
    out.into_owned()
}

/// Creates a tree like a source repository: nested directories, many small files, a few large ones, links and modes.
/// Deterministic for a given seed.
pub fn make_tree(root: &Path, files: usize, seed: u64) -> io::Result<()> {
    use rand::{RngExt, SeedableRng};
    use std::os::unix::fs::{PermissionsExt, symlink};
    let mut rng = rand::rngs::SmallRng::seed_from_u64(seed);
    let mut directories = vec![root.to_path_buf()];
    std::fs::create_dir_all(root)?;
    for n in 0..files {
        if n % 12 == 0 {
            let parent = &directories[rng.random_range(0..directories.len())];
            let directory = parent.join(format!("dir{n}"));
            std::fs::create_dir(&directory)?;
            directories.push(directory);
        }
        let directory = &directories[rng.random_range(0..directories.len())];
        let len = match rng.random_range(0..100) {
            0..5 => 0,
            5..50 => rng.random_range(1..4096),
            50..97 => rng.random_range(4096..40_000),
            97..99 => rng.random_range(40_000..400_000),
            _ => rng.random_range(400_000..6_000_000),
        };
        let mut bytes = vec![0u8; len];
        rng.fill(&mut bytes[..]);
        let path = directory.join(format!("file{n}.src"));
        std::fs::write(&path, bytes)?;
        if n % 17 == 0 {
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755))?;
        }
        if n % 40 == 0 {
            symlink(format!("file{n}.src"), directory.join(format!("link{n}")))?;
        }
        if n % 60 == 0 {
            std::fs::hard_link(&path, directory.join(format!("hard{n}")))?;
        }
    }
    Ok(())
}
