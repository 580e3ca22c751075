//! Node identity and the small files of the data directory: the format version, the identity (written once, when the
//! node joins a cluster), and markers of unfinished operations. Every file carries a checksum.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;
use weft_core::ids::{Incarnation, NodeId, ReplicaId, SiteId};
use weft_core::level::FeatureLevel;

pub use crate::deprecated::identity::*;
use crate::env::Disk;
use crate::trust::bootstrap::FOUNDING_FILE;
use crate::trust::key_store::TRUST_FILE;

/// The newest format of a data directory that this version reads. Each feature level has one.
pub const FORMAT: u32 = OLDEST_FORMAT + FeatureLevel::MAX.0;
/// The oldest format that this version reads: that of feature level 0.
pub const OLDEST_FORMAT: u32 = 5;

const FORMAT_FILE: &str = "format";
const IDENTITY_FILE: &str = "identity";
const BOOTSTRAP_FILE: &str = "bootstrap";
const JOINING_FILE: &str = "joining";
const MAP_FILE: &str = "map";
const LOG_FILE: &str = "log";
const LOCK_FILE: &str = "lock";

/// Maximum length of a cluster name, in bytes.
pub const MAX_SITE_NAME: usize = 64;

/// The identity of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The id of the node's cluster.
    pub site: SiteId,
    /// The name of the cluster.
    pub site_name: String,
    /// The node's id.
    pub node: NodeId,
    /// The incarnation of the data directory: new each time the directory is created.
    pub incarnation: Incarnation,
}

impl Identity {
    /// The node as a member of Raft groups and placement groups.
    pub fn replica(&self) -> ReplicaId {
        ReplicaId { node: self.node, incarnation: self.incarnation }
    }
}

/// The generation of the Raft log in the data directory. It advances each time the log is discarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogGeneration {
    /// Number of logs discarded before this one.
    pub lost: u32,
    /// Whether this log was created. Until then, any files in the log directory belong to the previous generation.
    pub begun: bool,
}

/// Parameters that the first node of a new cluster has yet to write to the system group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bootstrap {
    /// Number of metadata groups for volumes.
    pub groups: u32,
    /// Replication factor of the root volume.
    pub replication: u8,
}

/// An error in opening or using a data directory.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// Another process holds the lock.
    #[error("data directory {folder} is in use by another process: stop that process, or use another directory")]
    InUse {
        /// The directory's path.
        folder: String,
    },
    /// The directory was written by a newer version.
    #[error(
        "the data directory has format {found}, but this version supports formats up to {FORMAT}: \
             start the node with the version that wrote it or a later one; nothing was changed"
    )]
    Future {
        /// The directory's format.
        found: u32,
    },
    /// The directory was written by an older version whose format is no longer supported.
    #[error(
        "the data directory has format {found}, but this version needs format {OLDEST_FORMAT} or later: copy the files out with \
             the version that wrote it, and start with an empty directory; nothing was changed"
    )]
    Past {
        /// The directory's format.
        found: u64,
    },
    /// The cluster uses features that this version lacks.
    #[error(
        "the cluster is at feature level {level}, and this version supports levels up to {max}: install a newer weft",
        max = FeatureLevel::MAX
    )]
    UnsupportedLevel {
        /// The cluster's level.
        level: FeatureLevel,
    },
    /// The directory is not initialised.
    #[error(
        "the data directory does not belong to a cluster yet: create one (weft cluster init) or join one \
         (weft cluster join)"
    )]
    Fresh,
    /// The directory already belongs to a cluster.
    #[error("the data directory already belongs to node {node} of cluster {site}: use an empty directory")]
    Taken {
        /// The cluster's name.
        site: String,
        /// The node's id.
        node: NodeId,
    },
    /// The directory contains unrelated files.
    #[error(
        "the data directory is not empty (it contains {found}) and was not created by Weft: use an empty directory"
    )]
    Foreign {
        /// The name of one such file.
        found: String,
    },
    /// A file in the directory is torn or corrupt.
    #[error(
        "file {file} in the data directory is corrupt: {why}; restore it, or empty the directory and join \
         again as a new node"
    )]
    Damaged {
        /// The file's name.
        file: &'static str,
        /// The defect found.
        why: String,
    },
    /// An I/O error.
    #[error("{doing}: {source}")]
    Disk {
        /// The operation that failed.
        doing: String,
        /// The underlying error.
        source: io::Error,
    },
}

