//! The process and the configuration of one node of a test cluster.

use std::fs::File;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use toml::{Table, Value};

use crate::{OPTIMISED, PATIENCE, PATIENT_SETTINGS, ends, free_port, signal, wait_for};

/// One node: its configuration and its process, if it runs.
pub struct NodeProcess {
    /// `host:port` of its gRPC services.
    pub addr: String,
    /// `host:port` of its metrics.
    pub http: String,
    /// Its directory, with `node.toml`, `data/` and `log`.
    pub directory: PathBuf,
    /// The binary for its next start.
    pub binary: PathBuf,
    /// A library to preload at its next start.
    pub preload: Option<PathBuf>,
    child: Option<Child>,
}

impl NodeProcess {
    pub(crate) fn new(directory: PathBuf, binary: &Path) -> NodeProcess {
        std::fs::create_dir_all(&directory).expect("create the node's directory");
        let addr = format!("127.0.0.1:{}", free_port());
        let http = format!("127.0.0.1:{}", free_port());
        let node = NodeProcess { addr, http, directory, binary: binary.into(), preload: None, child: None };
        node.configure("");
        node
    }

    /// Writes the configuration, with the settings in `more`. An optimised build keeps the product's other defaults,
    /// because its tests measure them.
    pub fn configure(&self, more: &str) {
        let mut settings: Table = more.parse().expect("settings in TOML");
        if !OPTIMISED {
            fill_in(&mut settings, PATIENT_SETTINGS.parse().expect("settings in TOML"));
        }

        let data = self.directory.join("data");
        let text = format!("data = {data:?}\nlisten = {:?}\nhttp = {:?}\n{settings}", self.addr, self.http);
        std::fs::write(self.config(), text).expect("write the configuration");
    }

    /// Its configuration file.
    pub fn config(&self) -> PathBuf {
        self.directory.join("node.toml")
    }

    /// Its output so far.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.directory.join("log")).unwrap_or_default()
    }

    /// Starts it, and waits until it serves requests or has exited.
    pub fn start(&mut self) {
        self.spawn();
        wait_for("a node to start", || !self.runs() || self.page("/healthz").is_some());
    }

    /// Starts it without waiting: for a node that needs others to start, or a test of the start itself.
    pub fn spawn(&mut self) {
        assert!(self.child.is_none(), "the node is already running");
        let log = File::options().create(true).append(true).open(self.directory.join("log")).expect("open the log");
        let child = Command::new(&self.binary)
            .arg("node")
            .arg("--config")
            .arg(self.config())
            .env("WEFT_LOG", "info")
            .envs(self.preload.iter().map(|library| ("LD_PRELOAD", library)))
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("duplicate the log descriptor"))
            .stderr(log)
            .spawn()
            .expect("start weft node");
        self.child = Some(child);
    }

    /// The response of its HTTP port, if it gives one.
    pub fn page(&self, path: &str) -> Option<String> {
        let mut stream = TcpStream::connect(&self.http).ok()?;
        stream.set_read_timeout(Some(PATIENCE)).ok()?;
        write!(stream, "GET {path} HTTP/1.1\r\nhost: {}\r\nconnection: close\r\n\r\n", self.http).ok()?;

        let mut text = String::new();
        stream.read_to_string(&mut text).ok()?;
        (!text.is_empty()).then_some(text)
    }

    /// Its process id, if it was started.
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Whether its process is running.
    pub fn runs(&mut self) -> bool {
        self.child.as_mut().is_some_and(|child| child.try_wait().expect("poll the process").is_none())
    }

    /// Sends it a signal.
    pub fn signal(&self, number: i32) {
        if let Some(child) = &self.child {
            signal(child.id(), number);
        }
    }

    /// `kill -9`.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().expect("kill the node");
            child.wait().expect("reap the node");
        }
    }

    /// Sends SIGTERM and waits for it to exit.
    pub fn stop(&mut self) {
        if let Some(mut child) = self.child.take() {
            signal(child.id(), libc::SIGTERM);
            assert!(ends(&mut child), "the node did not exit on SIGTERM:\n{}", self.log());
        }
    }
}

/// Adds the keys that `settings` lacks.
fn fill_in(settings: &mut Table, defaults: Table) {
    for (key, default) in defaults {
        match (settings.get_mut(&key), default) {
            (Some(Value::Table(table)), Value::Table(defaults)) => fill_in(table, defaults),
            (Some(_), _) => {}
            (None, default) => drop(settings.insert(key, default)),
        }
    }
}
