//! A download beside a writer has one state of its file, or fails.

use std::time::Duration;

use bytes::Bytes;
use weft_core::namespace::op::AllocateMode;

use super::files::new_file;
use super::model::run;
use crate::fake::Fake;
use crate::{Cred, Download, File};

const PIECE: u64 = 64 << 10;

/// Whether a download of three pieces succeeds, if the file is changed after the first.
fn survives(change: impl AsyncFnOnce(&File)) -> bool {
    let mut is_complete = true;
    run(async {
        let fake = Fake::new(1);
        let writer = fake.client().await;
        let written = new_file(&writer.volume("root").await.unwrap(), "file").await;
        written.write_at(0, Bytes::from(vec![7; 3 * PIECE as usize])).await.unwrap();
        written.sync().await.unwrap();

        let reader = fake.client().await;
        let file = reader.volume("root").await.unwrap().open(&Cred::root(), written.ino(), true, false).await.unwrap();
        let mut download = Download::new(file.clone(), 0..3 * PIECE);
        download.confirm(&file.read_parts(0, PIECE as usize).await.unwrap()).await.unwrap();

        change(&written).await;
        written.sync().await.unwrap();
        tokio::time::sleep(Duration::from_secs(2)).await;

        for offset in [PIECE, 2 * PIECE] {
            let piece = file.read_parts(offset, PIECE as usize).await.unwrap();
            is_complete &= download.confirm(&piece).await.is_ok();
        }
    });
    is_complete
}

async fn allocate(file: &File, mode: AllocateMode, offset: u64) {
    file.volume().allocate(&Cred::root(), file.ino(), mode, offset, PIECE).await.unwrap();
}

#[test]
fn a_change_that_keeps_the_bytes_ends_no_download() {
    assert!(survives(async |file| _ = file.append(Bytes::from_static(b"line")).await.unwrap()));
    assert!(survives(async |file| _ = file.truncate(3 * PIECE).await.unwrap()));
    assert!(survives(async |file| allocate(file, AllocateMode::ReserveKeepSize, 3 * PIECE).await));
}

#[test]
fn a_change_of_the_bytes_ends_a_download() {
    for offset in [0, 2 * PIECE] {
        assert!(!survives(async |file| file.write_at(offset, Bytes::from_static(b"new")).await.unwrap()));
        assert!(!survives(async |file| allocate(file, AllocateMode::PunchHole, offset).await));
    }
    assert!(!survives(async |file| _ = file.truncate(2 * PIECE).await.unwrap()));
}

/// A sparse file of two pieces, and a handle of another client.
async fn sparse(fake: &Fake) -> (File, File) {
    let written = new_file(&fake.client().await.volume("root").await.unwrap(), "file").await;
    written.truncate(2 * PIECE).await.unwrap();

    let volume = fake.client().await.volume("root").await.unwrap();
    let file = volume.open(&Cred::root(), written.ino(), true, false).await.unwrap();
    (written, file)
}

async fn confirm_later(download: &mut Download, file: &File, offset: u64) -> bool {
    tokio::time::sleep(Duration::from_secs(2)).await;
    download.confirm(&file.read_parts(offset, PIECE as usize).await.unwrap()).await.is_ok()
}

#[test]
fn a_change_outside_the_range_may_precede_the_first_piece() {
    run(async {
        let fake = Fake::new(1);
        let (written, file) = sparse(&fake).await;
        let mut download = Download::new(file.clone(), PIECE..2 * PIECE);

        written.write_at(0, Bytes::from_static(b"header")).await.unwrap();
        written.sync().await.unwrap();
        assert!(confirm_later(&mut download, &file, PIECE).await);
    });
}

#[test]
fn a_change_that_is_undone_ends_a_download_that_has_seen_it() {
    run(async {
        let fake = Fake::new(1);
        let (written, file) = sparse(&fake).await;
        let mut download = Download::new(file.clone(), 0..2 * PIECE);

        written.write_at(0, Bytes::from(vec![7; 3 * PIECE as usize])).await.unwrap();
        written.sync().await.unwrap();
        assert!(confirm_later(&mut download, &file, 0).await);

        for offset in [0, PIECE] {
            allocate(&written, AllocateMode::PunchHole, offset).await;
        }
        assert!(!confirm_later(&mut download, &file, PIECE).await);
    });
}
