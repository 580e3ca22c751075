//! One term of a gateway: a client with one session, and everything that depends on its locks.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::{Notify, OnceCell, Semaphore, mpsc, watch};
use tokio::time::{Instant, timeout};
use weft_client::fs::Fs;
use weft_client::{File, Identities, Ino, VolumeId};

use crate::dir::Dir;
use crate::error::{Error, Result};
use crate::group::{Coordinator, Stored};
use crate::membership::{GATEWAYS, Member, Members};
use crate::metrics::METRICS;
use crate::partition::{Partition, Supervisor};
use crate::place::Place;
use crate::topic::{CONCURRENCY, Topic, Topics};
use crate::{Code, Options, Tuning, status};

/// The interval at which members are checked, and the time for which a topic is cached.
pub(crate) const TICK: Duration = Duration::from_secs(1);
/// How long a list of brokers waits for a gateway that is joining.
const NEW_MEMBER_TIMEOUT: Duration = Duration::from_secs(3);
/// The shortest pause between two passes over all topics.
const MAINTENANCE_PAUSE: Duration = Duration::from_secs(2);
/// Each take-over may read a few MiB.
const MAX_TAKE_OVERS: usize = 16;
/// The memory for fetch responses that are being read or sent.
const FETCH_BUDGET_BYTES: usize = 64 << 20;
/// Measuring reads the end of every partition that a group consumes.
const LAG_TTL: Duration = Duration::from_secs(5);

type Identity = (VolumeId, Ino, u32, bool);
type Slot = (Identity, Arc<OnceCell<Arc<Partition>>>);

pub(crate) struct Broker {
    pub(crate) id: i32,
    pub(crate) topics: Topics,
    pub(crate) groups: Coordinator,
    pub(crate) identities: Identities,
    pub(crate) fetch_budget: Arc<Semaphore>,
    pub(crate) cluster_id: String,
    pub(crate) place: Option<Place>,
    /// Whether metrics name topics and groups.
    shows_names: bool,
    /// When the lags were last measured. Locked while that is done.
    lags_measured: tokio::sync::Mutex<Option<Instant>>,
    pub(crate) gateways: Dir,
    /// The locked file that announces this gateway.
    pub(crate) alive: File,
    members: watch::Sender<Arc<Members>>,
    /// Has the members checked before the next tick.
    check_members: Notify,
    known: Mutex<HashMap<String, (Arc<Topic>, Instant)>>,
    partitions: Mutex<HashMap<(String, i32), Slot>>,
    take_overs: Arc<Semaphore>,
    /// `None` once the term is over.
    supervisor: Mutex<Option<Supervisor>>,
}

impl Broker {
    /// Joins the other gateways. The receiver gets an error that ends the term, and closes with the last partition.
    pub(crate) async fn start(
        fs: Fs,
        options: &Options,
        tuning: Tuning,
        own: &Member,
        before: Option<Place>,
    ) -> Result<(Broker, mpsc::Receiver<Error>)> {
        fs.client().forbid_new_sessions();
        fs.client().act_as_gateway();

        let topics = Topics::new(fs.clone(), &options.streams);
        topics.create_directory(before).await?;
        let place = topics.place().await?;
        if let Some(place) = place
            && let Err(error) = topics.move_state_in(place).await
        {
            tracing::warn!(%error, "the groups stay in /.kafka, without the offsets of the mirror's former source");
        }

        let path = topics.state_path().await?;
        topics.create_state(&path).await?;
        let mut state = Dir::open(&fs, &path).await?;
        // After a rollback, the next request about members or offsets fails, and so ends the term.
        state.volume = state.volume.fenced();
        let gateways = state.make_child(GATEWAYS, 0o755).await?;
        let groups = Coordinator::new(Stored::directory(&state).await?).await?;
        let alive = own.join(&gateways).await?;

        // The owner of these could announce a gateway of its own, and collect the users' keys.
        let uid = alive.attr().await?.uid;
        if [&state, &gateways].iter().any(|dir| ![0, uid].contains(&dir.attr.uid)) {
            return Err(Error::new(
                Code::InvalidConfig,
                format!("{path} must belong to root or to the gateway's user"),
            ));
        }

        let (failures, failed) = mpsc::channel(1);
        let supervisor = Supervisor { failures, compaction_memory: tuning.compaction_memory };
        let broker = Broker {
            id: own.id(),
            topics,
            groups,
            identities: Identities::new(fs.clone(), options.connector.options.clone()).with_capacity(tuning.users),
            fetch_budget: Arc::new(Semaphore::new(FETCH_BUDGET_BYTES)),
            cluster_id: format!("weft-{}-{}-{}", fs.client().cluster_map().site, state.volume.id(), state.ino()),
            members: watch::Sender::new(Arc::new(Members::read(&gateways, Some(own.id())).await?)),
            check_members: Notify::new(),
            place,
            shows_names: tuning.names_in_metrics || !fs.client().is_authenticated(),
            lags_measured: None.into(),
            gateways,
            alive,
            known: Mutex::default(),
            partitions: Mutex::default(),
            take_overs: Arc::new(Semaphore::new(MAX_TAKE_OVERS)),
            supervisor: Mutex::new(Some(supervisor)),
        };
        Ok((broker, failed))
    }

