//! Lost replies, ended sessions and failing servers: no mutation is applied twice, and no data is lost silently.

use std::time::Duration;

use bytes::Bytes;
use weft_core::refusal::Refusal;

use super::files::{name, new_file};
use super::model::run;
use crate::fake::{Fake, Faults};
use crate::{Cred, Error, Found, Ino, RenameMode};

#[test]
fn mutations_apply_once_when_replies_are_lost() {
    run(async {
        for seed in 0..20 {
            let fake = Fake::new(seed);
            let client = fake.client().await;
            let volume = client.volume("root").await.expect("exists");
            fake.faults(Faults {
                lost_answers: 400,
                lost_requests: 200,
                elections: 100,
                busy: 100,
                ..Faults::default()
            });
            let cred = Cred::root();
            // Each of these would fail if it were applied twice.
            let tasks = (0..12).map(|n| {
                let volume = volume.clone();
                let cred = cred.clone();
                async move {
                    let a = name(&format!("a{n}"));
                    let b = name(&format!("b{n}"));
                    let dir = volume.mkdir(&cred, Ino::ROOT, a.clone(), 0o755).await?;
                    volume.rename(&cred, Ino::ROOT, a, Ino::ROOT, b.clone(), RenameMode::NoReplace).await?;
                    let (file, ..) = volume.create_file(&cred, dir.ino, name("x"), 0o644, true).await?;
                    volume.link(&cred, file.ino(), dir.ino, name("y")).await?;
                    volume.unlink(&cred, dir.ino, name("x")).await?;
                    assert_eq!(volume.unlink(&cred, dir.ino, name("y")).await?.nlink, 0);
                    if n % 2 == 0 {
                        volume.rmdir(&cred, Ino::ROOT, b).await?;
                    }
                    Ok::<(), Error>(())
                }
            });
            futures::future::try_join_all(tasks).await.expect("each applied once");
            let listing = volume.readdir(&cred, Ino::ROOT, None, 100, true).await.expect("listed");
            assert_eq!(listing.entries.len(), 6);
            fake.check();
        }
    });
}

#[test]
fn many_requests_wait_for_the_window() {
    run(async {
        let fake = Fake::new(40);
        let client = fake.client().await;
        let volume = client.volume("root").await.expect("exists");
        fake.faults(Faults { lost_answers: 300, ..Faults::default() });
        let tasks = (0..3000).map(|n| {
            let volume = volume.clone();
            async move { volume.mkdir(&Cred::root(), Ino::ROOT, name(&format!("{n}")), 0o755).await }
        });
        futures::future::try_join_all(tasks).await.expect("all created");
        assert_eq!(fake.stat(volume.id(), Ino::ROOT).size, 3000);
    });
}

#[test]
fn ended_session_fails_only_its_open_files() {
    run(async {
        let fake = Fake::new(41);
        let client = fake.client().await;
        let volume = client.volume("root").await.expect("exists");
        let file = new_file(&volume, "held").await;
        file.write_at(0, Bytes::from_static(b"held")).await.expect("written");
        let session = client.shared.session(volume.info().space).await.expect("open");
        fake.end_session(session.client, session.space);
        assert_eq!(file.flush().await.expect_err("the session has ended").errno(), 5);
        assert_eq!(file.write_at(0, Bytes::from_static(b"more")).await.expect_err("ended").errno(), 5);
        // Unrelated operations continue in a new session.
        volume.mkdir(&Cred::root(), Ino::ROOT, name("dir"), 0o755).await.expect("created");
        let again = volume.open(&Cred::root(), file.ino(), true, true).await.expect("opened");
        again.write_at(0, Bytes::from(vec![5; 100_000])).await.expect("written");
        again.close().await.expect("closed");
        assert_eq!(fake.stat(volume.id(), file.ino()).size, 100_000);
        fake.check();
    });
}

#[test]
fn a_client_that_forbids_new_sessions_changes_nothing_after_the_first() {
    run(async {
        let fake = Fake::new(41);
        let cred = Cred::root();
        let client = fake.client().await;
        client.forbid_new_sessions();
        let volume = client.volume("root").await.expect("exists");
        let ino = new_file(&volume, "held").await.ino();
        let session = client.shared.session(volume.info().space).await.expect("open");
        assert!(!client.session_ended());
        fake.end_session(session.client, session.space);
        let calls = [
            volume.unlink(&cred, Ino::ROOT, name("held")).await.map(drop),
            volume.mkdir(&cred, Ino::ROOT, name("dir"), 0o755).await.map(drop),
            volume.create_file(&cred, Ino::ROOT, name("new"), 0o644, true).await.map(drop),
            volume.open(&cred, ino, true, true).await.map(drop),
        ];
        assert!(calls.iter().all(|call| call.as_ref().is_err_and(crate::session::is_session_end)), "{calls:?}");
        assert!(client.session_ended());
        assert_eq!(fake.stat(volume.id(), Ino::ROOT).size, 1);
    });
}

