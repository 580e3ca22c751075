//! Topics: `ROOT/TOPIC/topic.json`, and a directory for each partition.

use futures::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};
use uuid::Uuid;
use weft_client::fs::Fs;
use weft_client::{Expect, Ino, Refusal, Revision, SetAttr, VolumeId, mirrors};

use crate::Code;
use crate::dir::Dir;
use crate::error::{Error, Result, found};
use crate::log::{Birth, Reader, Timeline, Writer};
use crate::settings::{Given, Settings};

/// The most partitions of a topic.
pub const MAX_PARTITIONS: i32 = 4096;
const MAX_NAME_BYTES: usize = 249;
const CONFIG: &str = "topic.json";
const FORMAT: u32 = 1;
/// Of a topic that is or was compacted or has skipped offsets, whose batches Weft 0.2 would take for damaged.
const COMPACTED_FORMAT: u32 = 2;
const SEGMENT_BYTES: std::ops::RangeInclusive<u64> = 1 << 10..=1 << 30;
const DEFAULT_SEGMENT_BYTES: u64 = 64 << 20;
/// A topic is renamed to this and its id before it is removed. No topic can have such a name.
const DELETED: &str = ".@deleted-";
/// No timeline has this name, so the partitions of such a topic skip offsets.
pub(crate) const LOST_TIMELINE: &str = "lost";
/// Calls in flight for the partitions of a topic, or for the topics of a directory.
pub(crate) const CONCURRENCY: usize = 32;
pub(crate) const READ: u8 = 0o5;
pub(crate) const WRITE: u8 = 0o3;

/// The partitions and the retention of a topic. [`Settings`] has the rest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Config {
    /// It can only grow.
    pub partitions: i32,
    /// A segment is deleted this long after its last append. `None`: never.
    pub retention_ms: Option<u64>,
    /// A segment is deleted if its partition has at least this many bytes without it.
    pub retention_bytes: Option<u64>,
    /// A segment is full at this size.
    pub segment_bytes: u64,
}

#[derive(Serialize, Deserialize)]
struct Stored {
    format: u32,
    id: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    birth: Option<Birth>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    timeline: Option<String>,
    #[serde(flatten)]
    config: Config,
    #[serde(default, skip_serializing_if = "Given::is_empty")]
    settings: Given,
}

impl Stored {
    fn new(
        id: u32,
        birth: Option<Birth>,
        timeline: Option<String>,
        settings: &Settings,
        was_compacted: bool,
    ) -> Stored {
        let format = if was_compacted || settings.is_compacted() { COMPACTED_FORMAT } else { FORMAT };
        Stored { format, id, birth, timeline, config: settings.config().clone(), settings: settings.beyond_config() }
    }

    fn parse(json: &[u8]) -> serde_json::Result<Stored> {
        serde_json::from_slice(json.strip_prefix(b"\xef\xbb\xbf").unwrap_or(json))
    }

    /// Replaces `topic.json`, and keeps its mode. `false` if it no longer has this revision.
    async fn replace(&self, dir: &Dir, revision: Revision) -> Result<bool> {
        let mode = dir.lookup(CONFIG).await?.mode;
        let written = match dir.write_vital(CONFIG, Expect::Entry(revision), self).await {
            Err(error) if error.refusal() == Some(&Refusal::Changed) => return Ok(false),
            written => written?,
        };

        let as_before = SetAttr { mode: Some(mode), ..SetAttr::default() };
        if let Some(file) = found(dir.volume.setattr(&dir.cred, written.ino, as_before).await)? {
            found(dir.adopt(&file).await)?;
        }
        Ok(true)
    }
}

/// Gives a topic's new settings from its present ones.
pub type Alteration<'a> = dyn Fn(&Settings) -> Result<Settings> + Sync + 'a;

