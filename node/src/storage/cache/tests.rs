use weft_core::checksum::block_sums;

use super::*;
use crate::disk::MemDisk;

const LEN: u32 = 3 * BLOCK + 100;
const FILE_BYTES: u64 = LEN as u64 + 16;

fn key(counter: u64) -> Key {
    (SpaceId(1), ChunkId { client: ClientId(2), counter })
}

fn chunk(counter: u64) -> Blocks {
    let data: Bytes = (0..LEN).map(|at| (at / 7 + counter as u32) as u8).collect();
    Blocks { offset: 0, sums: block_sums(key(counter).1, 0, &data), data, chunk_len: LEN }
}

async fn cached(cache: &Cache) -> Vec<u64> {
    let mut found = Vec::new();
    for counter in 0..10 {
        found.extend(cache.read(key(counter), 0, 1).await.map(|_| counter));
    }
    found
}

#[tokio::test]
async fn each_pool_evicts_its_least_recently_used_chunk_and_survives_a_restart() {
    let disk = Arc::new(MemDisk::new());
    let cache = Cache::open(disk.clone(), 0).await;
    for (counter, pool) in [(0, 9), (1, 7), (2, 7)] {
        cache.insert(key(counter), pool, 2 * FILE_BYTES, &chunk(counter)).await;
    }

    let tail = cache.read(key(1), BLOCK + 1, u32::MAX).await.unwrap();
    assert_eq!((tail.offset, tail.data), (BLOCK, chunk(1).data.slice(BLOCK as usize..)));
    cache.insert(key(3), 7, 2 * FILE_BYTES, &chunk(3)).await;
    assert_eq!(cached(&cache).await, [0, 1, 3]);

    let cache = Cache::open(disk.clone(), 0).await;
    assert_eq!(cached(&cache).await, [0, 1, 3]);
    cache.trim(|pool| if pool == 7 { FILE_BYTES } else { 0 }).await;
    assert_eq!(cached(&cache).await, [3]);
    assert_eq!(disk.list(Path::new(DIRECTORY)).await.unwrap().len(), 1);
}

#[tokio::test]
async fn a_damaged_file_is_a_miss_and_a_full_disk_gets_none() {
    let disk = Arc::new(MemDisk::new());
    let cache = Cache::open(disk.clone(), 0).await;
    cache.insert(key(1), 7, u64::MAX, &chunk(1)).await;
    let path = Entry { key: key(1), pool: 7, len: LEN }.path();
    disk.write_small(&path, &vec![0; FILE_BYTES as usize]).await.unwrap();
    assert_eq!(cached(&cache).await, [0u64; 0]);

    let cache = Cache::open(disk.clone(), u64::MAX / 2).await;
    cache.insert(key(2), 7, u64::MAX, &chunk(2)).await;
    assert_eq!(disk.list(Path::new(DIRECTORY)).await.unwrap().len(), 0);
}
