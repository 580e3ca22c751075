use std::fs;

use super::*;
use crate::records::collect;

fn change(n: u32) -> Changes {
    Changes::from([(Bytes::from(format!("key {n:08}")), Some(Bytes::from(vec![n as u8; 1000])))])
}

#[tokio::test]
async fn a_full_memtable_is_flushed_to_tables() {
    const BOUND: u64 = 64 << 10;
    let dir = tempfile::tempdir().unwrap();
    let stores = FjallRecords::new(1 << 20, 0).with_memtable_bytes(BOUND);
    let store = FjallStore::open(&stores, dir.path(), GroupId(1)).unwrap();
    for n in 0..1000 {
        store.write(&change(n)).unwrap();
        if let Some(thread) = store.flush_thread.lock().take() {
            thread.join().unwrap();
        }
        assert!(store.keyspace.tree.active_memtable().size() < BOUND);
    }
    assert!(store.keyspace.tree.table_count() > 0);
    assert_eq!(store.get(b"key 00000007").unwrap(), Some(vec![7; 1000].into()));
}

#[tokio::test]
async fn a_dropped_store_releases_the_database() {
    let dir = tempfile::tempdir().unwrap();
    for life in 0..20 {
        let stores = FjallRecords::new(1 << 20, 1 << 20).with_memtable_bytes(64 << 10);
        let store = stores.open(dir.path(), GroupId(1)).await.unwrap();
        (0..80).for_each(|n| store.write(&change(life * 80 + n)).unwrap());
        drop(store);
        // This fails if the database is still open.
        drop(Database::builder(dir.path()).open().unwrap());
    }
}

#[tokio::test]
async fn an_open_snapshot_keeps_its_records_but_no_later_memtables() {
    let dir = tempfile::tempdir().unwrap();
    let store = FjallStore::open(&stores(), dir.path(), GroupId(1)).unwrap();
    let remove = |n| store.write(&change(n).into_keys().map(|key| (key, None)).collect()).unwrap();
    (0..50).for_each(|n| store.write(&change(n)).unwrap());
    store.flush().unwrap();
    (50..100).for_each(|n| store.write(&change(n)).unwrap());
    remove(7);
    let before = collect(&store, &[], usize::MAX).unwrap();

    let snapshot = store.snapshot().unwrap();
    (0..100).for_each(remove);
    for round in 1..=20 {
        (0..100).for_each(|n| store.write(&change(round * 100 + n)).unwrap());
        assert_eq!(collect(&*snapshot, &[], usize::MAX).unwrap(), before);
        let found = [6, 7, 60, 100].map(|n| snapshot.get(format!("key {n:08}").as_bytes()).unwrap().is_some());
        assert_eq!(found, [true, false, true, false]);

        store.flush().unwrap();
        store.keyspace.major_compact().unwrap();
    }
    assert!(store.keyspace.tree.version_memtable_size_sum() < 500_000);
}

#[test]
fn many_groups_share_the_memory_of_a_few() {
    let dir = tempfile::tempdir().unwrap();
    let stores = stores();
    let open = |group| FjallStore::open(&stores, dir.path(), GroupId(group)).unwrap();
    let groups: Vec<_> = (1..=8).map(open).collect();
    assert_eq!([groups[3].memtable_bytes, groups[7].memtable_bytes], [MEMTABLE_BYTES, MEMTABLE_BYTES / 2]);
}

fn stores() -> FjallRecords {
    FjallRecords::new(1 << 20, 1 << 20)
}

/// Group 1 gets 100 records, a checkpoint and 3 more. Group 2 gets 2 in between, and is never flushed.
fn write_with_checkpoint(dir: &Path) {
    let stores = stores();
    let [busy, idle] = [1, 2].map(|group| FjallStore::open(&stores, dir, GroupId(group)).unwrap());
    for n in 0..103 {
        if n == 100 {
            checkpoint(&busy.keyspace, &busy.db).unwrap();
        } else if n % 50 == 0 {
            idle.write(&change(n / 50)).unwrap();
        }
        busy.write(&change(n)).unwrap();
    }
    busy.persist_blocking().unwrap();
}

