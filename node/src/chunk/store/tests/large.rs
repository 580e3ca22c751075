//! Tests of a store that is large enough for a manifest, on the real index.

use super::*;
use crate::chunk::index::GrowingIndexes;

/// Each chunk fills a segment.
const CHUNKS: u64 = 600;
const LEN: usize = 100;

async fn start(disk: &Arc<dyn Disk>, indexes: &GrowingIndexes) -> Store {
    let settings = StoreSettings { segment_bytes: 5 * PAGE, ..settings() };
    Store::open(disk.clone(), indexes, Arc::new(crate::real::SystemRng), settings).await.unwrap()
}

async fn filled(disk: &Arc<dyn Disk>, indexes: &GrowingIndexes) -> Store {
    let store = start(disk, indexes).await;
    for counter in 0..CHUNKS {
        store.put(chunk(counter, LEN)).await.unwrap();
    }
    tokio::time::sleep(Duration::from_secs(40)).await;
    store
}

#[tokio::test(start_paused = true)]
async fn a_start_after_a_crash_reads_only_recent_segments_and_damage_is_still_found() {
    let (mem, disk) = mem();
    let root = tempfile::tempdir().unwrap();
    let indexes = GrowingIndexes::new(root.path(), 1 << 20);
    let store = filled(&disk, &indexes).await;
    store.delete(key(1)).await.unwrap();
    store.put(chunk(CHUNKS, LEN)).await.unwrap();
    let usage = store.usage_by_pg();
    let path = |counter| segment::path(&store.inner.segments, store.inner.find(key(counter)).unwrap().unwrap().segment);
    let [torn, missing, headless] = [2, 3, 4].map(path);
    drop(store);
    mem.crash(1);
    mem.corrupt(&torn, 4 * PAGE as usize, 1);
    mem.corrupt(&headless, 0, 1);
    mem.corrupt(&headless, PAGE as usize, 1);

    let store = start(&disk, &indexes).await;
    assert!(store.may_have_lost_chunks());
    assert!(store.segments_read() < 6, "{}", store.segments_read());
    assert_eq!((store.usage_by_pg(), store.has(key(1))), (usage, Ok(false)));
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(store.recovery_report(), RecoveryReport { index: false, set_aside: 2 });
    store.shutdown().await;
    drop(store);

    disk.remove(&missing).await.unwrap();
    let store = start(&disk, &indexes).await;
    assert!(store.recovery_report().index);
    assert_eq!(store.facts().chunks, CHUNKS - 1);
    assert_eq!(read(&store, 2).await.unwrap(), bytes(2, LEN));
}

#[tokio::test(start_paused = true)]
async fn a_corrupt_header_is_restored_without_a_table_or_a_stamp() {
    let (mem, disk) = mem();
    let root = tempfile::tempdir().unwrap();
    let indexes = GrowingIndexes::new(root.path(), 1 << 20);
    let mut store = filled(&disk, &indexes).await;

    for (counter, has_stamp) in [(CHUNKS - 1, true), (7, false)] {
        let path = segment::path(&store.inner.segments, store.inner.find(key(counter)).unwrap().unwrap().segment);
        store.shutdown().await;
        drop(store);
        for page in [0, 1, 4] {
            mem.corrupt(&path, page * PAGE as usize, 1);
        }
        if !has_stamp {
            Marker::Absent.write(&*disk, Path::new("chunks")).await.unwrap();
        }

        store = start(&disk, &indexes).await;
        assert_eq!(read(&store, counter).await.unwrap(), bytes(counter, LEN));
    }
}