    pub(crate) fn members(&self) -> Arc<Members> {
        self.members.borrow().clone()
    }

    /// The members, including any that has joined since the last tick. If the cluster is slow, the last known ones.
    pub(crate) async fn latest_members(&self) -> Arc<Members> {
        let catch_up = async {
            let Ok(files) = self.gateways.list(false).await else { return };
            let announced: Vec<i32> = files.iter().filter_map(|(name, _)| name.parse().ok()).collect();
            let is_complete = |members: &Arc<Members>| announced.iter().all(|id| members.contains(*id));
            if !is_complete(&self.members()) {
                self.check_members.notify_one();
                let _ = self.members.subscribe().wait_for(is_complete).await;
            }
        };

        let _ = timeout(NEW_MEMBER_TIMEOUT, catch_up).await;
        self.members()
    }

    pub(crate) fn coordinates(&self, group: &str) -> bool {
        self.members().coordinator(group).is_some_and(|(id, _)| *id == self.id)
    }

    pub(crate) fn leads(&self, topic: &str, index: i32) -> bool {
        self.members().leader(topic, index).is_some_and(|(id, _)| *id == self.id)
    }

    /// A topic, as it was up to a [`TICK`] ago.
    pub(crate) async fn topic(&self, name: &str) -> Result<Arc<Topic>> {
        if let Some((topic, _)) = self.known.lock().get(name).filter(|(_, read)| read.elapsed() < TICK) {
            return Ok(topic.clone());
        }
        self.read_topic(name).await
    }

    /// A topic as it is now.
    pub(crate) async fn read_topic(&self, name: &str) -> Result<Arc<Topic>> {
        let read = Instant::now();
        let topic = Arc::new(self.topics.open(name).await?);
        self.known.lock().insert(name.into(), (topic.clone(), read));
        Ok(topic)
    }

    pub(crate) fn forget(&self, name: &str) {
        self.known.lock().remove(name);
    }

    /// A partition that is assigned to this gateway. The first call takes it over.
    pub(crate) async fn partition(&self, topic: &Arc<Topic>, index: i32) -> Result<Arc<Partition>> {
        topic.check_partition(index)?;
        if self.gateways.volume.is_replaced() {
            self.check_members.notify_one();
            return Err(Code::NotLeaderOrFollower.into());
        }
        if !self.leads(&topic.name, index) {
            return Err(Code::NotLeaderOrFollower.into());
        }

        let cell = {
            let mut partitions = self.partitions.lock();
            let identity = topic.identity();
            let slot = partitions.entry((topic.name.clone(), index)).or_insert_with(|| (identity, Arc::default()));
            if slot.0 != identity || slot.1.get().is_some_and(|open| open.has_failed()) {
                *slot = (identity, Arc::default());
            }
            slot.1.clone()
        };

        let open = || async {
            let supervisor = self.supervisor.lock().clone().ok_or(Code::NotLeaderOrFollower)?;
            let topic = topic.clone();
            let permit = self.take_overs.clone().acquire_owned().await;
            // In a task, because a take-over that is cancelled would keep its lock.
            let opening =
                tokio::spawn(async move { (Partition::open(topic, index, supervisor).await, drop(permit)).0 });
            opening.await.map_err(|_| Code::NotLeaderOrFollower)?.map(Arc::new)
        };

        let partition = cell.get_or_try_init(open).await?.clone();
        partition.catch_up(topic).await?;
        Ok(partition)
    }