/// A topic, as it was when it was opened.
#[derive(Clone)]
pub struct Topic {
    /// Its directory's name.
    pub name: String,
    /// Its partitions, and the retention that applies.
    pub config: Config,
    pub(crate) settings: Settings,
    /// Whether offsets may lack their records.
    pub(crate) was_compacted: bool,
    /// That of `topic.json`.
    revision: Revision,
    /// Tells it from earlier topics of the same name.
    pub(crate) id: u32,
    pub(crate) birth: Option<Birth>,
    /// The name of the timeline on which it was created. Weft 0.2.1 and earlier recorded none.
    pub(crate) timeline: Option<String>,
    pub(crate) dir: Dir,
    /// In a mirror or a snapshot: a number that changes with the content.
    pub(crate) read_only: Option<u64>,
}

/// The directory that holds the topics, as one user sees it.
#[derive(Clone)]
pub struct Topics {
    pub(crate) fs: Fs,
    /// Without a trailing slash.
    root: String,
}

impl Config {
    /// Chooses segments that are small against `retention_bytes`.
    pub fn new(partitions: i32, retention_ms: Option<u64>, retention_bytes: Option<u64>) -> Config {
        let segment_bytes = retention_bytes.map_or(u64::MAX, |bytes| bytes / 4);
        let segment_bytes = segment_bytes.clamp(*SEGMENT_BYTES.start(), DEFAULT_SEGMENT_BYTES);
        Config { partitions, retention_ms, retention_bytes, segment_bytes }
    }

    pub(crate) fn check(&self) -> Result<()> {
        if !(1..=MAX_PARTITIONS).contains(&self.partitions) {
            return Err(Error::new(Code::InvalidPartitions, format!("a topic has 1 to {MAX_PARTITIONS} partitions")));
        }
        if !SEGMENT_BYTES.contains(&self.segment_bytes) {
            return Err(Error::new(Code::InvalidConfig, "a segment has 1 KiB to 1 GiB"));
        }
        Ok(())
    }
}

impl Topic {
    /// A partition's directory.
    #[doc(hidden)]
    pub async fn partition(&self, index: i32) -> Result<Dir> {
        self.check_partition(index)?;
        self.dir.child(&index.to_string()).await
    }

    /// All its settings.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Whether it is `earlier`, possibly rolled back, and not another topic of its name.
    pub fn is_same_as(&self, earlier: &Topic) -> bool {
        self.id == earlier.id
    }

    /// Whether its offsets mean what they meant in `earlier`.
    pub fn continues(&self, earlier: &Topic) -> bool {
        self.is_same_as(earlier)
            && (self.dir.volume.id(), self.dir.ino()) == (earlier.dir.volume.id(), earlier.dir.ino())
    }

    /// Opens a partition for reading. `None` for one that was added in `topic.json` and has not been used yet.
    pub async fn reader(&self, index: i32) -> Result<Option<Reader>> {
        let Some(dir) = found(self.partition(index).await)? else { return Ok(None) };
        Reader::open(dir).await.map(Some)
    }

    /// A partition's directory, which is made if it is missing or empty.
    pub(crate) async fn make_partition(&self, index: i32) -> Result<Dir> {
        let dir = match found(self.dir.child(&index.to_string()).await)? {
            Some(dir) if dir.attr.size > 0 => return Ok(dir),
            Some(dir) => dir,
            None => {
                self.dir.adopt(&self.dir.make_child(&index.to_string(), 0o777).await?.attr).await?;
                self.dir.child(&index.to_string()).await?
            }
        };
        Writer::create(&dir).await.map(|()| dir)
    }

    /// Its directory in another volume of its space. A clone keeps the inode numbers of its origin.
    pub(crate) async fn dir_in(&self, volume: VolumeId) -> Result<Dir> {
        let client = self.dir.volume.client();
        // The cached map may not show a deletion yet.
        let map = client.refresh_map().await?;
        if !map.volumes.iter().any(|other| other.id == volume && other.ready && !other.deleting) {
            return Err(Code::UnknownTopicOrPartition.into());
        }

        let dir = Dir { volume: client.volume_by_id(volume).await?.unfenced(), ..self.dir.clone() };
        match dir.read(CONFIG).await? {
            Some((_, json)) if Stored::parse(&json).is_ok_and(|stored| stored.id == self.id) => Ok(dir),
            _ => Err(Code::UnknownTopicOrPartition.into()),
        }
    }

