use std::os::unix::fs::FileExt;

use weft_core::ids::PgId;

use super::*;

const SPACE: SpaceId = SpaceId(1);

fn open(dir: &Path, limit_bytes: u64) -> Arc<DiskCache> {
    Arc::new(DiskCache::open(dir, SiteId(7), limit_bytes).unwrap())
}

fn get(counter: u64, offset: u32, len: u32) -> GetChunk {
    GetChunk { chunk: ChunkId { client: ClientId(3), counter }, pg: PgId(1), offset, len }
}

fn data(get: GetChunk) -> Bytes {
    (get.offset..get.offset + get.len).map(|at| (at / 7) as u8).collect()
}

async fn put(cache: &Arc<DiskCache>, get: GetChunk) {
    cache.write(SPACE, get, vec![data(get)]).await;
}

#[tokio::test]
async fn only_the_fetched_blocks_hit_and_they_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let cache = open(dir.path(), 1 << 20);
    put(&cache, get(1, 8192, 5000)).await;
    assert_eq!(DiskCache::open(dir.path(), SiteId(7), 1).err().unwrap().kind(), io::ErrorKind::ResourceBusy);
    drop(cache);
    let cache = open(dir.path(), 1 << 20);
    for hit in [get(1, 8192, 5000), get(1, 8192, 4096), get(1, 12288, 904)] {
        assert_eq!(cache.read(SPACE, hit).await, Some(data(hit)));
    }
    for miss in [get(1, 0, 4096), get(1, 4096, 8192), get(1, 16384, 4096), get(2, 8192, 4096)] {
        assert_eq!(cache.read(SPACE, miss).await, None);
    }
    assert_eq!(cache.read(SpaceId(2), get(1, 8192, 4096)).await, None);
}

#[tokio::test]
async fn damage_is_a_miss_and_the_next_fetch_repairs_it() {
    let dir = tempfile::tempdir().unwrap();
    let cache = open(dir.path(), 1 << 20);
    let wanted = get(1, 0, 20_000);
    let other = get(2, 0, 20_000);
    put(&cache, other).await;
    let path = cache.path((SPACE, wanted.chunk));
    let file = || File::options().write(true).open(&path).unwrap();
    let damages: [&dyn Fn(); 6] = [
        &|| file().write_all_at(b"xy", 9000).unwrap(),
        &|| file().write_all_at(b"xy", 5).unwrap(),
        &|| file().set_len(10_000).unwrap(),
        &|| file().set_len(3).unwrap(),
        &|| assert!(fs::copy(cache.path((SPACE, other.chunk)), &path).is_ok()),
        &|| fs::remove_dir_all(&cache.dir).unwrap(),
    ];
    for damage in damages {
        put(&cache, wanted).await;
        assert_eq!(cache.read(SPACE, wanted).await, Some(data(wanted)));
        damage();
        assert_eq!(cache.read(SPACE, wanted).await, None);
    }
}

#[tokio::test]
async fn the_least_recently_used_chunks_are_evicted_and_other_files_stay() {
    let dir = tempfile::tempdir().unwrap();
    let cache = open(dir.path(), 350 << 10);
    let chunk = |counter| get(counter, 0, 100 << 10);
    for counter in [1, 2, 3] {
        put(&cache, chunk(counter)).await;
    }
    assert!(cache.read(SPACE, chunk(1)).await.is_some());
    put(&cache, chunk(4)).await;
    let paths = [1, 2, 3, 4].map(|counter| cache.path((SPACE, chunk(counter).chunk)));
    assert_eq!(paths.each_ref().map(|path| path.exists()), [true, false, true, true]);

    let foreign = paths[0].with_file_name("notes.txt");
    fs::write(&foreign, "mine").unwrap();
    drop(cache);
    open(dir.path(), 0);
    assert!(foreign.exists() && !paths.iter().any(|path| path.exists()));
}