/// The number of a group's records, which must be those of the first changes.
async fn count(dir: &Path, group: u32) -> Result<usize, OpenError> {
    let store = stores().open_unverified(dir, GroupId(group)).await?;
    let found = collect(&*store, &[], usize::MAX).map_err(OpenError::corrupt)?;
    for (n, (key, value)) in (0..).zip(&found) {
        assert_eq!(change(n).get(key), Some(&Some(value.clone())));
    }
    Ok(found.len())
}

#[tokio::test]
async fn a_start_replays_only_what_is_not_in_tables() {
    let dir = tempfile::tempdir().unwrap();
    write_with_checkpoint(dir.path());
    fs::write(dir.path().join("journal.trimmed"), "left by a crash").unwrap();

    assert_eq!(count(dir.path(), 1).await, Ok(103));
    assert!(fs::metadata(dir.path().join("0.jnl")).unwrap().len() < 7000);

    stores().open(dir.path(), GroupId(1)).await.unwrap().write(&change(103)).unwrap();
    assert_eq!([count(dir.path(), 1).await, count(dir.path(), 2).await], [Ok(104), Ok(2)]);
}

#[tokio::test]
async fn trimming_keeps_a_torn_or_corrupt_journal_as_fjall_would_find_it() {
    let dir = tempfile::tempdir().unwrap();
    write_with_checkpoint(dir.path());
    let path = dir.path().join("0.jnl");
    fs::File::options().write(true).open(&path).unwrap().set_len(200_000).unwrap();
    let intact = fs::read(&path).unwrap();
    let find = |key: &[u8]| memchr::memmem::find(&intact, key).unwrap() + key.len();
    // The key of a link begins alike.
    let checkpoint = memchr::memmem::rfind(&intact[..find(b"key 00000100")], &CHECKPOINT_KEY).unwrap();

    for (at, left) in [(checkpoint, 100), (find(b"key 00000100"), 100), (find(b"key 00000102"), 102)] {
        fs::write(&path, &intact[..at]).unwrap();
        assert_eq!([count(dir.path(), 1).await, count(dir.path(), 2).await], [Ok(left), Ok(2)]);
    }

    for at in [checkpoint + CHECKPOINT_KEY.len(), find(b"key 00000007"), find(b"key 00000101")] {
        let mut flipped = intact.clone();
        flipped[at + 2] ^= 1;
        fs::write(&path, flipped).unwrap();
        assert!(matches!(count(dir.path(), 1).await, Err(OpenError::Corrupt(_))));
    }
}

#[tokio::test]
async fn a_gap_in_the_journals_is_corrupt() {
    let dir = tempfile::tempdir().unwrap();
    write_with_checkpoint(dir.path());
    let [first, second] = ["0.jnl", "1.jnl"].map(|name| dir.path().join(name));
    fs::File::options().write(true).open(&first).unwrap().set_len(200_000).unwrap();
    let intact = fs::read(&first).unwrap();
    let batch = memchr::memmem::find(&intact, b"key 00000101").unwrap() - 34;
    let is_corrupt = async || matches!(count(dir.path(), 1).await, Err(OpenError::Corrupt(_)));

    for bit in [5, 6, 20, 63] {
        let mut flipped = intact.clone();
        flipped[batch + 5 + bit / 8] ^= 1 << (bit % 8);
        fs::write(&first, flipped).unwrap();
        assert!(is_corrupt().await, "bit {bit} of a sequence number");
    }

    fs::remove_file(&first).unwrap();
    assert_eq!(count(dir.path(), 1).await, Ok(100), "the loss of all journals leaves no gap");

    fs::write(&second, &intact[batch..]).unwrap();
    for kept in [batch - 20, 0] {
        fs::write(&first, &intact[..kept]).unwrap();
        assert!(is_corrupt().await, "{kept} bytes of the older journal");
    }

    // fjall flushes a sealed journal as it opens, whichever group has asked.
    fs::write(dir.path().join("2.jnl"), []).unwrap();
    assert!(matches!(count(dir.path(), 2).await, Err(OpenError::Corrupt(_))));
    assert!(is_corrupt().await);

    fs::write(&first, &intact[..batch]).unwrap();
    assert_eq!(count(dir.path(), 1).await, Ok(103));
}

