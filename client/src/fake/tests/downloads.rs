//! A download or a copy beside a writer has the bytes of its start, or fails.

use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;
use weft_core::limits::{MAX_MAP, OPEN_MAP};
use weft_core::namespace::op::AllocateMode;

use super::files::new_file;
use super::model::run;
use crate::fake::{Fake, Faults};
use crate::{Baseline, Cred, Download, File};

const PIECE: u64 = 32 << 10;
const SIZE: u64 = 4 * PIECE;

#[derive(Clone, Debug)]
enum Change {
    /// A short one is stored inline.
    Write {
        offset: u64,
        len: u64,
        fill: u8,
    },
    Allocate {
        offset: u64,
        mode: AllocateMode,
    },
    Truncate(u64),
}

impl Change {
    async fn apply(&self, file: &File) {
        match *self {
            Change::Write { offset, len, fill } => {
                file.write_at(offset, vec![fill; len as usize].into()).await.unwrap()
            }
            Change::Allocate { offset, mode } => {
                file.volume().allocate(&Cred::root(), file.ino(), mode, offset, PIECE).await.unwrap();
            }
            Change::Truncate(size) => _ = file.truncate(size).await.unwrap(),
        }
        file.sync().await.unwrap();
    }
}

fn changes(most: usize) -> impl Strategy<Value = Vec<Change>> {
    let offset = || (0..12u64).prop_map(|half| half * PIECE / 2);
    let len = prop::sample::select(vec![100, PIECE]);
    let mode = prop::sample::select(vec![AllocateMode::PunchHole, AllocateMode::ReserveKeepSize]);
    let change = prop_oneof![
        4 => (offset(), len, 1..255u8).prop_map(|(offset, len, fill)| Change::Write { offset, len, fill }),
        2 => (offset(), mode).prop_map(|(offset, mode)| Change::Allocate { offset, mode }),
        1 => (3..6u64).prop_map(|pieces| Change::Truncate(pieces * PIECE)),
    ];
    prop::collection::vec(change, 0..most)
}

async fn created(fake: &Fake) -> File {
    new_file(&fake.client().await.volume("root").await.unwrap(), "file").await
}

async fn opened_elsewhere(fake: &Fake, written: &File) -> File {
    let volume = fake.client().await.volume("root").await.unwrap();
    volume.open(&Cred::root(), written.ino(), true, false).await.unwrap()
}

/// Once the cached attributes have expired.
async fn read_later(file: &File, offset: u64, len: u64) -> Bytes {
    tokio::time::sleep(Duration::from_secs(2)).await;
    file.read_at(offset, len as usize).await.unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn a_piece_is_confirmed_exactly_if_it_has_the_bytes_of_the_start(
        before in changes(8),
        between in prop::collection::vec(changes(3), 3),
    ) {
        run(async {
            let fake = Fake::new(1);
            let written = created(&fake).await;
            for change in before.iter().chain([&Change::Truncate(SIZE)]) {
                change.apply(&written).await;
            }
            let old = read_later(&written, 0, SIZE).await;

            let file = opened_elsewhere(&fake, &written).await;
            let mut download = Download::new(Baseline::take(&file, |_| PIECE..SIZE).await.unwrap(), PIECE..SIZE);
            for (changes, offset) in between.iter().zip((PIECE..SIZE).step_by(PIECE as usize)) {
                for change in changes {
                    change.apply(&written).await;
                }

                let piece = read_later(&file, offset, PIECE).await;
                let is_old = piece == old.slice(offset as usize..(offset + PIECE) as usize);
                assert_eq!(download.confirm(&[piece]).await.is_ok(), is_old, "at {offset}");
            }
        });
    }
}

#[test]
fn a_change_between_two_pages_of_the_map_is_wholly_in_the_baseline() {
    let size = 2 * (u64::from(OPEN_MAP) + 100);
    let write = |offset| Change::Write { offset, len: 4, fill: 1 };
    for changes in [
        vec![write(size)],
        vec![write(0), write(size - 4)],
        vec![Change::Truncate(size - 9)],
        vec![Change::Truncate(9)],
    ] {
        run(async {
            let fake = Fake::new(1);
            let written = created(&fake).await;
            for offset in (1..size).step_by(2) {
                written.write_at(offset, Bytes::from_static(b"x")).await.unwrap();
            }
            written.sync().await.unwrap();

            let file = opened_elsewhere(&fake, &written).await;
            for change in &changes {
                change.apply(&written).await;
            }
            let baseline = Baseline::of(&file).await.unwrap();
            let now = written.attr().await.unwrap();
            assert_eq!((baseline.attr().version, baseline.attr().size), (now.version, now.size), "{changes:?}");

            write(2 * size).apply(&written).await;
            let piece = read_later(&file, 0, now.size).await;
            Download::new(baseline, 0..now.size).confirm(&[piece]).await.unwrap();
        });
    }
}

#[test]
fn stored_zeroes_may_become_a_hole() {
    run(async {
        let fake = Fake::new(1);
        let written = created(&fake).await;
        Change::Write { offset: 0, len: 100, fill: 0 }.apply(&written).await;

        let file = opened_elsewhere(&fake, &written).await;
        let mut download = Download::new(Baseline::of(&file).await.unwrap(), 0..100);
        Change::Allocate { offset: 0, mode: AllocateMode::PunchHole }.apply(&written).await;

        read_later(&file, 0, 1).await;
        download.confirm_hole(100).await.unwrap();
    });
}

#[test]
fn a_hole_and_a_copy_are_compared_once_the_file_has_changed() {
    run(async {
        let fake = Fake::new(1);
        let written = created(&fake).await;
        Change::Write { offset: PIECE, len: PIECE, fill: 1 }.apply(&written).await;

        let file = opened_elsewhere(&fake, &written).await;
        let baseline = Baseline::of(&file).await.unwrap();
        let begin = || Download::new(baseline.clone(), 0..2 * PIECE);

        Change::Write { offset: 2 * PIECE, len: 100, fill: 2 }.apply(&written).await;
        assert!(begin().matches(&written).await.unwrap());

        Change::Allocate { offset: PIECE, mode: AllocateMode::PunchHole }.apply(&written).await;
        read_later(&written, 0, 1).await;
        assert!(!begin().matches(&written).await.unwrap());

        let mut download = begin();
        download.confirm_hole(PIECE).await.unwrap();
        download.confirm_hole(PIECE).await.unwrap_err();
    });
}

#[test]
fn a_read_of_several_pages_of_the_map_ends_beside_a_busy_appender() {
    run(async {
        let fake = Fake::new(1);
        let written = created(&fake).await;
        let size = 5 * u64::from(MAX_MAP);
        for offset in (1..size).step_by(2) {
            written.write_at(offset, Bytes::from_static(b"x")).await.unwrap();
        }
        written.sync().await.unwrap();
        let file = opened_elsewhere(&fake, &written).await;

        let append = async {
            loop {
                written.append(Bytes::from_static(b"line")).await.unwrap();
                written.sync().await.unwrap();
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        fake.faults(Faults { busy: 300, ..Faults::default() });
        tokio::select! {
            read = file.read_at(0, size as usize) => assert_eq!(read.unwrap(), b"\0x".repeat(size as usize / 2)),
            _ = append => {}
        }
    });
}