#[tokio::test(start_paused = true)]
async fn a_crash_is_remembered_until_it_is_reported() {
    let (_, disk) = mem();
    let root = tempfile::tempdir().unwrap();
    let indexes = GrowingIndexes::new(root.path(), 1 << 20);
    let store = filled(&disk, &indexes).await;
    store.note_reported();
    store.shutdown().await;
    drop(store);
    disk.remove(Path::new("chunks/stopped")).await.unwrap();

    for is_reported in [false, true] {
        let store = start(&disk, &indexes).await;
        assert!(store.may_have_lost_chunks());
        if is_reported {
            store.note_reported();
        }
        store.shutdown().await;
    }
    assert!(!start(&disk, &indexes).await.may_have_lost_chunks());
}

#[tokio::test(start_paused = true)]
async fn an_index_that_loses_a_chunk_fails_the_store_and_is_rebuilt() {
    let (_, disk) = mem();
    let root = tempfile::tempdir().unwrap();
    let indexes = GrowingIndexes::new(root.path(), 1 << 20);
    let store = filled(&disk, &indexes).await;
    let place = store.inner.find(key(5)).unwrap().unwrap();
    store.inner.index.write(&[(key(5), None)], &[]).unwrap();
    store.put(chunk(CHUNKS, LEN)).await.unwrap();
    tokio::time::sleep(Duration::from_secs(40)).await;

    assert!(audit::live_chunks(&store.inner, place.segment).await.is_err());
    assert!(store.facts().failed.is_some());
    store.shutdown().await;
    drop(store);
    assert_eq!(read(&start(&disk, &indexes).await, 5).await.unwrap(), bytes(5, LEN));
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_first_start_continues() {
    let (_, disk) = mem();
    let root = tempfile::tempdir().unwrap();
    filled(&disk, &GrowingIndexes::new(root.path().join("lost"), 1 << 20)).await.shutdown().await;

    // The start ends at the last file, which is of a newer version.
    let last = segment::path(Path::new("chunks/segments"), 9999);
    let mut header = SegmentHeader { instance: SegmentInstance { segment: 9999, generation: 1 }, sequence: 1, len: 0 }
        .encode()
        .to_vec();
    header[5] = 9;
    let crc = crc32fast::hash(&header[..44]);
    header[44..48].copy_from_slice(&crc.to_be_bytes());
    let file = disk.open(&last, OpenMode::Reserve { len: SEGMENT }).await.unwrap();
    crate::env::write_durable(&*file, 0, vec![header.into()]).await.unwrap();
    let indexes = GrowingIndexes::new(root.path(), 1 << 20);
    assert!(open(&disk, &indexes).await.is_err());

    disk.remove(&last).await.unwrap();
    let store = start(&disk, &indexes).await;
    assert!(store.segments_read() < 60, "{}", store.segments_read());
    assert_eq!(store.facts().chunks, CHUNKS);
}

#[tokio::test]
async fn the_scrub_gets_the_live_chunks_of_a_segment_in_disk_order() {
    let (_, disk) = mem();
    let store = open(&disk, &MemoryIndexes).await.unwrap();
    for counter in [5, 1, 9, 3] {
        store.put(chunk(counter, LEN)).await.unwrap();
    }
    store.delete(key(9)).await.unwrap();

    let live = audit::live_chunks(&store.inner, 0).await.unwrap();
    assert_eq!(live.iter().map(|entry| entry.key).collect::<Vec<_>>(), [5, 1, 3].map(key));
}

#[test]
fn default_segments_grow_on_a_large_disk_with_room() {
    let mib = |setting: u64, segments, total_gib: u64, free_gib: u64| {
        let settings = StoreSettings { segment_bytes: setting << 20, ..settings() };
        let space = Space { total_bytes: total_gib << 30, free_bytes: free_gib << 30 };
        lifecycle::segment_len(&settings, segments, space) >> 20
    };
    assert_eq!(mib(64, 2000, 16_000, 900), 1024);
    assert_eq!([mib(64, 100, 16_000, 900), mib(64, 2000, 500, 300), mib(64, 2000, 16_000, 4)], [64; 3]);
    assert_eq!(mib(128, 2000, 16_000, 900), 128);
}