    /// Raises the topic's format to one in which offsets may lack their records.
    pub(crate) async fn allow_empty_batches(&self) -> Result<()> {
        let invalid = |error| Error::new(Code::InvalidConfig, format!("{}/{CONFIG} is invalid: {error}", self.name));
        loop {
            let (revision, json) = self.dir.read(CONFIG).await?.ok_or(Code::UnknownTopicOrPartition)?;
            let mut stored = Stored::parse(&json).map_err(invalid)?;
            if stored.format != FORMAT {
                return Ok(());
            }

            stored.format = COMPACTED_FORMAT;
            if stored.replace(&self.dir, revision).await? {
                return Ok(());
            }
        }
    }

    /// Kafka's topic id. Its first half leads back to the name.
    pub(crate) fn uuid(&self) -> Uuid {
        Uuid::from_u64_pair(name_hash(&self.name), self.id.into())
    }

    pub(crate) fn check_partition(&self, index: i32) -> Result<()> {
        if (0..self.config.partitions).contains(&index) {
            return Ok(());
        }
        let why = format!("topic {} has the partitions 0 to {}", self.name, self.config.partitions - 1);
        Err(Error::new(Code::UnknownTopicOrPartition, why))
    }

    pub(crate) fn check_writable(&self) -> Result<()> {
        self.read_only.map_or(Ok(()), |_| Err(read_only(&self.name)))
    }

    /// Changes when the partitions must be opened again.
    pub(crate) fn identity(&self) -> (VolumeId, Ino, u32, bool) {
        (self.dir.volume.id(), self.dir.ino(), self.id, self.read_only.is_some())
    }
}

impl Topics {
    /// The topics in the directory `root`, which need not exist yet.
    pub fn new(fs: Fs, root: &str) -> Topics {
        let parts = root.split('/').filter(|part| !["", "."].contains(part));
        Topics { fs, root: parts.map(|part| format!("/{part}")).collect() }
    }

    /// The directory of a topic.
    pub fn path(&self, name: &str) -> String {
        format!("{}/{name}", self.root)
    }

    /// Opens a topic.
    ///
    /// # Errors
    /// [`Code::UnknownTopicOrPartition`] if there is none.
    pub async fn open(&self, name: &str) -> Result<Topic> {
        check_name(name)?;
        let path = self.path(name);
        let unknown = || Error::new(Code::UnknownTopicOrPartition, format!("there is no topic {path}"));
        let dir = found(Dir::open(&self.fs, &path).await)?.ok_or_else(unknown)?;
        let (revision, json) = dir.read(CONFIG).await?.ok_or_else(unknown)?;

        let invalid = |why: String| Error::new(Code::InvalidConfig, format!("{path}/{CONFIG} is invalid: {why}"));
        let stored = Stored::parse(&json).map_err(|error| invalid(error.to_string()))?;
        if ![FORMAT, COMPACTED_FORMAT].contains(&stored.format) {
            return Err(invalid(format!("format {} needs a newer weft", stored.format)));
        }

        let settings =
            Settings::of_stored(&stored.config, stored.settings).map_err(|error| invalid(error.to_string()))?;
        Ok(Topic {
            name: name.into(),
            config: settings.config().clone(),
            was_compacted: stored.format == COMPACTED_FORMAT || settings.is_compacted(),
            settings,
            revision,
            id: stored.id,
            birth: stored.birth,
            timeline: stored.timeline,
            read_only: shown(&dir).await?,
            dir,
        })
    }

    /// [`Topics::open`] that notices a rollback at once below feature level 12 too.
    pub async fn open_latest(&self, name: &str) -> Result<Topic> {
        self.fs.client().refresh_map().await?;
        self.open(name).await
    }

