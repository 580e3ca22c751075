//! Short-circuit local reads.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use tempfile::TempDir;

use super::files::{name, new_file};
use super::model::run;
use crate::fake::{Counts, Fake};
use crate::{Cred, File, Found, Ino};

const LEN: usize = 5 << 20;

fn byte(at: usize) -> u8 {
    (at / 1000) as u8
}

/// Writes a file, lets `prepare` export its chunks to a directory, and opens the file with another client.
async fn open_after(prepare: impl FnOnce(&Fake, &Path)) -> (Fake, TempDir, File) {
    let fake = Fake::new(5);
    let dir = tempfile::tempdir().expect("a temporary directory");
    let client = fake.client().await;
    let file = new_file(&client.volume("root").await.expect("exists"), "file").await;
    file.write_at(0, (0..LEN).map(byte).collect::<Vec<u8>>().into()).await.expect("written");
    file.flush().await.expect("flushed");
    prepare(&fake, dir.path());

    let reader = fake.client_with(|options| options.read_near = true).await;
    let volume = reader.volume("root").await.expect("exists");
    let Found::Inode(attr) = volume.lookup(&Cred::root(), Ino::ROOT, name("file")).await.expect("exists") else {
        panic!("expected a file");
    };
    let file = volume.open(&Cred::root(), attr.ino, true, false).await.expect("opened");
    (fake, dir, file)
}

/// Like `open_after`, then reads parts of the file. Returns the request counts and the nodes reported for corruption.
async fn read_after(prepare: impl FnOnce(&Fake, &Path)) -> (Counts, BTreeSet<u32>) {
    let (fake, _dir, file) = open_after(prepare).await;
    let before = fake.counts();
    let check = |at: usize, bytes: Bytes, len: usize| {
        assert_eq!(bytes.len(), len.min(LEN - at));
        assert!(bytes.iter().enumerate().all(|(n, found)| *found == byte(at + n)), "{len} bytes at {at}");
    };
    for at in [3 << 20, 17, 4_190_000, 2 << 20, LEN - 10] {
        check(at, file.read_at(at as u64, 5000).await.expect("read"), 5000);
        // Read both with and without permission to block.
        let read = crate::allow_blocking(|| futures::FutureExt::now_or_never(file.read_at(at as u64, 900)));
        let read = match read {
            Some(read) => read,
            None => file.read_at(at as u64, 900).await,
        };
        check(at, read.expect("read"), 900);
    }
    check(100, file.read_at(100, 1 << 20).await.expect("read"), 1 << 20);
    let after = fake.counts();
    let cost = Counts { gets: after.gets - before.gets, locates: after.locates - before.locates, ..Counts::default() };
    (cost, fake.suspected())
}

fn this_machine() -> String {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").expect("Linux").trim().to_string()
}

#[test]
fn local_chunks_are_read_without_get_requests() {
    run(async {
        let (cost, blamed) = read_after(|fake, dir| fake.export_chunks(dir, &this_machine())).await;
        assert_eq!((cost.gets, cost.locates), (0, 2), "each of two chunks is located once");
        assert!(blamed.is_empty());
    });
}

#[test]
fn remote_corrupt_or_deleted_files_fall_back_to_the_server() {
    run(async {
        let (cost, _) = read_after(|fake, dir| fake.export_chunks(dir, "another machine")).await;
        assert!(cost.gets >= 5 && cost.locates <= 3, "{cost:?}");
        let (cost, blamed) = read_after(|fake, dir| {
            fake.export_chunks(dir, &this_machine());
            for file in std::fs::read_dir(dir).expect("listed") {
                let path = file.expect("a file").path();
                let corrupt: Vec<u8> = std::fs::read(&path).expect("read").iter().map(|byte| byte ^ 1).collect();
                std::fs::write(path, corrupt).expect("written");
            }
        })
        .await;
        assert!(cost.gets >= 5 && (1..=2).contains(&cost.locates), "{cost:?}");
        assert!(!blamed.is_empty(), "the corruption is reported to the server");
        let (cost, blamed) = read_after(|fake, dir| {
            fake.export_chunks(dir, &this_machine());
            std::fs::remove_dir_all(dir).expect("removed");
        })
        .await;
        assert!(cost.gets >= 5 && blamed.is_empty(), "{cost:?}");
    });
}

#[test]
fn hung_local_disk_falls_back_to_the_server() {
    // Disk reads need the only blocking thread, so occupying it simulates a hung disk.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().max_blocking_threads(1).build();
    runtime.expect("a runtime").block_on(async {
        let (fake, _dir, file) = open_after(|fake, dir| fake.export_chunks(dir, &this_machine())).await;
        let read = async |at: usize| {
            let read = tokio::time::timeout(Duration::from_secs(20), file.read_at(at as u64, 100_000)).await;
            let read = read.expect("the read falls back to the server").expect("read");
            assert!(read.len() == 100_000 && read.iter().enumerate().all(|(n, found)| *found == byte(at + n)));
        };
        let before = fake.counts().gets;
        read(1 << 20).await;
        assert_eq!(fake.counts().gets, before);
        let (answer, disk) = std::sync::mpsc::channel::<()>();
        let stuck = tokio::task::spawn_blocking(move || disk.recv());
        read(3 << 20).await;
        assert!(fake.counts().gets > before);
        drop(answer);
        stuck.await.expect("no panic").expect_err("the sender was dropped");
    });
}
