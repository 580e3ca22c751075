//! The directory of a `weft dev` cluster: its nodes, their data directories and their ports.

use std::fs::File;
use std::net::TcpListener;
use std::path::{Path, PathBuf};

use weft_node::settings::Settings;

use super::record::{NodeRecord, Record};
use crate::failure::{Doing, Failure};
use crate::{local_node, system};

const LOCK: &str = "dev.lock";
const FIRST_PORT: u16 = 7400;
/// Each node takes one port for gRPC and one for metrics.
const PORTS_PER_NODE: u16 = 2;

/// A cluster directory, locked by this process.
pub(crate) struct Layout {
    /// Absolute.
    pub(crate) dir: PathBuf,
    /// Never empty.
    pub(crate) nodes: Vec<NodeDir>,
    _lock: File,
}

/// One node's directory and settings.
#[derive(Clone, Debug)]
pub(crate) struct NodeDir {
    /// Starts at 1.
    pub(crate) number: u32,
    /// Holds its configuration, data and log.
    pub(crate) folder: PathBuf,
    pub(crate) settings: Settings,
}

impl NodeDir {
    /// Its advertised address.
    pub(crate) fn addr(&self) -> String {
        self.settings.advertised(&self.settings.listen)
    }

    /// Its settings file.
    pub(crate) fn config(&self) -> PathBuf {
        self.folder.join("node.toml")
    }

    /// Its log file.
    pub(crate) fn log(&self) -> PathBuf {
        self.folder.join("log")
    }

    /// The file that holds its process id while it runs.
    pub(crate) fn pid_file(&self) -> PathBuf {
        self.folder.join("pid")
    }
}

impl Layout {
    /// Opens a cluster directory, or creates one for `nodes` nodes (default 1) with ports starting at `port` (default
    /// 7400; 0 picks free ones).
    ///
    /// # Errors
    /// Another `weft dev` holds the lock, the directory was created with another node count or other ports, or it is
    /// not writable.
    pub(crate) fn open(dir: &Path, nodes: Option<u32>, port: Option<u16>) -> Result<Layout, Failure> {
        std::fs::create_dir_all(dir).doing(format!("create directory {}", dir.display()))?;
        let dir = dir.canonicalize().doing(format!("resolve directory {}", dir.display()))?;
        let lock = lock(&dir)?;

        let record = match Record::read(&dir)? {
            Some(record) => {
                check_options(&dir, &record, nodes, port)?;
                record
            }
            None => {
                require_empty(&dir)?;
                let nodes = fresh(&dir, nodes.unwrap_or(1), port.unwrap_or(FIRST_PORT))?;
                check_free(nodes.iter().flat_map(|node| [&node.addr, &node.http])).map_err(|failure| {
                    failure.hint("choose other ports, for instance with --port 7500, or free ones with --port 0")
                })?;

                let record = Record::new(nodes);
                // Write the record first, so that an interrupted start can be resumed.
                record.write(&dir)?;
                record
            }
        };

        let nodes: Vec<NodeDir> =
            record.nodes.iter().map(|node| place(&dir, node, &record)).collect::<Result<_, _>>()?;
        if nodes.is_empty() {
            return Err(Failure::new(format!("{}: its dev.json has no nodes", dir.display())));
        }
        Ok(Layout { dir, nodes, _lock: lock })
    }

    /// The path of the administrator's credential, which exists if the cluster uses TLS.
    pub(crate) fn credential(&self) -> PathBuf {
        self.dir.join("credential")
    }

    /// The nodes' addresses.
    pub(crate) fn addrs(&self) -> Vec<String> {
        self.nodes.iter().map(NodeDir::addr).collect()
    }

    /// The contents of `dev.json` before any node runs.
    pub(crate) fn record(&self) -> Record {
        let node = |node: &NodeDir| NodeRecord {
            number: node.number,
            addr: node.addr(),
            http: node.settings.http.clone(),
            folder: node.folder.clone(),
            config: node.config(),
            pid: None,
        };
        Record::new(self.nodes.iter().map(node).collect())
    }
}

