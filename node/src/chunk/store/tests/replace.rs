//! Tests of replacing a corrupt copy with an intact one.

use super::super::super::format::FIRST_RECORD;
use super::*;

async fn place(store: &Store, counter: u64) -> ChunkLocation {
    store.location_and_sums(key(counter)).await.unwrap().unwrap().0
}

/// Flips a bit in the data of a chunk.
async fn corrupt(mem: &MemDisk, store: &Store, counter: u64) -> ChunkLocation {
    let place = place(store, counter).await;
    let path = segment::path(Path::new("chunks/segments"), place.segment);
    mem.corrupt(&path, place.offset as usize + head_len(place.len) + 7, 1);
    assert!(matches!(store.verify(key(counter)).await, Err(Refusal::BadSum { .. })));
    place
}

#[tokio::test]
async fn verification_finds_damage_that_the_page_cache_hides() {
    let (mem, disk) = mem();
    let store = open(&disk, &MemoryIndexes).await.unwrap();
    store.put(chunk(0, 9000)).await.unwrap();
    let header = place(&store, 0).await.offset;

    for damaged in [header, header + head_len(9000) as u64] {
        mem.fail_direct_reads(Some(damaged));
        assert!(matches!(store.verify(key(0)).await, Err(Refusal::DiskFailed { .. })));
        assert_eq!(read(&store, 0).await.unwrap(), bytes(0, 9000), "a client's short read uses the cache");
    }
}

#[tokio::test]
async fn the_new_copy_is_read_immediately_and_after_restarts() {
    let (mem, disk) = mem();
    let root = tempfile::tempdir().unwrap();
    let indexes = SledIndexes::new(root.path(), 16 << 20);
    let store = open(&disk, &indexes).await.unwrap();
    for counter in 0..20 {
        store.put(chunk(counter, 9000)).await.unwrap();
    }
    let damaged = corrupt(&mem, &store, 4).await;
    assert_eq!(store.replace(damaged, chunk(4, 9000)).await, Ok(true));
    assert_eq!(read(&store, 4).await.unwrap(), bytes(4, 9000));
    assert_eq!(store.verify(key(4)).await, Ok(9000));
    assert_ne!(place(&store, 4).await, damaged);
    assert_eq!(store.replace(damaged, chunk(4, 9000)).await, Ok(false), "already replaced");
    assert_eq!((store.facts().chunks, store.facts().chunk_bytes), (20, 20 * 9000), "the replaced copy is not counted");
    let now = place(&store, 4).await;
    store.shutdown().await;
    drop(store);

    for what in ["after a clean shutdown", "crashed", "without its index"] {
        if what == "without its index" {
            indexes.wipe(Path::new("chunks/index")).await.unwrap();
        }
        mem.crash(3);
        let store = open(&disk, &indexes).await.unwrap();
        assert_eq!(place(&store, 4).await, now, "{what}");
        assert_eq!(store.verify(key(4)).await, Ok(9000), "{what}");
        assert_eq!(store.facts().chunks, 20, "{what}");
        store.shutdown().await;
    }
    let store = open(&disk, &indexes).await.unwrap();
    assert_eq!(store.delete(key(4)).await, Ok(true));
    drop(store);
    indexes.wipe(Path::new("chunks/index")).await.unwrap();
    let store = open(&disk, &indexes).await.unwrap();
    assert!(!store.has(key(4)).unwrap(), "neither copy is resurrected");
    assert_eq!(store.facts().chunks, 19);
}

#[tokio::test]
async fn a_repeated_put_replaces_a_corrupt_copy_but_only_with_the_same_data() {
    let (mem, disk) = mem();
    let store = open(&disk, &MemoryIndexes).await.unwrap();
    store.put(chunk(4, 9000)).await.unwrap();
    corrupt(&mem, &store, 4).await;

    let other = NewChunk { key: key(4), ..chunk(5, 9000) };
    assert!(matches!(store.put(other).await, Err(Refusal::Invalid { .. })));
    assert_eq!(store.put(chunk(4, 9000)).await, Ok(()));
    assert_eq!(read(&store, 4).await.unwrap(), bytes(4, 9000));

    drop(store);
    let store = open(&disk, &MemoryIndexes).await.unwrap();
    assert_eq!((store.verify(key(4)).await, store.facts().chunks), (Ok(9000), 1));
}

