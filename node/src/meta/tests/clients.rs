//! Clients over gRPC: exactly-once mutations across leader changes, sessions, orphans, locks and leases.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tonic::Status;
use weft_core::entry::{Command, Cred};
use weft_core::ids::{ClientId, Ino, PrincipalId, Seq, SiteId, SpaceId, VolumeId};
use weft_core::name::Name;
use weft_core::namespace::inode::{Attr, Extent, ExtentBody};
use weft_core::namespace::lease;
use weft_core::namespace::lease::InvalidationId;
use weft_core::namespace::lock::{Lock, LockKind, LockSet};
use weft_core::namespace::op::{Commit, Op, SetAttr};
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Query};
use weft_core::namespace::volume::AttachVolume;
use weft_core::refusal::Refusal;
use weft_core::span::Span;
use weft_proto::convert::{self, Envelope, Watching};
use weft_proto::link;
use weft_proto::pb::meta_client::MetaClient;
use weft_proto::{pb, status};

use super::cluster::{Cluster, GROUP, TIMEOUT, eventually, quick};
use crate::test_net::TestNet;

pub(super) const VOLUME: VolumeId = VolumeId(1);
pub(super) const SPACE: SpaceId = SpaceId(1);

/// A client that retries on each node in turn, with the same sequence number, until it gets a definite reply.
pub(super) struct TestClient {
    addrs: Vec<String>,
    dial: Arc<TestNet>,
    pub(super) client: ClientId,
    cred: Cred,
    seq: AtomicU64,
}

impl TestClient {
    pub(super) async fn open(cluster: &Cluster, counter: u64) -> TestClient {
        TestClient::open_after(cluster, counter, ClientId(0)).await
    }

    /// Opens a later session of the client that began as `first`.
    async fn open_after(cluster: &Cluster, counter: u64, first: ClientId) -> TestClient {
        let addrs = (0..cluster.nodes.len()).map(|at| cluster.addr(at)).collect();
        let client = ClientId::new(SiteId(1), counter);
        let client = TestClient { addrs, dial: Arc::new(TestNet), client, cred: Cred::root(), seq: AtomicU64::new(1) };
        let request = || pb::OpenSessionRequest {
            envelope: Some(client.envelope(0)),
            group: GROUP.0,
            process: None,
            first_client: first.0,
        };
        let opened = client.until_known(|mut at| async move { at.open_session(request()).await }).await;
        assert!(opened.expect("a session opens").keepalive_ms > 0);
        client
    }

    fn envelope(&self, seq: u64) -> pb::Envelope {
        Envelope {
            client: self.client,
            space: SPACE,
            seq: Seq(seq),
            acked_below: Seq(seq),
            deadline_ms: 2000,
            cred: self.cred.clone(),
            ..Envelope::default()
        }
        .to_wire()
    }