#[test]
fn outcome_is_unknown_after_the_deadline() {
    run(async {
        let fake = Fake::new(42);
        let client = fake.client_with(|options| options.deadline = Duration::from_secs(7)).await;
        let volume = client.volume("root").await.expect("exists");
        let file = new_file(&volume, "kept").await;
        file.write_at(0, Bytes::from(vec![1; 100_000])).await.expect("written");
        let small = new_file(&volume, "small").await;
        small.write_at(0, Bytes::from_static(b"small")).await.expect("written");
        fake.faults(Faults { lost_answers: 1000, ..Faults::default() });
        let begun = tokio::time::Instant::now();
        let error = volume.mkdir(&Cred::root(), Ino::ROOT, name("dir"), 0o755).await.expect_err("unknown");
        assert!(matches!(error, Error::Unknown { .. }) && error.errno() == 5, "{error}");
        assert!(begun.elapsed() < Duration::from_secs(12));
        assert_eq!(file.flush().await.expect_err("not stored").errno(), 5);
        assert_eq!(small.flush().await.expect_err("not known to be committed").errno(), 5);
        assert_eq!(small.read_at(0, 9).await.expect("read")[..], *b"small");
        small.write_at(0, Bytes::from_static(b"S")).await.expect("written");
        // No data was discarded: it is stored once the faults stop.
        fake.faults(Faults::default());
        file.flush().await.expect("flushed");
        assert_eq!(fake.stat(volume.id(), file.ino()).size, 100_000);
        small.flush().await.expect("flushed");
        let again = volume.open(&Cred::root(), small.ino(), true, false).await.expect("opened");
        assert_eq!(again.read_at(0, 9).await.expect("read")[..], *b"Small");
        assert!(matches!(volume.lookup(&Cred::root(), Ino::ROOT, name("dir")).await, Ok(Found::Inode(_))));
        fake.check();
    });
}

#[test]
fn background_upload_failure_is_reported_once_per_handle() {
    run(async {
        let fake = Fake::new(43);
        let client = fake.client_with(|options| options.deadline = Duration::from_secs(2)).await;
        let volume = client.volume("root").await.expect("exists");
        let first = new_file(&volume, "failing").await;
        let second = volume.open(&Cred::root(), first.ino(), true, true).await.expect("opened");
        fake.faults(Faults { failed_puts: 1000, ..Faults::default() });
        first.write_at(0, Bytes::from(vec![1; 4 << 20])).await.expect("buffered");
        // Busy servers are retried for up to ten times the deadline.
        tokio::time::sleep(Duration::from_secs(25)).await;
        fake.faults(Faults::default());
        for file in [&first, &second] {
            file.write_at(0, Bytes::from_static(b"x")).await.expect_err("the upload failed");
            file.write_at(0, Bytes::from_static(b"x")).await.expect("reported only once");
        }
        first.close().await.expect("eventually stored");
        assert_eq!(fake.stat(volume.id(), first.ino()).size, 4 << 20);
    });
}

#[test]
fn full_cluster_fails_fast_with_no_space() {
    run(async {
        let fake = Fake::new(44);
        let client = fake.client().await;
        let volume = client.volume("root").await.expect("exists");
        let file = new_file(&volume, "full").await;
        fake.fill(&[1, 2, 3]);
        fake.publish_disk_states();
        file.write_at(0, Bytes::from(vec![1; 100_000])).await.expect("buffered");
        let begun = tokio::time::Instant::now();
        let error = file.flush().await.expect_err("no space");
        assert!(matches!(error.refusal(), Some(Refusal::NoSpace { .. })), "{error}");
        assert!(begun.elapsed() < Duration::from_secs(5));
        fake.fill(&[]);
        fake.publish_disk_states();
        file.flush().await.expect("there is space again");
    });
}

#[test]
fn busy_replies_extend_the_deadline_up_to_a_limit() {
    run(async {
        let fake = Fake::new(48);
        let client = fake.client_with(|options| options.deadline = Duration::from_secs(2)).await;
        let volume = client.volume("root").await.expect("exists");
        let file = new_file(&volume, "queued").await;
        fake.faults(Faults { busy_puts: 1000, ..Faults::default() });
        file.write_at(0, Bytes::from(vec![1; 100_000])).await.expect("buffered");
        let others = async {
            tokio::time::sleep(Duration::from_secs(10)).await;
            fake.faults(Faults::default());
        };
        let (flushed, ()) = tokio::join!(file.flush(), others);
        flushed.expect("stored once the servers are no longer busy");
        fake.faults(Faults { busy_puts: 1000, ..Faults::default() });
        file.write_at(0, Bytes::from(vec![2; 100_000])).await.expect("buffered");
        let begun = tokio::time::Instant::now();
        assert!(matches!(file.flush().await, Err(Error::Unknown { .. })));
        assert!((Duration::from_secs(18)..Duration::from_secs(30)).contains(&begun.elapsed()), "{:?}", begun.elapsed());
        fake.faults(Faults::default());
        file.close().await.expect("eventually stored");
    });
}