/// Whatever a crash leaves of the new copy, and however far the index rolls back, the chunk is present: either intact,
/// or corrupt and repairable.
#[tokio::test(start_paused = true)]
async fn a_crash_during_replacement_leaves_one_of_the_two_copies() {
    let mut new = 0;
    let mut old = 0;
    for seed in 0..60 {
        let (mem, disk) = mem();
        let indexes = RollbackIndexes::default();
        let store = Arc::new(open(&disk, &indexes).await.unwrap());
        for counter in 0..20 {
            store.put(chunk(counter, 9000)).await.unwrap();
        }
        let damaged = corrupt(&mem, &store, 4).await;
        // In some runs the replacement is acknowledged, and only the index rolls back.
        let answered = seed % 3 == 0;
        mem.hold(!answered);
        let healing = tokio::spawn({
            let store = store.clone();
            async move { store.replace(damaged, chunk(4, 9000)).await }
        });
        tokio::time::sleep(Duration::from_millis(10)).await;
        assert_eq!(healing.is_finished(), answered);
        healing.abort();
        drop((healing, store));
        mem.crash(seed);
        mem.hold(false);
        indexes.crash(seed as usize);
        let store = open(&disk, &indexes).await.unwrap();
        if place(&store, 4).await == damaged {
            assert!(!answered, "an acknowledged replacement survives");
            old += 1;
            assert_eq!(store.replace(damaged, chunk(4, 9000)).await, Ok(true));
        } else {
            new += 1;
        }
        for counter in 0..20 {
            assert_eq!(store.verify(key(counter)).await, Ok(9000), "seed {seed}: {counter}");
        }
        assert_eq!(store.facts().chunks, 20);
    }
    assert!(new >= 20 && old > 0, "{new} {old}");
}

#[tokio::test]
async fn replacement_does_not_resurrect_a_deleted_chunk() {
    let (mem, disk) = mem();
    let store = open(&disk, &MemoryIndexes).await.unwrap();
    store.put(chunk(1, 9000)).await.unwrap();
    let damaged = corrupt(&mem, &store, 1).await;
    store.delete(key(1)).await.unwrap();
    assert_eq!(store.replace(damaged, chunk(1, 9000)).await, Ok(false));
    assert!(!store.has(key(1)).unwrap());
    store.put(chunk(2, 9000)).await.unwrap();
    let damaged = corrupt(&mem, &store, 2).await;
    let short = store.replace(damaged, chunk(2, 8000)).await;
    assert!(matches!(short, Err(Refusal::Invalid { .. })), "{short:?}");
}

/// The new copy's segment may be freed only after the corrupt copy's. Otherwise a rebuild would resurrect the old copy.
#[tokio::test]
async fn segments_are_freed_in_order() {
    let (mem, disk) = mem();
    let store = open(&disk, &MemoryIndexes).await.unwrap();
    // A live chunk pins the corrupt copy's segment.
    store.put(chunk(1, 9000)).await.unwrap();
    store.put(chunk(0, 9000)).await.unwrap();
    let damaged = corrupt(&mem, &store, 1).await;
    for counter in 100..130 {
        store.put(chunk(counter, 9000)).await.unwrap();
    }
    assert_eq!(store.replace(damaged, chunk(1, 9000)).await, Ok(true));
    for counter in 130..160 {
        store.put(chunk(counter, 9000)).await.unwrap();
    }
    store.delete(key(1)).await.unwrap();
    for counter in 100..160 {
        store.delete(key(counter)).await.unwrap();
    }
    for counter in 200..230 {
        store.put(chunk(counter, 9000)).await.unwrap();
        tokio::task::yield_now().await;
    }
    drop(store);
    // The in-memory index is gone, so everything comes from the segments.
    let store = open(&disk, &MemoryIndexes).await.unwrap();
    assert!(!store.has(key(1)).unwrap());
    assert_eq!(store.facts().chunks, 31);
    assert_eq!(read(&store, 0).await.unwrap(), bytes(0, 9000));
}

/// A sealed segment with a corrupt table is scanned and sealed again, and the index stays consistent with it.
#[tokio::test]
async fn a_corrupt_table_is_rewritten() {
    let (mem, disk) = mem();
    let store = open(&disk, &MemoryIndexes).await.unwrap();
    for counter in 0..30 {
        store.put(chunk(counter, 9000)).await.unwrap();
    }
    tokio::task::yield_now().await;
    drop(store);
    let path = segment_paths(&mem).await.remove(0);
    let header = SegmentHeader::decode(&mem.bytes(&path)[..FIRST_RECORD as usize]);
    let Decoded::Valid(header) = header else { panic!("{header:?}") };
    let file = disk.open(&path, OpenMode::Read).await.unwrap();
    let (trailer, _) = lifecycle::read_table(&*file, &header).await.unwrap().expect("sealed");
    mem.corrupt(&path, trailer.table_at as usize + 3, 1);
    assert_eq!(lifecycle::read_table(&*file, &header).await.unwrap(), None);
    let store = open(&disk, &MemoryIndexes).await.unwrap();
    for counter in 0..30 {
        assert_eq!(read(&store, counter).await.unwrap(), bytes(counter, 9000));
    }
    tokio::task::yield_now().await;
    let file = disk.open(&path, OpenMode::Read).await.unwrap();
    assert!(lifecycle::read_table(&*file, &header).await.unwrap().is_some());
}
