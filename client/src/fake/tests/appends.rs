//! Concurrent appends from several clients: each write is atomic and appears exactly once.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::files::new_file;
use super::model::run;
use crate::fake::{Fake, Faults};
use crate::{Client, Cred, File};

/// A record with a header of writer id, sequence number and length, padded with a byte derived from the header.
fn record(who: u8, nth: u16, len: usize) -> Bytes {
    let mut bytes = vec![who ^ nth as u8; len];
    bytes[0] = who;
    bytes[1..3].copy_from_slice(&nth.to_be_bytes());
    bytes[3..7].copy_from_slice(&(len as u32).to_be_bytes());
    bytes.into()
}

/// Parses a file of records and returns each writer's sequence numbers.
fn records(mut bytes: &[u8]) -> BTreeMap<u8, Vec<u16>> {
    let mut found: BTreeMap<u8, Vec<u16>> = BTreeMap::new();
    while !bytes.is_empty() {
        let nth = u16::from_be_bytes([bytes[1], bytes[2]]);
        let len = u32::from_be_bytes([bytes[3], bytes[4], bytes[5], bytes[6]]) as usize;
        assert!(bytes[..len] == record(bytes[0], nth, len)[..], "record {nth} of {} is torn", bytes[0]);
        found.entry(bytes[0]).or_default().push(nth);
        bytes = &bytes[len..];
    }
    found
}

async fn open_in(fake: &Fake, clients: usize) -> (Vec<Client>, Vec<File>) {
    let mut all = Vec::new();
    let mut files = Vec::<File>::new();
    for _ in 0..clients {
        let client = fake.client().await;
        let volume = client.volume("root").await.expect("exists");
        files.push(match files.first() {
            None => new_file(&volume, "log").await,
            Some(first) => volume.open(&Cred::root(), first.ino(), true, true).await.expect("opened"),
        });
        all.push(client);
    }
    (all, files)
}

async fn content(fake: &Fake, file: &File) -> Bytes {
    let volume = fake.client().await.volume("root").await.expect("exists");
    let file = volume.open(&Cred::root(), file.ino(), true, false).await.expect("opened");
    file.read_at(0, 1 << 30).await.expect("read")
}

async fn append_all(fake: &Fake, faults: Faults) {
    const EACH: u16 = 60;
    let (clients, files) = open_in(fake, 3).await;
    fake.faults(faults);
    let writers = files.iter().zip(1..).map(|(file, who)| {
        let file = file.clone();
        tokio::spawn(async move {
            for nth in 0..EACH {
                // Small records go inline, larger ones into chunks, and some cross chunk boundaries.
                let len = [20, 700, 5_000, 90_000, 300_000][usize::from(nth * 7 + u16::from(who)) % 5];
                let at = file.append(record(who, nth, len)).await.expect("appended");
                if nth % 9 == 0 {
                    assert_eq!(file.read_at(at, len).await.expect("read"), record(who, nth, len));
                }
                if nth % 13 == 0 {
                    file.flush().await.expect("durable");
                }
            }
            file.close().await.expect("durable");
        })
    });
    for writer in writers.collect::<Vec<_>>() {
        writer.await.expect("no panic");
    }
    fake.faults(Faults::default());
    let found = records(&content(fake, &files[0]).await);
    let wanted: BTreeMap<u8, Vec<u16>> = (1..=3).map(|who| (who, (0..EACH).collect())).collect();
    assert_eq!(found, wanted, "each writer's records appear once and in order");
    for client in clients {
        client.close().await.expect("closed");
    }
    fake.check();
}

#[test]
fn concurrent_appends_do_not_interleave() {
    run(async { append_all(&Fake::new(80), Faults::default()).await });
}

#[test]
fn concurrent_appends_do_not_interleave_under_faults() {
    run(async {
        for seed in 0..5 {
            append_all(&Fake::new(seed), Faults::everywhere()).await;
        }
    });
}

#[test]
fn multi_part_append_is_atomic() {
    run(async {
        let fake = Fake::new(81);
        let (_clients, files) = open_in(&fake, 2).await;
        let other = files[1].clone();
        let others = tokio::spawn(async move {
            for nth in 0..200 {
                other.append(record(2, nth, 10)).await.expect("appended");
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            other.close().await.expect("durable");
        });
        for nth in 0..50 {
            let whole = record(1, nth, 10_000);
            files[0].append_part(whole.slice(..9_000), true).await.expect("appended");
            tokio::time::sleep(Duration::from_millis(30)).await;
            files[0].append_part(whole.slice(9_000..), false).await.expect("appended");
        }
        files[0].close().await.expect("durable");
        others.await.expect("no panic");
        let found = records(&content(&fake, &files[0]).await);
        assert_eq!((found[&1].len(), found[&2].len()), (50, 200));
    });
}

#[test]
fn uncontended_appends_need_one_request() {
    run(async {
        let fake = Fake::new(82);
        let (_clients, files) = open_in(&fake, 1).await;
        let before = fake.counts();
        for nth in 0..500 {
            files[0].append(record(1, nth, 100)).await.expect("appended");
        }
        let after = fake.counts();
        assert_eq!((after.applies - before.applies, after.queries - before.queries), (1, 0));
    });
}