    async fn until_known<T, F>(&self, ask: impl Fn(MetaClient<tonic::transport::Channel>) -> F) -> Result<T, Refusal>
    where
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let work = async {
            loop {
                for addr in &self.addrs {
                    let channel = link::channel(self.dial.clone(), addr).expect("an address");
                    match ask(MetaClient::new(channel)).await.map_err(|status| status::from_status(&status)) {
                        Ok(reply) => return Ok(reply.into_inner()),
                        Err(
                            Refusal::Unknown { .. }
                            | Refusal::Busy { .. }
                            | Refusal::NotLeader { .. }
                            | Refusal::NotServed { .. },
                        ) => {}
                        Err(refusal) => return Err(refusal),
                    }
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, work).await.expect("an answer comes")
    }

    pub(super) async fn apply(&self, op: Op) -> Result<Outcome, Refusal> {
        self.apply_as(self.seq.fetch_add(1, Ordering::Relaxed), op).await
    }

    async fn apply_as(&self, seq: u64, op: Op) -> Result<Outcome, Refusal> {
        let wire = convert::apply_request(Envelope::default(), GROUP, VOLUME, &op);
        let wire = pb::ApplyRequest { envelope: Some(self.envelope(seq)), ..wire };
        let reply = self
            .until_known(|mut at| {
                let wire = wire.clone();
                async move { at.apply(wire).await }
            })
            .await?;
        convert::parse_apply_reply(reply)
    }

    pub(super) async fn query(&self, query: Query) -> Result<Answer, Refusal> {
        let wire = convert::query_request(Envelope::default(), GROUP, VOLUME, &query);
        let wire = pb::QueryRequest { envelope: Some(self.envelope(0)), ..wire };
        let reply = self
            .until_known(|mut at| {
                let wire = wire.clone();
                async move { at.query(wire).await }
            })
            .await?;
        convert::parse_query_reply(reply)
    }

    pub(super) async fn keep_alive(&self, not_open: &[pb::InodeRef]) -> Result<Vec<pb::InodeRef>, Refusal> {
        let wire = pb::KeepAliveRequest {
            envelope: Some(self.envelope(0)),
            group: GROUP.0,
            not_open: not_open.to_vec(),
            ..pb::KeepAliveRequest::default()
        };
        let reply = self
            .until_known(|mut at| {
                let wire = wire.clone();
                async move { at.keep_alive(wire).await }
            })
            .await?;
        Ok(reply.asked)
    }

    /// Sets this client's locks on a file. Returns whether it may manage them locally.
    async fn lock(&self, ino: Ino, held: &[Lock], alone: bool) -> Result<bool, Refusal> {
        let held = LockSet::parse(held.to_vec()).expect("in order");
        match self.apply(Op::Lock { ino, held, alone }).await? {
            Outcome::Locked { alone, .. } => Ok(alone),
            other => panic!("not a lock: {other:?}"),
        }
    }

    /// Waits briefly for a lock. Returns whether it is free.
    async fn waits(&self, ino: Ino, lock: Lock) -> Result<bool, Refusal> {
        match self.query(Query::Obstacle { ino, lock, wait: true }).await? {
            Answer::Obstacle(found) => Ok(found.is_none()),
            other => panic!("not about locks: {other:?}"),
        }
    }

    /// The files whose cached locks are recalled from this client.
    async fn lock_recalls(&self) -> Result<Vec<pb::InodeRef>, Refusal> {
        self.recalls(true).await
    }

    /// The recalled locks or, if `locks` is false, the recalled leases.
    pub(super) async fn recalls(&self, locks: bool) -> Result<Vec<pb::InodeRef>, Refusal> {
        Ok(self.listen(locks).await?.recalled)
    }

    /// The full reply to a long poll for leases or locks.
    pub(super) async fn listen(&self, locks: bool) -> Result<pb::RecallsReply, Refusal> {
        let envelope = || Some(self.envelope(0));
        let wire = || pb::RecallsRequest { envelope: envelope(), group: GROUP.0, locks, ..Default::default() };
        self.until_known(|mut at| async move { at.recalls(wire()).await }).await
    }

    /// The recalls for the holder of a write lease that has this version of the cluster map.
    pub(super) async fn renew(&self, dir: Ino, map_version: u64) -> Vec<pb::InodeRef> {
        let envelope = || Some(pb::Envelope { map_version, ..self.envelope(0) });
        let held = || vec![convert::inode_ref(VOLUME, dir)];
        let wire = || pb::RecallsRequest { envelope: envelope(), group: GROUP.0, held: held(), ..Default::default() };
        self.until_known(|mut at| async move { at.recalls(wire()).await }).await.expect("the session is open").recalled
    }

    /// Polls until the open invalidations differ from `open`, or the poll times out. Returns them and the recalled
    /// leases.
    pub(super) async fn watch(
        &self,
        dir: Ino,
        open: &[(InvalidationId, bool)],
    ) -> (Vec<InvalidationId>, Vec<pb::InodeRef>) {
        let watching = || Some(convert::watching(&Watching { volume: VOLUME, dirs: vec![dir], open: open.into() }));
        let envelope = || Some(self.envelope(0));
        let wire =
            || pb::RecallsRequest { envelope: envelope(), group: GROUP.0, watching: watching(), ..Default::default() };
        let reply =
            self.until_known(|mut at| async move { at.recalls(wire()).await }).await.expect("the session is open");
        let ids = reply.notices.into_iter().map(|notice| convert::parse_notice(notice).expect("a notice").0);
        (ids.collect(), reply.recalled)
    }

    pub(super) async fn mkdir(&self, name: &str) -> Ino {
        let made = self.apply(Op::Mkdir { parent: Ino::ROOT, name: name_of(name), mode: 0o755 }).await;
        let Ok(Outcome::Created { attr: dir, .. }) = made else { panic!("not a new directory: {made:?}") };
        dir.ino
    }

    /// Makes a directory and takes a write lease on it.
    pub(super) async fn lease(&self, name: &str) -> Ino {
        let dir = self.mkdir(name).await;
        let leased = self.apply(Op::Lease { dir, numbers: 8 }).await;
        assert!(matches!(leased, Ok(Outcome::Leased { .. })), "{leased:?}");
        dir
    }

    pub(super) async fn create(&self, name: &str) -> Result<Attr, Refusal> {
        match self.apply(create(name)).await? {
            Outcome::Created { attr, fresh: true } => Ok(attr),
            other => panic!("not a new file: {other:?}"),
        }
    }
}

fn create(name: &str) -> Op {
    Op::Create { parent: Ino::ROOT, name: name_of(name), mode: 0o644, exclusive: true }
}

pub(super) fn name_of(name: &str) -> Name {
    Name::parse(name.as_bytes().to_vec()).expect("a name")
}

async fn with_volume() -> Cluster {
    let cluster = Cluster::three(quick()).await;
    attach(&cluster).await;
    cluster
}

/// Creates the records of a volume.
pub(super) async fn attach(cluster: &Cluster) {
    let attach = AttachVolume { volume: VOLUME, space: SPACE, mode: 0o755, uid: 0, gid: 0 };
    let leader = cluster.group(cluster.leader().await);
    leader.propose(None, Command::AttachVolume(attach)).await.expect("the volume is attached");
}

async fn names(client: &TestClient) -> Vec<String> {
    let mut names = Vec::new();
    let mut after = None;
    loop {
        let query = Query::Readdir { dir: Ino::ROOT, after: after.clone(), limit: 100, with_attrs: true };
        let Answer::Entries { entries, end, .. } = client.query(query).await.expect("the root is listed") else {
            panic!("not a listing");
        };
        after = entries.last().map(|entry| entry.name.clone());
        names.extend(entries.iter().map(|entry| String::from_utf8_lossy(entry.name.as_bytes()).into_owned()));
        if end {
            return names;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn mutations_apply_exactly_once_across_leader_changes() {
    let mut cluster = with_volume().await;
    let mut clients = Vec::new();
    for counter in 1..=6 {
        clients.push(TestClient::open(&cluster, counter).await);
    }
    let clients = Arc::new(clients);
    let work: Vec<_> = (0..clients.len())
        .map(|at| {
            let clients = clients.clone();
            tokio::spawn(async move {
                for file in 0..40 {
                    // An exclusive create would fail if it were applied twice.
                    clients[at].create(&format!("{at}-{file:03}")).await.expect("the name is unique");
                }
            })
        })
        .collect();
    for _ in 0..2 {
        let leader = cluster.leader().await;
        cluster.stop(leader).await;
        cluster.take(1).await;
        cluster.start(leader).await;
    }
    for work in work {
        work.await.expect("no client fails");
    }
    let mut expected: Vec<String> =
        (0..clients.len()).flat_map(|at| (0..40).map(move |file| format!("{at}-{file:03}"))).collect();
    expected.sort();
    assert_eq!(names(&clients[0]).await, expected);
    cluster.settle().await;
}

#[tokio::test(start_paused = true)]
async fn a_retry_gets_the_original_reply_from_a_new_leader() {
    let mut cluster = with_volume().await;
    let client = TestClient::open(&cluster, 1).await;
    let first = client.apply_as(1, create("a")).await.expect("a new file");
    let leader = cluster.leader().await;
    cluster.stop(leader).await;
    let again = client.apply_as(1, create("a")).await.expect("the same answer");
    assert_eq!(first, again);
    assert!(matches!(client.apply_as(2, create("a")).await, Err(Refusal::Exists { .. })));
}

#[tokio::test(start_paused = true)]
async fn an_unlinked_file_is_reaped_after_its_last_close() {
    let cluster = with_volume().await;
    let holder = TestClient::open(&cluster, 1).await;
    let other = TestClient::open(&cluster, 2).await;
    let file = holder.create("held").await.expect("a new file");
    holder.apply(Op::Unlink { parent: Ino::ROOT, name: name_of("held") }).await.expect("the file is unlinked");
    let asked = pb::InodeRef { volume: VOLUME.0, ino: file.ino.0 };
    for round in 0..30 {
        let questions = other.keep_alive(&[asked]).await.expect("the session is open");
        let held = holder.keep_alive(&[]).await.expect("the session is open");
        assert!(round < 20 || held == [asked], "{questions:?} {held:?}");
        holder.query(Query::Getattr { ino: file.ino }).await.expect("it is still open there");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    eventually("the file to be reaped", || async {
        holder.keep_alive(&[asked]).await.expect("the session is open");
        let gone = holder.query(Query::Getattr { ino: file.ino }).await;
        matches!(gone, Err(Refusal::NoInode { .. })).then_some(())
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn an_ended_session_is_rejected() {
    let cluster = with_volume().await;
    let client = TestClient::open(&cluster, 1).await;
    client.create("a").await.expect("a new file");
    let end = || pb::EndSessionRequest { envelope: Some(client.envelope(0)), group: GROUP.0 };
    client.until_known(|mut at| async move { at.end_session(end()).await }).await.expect("it ends");
    assert!(matches!(client.create("b").await, Err(Refusal::SessionEnded { .. })));
    assert!(matches!(client.keep_alive(&[]).await, Err(Refusal::SessionEnded { .. })));
    let unknown_client = TestClient { client: ClientId::new(SiteId(1), 77), seq: AtomicU64::new(1), ..client };
    assert!(matches!(unknown_client.create("b").await, Err(Refusal::NoSession { .. })));
    assert!(matches!(unknown_client.keep_alive(&[]).await, Err(Refusal::NoSession { .. })));
}

#[tokio::test(start_paused = true)]
async fn a_pending_truncation_is_finished_before_the_next_mutation() {
    let cluster = with_volume().await;
    let client = TestClient::open(&cluster, 1).await;
    let file = client.create("long").await.expect("a new file");
    // Thousands of small extents with holes between them.
    for part in 0..12_u64 {
        let extents = (0..500)
            .map(|at| Extent {
                offset: (part * 500 + at) * 100,
                len: 1,
                body: ExtentBody::Inline(Bytes::from_static(b"x")),
            })
            .collect();
        let commit = Commit {
            ino: file.ino,
            extents,
            size_at_least: (part + 1) * 50_000,
            mtime: None,
            set: SetAttr::default(),
            clear_suid: false,
        };
        client.apply(Op::Commit(commit)).await.expect("written");
    }
    let cut = |size| Op::Truncate { ino: file.ino, size, set: SetAttr::default(), opened: true };
    for size in [150, 5_000_000, 50, 1_000_000] {
        match client.apply(cut(size)).await {
            Ok(Outcome::Attr(attr)) => assert_eq!(attr.size, size),
            other => panic!("{other:?}"),
        }
    }
    let map = client.query(Query::Map { ino: file.ino, offset: 0, limit: 10 }).await.expect("its map");
    let Answer::Map { extents, more_from: None, .. } = map else { panic!("{map:?}") };
    assert_eq!(extents.iter().map(|extent| extent.offset).collect::<Vec<_>>(), [0]);
    cluster.settle().await;
}

#[tokio::test(start_paused = true)]
async fn a_denied_snapshot_recalls_no_leases() {
    let cluster = with_volume().await;
    let holder = TestClient::open(&cluster, 1).await;
    let mkdir = Op::Mkdir { parent: Ino::ROOT, name: name_of("dir"), mode: 0o755 };
    let Ok(Outcome::Created { attr: dir, .. }) = holder.apply(mkdir).await else { panic!("no directory") };
    holder.apply(Op::Lease { dir: dir.ino, numbers: 1 }).await.expect("the directory is not leased");
    let cred = Cred { uid: 1000, gid: 1000, ..Cred::default() };
    let unknown_client = TestClient { cred, ..TestClient::open(&cluster, 2).await };
    let take = Op::TakeSnapshot { name: name_of("a"), id: 1, also: Vec::new() };
    assert_eq!(unknown_client.apply(take).await, Err(Refusal::NotPermitted));
    eventually("the lease to be found", || async {
        let group = cluster.group(cluster.leader().await);
        let held = group.read_local(|view| lease::leases_on(view, VOLUME, dir.ino)).expect("the records are readable");
        (!held.is_empty()).then_some(())
    })
    .await;
}

fn byte(at: u64) -> Lock {
    Lock { kind: LockKind::Range, owner: 1, span: Span { start: at, end: at + 1 }, write: true, pid: 0 }
}

#[tokio::test(start_paused = true)]
async fn locks_survive_a_leader_change_and_expire_with_an_unresponsive_client() {
    let mut cluster = with_volume().await;
    let holder = TestClient::open(&cluster, 1).await;
    let other = TestClient::open(&cluster, 2).await;
    let ino = holder.create("locked").await.expect("a new file").ino;
    assert_eq!(holder.lock(ino, &[byte(0)], true).await, Ok(true));
    let gives_way = async {
        while holder.lock_recalls().await.expect("the session is open").is_empty() {}
        holder.lock(ino, &[byte(0)], false).await
    };
    let wanted = [byte(0)];
    let (taken, given) = tokio::join!(other.lock(ino, &wanted, true), gives_way);
    assert!(matches!(taken, Err(Refusal::Locked { yields: false, .. })), "{taken:?}");
    assert_eq!(given, Ok(false));

    let leader = cluster.leader().await;
    cluster.stop(leader).await;
    holder.lock_recalls().await.expect("the session is open");
    assert!(other.lock(ino, &[byte(0)], true).await.is_err(), "the new leader knows the lock");
    // From here on the holder stops responding.
    while !other.waits(ino, byte(0)).await.expect("it will be free") {}
    assert_eq!(other.lock(ino, &[byte(0)], true).await, Ok(true));
    assert!(matches!(holder.lock(ino, &[byte(0)], true).await, Err(Refusal::SessionEnded { .. })));
}

#[tokio::test(start_paused = true)]
async fn a_deadlock_is_detected_across_the_ids_of_a_client() {
    let cluster = with_volume().await;
    let one = TestClient::open(&cluster, 1).await;
    let other = TestClient::open(&cluster, 2).await;
    let successor = TestClient::open_after(&cluster, 3, one.client).await;
    let ino = one.create("locked").await.expect("a new file").ino;
    for (client, at) in [(&one, 0), (&other, 1)] {
        client.lock(ino, &[byte(at)], false).await.expect("free");
    }

    let outcome = loop {
        let outcome = tokio::join!(successor.waits(ino, byte(1)), other.waits(ino, byte(0)));
        // Retry if the two waits did not overlap. Without detection, the silent holders expire.
        if outcome != (Ok(false), Ok(false)) {
            break outcome;
        }
    };
    assert_eq!(outcome, (Ok(false), Err(Refusal::Deadlock)));
}

#[tokio::test(start_paused = true)]
async fn one_of_two_deadlocked_waiters_gets_an_error() {
    let cluster = with_volume().await;
    let one = TestClient::open(&cluster, 1).await;
    let other = TestClient::open(&cluster, 2).await;
    let ino = one.create("locked").await.expect("a new file").ino;
    for (client, at) in [(&one, 0), (&other, 1)] {
        client.lock(ino, &[byte(at)], false).await.expect("free");
    }
    let outcome = loop {
        let (one, other) = tokio::join!(one.waits(ino, byte(1)), other.waits(ino, byte(0)));
        // Retry if the two waits did not overlap.
        if one != other {
            break [one, other];
        }
        assert_eq!(one, Ok(false), "neither lock is free");
    };
    assert!(outcome.contains(&Err(Refusal::Deadlock)) && outcome.contains(&Ok(false)), "{outcome:?}");
    // A waiter is woken as soon as its lock is free.
    let let_go = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        other.lock(ino, &[], false).await
    };
    let (free, let_go) = tokio::join!(one.waits(ino, byte(1)), let_go);
    assert_eq!((free, let_go), (Ok(true), Ok(false)));
}

#[tokio::test(start_paused = true)]
async fn a_lease_request_does_not_recall_another_clients_lease() {
    let cluster = with_volume().await;
    let holder = TestClient::open(&cluster, 1).await;
    let other = TestClient::open(&cluster, 2).await;
    let dir = holder.lease("dir").await;
    let refused = other.apply(Op::Lease { dir, numbers: 8 }).await;
    assert!(matches!(refused, Err(Refusal::Leased { .. })), "{refused:?}");
    assert_eq!(holder.recalls(false).await, Ok(Vec::new()), "the lease is not recalled");
}

#[tokio::test(start_paused = true)]
async fn another_user_cannot_renew_a_session() {
    let cluster = with_volume().await;
    let other = TestClient::open(&cluster, 1).await;
    let of_user = |user| TestClient {
        addrs: other.addrs.clone(),
        dial: other.dial.clone(),
        client: ClientId::new(SiteId(1), 2),
        cred: Cred { principal: PrincipalId(user), ..Cred::root() },
        seq: AtomicU64::new(1),
    };
    let holder = of_user(7);
    let unknown_client = of_user(8);
    let own = Command::OwnSession { client: holder.client, space: SPACE, owner: holder.cred.principal };
    cluster.group(cluster.leader().await).propose(None, own).await.expect("a session opens");
    let dir = holder.lease("dir").await;
    // From here on the holder stops responding.
    let pretend = async {
        for _ in 0..400 {
            assert!(matches!(unknown_client.recalls(false).await, Err(Refusal::NotTrusted { .. })));
            let lease = unknown_client.apply(Op::Lease { dir, numbers: 8 }).await;
            assert!(matches!(lease, Err(Refusal::NotTrusted { .. })), "{lease:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::select! {
        made = other.apply(Op::Mkdir { parent: dir, name: name_of("below"), mode: 0o755 }) => {
            assert!(matches!(made, Ok(Outcome::Created { .. })), "{made:?}");
        }
        () = pretend => panic!("the lease of an unresponsive client did not expire"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_mutation_waits_for_read_leases_to_be_released_or_to_expire() {
    let cluster = with_volume().await;
    let [reader, silent, writer] = [1, 2, 3].map(|id| TestClient::open(&cluster, id));
    let reader = reader.await;
    let silent = silent.await;
    let writer = writer.await;
    let mkdir = Op::Mkdir { parent: Ino::ROOT, name: name_of("dir"), mode: 0o755 };
    let Ok(Outcome::Created { attr: dir, .. }) = writer.apply(mkdir).await else { panic!("no directory") };
    let shared = Outcome::Shared { dirs: vec![dir.ino], lost: 0 };
    for client in [&reader, &silent, &writer] {
        assert_eq!(client.apply(Op::Share { dirs: vec![dir.ino] }).await, Ok(shared.clone()));
    }
    assert!(reader.query(Query::Getattr { ino: dir.ino }).await.is_ok());
    assert_eq!(reader.recalls(false).await, Ok(Vec::new()), "a query recalls no read leases");
    let gives_up = async {
        while reader.recalls(false).await.expect("the session is open").is_empty() {}
        reader.apply(Op::Held { items: Vec::new(), give_up: vec![dir.ino] }).await
    };
    // The other reader stops responding.
    let create = Op::Create { parent: dir.ino, name: name_of("file"), mode: 0o644, exclusive: true };
    let (made, given_up) = tokio::join!(writer.apply(create), gives_up);
    assert!(matches!(made, Ok(Outcome::Created { .. })), "{made:?}");
    assert_eq!(given_up, Ok(Outcome::Held { refused: Vec::new() }));
    let outcome = silent.apply(Op::Share { dirs: Vec::new() }).await;
    assert_eq!(outcome, Ok(Outcome::Shared { dirs: Vec::new(), lost: 1 }));
}
