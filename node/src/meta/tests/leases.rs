//! Leases on a group's leader: recalls, revocation, claims and invalidations.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use weft_core::codec;
use weft_core::entry::{Command, Cred, Entry};
use weft_core::ids::{ClientId, Ino, SpaceId, VolumeId};
use weft_core::level::FeatureLevel;
use weft_core::limits::MAX_TRUNCATE_EXTENTS;
use weft_core::machine;
use weft_core::namespace::inode::{Extent, ExtentBody};
use weft_core::namespace::lease::{self, Requester};
use weft_core::namespace::op::{Commit, Op, SetAttr};
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Query};
use weft_core::namespace::step::Step;
use weft_core::namespace::volume::AttachVolume;
use weft_core::refusal::Refusal;
use weft_core::time::Timestamp;
use weft_proto::convert::Envelope;
use weft_proto::pb;

use super::clients::{SPACE, TestClient, VOLUME, attach, name_of};
use super::cluster::{Cluster, TIMEOUT, eventually, quick};
use crate::meta::Group;
use crate::meta::waiter::Waiter;

/// A single-node cluster with one volume.
async fn alone() -> (Cluster, Arc<Group>) {
    let cluster = Cluster::new(1, quick()).await;
    cluster.begin().await;
    attach(&cluster).await;
    let group = cluster.group(0);
    (cluster, group)
}

fn share(dirs: &[Ino]) -> Op {
    Op::Share { dirs: dirs.into() }
}

fn shared(dirs: &[Ino], lost: u64) -> Result<Outcome, Refusal> {
    Ok(Outcome::Shared { dirs: dirs.into(), lost })
}

/// The directories with leases.
fn leased(group: &Group) -> Vec<Ino> {
    let all = group.read_local(lease::lease_list).expect("the records are readable");
    all.into_iter().map(|lease| lease.dir).collect()
}