    /// The topics that this user can open, by name.
    pub async fn list(&self) -> Result<Vec<Topic>> {
        let opened = stream::iter(self.names().await?).map(|name| async move { self.open(&name).await });
        let mut topics = Vec::new();
        for result in opened.buffered(CONCURRENCY).collect::<Vec<_>>().await {
            match result {
                Ok(topic) => topics.push(topic),
                Err(error)
                    if matches!(error.code(), Code::UnknownTopicOrPartition | Code::TopicAuthorizationFailed) => {}
                Err(error) if error.code() == Code::InvalidConfig => tracing::warn!(%error, "skipping a topic"),
                Err(error) => return Err(error),
            }
        }
        Ok(topics)
    }

    /// The entries that may be topics.
    pub(crate) async fn names(&self) -> Result<Vec<String>> {
        Ok(self.entries().await?.into_iter().filter(|name| check_name(name).is_ok()).collect())
    }

    /// Creates a topic, which appears whole. Its directory may exist, such as the root of an empty volume.
    pub async fn create(&self, name: &str, config: Config) -> Result<Topic> {
        check_name(name)?;
        self.create_with(name, &Settings::of_stored(&config, Given::new())?).await
    }

    /// Creates the topic that a client has assumed to exist.
    pub(crate) async fn create_on_first_use(&self, name: &str) -> Result<Topic> {
        self.create(name, Config::new(1, None, None)).await
    }

    /// [`Topics::create`] with all settings.
    pub async fn create_with(&self, name: &str, settings: &Settings) -> Result<Topic> {
        check_name(name)?;
        let path = self.path(name);
        self.fs.create_dir_all(&path).await.map_err(|error| in_mirror(error.into(), name))?;
        let dir = Dir::open(&self.fs, &path).await?;

        let exists = |why: &str| Error::new(Code::TopicAlreadyExists, format!("{path} {why}"));
        let entries = dir.list(false).await?;
        // Partitions alone are what an interrupted creation leaves.
        match entries.iter().find(|(entry, _)| entry.parse::<u16>().is_err()) {
            _ if entries.iter().any(|(entry, _)| entry == CONFIG) => return Err(exists("already exists")),
            Some(_) => return Err(exists("is a directory with other files")),
            None => {}
        }

        let dir = &dir;
        let make = |index: i32| async move { Writer::create(&dir.make_child(&index.to_string(), 0o777).await?).await };
        stream::iter(0..settings.config().partitions)
            .map(make)
            .buffer_unordered(CONCURRENCY)
            .try_collect::<()>()
            .await?;

        let slot = dir.volume.slot_history().await?;
        let timeline = Timeline::of(dir, &slot).await?;
        // It may have existed before a rollback or a failover, and have consumers that are past its start.
        let timeline = if timeline.may_replace_lost_topic() { LOST_TIMELINE.into() } else { timeline.name() };

        let stored = Stored::new(rand::random(), Birth::of_new(dir, &slot), Some(timeline), settings, false);
        match dir.write_json(CONFIG, Expect::Absent, &stored).await {
            Err(error) if matches!(error.refusal(), Some(Refusal::Exists { .. })) => Err(exists("already exists")),
            Err(error) => Err(error),
            Ok(_) => self.open(name).await,
        }
    }

    /// Changes a topic's settings, and adds partitions. It works at a full quota, unless it adds some.
    pub async fn alter(&self, name: &str, alteration: &Alteration<'_>) -> Result<Topic> {
        loop {
            let (topic, settings) = self.check_alteration(name, alteration).await?;
            let added = stream::iter(topic.config.partitions..settings.config().partitions);
            added
                .map(|index| topic.make_partition(index))
                .buffer_unordered(CONCURRENCY)
                .try_collect::<Vec<_>>()
                .await?;

            let stored = Stored::new(topic.id, topic.birth, topic.timeline.clone(), &settings, topic.was_compacted);
            if stored.replace(&topic.dir, topic.revision).await? {
                return self.open(name).await;
            }
        }
    }

    /// The topic, and the settings that it would get.
    pub(crate) async fn check_alteration(&self, name: &str, alteration: &Alteration<'_>) -> Result<(Topic, Settings)> {
        let topic = self.open(name).await?;
        topic.check_writable()?;
        self.check_manager(&topic).await?;

        let settings = alteration(&topic.settings)?;
        if settings.config().partitions < topic.config.partitions {
            let why =
                format!("topic {name} has {} partitions, and their number can only grow", topic.config.partitions);
            return Err(Error::new(Code::InvalidPartitions, why));
        }
        Ok((topic, settings))
    }

