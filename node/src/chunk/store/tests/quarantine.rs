//! Tests of segments that recovery cannot read.

use super::*;
use crate::chunk::format::{FIRST_RECORD, PAGE};

/// Stores chunks, waits until the full segments are sealed, and returns the path of the first segment.
async fn fill(disk: &Arc<dyn Disk>, indexes: &dyn ChunkIndexes, chunks: u64) -> PathBuf {
    let store = open(disk, indexes).await.unwrap();
    for counter in 0..chunks {
        store.put(chunk(counter, 20_000)).await.unwrap();
    }
    until_sealed(&store).await;

    let (place, _) = store.location_and_sums(key(0)).await.unwrap().unwrap();
    crate::chunk::segment::path(Path::new("chunks/segments"), place.segment)
}

async fn until_sealed(store: &Store) {
    for _ in 0..100 {
        if store.inner.state.lock().retired.is_empty() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    panic!("a retired segment was not sealed");
}

async fn overwrite(disk: &Arc<dyn Disk>, path: &Path, at: u64, bytes: Vec<u8>) {
    let file = disk.open(path, OpenMode::Write).await.unwrap();
    crate::env::write_durable(&*file, at, vec![bytes.into()]).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_used_segment_that_starts_with_zeros_is_no_spare() {
    // Only the index shows that an unsealed segment was used, and without the index only the trailer does.
    for is_sealed in [false, true] {
        let (mem, disk) = mem();
        let indexes = RollbackIndexes::default();
        let path = fill(&disk, &indexes, if is_sealed { 8 } else { 2 }).await;
        if is_sealed {
            indexes.batches.lock().clear();
        }
        let start = mem.bytes(&path)[..(FIRST_RECORD + 2 * PAGE) as usize].to_vec();
        overwrite(&disk, &path, 0, vec![0; start.len()]).await;

        let store = open(&disk, &indexes).await.unwrap();
        assert_eq!(store.recovery_report().set_aside, 1);
        for counter in 100..110 {
            store.put(chunk(counter, 20_000)).await.unwrap();
        }
        drop(store);

        overwrite(&disk, &path, 0, start).await;
        let store = open(&disk, &indexes).await.unwrap();
        assert_eq!(read(&store, 1).await.unwrap(), bytes(1, 20_000));
    }
}

#[tokio::test(start_paused = true)]
async fn a_record_that_is_unreadable_at_one_start_is_found_at_the_next() {
    let (mem, disk) = mem();
    let store = open(&disk, &MemoryIndexes).await.unwrap();
    for counter in 0..3 {
        store.put(chunk(counter, 20_000)).await.unwrap();
    }
    let (last, _) = store.location_and_sums(key(2)).await.unwrap().unwrap();
    drop(store);

    mem.fail_reads(Some(last.offset));
    let store = open(&disk, &MemoryIndexes).await.unwrap();
    mem.fail_reads(None);
    assert_eq!(store.recovery_report().set_aside, 1);
    assert_eq!(read(&store, 1).await.unwrap(), bytes(1, 20_000));
    store.put(chunk(3, 20_000)).await.unwrap();
    until_sealed(&store).await;
    drop(store);

    let store = open(&disk, &MemoryIndexes).await.unwrap();
    for counter in 0..4 {
        assert_eq!(read(&store, counter).await.unwrap(), bytes(counter, 20_000));
    }
}

#[tokio::test(start_paused = true)]
async fn a_segment_with_a_corrupt_trailer_is_sealed_again() {
    let (_, disk) = mem();
    let indexes = RollbackIndexes::default();
    let path = fill(&disk, &indexes, 8).await;
    overwrite(&disk, &path, SEGMENT - PAGE, vec![0; PAGE as usize]).await;

    let store = open(&disk, &indexes).await.unwrap();
    until_sealed(&store).await;
    assert_eq!(read(&store, 0).await.unwrap(), bytes(0, 20_000));
}