#[tokio::test(start_paused = true)]
async fn expired_read_leases_are_revoked_before_new_ones_are_granted() {
    let (cluster, group) = alone().await;
    let reader = TestClient::open(&cluster, 1).await;
    let [old, new] = [reader.mkdir("old").await, reader.mkdir("new").await];
    assert_eq!(reader.apply(share(&[old])).await, shared(&[old], 0));
    // Recall at a time when the lease has expired, so that its revocation is pending.
    let key = (reader.client, SPACE);
    let late = Instant::now() + TIMEOUT;
    assert_eq!(group.leases().lock().recall(key, (VOLUME, old), late), Ok(()));
    assert_eq!(reader.apply(share(&[new])).await, shared(&[new], 1));
    group.revoke(key, (VOLUME, old), late).await.expect("there is nothing left to revoke");
    assert_eq!(leased(&group), [new]);

    assert_eq!(group.leases().lock().recall(key, (VOLUME, new), late), Ok(()));
    assert_eq!(reader.listen(false).await.expect("the session is open").lost_shared, 2);
    assert!(leased(&group).is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_directory_can_decline_leases() {
    let (cluster, _group) = alone().await;
    let client = TestClient::open(&cluster, 1).await;
    let [plain, marked] = [client.mkdir("plain").await, client.mkdir("marked").await];
    let name = weft_core::name::XattrName::parse(lease::NO_LEASES_XATTR).expect("valid");
    let mode = weft_core::namespace::op::XattrMode::Create;
    client.apply(Op::SetXattr { ino: marked, name, value: Bytes::new(), mode }).await.expect("set");
    assert_eq!(client.apply(share(&[plain, marked])).await, shared(&[plain], 0));
    assert!(matches!(client.apply(Op::Lease { dir: marked, numbers: 8 }).await, Err(Refusal::Unsupported { .. })));
}

#[tokio::test(start_paused = true)]
async fn revoking_a_write_lease_keeps_the_sessions_read_leases() {
    let (cluster, group) = alone().await;
    let holder = TestClient::open(&cluster, 1).await;
    let dir = holder.lease("dir").await;
    let read = holder.mkdir("read").await;
    let key = (holder.client, SPACE);
    let late = Instant::now() + TIMEOUT;
    assert_eq!(group.leases().lock().recall(key, (VOLUME, dir), late), Ok(()));
    let more = holder.apply(Op::Lease { dir, numbers: 8 }).await;
    assert_eq!(more, Err(Refusal::Leased { volume: VOLUME, dir }));
    assert_eq!(holder.apply(share(&[dir, read])).await, shared(&[read], 0));
    assert_eq!(leased(&group), [dir, read], "its write-back batch may still arrive");
    group.revoke(key, (VOLUME, dir), late).await.expect("the lease is revoked");
    assert_eq!(leased(&group), [read]);
    assert_eq!(holder.apply(share(&[dir, read])).await, shared(&[dir, read], 0));
}

#[tokio::test(start_paused = true)]
async fn a_finished_recall_does_not_apply_to_later_leases() {
    let (cluster, group) = alone().await;
    let holder = TestClient::open(&cluster, 1).await;
    let dirs = [holder.lease("a").await, holder.lease("b").await];
    let gives_up = async {
        while holder.recalls(false).await.expect("the session is open").len() < dirs.len() {}
        holder.apply(Op::Held { items: Vec::new(), give_up: dirs.into() }).await
    };
    let op = Op::TakeSnapshot { name: name_of("now"), id: 1, also: Vec::new() };
    let (taken, given_up) = tokio::join!(group.propose(None, Command::Op { volume: VOLUME, op }), gives_up);
    assert!(matches!(taken, Ok(Outcome::Snapshot(_))), "{taken:?}");
    assert_eq!(given_up, Ok(Outcome::Held { refused: Vec::new() }));
    for dir in dirs {
        let leased = holder.apply(Op::Lease { dir, numbers: 1 }).await;
        assert!(matches!(leased, Ok(Outcome::Leased { .. })), "{leased:?}");
    }
    assert_eq!(holder.recalls(false).await, Ok(Vec::new()), "the snapshot is taken");

    // Nor does a recall whose requester timed out.
    let deadline = Instant::now() + Duration::from_secs(1);
    let wanted = group.recall_dir(VOLUME, dirs[0], Requester::READER, deadline).await;
    assert!(matches!(wanted, Err(Refusal::Busy { .. })), "{wanted:?}");
    assert!(Instant::now() < deadline, "the reply must reach a client that still waits");

    // Waiters are told the holder, until it returns the lease.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let waiter = Waiter::new(Some(&Envelope::default().to_wire()), group.id().0, VOLUME.0);
    let busy = Refusal::Busy { retry_after_ms: 1 };
    let told = waiter.explain(cluster.groups(0), busy.clone()).to_string();
    assert!(told.contains(&format!("weft session end {}-{SPACE}", holder.client)), "{told}");

    let given_up = holder.apply(Op::Held { items: Vec::new(), give_up: dirs.into() }).await;
    assert_eq!(given_up, Ok(Outcome::Held { refused: Vec::new() }));
    assert_eq!(waiter.explain(cluster.groups(0), busy.clone()), busy);
    assert_eq!(holder.apply(share(&dirs)).await, shared(&dirs, 0));
    assert_eq!(holder.recalls(false).await, Ok(Vec::new()));
}

#[tokio::test(start_paused = true)]
async fn quiescing_a_volume_keeps_the_recalls_of_other_requests() {
    let (cluster, group) = alone().await;
    let holder = TestClient::open(&cluster, 1).await;
    let dir = holder.lease("dir").await;
    let writers = group.read_local(|view| lease::write_leases(view, Some(VOLUME))).expect("the records are readable");
    // The holder downgrades to a read lease, which conflicts with a mutation.
    assert_eq!(holder.apply(share(&[dir])).await, shared(&[dir], 0));
    let wanted = group.recall_dir(VOLUME, dir, Requester::GROUP, Instant::now()).await;
    assert!(matches!(wanted, Err(Refusal::Busy { .. })), "{wanted:?}");
    let still = group.recall_all(&writers, Requester::READER, Instant::now() + TIMEOUT).await;
    assert_eq!(still, Ok(()), "no write lease is left");
    assert_eq!(group.leases().lock().recalled((holder.client, SPACE)), [(VOLUME, dir)]);
}

#[tokio::test(start_paused = true)]
async fn no_read_lease_is_granted_while_a_mutation_waits() {
    let (cluster, _group) = alone().await;
    let [reader, other, writer] = [1, 2, 3].map(|id| TestClient::open(&cluster, id));
    let reader = reader.await;
    let other = other.await;
    let writer = writer.await;
    let dir = writer.mkdir("dir").await;
    assert_eq!(reader.apply(share(&[dir])).await, shared(&[dir], 0));
    let meanwhile = async {
        while reader.recalls(false).await.expect("the session is open").is_empty() {}
        let late = other.apply(share(&[dir])).await;
        (late, reader.apply(Op::Held { items: Vec::new(), give_up: vec![dir] }).await)
    };
    let create = Op::Create { parent: dir, name: name_of("file"), mode: 0o644, exclusive: true };
    let (made, (late, given_up)) = tokio::join!(writer.apply(create), meanwhile);
    assert_eq!((late, given_up), (shared(&[], 0), Ok(Outcome::Held { refused: Vec::new() })));
    assert!(matches!(made, Ok(Outcome::Created { .. })), "{made:?}");
    assert_eq!(other.apply(share(&[dir])).await, shared(&[dir], 0), "granted after the mutation");
}

#[tokio::test(start_paused = true)]
async fn a_watcher_keeps_its_lease_only_if_it_acknowledges_the_invalidation() {
    let (cluster, group) = alone().await;
    let reader = TestClient::open(&cluster, 1).await;
    let writer = TestClient::open(&cluster, 2).await;
    let dir = writer.mkdir("dir").await;
    let names = || match group
        .read_local(|view| machine::query(view, VOLUME, ClientId(0), &Cred::root(), &Query::Getattr { ino: dir }))
    {
        Ok(Ok(Answer::Attr(attr))) => attr.size,
        other => panic!("{other:?}"),
    };
    // Whether the lease survives the creation of a file.
    let is_kept = async |name: &str, heeds: bool| {
        assert_eq!(reader.apply(share(&[dir])).await, shared(&[dir], 0));
        assert_eq!(reader.watch(dir, &[]).await, (Vec::new(), Vec::new()));
        let before = names();
        let mut open = Vec::new();
        let watches = async {
            loop {
                let (notices, recalled) = reader.watch(dir, &open).await;
                if !recalled.is_empty() {
                    assert_eq!(names(), before);
                    reader
                        .apply(Op::Held { items: Vec::new(), give_up: vec![dir] })
                        .await
                        .expect("the lease is released");
                    return;
                }
                match (notices.is_empty(), open.is_empty()) {
                    (false, true) => assert_eq!(names(), before, "the invalidation is not acknowledged yet"),
                    (true, _) if names() > before => return,
                    _ => {}
                }
                open = notices.into_iter().map(|id| (id, heeds)).collect();
            }
        };
        let create = Op::Create { parent: dir, name: name_of(name), mode: 0o644, exclusive: true };
        let (made, ()) = tokio::join!(writer.apply(create), watches);
        assert!(matches!(made, Ok(Outcome::Created { fresh: true, .. })), "{made:?}");
        leased(&group) == [dir]
    };
    assert!(!is_kept("unheeded", false).await);
    // On a loaded machine the acknowledgement may come too late.
    let mut tries = 0;
    while !is_kept(&tries.to_string(), true).await {
        tries += 1;
        assert!(tries < 10);
    }
}

#[tokio::test(start_paused = true)]
async fn a_proposal_bound_to_a_term_fails_in_any_other() {
    let (_cluster, group) = alone().await;
    let term = eventually("leadership", || async { group.led_term() }).await;
    let entry = codec::encode_entry(&Entry { time: Timestamp::default(), caller: None, command: Command::Mark(1) });
    let refused = group.consensus().propose_in(term - 1, entry.clone()).await;
    assert!(matches!(refused, Err(Refusal::Unknown { .. })), "{refused:?}");
    assert_eq!(group.consensus().propose_in(term, entry).await, Ok(Ok(Outcome::Done)));
}

#[tokio::test(start_paused = true)]
async fn a_busy_reader_cannot_starve_a_volume_deletion() {
    let (cluster, group) = alone().await;
    let reader = TestClient::open(&cluster, 1).await;
    let mut dirs = Vec::new();
    for nth in 0..20 {
        dirs.push(reader.mkdir(&nth.to_string()).await);
    }
    assert_eq!(reader.apply(share(&dirs)).await, shared(&dirs, 0));
    let reads = async {
        loop {
            let wanted = reader.recalls(false).await.expect("the session is open");
            let give_up = wanted.iter().map(|at| Ino(at.ino)).collect();
            // Both fail once the volume is deleted.
            let _ = reader.apply(Op::Held { items: Vec::new(), give_up }).await;
            let _ = reader.apply(share(&dirs)).await;
        }
    };
    let gone = tokio::select! {
        gone = group.propose(None, Command::Step(Step::DropVolume { volume: VOLUME })) => gone,
        () = reads => panic!("the reader loop never ends"),
    };
    assert!(matches!(gone, Ok(Outcome::Stepped { .. })), "{gone:?}");
}

#[tokio::test(start_paused = true)]
async fn an_unreleased_lease_does_not_block_other_background_work() {
    let (cluster, group) = alone().await;
    let holder = TestClient::open(&cluster, 1).await;
    let other = TestClient::open(&cluster, 2).await;
    let dir = holder.mkdir("dir").await;
    let create = Op::Create { parent: dir, name: name_of("long"), mode: 0o644, exclusive: true };
    let Ok(Outcome::Created { attr: long, .. }) = holder.apply(create).await else { panic!("a new file") };
    // More extents than one entry can truncate.
    for part in 0..3 {
        let extents = (0..MAX_TRUNCATE_EXTENTS as u64).map(|at| Extent {
            offset: (part * MAX_TRUNCATE_EXTENTS as u64 + at) * 10,
            len: 1,
            body: ExtentBody::Inline(Bytes::from_static(b"x")),
        });
        let ino = long.ino;
        let extents = extents.collect();
        let set = SetAttr::default();
        let commit = Commit { ino, extents, size_at_least: 0, mtime: None, set, clear_suid: false };
        holder.apply(Op::Commit(commit)).await.expect("written");
    }
    assert_eq!(holder.apply(share(&[dir])).await, shared(&[dir], 0));
    let cut = Op::Truncate { ino: long.ino, size: 5, set: SetAttr::default(), opened: true };
    holder.apply(cut).await.expect("only the caller's own lease conflicts");
    let pending = || group.read_local(|view| machine::pending(view, 10)).expect("the records are readable");

    let nameless = other.create("nameless").await.expect("a new file").ino;
    other.apply(Op::Unlink { parent: Ino::ROOT, name: name_of("nameless") }).await.expect("the file is unlinked");
    let not_open = [pb::InodeRef { volume: VOLUME.0, ino: nameless.0 }];
    let keeps = async {
        loop {
            holder.recalls(false).await.expect("the session is open");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let goes = eventually("the orphan to be reaped", || async {
        for client in [&holder, &other] {
            client.keep_alive(&not_open).await.expect("the session is open");
        }
        pending().orphans.is_empty().then_some(())
    });
    tokio::select! {
        () = goes => {}
        () = keeps => panic!("the renewal loop never ends"),
    }
    assert_eq!(pending().cuts, [(VOLUME, long.ino)]);

    let given_up = holder.apply(Op::Held { items: Vec::new(), give_up: vec![dir] }).await;
    assert_eq!(given_up, Ok(Outcome::Held { refused: Vec::new() }));
    eventually("the truncation to finish", || async { pending().cuts.is_empty().then_some(()) }).await;
}

#[tokio::test(start_paused = true)]
async fn a_silent_writer_keeps_its_changes_through_a_fence_and_a_smaller_quota() {
    let (cluster, group) = alone().await;
    group.propose(None, Command::RaiseFeatureLevel(FeatureLevel::REFERENCES.0)).await.expect("raised");
    let holder = TestClient::open(&cluster, 1).await;
    let dir = holder.mkdir("dir").await;
    let Ok(Outcome::Leased { first, now, .. }) = holder.apply(Op::Lease { dir, numbers: 8 }).await else {
        panic!("no lease")
    };
    assert_eq!(holder.apply(share(&[Ino::ROOT])).await, shared(&[Ino::ROOT], 0));

    let other = VolumeId(2);
    let attach = AttachVolume { volume: other, space: SpaceId(2), mode: 0o755, uid: 0, gid: 0 };
    group.propose(None, Command::AttachVolume(attach)).await.expect("attached");
    group.propose(None, Command::SetQuota { volume: other, max_bytes: 0, max_inodes: 1 }).await.expect("limited");

    let envelope = Some(Envelope::default().to_wire());
    let request = pb::FenceRequest {
        envelope,
        former: VOLUME.0,
        promoted: other.0,
        map_version: 7,
        swap_settings: true,
        ..Default::default()
    };
    eventually("the fence", || async { crate::meta::fence::raise(group.clone(), request.clone()).await.ok() }).await;
    assert_eq!(leased(&group), [dir]);

    // A new leader recalls it too: for the older map, or else for the quota.
    for map_version in [6, 7] {
        group.leases().lock().lead(Some(Instant::now()));
        assert_eq!(holder.renew(dir, map_version).await.len(), 1);
    }

    let op = Op::Create { parent: dir, name: name_of("file"), mode: 0o644, exclusive: true };
    let items = vec![lease::WriteBackItem { root: dir, new_ino: Some(first), time: now, cred: Cred::root(), op }];
    assert_eq!(holder.apply(Op::Held { items, give_up: vec![dir] }).await, Ok(Outcome::Held { refused: Vec::new() }));
}