fn lock(dir: &Path) -> Result<File, Failure> {
    let path = dir.join(LOCK);
    let file = File::options().create(true).truncate(false).write(true).open(&path);
    let file = file.doing(format!("open {}", path.display()))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(std::fs::TryLockError::WouldBlock) => {
            Err(Failure::new(format!("another weft dev is running in {}", dir.display()))
                .hint("stop it with Ctrl-C, or choose another directory with --dir and other ports with --port"))
        }
        Err(std::fs::TryLockError::Error(error)) => Err(error).doing(format!("lock {}", dir.display())),
    }
}

/// Fails if the directory contains unrelated files.
fn require_empty(dir: &Path) -> Result<(), Failure> {
    for entry in std::fs::read_dir(dir).doing(format!("list {}", dir.display()))? {
        let name = entry.doing(format!("list {}", dir.display()))?.file_name();
        if name != LOCK && !name.as_encoded_bytes().starts_with(b".dev.json") {
            let name = name.to_string_lossy();
            return Err(Failure::new(format!("{} is not empty ({name}) and contains no cluster", dir.display()))
                .hint("choose an empty or new directory with --dir"));
        }
    }
    Ok(())
}

/// Checks that the options match the existing cluster.
fn check_options(dir: &Path, record: &Record, nodes: Option<u32>, port: Option<u16>) -> Result<(), Failure> {
    let has = record.nodes.len();
    if nodes.is_some_and(|nodes| nodes as usize != has) {
        let plural = if has == 1 { "" } else { "s" };
        return Err(Failure::usage(format!("the cluster in {} has {has} node{plural}", dir.display()))
            .hint("omit --nodes, or choose another directory with --dir"));
    }
    let first = record.nodes.first().and_then(|node| node.addr.rsplit_once(':')?.1.parse::<u16>().ok());
    match (port, first) {
        (Some(port @ 1..), Some(first)) if port != first => {
            Err(Failure::usage(format!("the cluster in {} has its first port at {first}", dir.display()))
                .hint("omit --port, or choose another directory with --dir"))
        }
        _ => Ok(()),
    }
}

/// Assigns directories and ports to new nodes.
fn fresh(dir: &Path, nodes: u32, port: u16) -> Result<Vec<NodeRecord>, Failure> {
    let ports: Vec<u16> = match port {
        0 => free_ports(nodes as usize * usize::from(PORTS_PER_NODE)).doing("find free ports")?,
        first => {
            let count = nodes as u16 * PORTS_PER_NODE;
            let last = first.checked_add(count - 1);
            let last = last.ok_or_else(|| Failure::usage(format!("cannot fit {count} ports starting at {first}")))?;
            (first..=last).collect()
        }
    };

    let node = |(ports, number): (&[u16], u32)| {
        let node_dir = dir.join(format!("n{number}"));
        NodeRecord {
            number,
            addr: format!("127.0.0.1:{}", ports[0]),
            http: format!("127.0.0.1:{}", ports[1]),
            config: node_dir.join("node.toml"),
            folder: node_dir,
            pid: None,
        }
    };
    Ok(ports.chunks(usize::from(PORTS_PER_NODE)).zip(1..).map(node).collect())
}

/// Finds free ports. All sockets stay open until the end, so the ports are distinct.
fn free_ports(count: usize) -> std::io::Result<Vec<u16>> {
    let sockets: Vec<TcpListener> =
        (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<std::io::Result<_>>()?;
    sockets.iter().map(|socket| Ok(socket.local_addr()?.port())).collect()
}

/// Fails if any of the addresses cannot be bound.
pub(crate) fn check_free<'a>(addrs: impl Iterator<Item = &'a String>) -> Result<(), Failure> {
    for addr in addrs.filter(|addr| !addr.is_empty()) {
        if let Err(error) = TcpListener::bind(addr.as_str()) {
            return Err(match error.kind() {
                std::io::ErrorKind::AddrInUse => Failure::new(format!("{addr} is in use by another process")),
                _ => Failure::new(format!("listen on {addr}: {error}")),
            });
        }
    }
    Ok(())
}

