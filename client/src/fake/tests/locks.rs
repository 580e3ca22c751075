//! Locks across clients: mutual exclusion, and visibility of the previous holder's writes.

use std::time::Duration;

use bytes::Bytes;
use weft_core::limits::{LEASE_MS, MAX_LOCKS};
use weft_core::namespace::op::Op;
use weft_core::refusal::errno;

use super::files::{name, new_file};
use super::model::run;
use crate::fake::{Fake, Faults};
use crate::{Client, Cred, Expect, File, Ino, Lock, LockKind, SetAttr, Source, Span, Switch, Volume};

const ALL: Span = Span { start: 0, end: u64::MAX };

fn range(owner: u64, start: u64, end: u64, write: bool) -> Lock {
    Lock { kind: LockKind::Range, owner, span: Span { start, end }, write, pid: 7 }
}

fn whole(owner: u64, write: bool) -> Lock {
    Lock { kind: LockKind::Whole, owner, span: ALL, write, pid: 7 }
}

async fn clients(fake: &Fake, count: usize) -> Vec<(Client, Volume)> {
    let mut clients = Vec::new();
    for _ in 0..count {
        let client = fake.client().await;
        let volume = client.volume("root").await.expect("exists");
        clients.push((client, volume));
    }
    clients
}

/// Creates a file and opens it in each client.
async fn shared_file(clients: &[(Client, Volume)]) -> Vec<File> {
    let ino = new_file(&clients[0].1, "shared").await.ino();
    let mut files = Vec::new();
    for (_, volume) in clients {
        files.push(volume.open(&Cred::root(), ino, true, true).await.expect("opened"));
    }
    files
}

