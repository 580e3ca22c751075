use std::path::Path;
use std::sync::Arc;

use weft_core::ids::{ChunkId, ClientId, PgId, SpaceId};

use super::*;

fn key(pg: u32, counter: u64) -> ChunkKey {
    ChunkKey { pg: PgId(pg), space: SpaceId(1), chunk: ChunkId { client: ClientId(5), counter } }
}

fn place(offset: u64) -> ChunkLocation {
    ChunkLocation { segment: 3, offset, len: 9 }
}

fn exercise(index: &Arc<dyn ChunkIndex>) {
    let covered = SegmentCheckpoint { segment: 3, generation: 77, offset: 4096 };
    index.write(&[(key(1, 1), Some(place(0)))], &[]).unwrap();
    index
        .write(&[(key(1, 2), Some(place(1))), (key(2, 1), Some(place(2))), (key(1, 9), Some(place(3)))], &[covered])
        .unwrap();
    assert_eq!(index.get(key(1, 2)).unwrap(), Some(place(1)));
    assert_eq!(index.get(key(1, 3)).unwrap(), None);
    index.write(&[(key(1, 1), None), (key(1, 2), None)], &[]).unwrap();
    index.write(&[(key(1, 4), Some(place(4)))], &[]).unwrap();
    assert_eq!(index.get(key(1, 2)).unwrap(), None);
    assert_eq!(index.covered().unwrap(), vec![covered]);

    assert_eq!(index.list(PgId(1), None, 10).unwrap(), vec![(key(1, 4), place(4)), (key(1, 9), place(3))]);
    assert_eq!(index.list(PgId(1), None, 1).unwrap(), vec![(key(1, 4), place(4))]);
    let after = Some((SpaceId(1), key(1, 4).chunk));
    assert_eq!(index.list(PgId(1), after, 10).unwrap(), vec![(key(1, 9), place(3))]);
    let last = ChunkId { client: ClientId(u64::MAX), counter: u64::MAX };
    assert_eq!(index.list(PgId(1), Some((SpaceId(u64::MAX), last)), 10).unwrap(), vec![]);
    assert_eq!(index.list(PgId(7), None, 10).unwrap(), vec![]);

    let mut seen = Vec::new();
    index.scan(&mut |key, place| seen.push((key, place))).unwrap();
    assert_eq!(seen, vec![(key(1, 4), place(4)), (key(1, 9), place(3)), (key(2, 1), place(2))]);
    index.forget(3).unwrap();
    assert_eq!(index.covered().unwrap(), vec![]);
    index.persist().unwrap();
}

#[tokio::test]
async fn memory_index_meets_the_contract() {
    exercise(&MemoryIndexes.open(Path::new("index")).await.unwrap());
}

#[tokio::test]
async fn sled_index_meets_the_contract_and_persists() {
    let root = tempfile::tempdir().unwrap();
    let indexes = SledIndexes::new(root.path(), 16 << 20);
    let index = indexes.open(Path::new("index")).await.unwrap();
    exercise(&index);
    drop(index);
    let index = indexes.open(Path::new("index")).await.unwrap();
    assert_eq!(index.get(key(2, 1)).unwrap(), Some(place(2)));
    drop(index);
    indexes.wipe(Path::new("index")).await.unwrap();
    indexes.wipe(Path::new("index")).await.unwrap();
    assert_eq!(indexes.open(Path::new("index")).await.unwrap().get(key(2, 1)).unwrap(), None);
}

#[tokio::test]
async fn sled_index_waits_for_a_lock_that_is_released_late() {
    let root = tempfile::tempdir().unwrap();
    let indexes = SledIndexes::new(root.path(), 16 << 20);
    let first = indexes.open(Path::new("index")).await.unwrap();
    #[allow(clippy::disallowed_methods, reason = "sled's lock is a real file lock")]
    std::thread::spawn(move || {
        std::thread::sleep(std::time::Duration::from_millis(50));
        drop(first);
    });
    indexes.open(Path::new("index")).await.unwrap();
}