/// An exclusive lock on a data directory, released on drop.
#[derive(Debug)]
pub struct DataDirLock(File);

impl DataDirLock {
    /// Creates the directory if it is missing, sets its mode to 0700 and locks it. Works only on the real file system.
    ///
    /// # Errors
    /// Another process holds the lock, or the directory cannot be created or written.
    #[allow(clippy::disallowed_methods, reason = "locks a real directory against other processes")]
    pub fn take(dir: &Path) -> Result<DataDirLock, DataDirError> {
        let disk = |source| DataDirError::Disk { doing: format!("lock data directory {}", dir.display()), source };
        std::fs::create_dir_all(dir).map_err(disk)?;
        // The directory holds private keys and the data of all users.
        std::fs::set_permissions(dir, std::fs::Permissions::from_mode(0o700)).map_err(|error| match error.kind() {
            io::ErrorKind::PermissionDenied => disk(io::Error::new(
                error.kind(),
                "the node's user must own it: run chown, or use a subdirectory of it",
            )),
            _ => disk(error),
        })?;
        let path = dir.join(LOCK_FILE);
        let file = OpenOptions::new().create(true).truncate(false).write(true).open(path).map_err(disk)?;
        match file.try_lock() {
            Ok(()) => Ok(DataDirLock(file)),
            Err(std::fs::TryLockError::WouldBlock) => Err(DataDirError::InUse { folder: dir.display().to_string() }),
            Err(std::fs::TryLockError::Error(error)) => Err(disk(error)),
        }
    }
}

impl Drop for DataDirLock {
    fn drop(&mut self) {
        // Closing the file also releases the lock, so a failure here is harmless.
        let _ = self.0.unlock();
    }
}

/// Reads and writes the identity, format and marker files of a data directory.
pub struct DataDir<'a>(pub &'a dyn Disk);