#[test]
fn writer_waits_until_a_full_node_leaves_its_placement_groups() {
    run(async {
        let fake = Fake::new(47);
        fake.add_volume("three", 3);
        let client = fake.client().await;
        let volume = client.volume("three").await.expect("exists");
        let file = new_file(&volume, "waits").await;
        fake.fill(&[2]);
        file.write_at(0, Bytes::from(vec![1; 100_000])).await.expect("buffered");
        let received = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            fake.publish_disk_states();
        };
        let (flushed, ()) = tokio::join!(file.flush(), received);
        flushed.expect("two replicas are enough");
        let tries = fake.counts().puts;
        assert!(tries < 10, "each of {tries} attempts may have left an orphan");
        // A second full disk leaves too few replicas, so the flush fails instead of waiting.
        fake.fill(&[2, 3]);
        fake.publish_disk_states();
        file.write_at(0, Bytes::from(vec![2; 100_000])).await.expect("buffered");
        let error = file.flush().await.expect_err("one disk is left");
        assert!(matches!(error.refusal(), Some(Refusal::NoSpace { .. })), "{error}");
        fake.fill(&[]);
        fake.publish_disk_states();
        file.close().await.expect("there is space again");
    });
}

#[test]
fn hedged_read_bypasses_a_slow_corrupt_replica() {
    run(async {
        let fake = Fake::new(45);
        let client = fake.client().await;
        let volume = client.volume("root").await.expect("exists");
        let file = new_file(&volume, "read").await;
        file.write_at(0, Bytes::from(vec![9; 100_000])).await.expect("written");
        file.close().await.expect("closed");
        fake.bad_node(1, true);
        for _ in 0..8 {
            let file = volume.open(&Cred::root(), file.ino(), true, false).await.expect("opened");
            client.shared.cache.clear();
            let begun = tokio::time::Instant::now();
            assert_eq!(file.read_at(50_000, 5).await.expect("read")[..], [9; 5]);
            assert!(begun.elapsed() < Duration::from_millis(700));
        }
    });
}

#[test]
fn corrupt_data_is_reported_to_its_server() {
    run(async {
        let fake = Fake::new(46);
        let client = fake.client().await;
        let volume = client.volume("root").await.expect("exists");
        let file = new_file(&volume, "read").await;
        file.write_at(0, Bytes::from(vec![9; 100_000])).await.expect("written");
        file.close().await.expect("closed");
        assert!(fake.suspected().is_empty());
        fake.faults(Faults { corrupt_gets: 400, ..Faults::default() });
        for _ in 0..20 {
            let file = volume.open(&Cred::root(), file.ino(), true, false).await.expect("opened");
            client.shared.cache.clear();
            assert_eq!(file.read_at(50_000, 5).await.expect("read")[..], [9; 5]);
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(!fake.suspected().is_empty());
    });
}

#[test]
fn a_read_names_the_lost_placement_group_however_slowly_its_members_answer() {
    for slow_gets in [0, 1000] {
        run(async {
            let fake = Fake::new(42);
            let client = fake.client_with(|options| options.read_cache_bytes = 0).await;
            let file = new_file(&client.volume("root").await.expect("exists"), "file").await;
            file.write_at(0, Bytes::from(vec![9; 100_000])).await.expect("written");
            file.flush().await.expect("stored");

            fake.replace_disks();
            fake.faults(Faults { slow_gets, ..Faults::default() });
            let error = file.read_at(0, 100_000).await.expect_err("lost").to_string();
            assert!(error.contains("every complete replica of placement group"), "{error}");
        });
    }
}

#[test]
fn rejected_capability_is_renewed_transparently() {
    run(async {
        let fake = Fake::new(41);
        fake.rotate();
        let client = fake.client_with(|options| options.read_cache_bytes = 0).await;
        let volume = client.volume("root").await.expect("exists");
        for n in 0..3 {
            // Rotate before the next keep-alive can deliver a fresh capability.
            fake.rotate();
            let file = new_file(&volume, &format!("{n}")).await;
            file.write_at(0, Bytes::from(vec![n; 100_000])).await.expect("written");
            file.flush().await.expect("stored");
            fake.rotate();
            assert_eq!(file.read_at(0, 100_000).await.expect("read"), vec![n; 100_000]);
        }
        fake.check();
    });
}