#[tokio::test]
async fn sled_index_detects_a_corrupt_value() {
    let root = tempfile::tempdir().unwrap();
    let indexes = SledIndexes::new(root.path(), 16 << 20);
    let index = indexes.open(Path::new("index")).await.unwrap();
    index.write(&[(key(1, 1), Some(place(7)))], &[]).unwrap();
    index.persist().unwrap();
    drop(index);
    let db = crate::records::sled::open_when_unlocked(&::sled::Config::new().path(root.path().join("index"))).unwrap();
    let (found, mut value) = db.iter().find(|kv| kv.as_ref().unwrap().0.starts_with(b"c")).unwrap().unwrap();
    value[15] ^= 1;
    db.insert(found, value).unwrap();
    drop(db);
    let index = indexes.open(Path::new("index")).await.unwrap();
    assert!(index.get(key(1, 1)).is_err());
    assert!(index.scan(&mut |_, _| ()).is_err());
    assert!(index.list(PgId(1), None, 3).is_err());
}

#[tokio::test]
async fn growing_index_meets_the_contract_in_each_phase() {
    for phase in 0..3 {
        let root = tempfile::tempdir().unwrap();
        let index = GrowingIndexes::new(root.path(), 1 << 20).open(Path::new("index")).await.unwrap();
        if phase > 0 {
            index.stage(vec![(0, Some(vec![1]))]);
        }
        if phase > 1 {
            index.persist().unwrap();
        }
        exercise(&index);
    }
}

#[tokio::test]
async fn a_large_index_reopens_exactly_as_it_was_staged() {
    let root = tempfile::tempdir().unwrap();
    let indexes = GrowingIndexes::new(root.path(), 1 << 20);
    let model = memory::MemoryIndex::default();
    let all = |index: &dyn ChunkIndex| index.list(PgId(1), None, 1000).unwrap();

    for round in 0..12 {
        let index = indexes.open(Path::new("index")).await.unwrap();
        assert_eq!(all(&*index), all(&model));
        assert!((0..60).all(|n| index.get(key(1, n)) == model.get(key(1, n))));

        let changes: Vec<_> =
            (0..20).map(|n| (key(1, (n * 7 + round) % 60), (n % 3 > 0).then(|| place(round)))).collect();
        index.write(&changes, &[]).unwrap();
        model.write(&changes, &[]).unwrap();
        index.stage(vec![(0, Some(vec![1]))]);
        assert_eq!(all(&*index), all(&model));

        index.write(&[(key(1, 99), Some(place(0)))], &[]).unwrap();
        index.persist().unwrap();
    }
}

/// A start does not scan such an index, and relies on this.
#[tokio::test]
async fn a_large_index_with_a_damaged_table_gives_errors_and_no_wrong_answers() {
    let root = tempfile::tempdir().unwrap();
    let indexes = GrowingIndexes::new(root.path(), 1 << 20);
    let index = indexes.open(Path::new("index")).await.unwrap();
    let chunks: Vec<_> = (0..20).map(|n| (key(1, n), place(n))).collect();
    chunks.iter().for_each(|(key, place)| index.write(&[(*key, Some(*place))], &[]).unwrap());
    index.stage(vec![(0, Some(vec![1]))]);
    index.persist().unwrap();
    drop(index);

    let mut tables = std::fs::read_dir(root.path().join("index/tables/keyspaces/1/tables")).unwrap();
    let table = tables.next().unwrap().unwrap().path();
    let intact = std::fs::read(&table).unwrap();
    for at in (0..intact.len()).step_by(23) {
        let mut damaged = intact.clone();
        damaged[at] ^= 1;
        std::fs::write(&table, damaged).unwrap();

        let Ok(index) = indexes.open(Path::new("index")).await else { continue };
        assert!(index.list(PgId(1), None, 99).ok().is_none_or(|listed| listed == chunks), "byte {at}");
        for (key, place) in &chunks {
            assert!(index.get(*key).ok().is_none_or(|found| found == Some(*place)), "byte {at}");
        }
    }

    std::fs::write(&table, intact).unwrap();
    assert!(indexes.open(Path::new("index")).await.is_ok());
    std::fs::remove_file(table).unwrap();
    assert!(indexes.open(Path::new("index")).await.is_err());
}

#[test]
fn two_nodes_cannot_share_an_index_directory() {
    let root = tempfile::tempdir().unwrap();
    let _first = GrowingIndexes::apart(root.path(), 1 << 20).unwrap();
    assert!(GrowingIndexes::apart(root.path(), 1 << 20).is_err());
}