impl DataDir<'_> {
    /// The feature level that the directory's format corresponds to; `None` if it is not initialised.
    ///
    /// # Errors
    /// This version does not read the format, the file is corrupt, or the disk failed.
    pub async fn level(&self) -> Result<Option<FeatureLevel>, DataDirError> {
        let Some(format) = self.read(FORMAT_FILE).await? else { return Ok(None) };
        let found = format.number("format")?;
        match u32::try_from(found).unwrap_or(u32::MAX) {
            ..OLDEST_FORMAT => Err(DataDirError::Past { found }),
            found @ OLDEST_FORMAT..=FORMAT => Ok(Some(FeatureLevel(found - OLDEST_FORMAT))),
            found => Err(DataDirError::Future { found }),
        }
    }

    /// Writes the format of a feature level, durably.
    pub(crate) async fn set_level(&self, level: FeatureLevel) -> Result<(), DataDirError> {
        if level > FeatureLevel::MAX {
            return Err(DataDirError::UnsupportedLevel { level });
        }
        self.write(FORMAT_FILE, &[("format", (OLDEST_FORMAT + level.0).to_string())]).await
    }

    /// The stored identity; `None` if the directory is not initialised.
    ///
    /// # Errors
    /// The format is unsupported, a file is corrupt, or the disk failed.
    pub async fn identity(&self) -> Result<Option<Identity>, DataDirError> {
        if self.level().await?.is_none() {
            return Ok(None);
        }
        let Some(fields) = self.read(IDENTITY_FILE).await? else { return Ok(None) };
        let small = |key| {
            let value = fields.number(key)?;
            u32::try_from(value).map_err(|_| fields.damaged(format!("{key} is {value}")))
        };
        Ok(Some(Identity {
            site: SiteId(small("site")?),
            site_name: fields.text("site_name")?.to_string(),
            node: NodeId(small("node")?),
            incarnation: Incarnation(fields.number("incarnation")?),
        }))
    }

    /// Checks that the directory is not initialised and holds no unrelated files.
    ///
    /// # Errors
    /// The check failed, or the directory cannot be read.
    pub async fn must_be_fresh(&self) -> Result<(), DataDirError> {
        if let Some(identity) = self.identity().await? {
            return Err(DataDirError::Taken { site: identity.site_name, node: identity.node });
        }
        let ours =
            [FORMAT_FILE, BOOTSTRAP_FILE, JOINING_FILE, MAP_FILE, LOCK_FILE, TRUST_FILE, FOUNDING_FILE, "lost+found"];
        let names = self.0.list(Path::new("")).await.map_err(|source| disk_error("list the data directory", source))?;
        match names.into_iter().find(|name| !ours.iter().any(|known| name.starts_with(known))) {
            Some(found) => Err(DataDirError::Foreign { found }),
            None => Ok(()),
        }
    }

    /// Writes the identity, at the highest feature level. The last step of creating a cluster.
    ///
    /// # Errors
    /// The disk failed.
    pub async fn set_identity(&self, identity: &Identity) -> Result<(), DataDirError> {
        self.set_identity_at(identity, FeatureLevel::MAX).await
    }

    /// Writes the identity, at the feature level of its cluster. The last step of joining.
    ///
    /// # Errors
    /// This version does not support the level, or the disk failed.
    pub async fn set_identity_at(&self, identity: &Identity, level: FeatureLevel) -> Result<(), DataDirError> {
        self.set_level(level).await?;
        let fields = [
            ("site", identity.site.0.to_string()),
            ("site_name", identity.site_name.clone()),
            ("node", identity.node.0.to_string()),
            ("incarnation", identity.incarnation.0.to_string()),
        ];
        self.write(IDENTITY_FILE, &fields).await
    }

    /// The bootstrap marker, present on the first node of a new cluster until its first entry is known to be written.
    ///
    /// # Errors
    /// The marker is corrupt, or the disk failed.
    pub async fn bootstrap(&self) -> Result<Option<Bootstrap>, DataDirError> {
        let Some(fields) = self.read(BOOTSTRAP_FILE).await? else { return Ok(None) };
        let out_of_range = |_| fields.damaged("a number is out of range".to_string());
        Ok(Some(Bootstrap {
            groups: u32::try_from(fields.number("groups")?).map_err(out_of_range)?,
            replication: u8::try_from(fields.number("replication")?).map_err(out_of_range)?,
        }))
    }

    /// Writes or removes the bootstrap marker.
    ///
    /// # Errors
    /// The disk failed.
    pub async fn set_bootstrap(&self, mark: Option<Bootstrap>) -> Result<(), DataDirError> {
        let Some(mark) = mark else { return self.remove(BOOTSTRAP_FILE).await };
        let fields = [("groups", mark.groups.to_string()), ("replication", mark.replication.to_string())];
        self.write(BOOTSTRAP_FILE, &fields).await
    }

    /// The generation of the Raft log; `None` before the first log is created.
    ///
    /// # Errors
    /// The file is corrupt, or the disk failed.
    pub async fn log_life(&self) -> Result<Option<LogGeneration>, DataDirError> {
        let Some(fields) = self.read(LOG_FILE).await? else { return Ok(None) };
        let out_of_range = |_| fields.damaged("a number is out of range".to_string());
        let lost = u32::try_from(fields.number("lost")?).map_err(out_of_range)?;
        Ok(Some(LogGeneration { lost, begun: fields.number("begun")? != 0 }))
    }

    /// Records the generation of the Raft log.
    ///
    /// # Errors
    /// The disk failed.
    pub async fn set_log_life(&self, life: LogGeneration) -> Result<(), DataDirError> {
        let fields = [("lost", life.lost.to_string()), ("begun", u8::from(life.begun).to_string())];
        self.write(LOG_FILE, &fields).await
    }

    /// The incarnation to use in a join request: the stored one, or else `roll`, which is then stored. This makes a
    /// join that is retried after a crash idempotent, so it leaves no phantom node in the cluster map.
    ///
    /// # Errors
    /// The file is corrupt, or the disk failed.
    pub async fn joining(&self, roll: u64) -> Result<Incarnation, DataDirError> {
        if let Some(fields) = self.read(JOINING_FILE).await? {
            return Ok(Incarnation(fields.number("incarnation")?));
        }
        self.write(JOINING_FILE, &[("incarnation", roll.to_string())]).await?;
        Ok(Incarnation(roll))
    }

    /// The last cluster map that the node saw, encoded. It is only a hint for finding peers, so a corrupt file reads as
    /// `None`.
    pub async fn last_map(&self) -> Option<Vec<u8>> {
        let bytes = self.0.read_small(Path::new(MAP_FILE)).await.ok()?;
        let (map, sum) = bytes.split_last_chunk::<4>()?;
        (crc32fast::hash(map) == u32::from_be_bytes(*sum)).then(|| map.to_vec())
    }

    /// Stores the cluster map.
    ///
    /// # Errors
    /// The disk failed.
    pub async fn set_last_map(&self, map: &[u8]) -> Result<(), DataDirError> {
        let mut bytes = map.to_vec();
        bytes.extend_from_slice(&crc32fast::hash(map).to_be_bytes());
        self.0
            .write_small(Path::new(MAP_FILE), &bytes)
            .await
            .map_err(|source| disk_error("write map in the data directory", source))
    }

    /// Reads a file that [`DataDir::write_json`] wrote; the default value if there is none.
    pub(crate) async fn read_json<T: DeserializeOwned + Default>(&self, file: &'static str) -> Result<T, DataDirError> {
        let Some(fields) = self.read(file).await? else { return Ok(T::default()) };
        serde_json::from_str(fields.text("json")?).map_err(|error| fields.damaged(error.to_string()))
    }

    /// Atomically replaces a file with one line of JSON and a checksum.
    pub(crate) async fn write_json(&self, file: &'static str, value: &impl Serialize) -> Result<(), DataDirError> {
        let json = serde_json::to_string(value).map_err(|error| disk_error("encode JSON", error.into()))?;
        self.write(file, &[("json", json)]).await
    }

    async fn read(&self, file: &'static str) -> Result<Option<Fields>, DataDirError> {
        match self.0.read_small(Path::new(file)).await {
            Ok(bytes) => Fields::parse(file, &bytes).map(Some),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(disk_error(&format!("read {file} in the data directory"), source)),
        }
    }

    async fn write(&self, file: &'static str, fields: &[(&str, String)]) -> Result<(), DataDirError> {
        let bytes = Fields::print(fields);
        self.0
            .write_small(Path::new(file), bytes.as_bytes())
            .await
            .map_err(|source| disk_error(&format!("write {file} in the data directory"), source))
    }

    async fn remove(&self, file: &'static str) -> Result<(), DataDirError> {
        match self.0.remove(Path::new(file)).await {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(disk_error(&format!("remove {file} in the data directory"), error))
            }
            _ => Ok(()),
        }
    }
}