#[test]
fn uncontended_locks_need_one_request() {
    run(async {
        let fake = Fake::new(70);
        let clients = clients(&fake, 1).await;
        let file = &shared_file(&clients).await[0];
        let before = fake.counts();
        for round in 0..1000 {
            file.lock(range(1, round, round + 10, true), false).await.expect("free");
            assert_eq!(file.lock(range(2, round, round + 1, false), false).await.expect_err("conflict").errno(), 11);
            let (found, own) =
                file.conflicting_lock(range(2, 0, 5000, false)).await.expect("queried").expect("a conflict");
            assert_eq!((found, own), (range(1, round, round + 10, true), true));
            file.unlock(LockKind::Range, 1, ALL).await.expect("free");
            // Run long enough that the lock lease must be renewed.
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let after = fake.counts();
        assert_eq!((after.applies - before.applies, after.queries - before.queries), (1, 0));
        clients[0].0.close().await.expect("closed");
    });
}

#[test]
fn idle_delegation_is_returned() {
    run(async {
        let fake = Fake::new(71);
        let clients = clients(&fake, 1).await;
        let mut files = shared_file(&clients).await;
        files[0].lock(whole(1, true), false).await.expect("free");
        files[0].unlock(LockKind::Whole, 1, ALL).await.expect("unlocked");
        let (client, volume) = &clients[0];
        let ino = files[0].ino();
        let session = client.shared.session(volume.info().space).await.expect("open");
        files.clear();
        assert!(fake.has_delegation(session.client, volume.id(), ino));
        tokio::time::sleep(Duration::from_secs(30)).await;
        assert!(!fake.has_delegation(session.client, volume.id(), ino));
        assert!(!client.shared.locks.knows(volume.id(), ino));
    });
}

#[test]
fn locks_exclude_other_clients_and_kinds_are_independent() {
    run(async {
        let fake = Fake::new(72);
        let clients = clients(&fake, 2).await;
        let files = shared_file(&clients).await;
        files[0].lock(range(1, 0, 10, true), false).await.expect("free");
        files[1].lock(range(1, 10, 20, true), false).await.expect("a disjoint range");
        files[1].lock(whole(5, false), false).await.expect("another kind");
        files[0].lock(whole(5, false), false).await.expect("shared locks are compatible");
        assert_eq!(files[1].lock(range(1, 5, 15, false), false).await.expect_err("conflict").errno(), 11);
        let (found, own) =
            files[1].conflicting_lock(range(1, 5, 15, false)).await.expect("queried").expect("a conflict");
        assert_eq!((found, own), (range(1, 0, 10, true), false));
        // As with flock, a failed upgrade releases the existing lock.
        assert_eq!(files[0].lock(whole(5, true), false).await.expect_err("conflict").errno(), 11);
        assert!(!files[0].holds_locks(LockKind::Whole, 5));
        files[1].lock(whole(5, true), false).await.expect("no other holder is left");
        files[0].unlock(LockKind::Range, 1, Span { start: 5, end: 7 }).await.expect("unlocked");
        files[1].lock(range(1, 5, 7, true), false).await.expect("free");
        assert_eq!(files[1].lock(range(1, 4, 7, true), false).await.expect_err("conflict").errno(), 11);
        for (client, _) in clients {
            client.close().await.expect("closed");
        }
    });
}

/// Increments a counter in the file under an exclusive lock.
async fn count_up(file: File, owner: u64, times: u64) {
    for _ in 0..times {
        file.lock(range(owner, 0, 8, true), true).await.expect("eventually granted");
        let old = file.read_at(0, 8).await.expect("read");
        let old = <[u8; 8]>::try_from(&old[..]).map_or(0, u64::from_be_bytes);
        file.write_at(0, Bytes::copy_from_slice(&(old + 1).to_be_bytes())).await.expect("written");
        // No flush or close is needed: unlocking publishes the write.
        file.unlock(LockKind::Range, owner, ALL).await.expect("unlocked");
    }
}

async fn count(fake: &Fake, faults: Faults) {
    let clients = clients(fake, 3).await;
    let files = shared_file(&clients).await;
    fake.faults(faults);
    let counting =
        files.iter().flat_map(|file| (1..=2).map(move |owner| tokio::spawn(count_up(file.clone(), owner, 25))));
    for counted in counting.collect::<Vec<_>>() {
        counted.await.expect("no panic");
    }
    fake.faults(Faults::default());
    files[0].lock(range(9, 0, 8, false), true).await.expect("free");
    assert_eq!(files[0].read_at(0, 8).await.expect("read")[..], 150u64.to_be_bytes());
    for (client, _) in clients {
        client.close().await.expect("closed");
    }
    fake.check();
}

#[test]
fn locks_prevent_lost_updates() {
    run(async { count(&Fake::new(73), Faults::default()).await });
}

#[test]
fn locks_prevent_lost_updates_under_faults() {
    run(async {
        for seed in 0..10 {
            count(&Fake::new(seed), Faults::everywhere()).await;
        }
    });
}

#[test]
fn lock_released_during_an_update_is_held_until_its_data_is_committed() {
    run(async {
        // Trigger the lock update either by another client's request or by releasing another lock.
        for comes in [true, false] {
            let fake = Fake::new(77);
            let clients = clients(&fake, 2).await;
            let files = shared_file(&clients).await;
            let mine = &files[0];
            let theirs = &files[1];
            mine.lock(range(1, 0, 8, true), false).await.expect("free");
            mine.lock(range(2, 10, 20, true), false).await.expect("free");
            if !comes {
                theirs.lock(range(1, 50, 60, true), false).await.expect("free");
            }
            let busy = Faults { busy_puts: 1000, ..Faults::default() };
            fake.faults(busy);
            mine.write_at(0, Bytes::from(vec![1; 100_000])).await.expect("buffered");
            let before = fake.counts().commits;
            let state = async {
                match comes {
                    true => theirs.lock(range(1, 50, 60, true), false).await.map(drop),
                    false => mine.unlock(LockKind::Range, 2, ALL).await,
                }
            };
            let let_go = async {
                // While the earlier write is being uploaded.
                tokio::time::sleep(Duration::from_millis(100)).await;
                mine.write_at(0, Bytes::from(vec![2; 100_000])).await.expect("buffered");
                mine.unlock(LockKind::Range, 1, ALL).await
            };
            let try_early = async {
                tokio::time::sleep(Duration::from_millis(200)).await;
                fake.faults(Faults::default());
                while fake.counts().commits == before {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
                fake.faults(busy);
                tokio::time::sleep(Duration::from_secs(1)).await;
                let early = theirs.lock(range(1, 0, 8, true), false).await;
                fake.faults(Faults::default());
                early
            };
            let (stated, let_go, early) = tokio::join!(state, let_go, try_early);
            stated.expect("no conflict");
            let_go.expect("unlocked");
            assert_eq!(early.expect_err("its data is not committed yet").errno(), errno::EAGAIN);
            theirs.lock(range(1, 0, 8, true), true).await.expect("eventually granted");
            assert_eq!(theirs.read_at(0, 3).await.expect("read")[..], [2; 3]);
            for (client, _) in clients {
                client.close().await.expect("closed");
            }
            fake.check();
        }
    });
}

#[test]
fn data_is_committed_when_a_piggybacked_chmod_is_denied() {
    run(async {
        let fake = Fake::new(78);
        let clients = clients(&fake, 2).await;
        let volume = &clients[0].1;
        let user = Cred { uid: 1000, gid: 1000, ..Cred::default() };
        let (mine, ..) = volume.create_file(&user, Ino::ROOT, name("file"), 0o666, true).await.expect("created");
        let theirs = clients[1].1.open(&Cred::root(), mine.ino(), true, true).await.expect("opened");
        mine.lock(range(1, 0, 8, true), false).await.expect("free");
        mine.write_at(0, Bytes::from_static(b"mine")).await.expect("buffered");
        let set = SetAttr { mode: Some(0o600), ..SetAttr::default() };
        mine.setattr(&user, set).await.expect("piggybacked on the commit");
        let given_away = SetAttr { uid: Some(1), ..SetAttr::default() };
        fake.as_root(volume.id(), Op::Setattr { ino: mine.ino(), set: given_away }).expect("owner changed");
        mine.unlock(LockKind::Range, 1, ALL).await.expect("unlocked");
        theirs.lock(range(1, 0, 8, true), true).await.expect("eventually granted");
        assert_eq!(theirs.read_at(0, 100).await.expect("read"), "mine");
        assert_eq!(fake.stat(volume.id(), mine.ino()).mode, 0o666);
        mine.write_at(4, Bytes::from_static(b"!")).await.expect_err("the denial is reported");
        mine.write_at(4, Bytes::from_static(b"!")).await.expect("once");
        fake.check();
    });
}

#[test]
fn rejected_write_never_overwrites_the_next_lock_holder() {
    run(async {
        let fake = Fake::new(74);
        let clients = clients(&fake, 2).await;
        let files = shared_file(&clients).await;
        let volume = &clients[0].1;
        volume.set_quota(5_000, 0).await.expect("limited");
        files[0].lock(range(1, 0, 8, true), true).await.expect("free");
        files[0].write_at(0, Bytes::from(vec![b'x'; 100_000])).await.expect("buffered");
        files[0].unlock(LockKind::Range, 1, ALL).await.expect("unlocked");
        files[1].lock(range(1, 0, 8, true), true).await.expect("eventually granted");
        files[1].write_at(0, Bytes::from_static(b"new")).await.expect("written");
        files[1].flush().await.expect("it fits");
        volume.set_quota(0, 0).await.expect("unlimited");
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert_eq!(files[0].flush().await.expect_err("the write was lost").errno(), 122);
        assert_eq!(files[0].read_at(0, 100).await.expect("read"), "new");
        for (client, _) in clients {
            client.close().await.expect("closed");
        }
        fake.check();
    });
}

#[test]
fn cancelled_waiter_does_not_hold_the_lock() {
    run(async {
        for seed in 0..30 {
            let fake = Fake::new(seed);
            let clients = clients(&fake, 2).await;
            let files = shared_file(&clients).await;
            files[0].lock(range(1, 0, 10, true), false).await.expect("free");
            files[1].lock(range(1, 20, 30, false), false).await.expect("free");
            let wait = files[1].lock(range(1, 0, 30, true), true);
            let given_up = tokio::time::timeout(Duration::from_millis(10 + seed), wait);
            let let_go = async {
                tokio::time::sleep(Duration::from_millis(10)).await;
                files[0].unlock(LockKind::Range, 1, ALL).await.expect("unlocked");
            };
            let (given_up, ()) = tokio::join!(given_up, let_go);
            let got = matches!(given_up, Ok(Ok(_)));
            tokio::time::sleep(Duration::from_secs(2)).await;
            let free = files[0].lock(range(1, 0, 10, true), false).await;
            assert_eq!(free.is_err(), got, "{seed}: the lock is held only if the waiter saw the grant");
            let before = files[0].lock(range(1, 20, 30, true), false).await;
            assert!(before.is_err(), "{seed}: the waiter keeps its earlier lock");
        }
    });
}

#[test]
fn the_locks_of_an_ended_session_are_free_and_its_files_fail() {
    run(async {
        let fake = Fake::new(74);
        let clients = clients(&fake, 2).await;
        let files = shared_file(&clients).await;
        files[0].lock(range(1, 0, 10, true), false).await.expect("free");
        files[0].write_at(0, Bytes::from_static(b"under the lock")).await.expect("buffered");
        let session = clients[0].0.shared.session(clients[0].1.info().space).await.expect("open");
        fake.end_session(session.client, session.space);
        files[1].lock(range(1, 0, 10, true), false).await.expect("free");
        tokio::time::sleep(Duration::from_millis(u64::from(LEASE_MS))).await;
        assert_eq!(files[0].lock(range(1, 50, 60, true), false).await.expect_err("ended").errno(), errno::EIO);
        assert_eq!(files[0].read_at(0, 5).await.expect_err("ended").errno(), errno::EIO);
        assert_eq!(files[0].flush().await.expect_err("the session is fenced").errno(), errno::EIO);
        assert_eq!(files[1].read_at(0, 5).await.expect("read").len(), 0);
        // A reopened file works normally.
        let again = clients[0].1.open(&Cred::root(), files[0].ino(), true, true).await.expect("opened");
        assert_eq!(again.lock(range(1, 0, 10, true), false).await.expect_err("conflict").errno(), errno::EAGAIN);
        again.lock(range(1, 50, 60, true), false).await.expect("free");
    });
}

#[test]
fn a_file_below_a_write_lease_is_locked_like_any_other() {
    run(async {
        let fake = Fake::new(75);
        let client = fake.client_with(|options| options.write_leases = true).await;
        let volume = client.volume("root").await.expect("exists");
        let dir = volume.mkdir(&Cred::root(), Ino::ROOT, name("dir"), 0o755).await.expect("created").ino;
        let (file, ..) = volume.create_file(&Cred::root(), dir, name("file"), 0o644, true).await.expect("created");
        assert_eq!(file.conflicting_lock(range(1, 0, 1, true)).await, Ok(None), "the file exists only in this client");
        file.write_at(0, Bytes::from_static(b"mine")).await.expect("written");
        file.lock(range(1, 0, 10, true), false).await.expect("free");
        assert_eq!(client.lease_stats().recalled, 0);
        let (_, theirs) = &clients(&fake, 1).await[0];
        let other = theirs.open(&Cred::root(), file.ino(), true, true).await.expect("opened");
        assert_eq!(other.lock(range(1, 5, 6, false), false).await.expect_err("conflict").errno(), errno::EAGAIN);
        file.write_at(4, Bytes::from_static(b", and more")).await.expect("written");
        file.unlock(LockKind::Range, 1, ALL).await.expect("unlocked");
        other.lock(range(1, 5, 6, false), false).await.expect("free");
        assert_eq!(&other.read_at(0, 100).await.expect("read")[..], b"mine, and more");
        client.close().await.expect("closed");
        fake.check();
    });
}

#[test]
fn lock_count_is_limited_to_max_locks() {
    run(async {
        let fake = Fake::new(76);
        let clients = clients(&fake, 2).await;
        let files = shared_file(&clients).await;
        let apart = |at: usize| range(1, 2 * at as u64, 2 * at as u64 + 1, true);
        for at in 0..MAX_LOCKS {
            files[0].lock(apart(at), false).await.expect("free");
        }
        assert_eq!(files[0].lock(apart(MAX_LOCKS), false).await.expect_err("too many").errno(), errno::ENOLCK);
        assert_eq!(files[1].lock(apart(MAX_LOCKS - 1), false).await.expect_err("conflict").errno(), errno::EAGAIN);
        files[1].lock(apart(MAX_LOCKS), false).await.expect("free");
    });
}

#[test]
fn a_flock_does_not_hold_up_the_lock_of_a_writer() {
    run(async {
        let fake = Fake::new(90);
        let clients = clients(&fake, 2).await;
        let files = shared_file(&clients).await;
        files[0].lock(whole(1, true), false).await.expect("free");
        files[0].lock(range(1, 0, u64::MAX, true), false).await.expect("free");

        files[1].lock(Lock::PRESENCE, false).await.expect("another range");
        for refused in [Lock::WRITER, Lock::PROBE, whole(2, false)] {
            assert_eq!(files[0].lock(refused, false).await.expect_err("conflict").errno(), errno::EAGAIN);
        }
        assert_eq!(files[1].conflicting_lock(whole(2, false)).await.expect("queried"), Some((whole(1, true), false)));
    });
}

#[test]
fn a_fenced_switch_fails_once_its_lock_is_lost() {
    run(async {
        let fake = Fake::new(91);
        let clients = clients(&fake, 1).await;
        let (client, volume) = &clients[0];
        let file = &shared_file(&clients).await[0];
        file.lock(Lock::PRESENCE, false).await.expect("free");
        let session = client.shared.session(volume.info().space).await.expect("open");
        fake.end_session(session.client, session.space);

        let source = Source::Symlink { target: "1".into() };
        let switch = Switch { parent: Ino::ROOT, name: name("a"), expect: Expect::Absent, source, note: String::new() };
        let fenced = volume.switch_all(&Cred::root(), file, vec![switch.clone()], None).await;
        assert_eq!(fenced.expect_err("ended").errno(), errno::EIO);
        volume.switch(&Cred::root(), switch).await.expect("a new session");
    });
}