#[tokio::test]
async fn a_missing_file_is_reported_and_can_be_put_back() {
    let [dir, aside] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    write_with_checkpoint(dir.path());
    let saved = aside.path().join("saved");

    for name in ["keyspaces/0/current", "keyspaces/1/current", "keyspaces/2/current", "keyspaces/0", "version", "lock"]
    {
        fs::rename(dir.path().join(name), &saved).unwrap();
        assert!(matches!(count(dir.path(), 1).await, Err(OpenError::Corrupt(_))), "{name}");
        fs::rename(&saved, dir.path().join(name)).unwrap();
        assert_eq!([count(dir.path(), 1).await, count(dir.path(), 2).await], [Ok(103), Ok(2)], "{name}");
    }
}

#[tokio::test]
async fn a_group_outlasts_the_deletion_of_an_earlier_keyspace_with_its_id() {
    let dir = tempfile::tempdir().unwrap();
    let first = stores();
    let kept = first.open(dir.path(), GroupId(1)).await.unwrap();
    first.wipe(dir.path(), GroupId(2)).await.unwrap();
    drop(kept);

    let store = stores().open(dir.path(), GroupId(3)).await.unwrap();
    store.write(&change(0)).unwrap();
    store.persist_blocking().unwrap();
    drop(store);

    // These make fjall compact its list of keyspaces.
    for group in 4..7 {
        assert_eq!(count(dir.path(), group).await, Ok(0));
    }
    assert_eq!(count(dir.path(), 3).await, Ok(1));
}

#[tokio::test]
async fn tables_that_are_older_than_the_checkpoint_are_corrupt() {
    let [older, newer] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    assert_eq!(count(older.path(), 1).await, Ok(0));
    write_with_checkpoint(newer.path());

    fs::rename(newer.path().join("0.jnl"), older.path().join("0.jnl")).unwrap();
    assert!(matches!(count(older.path(), 1).await, Err(OpenError::Corrupt(_))));
    assert!(fs::metadata(older.path().join("0.jnl")).unwrap().len() > 100_000, "the journal was trimmed");
}

#[tokio::test]
async fn a_bulk_load_bypasses_the_journal_and_its_corruption_fails_reads() {
    let dir = tempfile::tempdir().unwrap();
    let store = stores().open(dir.path(), GroupId(1)).await.unwrap();
    assert_eq!(store.get(b"key 00000007"), Ok(None));
    for part in [0..300, 300..600, 600..601] {
        store.load_blocking(&part.flat_map(change).collect()).unwrap();
    }
    assert!(store.get(b"key 00000007").unwrap().is_some() && store.stored_bytes() > 600_000);
    drop(store);

    assert_eq!(count(dir.path(), 1).await, Ok(601));
    assert!(fs::metadata(dir.path().join("0.jnl")).unwrap().len() < 2000);

    for table in fs::read_dir(dir.path().join("keyspaces/1/tables")).unwrap() {
        let table = table.unwrap().path();
        let mut bytes = fs::read(&table).unwrap();
        if let Some(at) = memchr::memmem::find(&bytes, &[200; 1000]) {
            bytes[at] ^= 1;
            fs::write(table, bytes).unwrap();
        }
    }
    let store = stores().open_unverified(dir.path(), GroupId(1)).await.unwrap();
    assert!(store.get(b"key 00000200").is_err() && collect(&*store, &[], usize::MAX).is_err());
    drop(store);
    assert!(matches!(stores().try_open(dir.path(), GroupId(1)).await, Err(OpenError::Corrupt(_))));
}