    /// Checks with the cluster that this gateway still has its locks in a topic, and so knows the ends of its logs.
    pub(crate) async fn confirm(&self, topic: &Topic) -> Result<()> {
        let volume = topic.dir.volume.fenced();
        let confirmed = volume.getattr(&topic.dir.cred, topic.dir.ino()).await;
        if volume.is_replaced() {
            self.forget(&topic.name);
        }
        Ok(confirmed.map(drop)?)
    }

    /// Follows the members, and gives up what is now assigned to others. Returns why the term is over.
    pub(crate) fn watch_members(&self) -> BoxFuture<'_, Error> {
        Box::pin(async move {
            loop {
                let _ = timeout(TICK, self.check_members.notified()).await;
                match Members::read(&self.gateways, Some(self.id)).await {
                    _ if self.topics.fs.client().session_ended() => {
                        return Error::new(Code::NotLeaderOrFollower, "its session ended");
                    }
                    Ok(members) if members.contains(self.id) => drop(self.members.send_replace(Arc::new(members))),
                    Ok(_) => return Error::new(Code::NotLeaderOrFollower, "its entry was removed"),
                    Err(error) => return error,
                }

                match self.topics.place().await {
                    Ok(place) if place == self.place => {}
                    Ok(_) => {
                        return Error::new(Code::NotLeaderOrFollower, "its topics were rolled back, promoted or moved");
                    }
                    Err(error) => return error,
                }
                if let Err(error) = self.groups.check_swaps().await {
                    return error;
                }

                self.known.lock().retain(|_, (_, read)| read.elapsed() < TICK);
                self.partitions.lock().retain(|(topic, index), (_, cell)| {
                    cell.get().inspect(|open| open.reader.drop_cache());
                    self.leads(topic, *index)
                });
                self.groups.tick(|group| self.coordinates(group)).await;
            }
        })
    }

    /// Enforces retention, compacts, and closes the files of deleted topics.
    pub(crate) fn maintain(&self) -> BoxFuture<'_, Error> {
        Box::pin(async move {
            loop {
                let started = Instant::now();
                if let Err(error) = self.maintain_once().await {
                    tracing::debug!(%error, "failed to maintain the topics");
                }
                tokio::time::sleep((started.elapsed() * 20).clamp(MAINTENANCE_PAUSE, 30 * MAINTENANCE_PAUSE)).await;
            }
        })
    }

    async fn maintain_once(&self) -> Result<()> {
        let open_before: Vec<_> = self.partitions.lock().keys().cloned().collect();
        let topics: HashMap<_, _> =
            self.topics.list().await?.into_iter().map(|topic| (topic.name.clone(), Arc::new(topic))).collect();

        for key in open_before {
            let mut partitions = self.partitions.lock();
            let identity = topics.get(&key.0).map(|topic| topic.identity());
            if partitions.get(&key).is_some_and(|(open, _)| Some(*open) != identity) {
                partitions.remove(&key);
            }
        }
        METRICS.retain_topics(|name| topics.contains_key(name));

        let needs_upkeep =
            |topic: &&Arc<Topic>| topic.settings.upkeep_interval_ms().is_some() && topic.read_only.is_none();
        for topic in topics.values().filter(needs_upkeep) {
            let maintain =
                |index| async move { self.partition(topic, index).await.map(|open| open.maintain(topic.clone())) };
            // Most errors say that another gateway leads the partition. The others reach its clients too.
            stream::iter(0..topic.config.partitions).map(maintain).buffer_unordered(CONCURRENCY).count().await;
        }
        self.topics.sweep().await
    }

    /// A name as metrics show it. They need no login, so where there are users they are totals by default.
    pub(crate) fn label<'a>(&self, name: &'a str) -> &'a str {
        if self.shows_names { name } else { "" }
    }

    /// Brings the lags of this gateway's groups up to date.
    pub(crate) async fn measure_lags(&self) -> Result<()> {
        let mut measured = self.lags_measured.lock().await;
        if measured.is_some_and(|time| time.elapsed() < LAG_TTL) {
            return Ok(());
        }

        let mut lags = BTreeMap::new();
        for group in status::groups_among(&self.topics, &self.topics.fs, &|name| self.coordinates(name)).await? {
            for position in &group.offsets {
                *lags.entry((self.label(&group.group).into(), self.label(&position.topic).into())).or_default() +=
                    position.lag;
            }
        }
        METRICS.set_lags(lags);
        *measured = Some(Instant::now());
        Ok(())
    }

    /// Stops leading. The partitions finish their appends and release their locks in the background.
    pub(crate) fn resign(&self) {
        self.supervisor.lock().take();
        self.partitions.lock().clear();
    }
}