/// Each node's share of the CPUs; 0, meaning all, for a single node.
fn threads_each(nodes: usize) -> usize {
    if nodes == 1 { 0 } else { (system::cpus() / nodes).max(1) }
}

/// Loads a node's settings, and writes its configuration file if that is missing or out of date.
fn place(dir: &Path, node: &NodeRecord, record: &Record) -> Result<NodeDir, Failure> {
    // Ignore the path in the record: the cluster directory may have been moved.
    let node_dir = dir.join(format!("n{}", node.number));
    let config = node_dir.join("node.toml");
    let data = node_dir.join("data");

    let known = config.exists();
    let mut settings = match known {
        true => local_node::load(&config)?,
        false => Settings {
            listen: node.addr.clone(),
            http: node.http.clone(),
            threads: threads_each(record.nodes.len()),
            peers: record.nodes.iter().map(|other| other.addr.clone()).filter(|addr| *addr != node.addr).collect(),
            ..Settings::default()
        },
    };

    if settings.data != data || !known {
        settings.data = data;
        std::fs::create_dir_all(&node_dir).doing(format!("create directory {}", node_dir.display()))?;
        std::fs::write(&config, settings.documented_toml()).doing(format!("write {}", config.display()))?;
    }
    Ok(NodeDir { number: node.number, folder: node_dir, settings })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reopening_keeps_the_nodes_and_ports() {
        let dir = tempfile::tempdir().unwrap();
        let first = Layout::open(dir.path(), Some(3), Some(0)).unwrap();
        let addrs = first.addrs();
        assert_eq!(addrs.len(), 3);
        first.record().write(&first.dir).unwrap();
        let data: Vec<PathBuf> = first.nodes.iter().map(|node| node.settings.data.clone()).collect();
        drop(first);

        let again = Layout::open(dir.path(), None, None).unwrap();
        assert_eq!(again.addrs(), addrs);
        assert_eq!(again.nodes.iter().map(|node| node.settings.data.clone()).collect::<Vec<_>>(), data);
        assert_eq!(again.nodes[1].settings.peers, [addrs[0].clone(), addrs[2].clone()]);
    }

    #[test]
    fn a_moved_directory_still_opens() {
        let dir = tempfile::tempdir().unwrap();
        let old = dir.path().join("old");
        drop(Layout::open(&old, Some(1), Some(0)).unwrap());
        let new = dir.path().join("new");
        std::fs::rename(&old, &new).unwrap();
        let moved = Layout::open(&new, None, None).unwrap();
        assert_eq!(moved.nodes[0].settings.data, new.canonicalize().unwrap().join("n1/data"));
        assert_eq!(local_node::load(&moved.nodes[0].config()).unwrap(), moved.nodes[0].settings);
    }

    #[test]
    fn conflicting_options_and_directories_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::open(dir.path(), Some(2), Some(9000)).unwrap();
        assert_eq!(layout.addrs(), ["127.0.0.1:9000", "127.0.0.1:9002"]);
        assert_eq!(layout.nodes[1].settings.http, "127.0.0.1:9003");
        let refused = |nodes, port| Layout::open(dir.path(), nodes, port).err().unwrap();
        assert!(refused(None, None).what().unwrap().contains("another weft dev is running"));
        drop(layout);
        assert!(refused(Some(3), None).what().unwrap().contains("has 2 nodes"));
        assert!(refused(None, Some(7400)).what().unwrap().contains("first port at 9000"));
        assert!(Layout::open(dir.path(), Some(2), Some(9000)).is_ok());

        let other = tempfile::tempdir().unwrap();
        std::fs::write(other.path().join("letter.txt"), "dear").unwrap();
        let refused = Layout::open(other.path(), None, None).err().unwrap();
        assert!(refused.what().unwrap().contains("letter.txt"));
        assert!(Layout::open(&other.path().join("new"), Some(9), Some(65_530)).is_err());
    }
}