    /// A change of settings can delete records, so it needs the right to delete the topic, or to own it.
    pub(crate) async fn check_manager(&self, topic: &Topic) -> Result<()> {
        const STICKY: u16 = 0o1000;
        let owns = |dir: &Dir| weft_core::access::owns(self.fs.cred(), dir.attr.uid);
        self.check_access(&topic.name, WRITE).await?;
        if owns(&topic.dir) {
            return Ok(());
        }

        let root = Dir::open(&self.fs, &self.root).await?;
        if root.attr.mode & STICKY != 0 && !owns(&root) {
            return Err(Refusal::NotPermitted.into());
        }
        self.check_access("", WRITE).await
    }

    /// Deletes a topic with its records. Its groups' offsets no longer count.
    pub async fn delete(&self, name: &str) -> Result<()> {
        let topic = self.open(name).await?;
        topic.check_writable()?;
        self.check_access(name, WRITE).await?;
        if topic.dir.ino() == Ino::ROOT {
            let why = format!("topic {name} is a volume: use `weft volume delete {}`", topic.dir.volume.info().name);
            return Err(Error::new(Code::PolicyViolation, why));
        }

        let deleted = self.path(&format!("{DELETED}{}", topic.id));
        self.fs.rename(self.path(name), &deleted).await?;
        if let Err(error) = self.fs.remove_dir_all(&deleted).await {
            tracing::debug!(%error, "leaving a deleted topic to the gateways");
        }
        Ok(())
    }

    /// Removes what interrupted deletions left.
    pub(crate) async fn sweep(&self) -> Result<()> {
        for name in self.entries().await?.iter().filter(|name| name.starts_with(DELETED)) {
            self.fs.remove_dir_all(self.path(name)).await?;
        }
        Ok(())
    }

    /// Checks this user's rights on a topic's directory.
    pub(crate) async fn check_access(&self, name: &str, mask: u8) -> Result<()> {
        // It is hidden from the users of another tenant.
        let dir = found(Dir::open(&self.fs, &self.path(name)).await)?.ok_or(Code::UnknownTopicOrPartition)?;
        Ok(dir.volume.access(&dir.cred, dir.ino(), mask).await?)
    }

    async fn entries(&self) -> Result<Vec<String>> {
        let Some(root) = found(Dir::open(&self.fs, &self.root).await)? else { return Ok(Vec::new()) };
        Ok(root.list(false).await?.into_iter().map(|(name, _)| name).collect())
    }
}

pub(crate) fn check_name(name: &str) -> Result<()> {
    let legal = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    if legal && (1..=MAX_NAME_BYTES).contains(&name.len()) && name != "." && name != ".." {
        return Ok(());
    }
    let why = format!("a topic's name is 1 to {MAX_NAME_BYTES} letters, digits, dots, underscores and hyphens");
    Err(Error::new(Code::InvalidTopicException, why))
}

pub(crate) fn name_hash(name: &str) -> u64 {
    xxhash_rust::xxh3::xxh3_64(name.as_bytes())
}

/// See [`Topic::read_only`].
pub(crate) async fn shown(dir: &Dir) -> Result<Option<u64>> {
    if !dir.volume.is_live() {
        return Ok(Some(0));
    }
    let target = dir.volume.mirror_state(&dir.cred).await?.target;
    Ok(target.filter(|target| !matches!(target.state, mirrors::State::Promoted(_))).map(|target| target.base.id))
}

fn read_only(name: &str) -> Error {
    let why = format!(
        "topic {name} is in a mirror or a snapshot: write at the source, or for a mirror run `weft mirror promote`"
    );
    Error::new(Code::PolicyViolation, why)
}

fn in_mirror(error: Error, name: &str) -> Error {
    if matches!(error.refusal(), Some(Refusal::Mirrored | Refusal::ReadOnly)) { read_only(name) } else { error }
}