pub(crate) fn disk_error(doing: &str, source: io::Error) -> DataDirError {
    DataDirError::Disk { doing: doing.to_string(), source }
}

/// A human-readable file of `key value` lines, followed by a `crc32` line that covers them.
struct Fields {
    file: &'static str,
    pairs: Vec<(String, String)>,
}

impl Fields {
    fn print(fields: &[(&str, String)]) -> String {
        let mut text: String = fields.iter().map(|(key, value)| format!("{key} {value}\n")).collect();
        text.push_str(&format!("crc32 {:08x}\n", crc32fast::hash(text.as_bytes())));
        text
    }

    fn parse(file: &'static str, bytes: &[u8]) -> Result<Fields, DataDirError> {
        let damaged = |why: &str| DataDirError::Damaged { file, why: why.to_string() };
        let text = std::str::from_utf8(bytes).map_err(|_| damaged("it is not text"))?;
        let (body, sum) = text.rsplit_once("crc32 ").ok_or_else(|| damaged("its checksum is missing"))?;
        if sum.trim_end_matches('\n') != format!("{:08x}", crc32fast::hash(body.as_bytes())) {
            return Err(damaged("its checksum does not match"));
        }
        let pairs = body
            .lines()
            .map(|line| line.split_once(' ').map(|(key, value)| (key.to_string(), value.to_string())))
            .collect::<Option<Vec<_>>>()
            .ok_or_else(|| damaged("a line is not a key and a value"))?;
        Ok(Fields { file, pairs })
    }

    fn text(&self, key: &str) -> Result<&str, DataDirError> {
        match self.pairs.iter().find(|(known, _)| known == key) {
            Some((_, value)) => Ok(value),
            None => Err(self.damaged(format!("{key} is missing"))),
        }
    }

    fn number(&self, key: &str) -> Result<u64, DataDirError> {
        self.text(key)?.parse().map_err(|_| self.damaged(format!("{key} is not a number")))
    }

    fn damaged(&self, why: String) -> DataDirError {
        DataDirError::Damaged { file: self.file, why }
    }
}

#[cfg(test)]
mod tests;
