//! The record store contract, tested on every implementation.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;
use weft_core::ids::GroupId;
use weft_core::view::{Changes, View};

use super::{FjallRecords, MemoryRecords, OpenError, RecordStore, RecordStores, SledRecords, collect};

/// Number of offsets that are corrupted, one per round.
const ROUNDS: usize = 4;
const GROUP: GroupId = GroupId(1);

/// A store implementation that can be reopened in the same directory.
struct Kind {
    name: &'static str,
    again: Box<dyn Fn() -> Arc<dyn RecordStores>>,
    dir: tempfile::TempDir,
}

fn kinds() -> Vec<Kind> {
    let memory = MemoryRecords::new();
    let dir = || tempfile::tempdir().unwrap();
    // The record caches are too small for the test data, so that both hits and misses occur.
    vec![
        Kind { name: "memory", again: Box::new(move || Arc::new(memory.clone())), dir: dir() },
        Kind { name: "fjall", again: Box::new(|| Arc::new(FjallRecords::new(8 << 20, 8 << 10))), dir: dir() },
        Kind { name: "sled", again: Box::new(|| Arc::new(SledRecords::new(64 << 20, 8 << 10))), dir: dir() },
    ]
}

/// A node's stores, as its process opens them after each start.
struct Stores {
    stores: Arc<dyn RecordStores>,
    dir: std::path::PathBuf,
}

impl Kind {
    fn start(&self) -> Stores {
        Stores { stores: (self.again)(), dir: self.dir.path().join("meta/records") }
    }
}

impl Stores {
    async fn open(&self, group: GroupId) -> Arc<dyn RecordStore> {
        self.stores.open(&self.dir, group).await.unwrap()
    }

    async fn persist(&self, store: &Arc<dyn RecordStore>) {
        self.stores.persist(store.clone()).await.unwrap();
    }

    async fn set_aside(&self, group: GroupId) {
        self.stores.set_aside(&self.dir, group).await.unwrap();
        assert!(self.dir.with_file_name("records-damaged/1").read_dir().unwrap().count() > 0, "the files are kept");
    }

    async fn wipe(&self, group: GroupId) {
        self.stores.wipe(&self.dir, group).await.unwrap();
    }
}

fn changes<const N: usize>(of: [(&str, Option<&str>); N]) -> Changes {
    let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
    of.into_iter().map(|(key, value)| (bytes(key), value.map(bytes))).collect()
}

fn all(view: &dyn View) -> Vec<(String, String)> {
    let text = |bytes: Bytes| String::from_utf8(bytes.to_vec()).unwrap();
    collect(view, b"", usize::MAX).unwrap().into_iter().map(|(key, value)| (text(key), text(value))).collect()
}

fn pairs<const N: usize>(of: [(&str, &str); N]) -> Vec<(String, String)> {
    of.into_iter().map(|(key, value)| (key.to_string(), value.to_string())).collect()
}

#[tokio::test]
async fn records_are_read_in_order_and_survive_reopening() {
    for kind in kinds() {
        let stores = kind.start();
        let store = stores.open(GROUP).await;
        assert_eq!(store.get(b"a").unwrap(), None, "{}", kind.name);
        store.write(&changes([("b", Some("2")), ("a", Some("1")), ("c\0", Some("")), ("d", Some("4"))])).unwrap();
        store.write(&changes([("d", None)])).unwrap();
        store.write(&changes([("a", Some("one")), ("e", Some("5")), ("missing", None)])).unwrap();
        store.write(&Changes::new()).unwrap();
        let expected = pairs([("a", "one"), ("b", "2"), ("c\0", ""), ("e", "5")]);
        assert_eq!(all(&*store), expected, "{}", kind.name);
        assert_eq!(store.get(b"c\0").unwrap(), Some(Bytes::new()));
        assert_eq!(store.get(b"d").unwrap(), None);
        // Another group of the same database sees nothing of it.
        let other = stores.open(GroupId(2)).await;
        assert_eq!(all(&*other), []);
        other.write(&changes([("a", Some("other"))])).unwrap();
        stores.persist(&store).await;
        drop((store, other, stores));
        let stores = kind.start();
        let store = stores.open(GROUP).await;
        assert_eq!(all(&*store), expected, "{}", kind.name);
        assert_eq!(all(&*stores.open(GroupId(2)).await), pairs([("a", "other")]));
    }
}

#[tokio::test]
async fn a_scan_respects_its_bounds_and_stops_on_break() {
    for kind in kinds() {
        let store = kind.start().open(GROUP).await;
        let many: Changes =
            (0..2000u32).map(|n| (Bytes::from(n.to_be_bytes().to_vec()), Some(Bytes::from("v")))).collect();
        store.write(&many).unwrap();
        let keys = |from: u32, to: u32, limit: usize| {
            let mut found = Vec::new();
            let mut each = |key: &[u8], _: &Bytes| {
                found.push(u32::from_be_bytes(key.try_into().unwrap()));
                if found.len() == limit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            };
            store.scan(&from.to_be_bytes(), &to.to_be_bytes(), &mut each).unwrap();
            found
        };
        assert_eq!(keys(0, 2000, usize::MAX), (0..2000).collect::<Vec<_>>(), "{}", kind.name);
        assert_eq!(keys(255, 1300, usize::MAX), (255..1300).collect::<Vec<_>>());
        assert_eq!(keys(700, 1300, 3), [700, 701, 702]);
        assert_eq!(keys(5, 5, usize::MAX), Vec::<u32>::new());
        assert_eq!(keys(6, 5, usize::MAX), Vec::<u32>::new());
        // A scan callback may read the store.
        let mut inner = 0;
        store
            .scan(&[0; 4], &10u32.to_be_bytes(), &mut |key, _| {
                inner += usize::from(store.get(key).unwrap().is_some());
                ControlFlow::Continue(())
            })
            .unwrap();
        assert_eq!(inner, 10);
    }
}

#[tokio::test]
async fn a_snapshot_is_unaffected_by_later_writes() {
    for kind in kinds() {
        let store = kind.start().open(GROUP).await;
        store.write(&changes([("a", Some("1")), ("b", Some("1")), ("c", Some("1"))])).unwrap();
        let first = store.snapshot().unwrap();
        let same = store.snapshot().unwrap();
        assert_eq!(first.get(b"a").unwrap(), Some(Bytes::from("1")));
        store.write(&changes([("a", Some("2")), ("b", None), ("d", Some("2"))])).unwrap();
        let second = store.snapshot().unwrap();
        store.write(&changes([("a", None), ("b", Some("3")), ("d", None), ("0", Some("3"))])).unwrap();
        for view in [&first, &same] {
            assert_eq!(all(&**view), pairs([("a", "1"), ("b", "1"), ("c", "1")]), "{}", kind.name);
            assert_eq!(view.get(b"d").unwrap(), None);
            assert_eq!(view.get(b"b").unwrap(), Some(Bytes::from("1")));
        }
        assert_eq!(all(&*second), pairs([("a", "2"), ("c", "1"), ("d", "2")]), "{}", kind.name);
        assert_eq!(second.get(b"0").unwrap(), None);
        assert_eq!(all(&*store), pairs([("0", "3"), ("b", "3"), ("c", "1")]));
    }
}

#[tokio::test]
async fn wiping_a_group_leaves_other_groups_intact() {
    for kind in kinds() {
        let stores = kind.start();
        let store = stores.open(GROUP).await;
        let other = stores.open(GroupId(2)).await;
        store.write(&changes([("a", Some("1"))])).unwrap();
        other.write(&changes([("a", Some("2"))])).unwrap();
        stores.persist(&store).await;
        drop(store);
        stores.wipe(GROUP).await;
        let store = stores.open(GROUP).await;
        assert_eq!(all(&*store), [], "{}", kind.name);
        store.write(&changes([("b", Some("new"))])).unwrap();
        stores.persist(&store).await;
        drop((store, other, stores));
        let stores = kind.start();
        assert_eq!(all(&*stores.open(GROUP).await), pairs([("b", "new")]), "{}", kind.name);
        assert_eq!(all(&*stores.open(GroupId(2)).await), pairs([("a", "2")]));
        stores.wipe(GroupId(77)).await;
    }
}

/// Flips one bit per file in each of several rounds. Returns how often the store was still readable, and how often it
/// returned an error.
async fn corrupt_files(kind: &Kind) -> (usize, usize) {
    let expected: Vec<(String, String)> = (0..300).map(|n| (format!("key {n:05}"), "x".repeat(300))).collect();
    {
        let stores = kind.start();
        let store = stores.open(GROUP).await;
        for chunk in expected.chunks(50) {
            let bytes = |text: &String| Bytes::copy_from_slice(text.as_bytes());
            store.write(&chunk.iter().map(|(key, value)| (bytes(key), Some(bytes(value)))).collect()).unwrap();
        }
        stores.persist(&store).await;
    }
    let pristine = tempfile::tempdir().unwrap();
    copy_dir(kind.dir.path(), pristine.path());
    let mut files = Vec::new();
    list_files(kind.dir.path(), &mut files);
    // Corrupt the values, which only their checksums protect.
    let mut good = 0;
    let mut bad = 0;
    for round in 0..ROUNDS {
        std::fs::remove_dir_all(kind.dir.path()).unwrap();
        copy_dir(pristine.path(), kind.dir.path());
        for file in &files {
            let mut bytes = std::fs::read(file).unwrap();
            let places: Vec<usize> =
                bytes.windows(8).enumerate().filter(|(_, w)| *w == b"xxxxxxxx").map(|(at, _)| at).collect();
            if let Some(at) = places.get(places.len() * round / ROUNDS) {
                bytes[at + 3] ^= 0x20;
                std::fs::write(file, bytes).unwrap();
            }
        }
        let stores = kind.start();
        let read = match stores.stores.open(&stores.dir, GROUP).await {
            Ok(store) => collect(&*store, b"", usize::MAX),
            Err(error) => Err(error),
        };
        match read {
            Ok(found) => {
                // An older state is acceptable, as after a crash; wrong data is not.
                for ((key, value), expected) in found.iter().zip(&expected) {
                    assert_eq!((&key[..], &value[..]), (expected.0.as_bytes(), expected.1.as_bytes()), "{}", kind.name);
                }
                good += 1;
            }
            Err(_) => bad += 1,
        }
        // In either case, the store is usable again after quarantine.
        stores.set_aside(GROUP).await;
        let store = stores.open(GROUP).await;
        assert_eq!(all(&*store), [], "{}", kind.name);
        store.write(&changes([("a", Some("1"))])).unwrap();
        assert_eq!(all(&*store), pairs([("a", "1")]));
    }
    (good, bad)
}

fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}

/// Sorted, so that a seed picks the same files on every file system.
fn list_files(dir: &Path, out: &mut Vec<std::path::PathBuf>) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let entry = entry.unwrap();
        if entry.file_type().unwrap().is_dir() { list_files(&entry.path(), out) } else { out.push(entry.path()) }
    }
    out.sort();
}

#[tokio::test]
async fn corrupt_files_give_errors_or_older_records_but_never_wrong_ones() {
    for kind in kinds().into_iter().filter(|kind| kind.name != "memory") {
        let (good, bad) = corrupt_files(&kind).await;
        // Both databases usually detect the corruption and fall back to older records, which log replay then updates.
        assert_eq!(good + bad, ROUNDS, "{}", kind.name);
    }
}

/// Number of random offsets that are corrupted.
const PLACES: usize = 24;

#[tokio::test]
async fn a_byte_flipped_anywhere_gives_an_error_or_the_records_of_an_earlier_batch() {
    use rand::{RngExt, SeedableRng};
    let kind = kinds().into_iter().find(|kind| kind.name == "fjall").unwrap();
    let value = |batch: u32, n: u32| Bytes::from(format!("{batch} {n} ").repeat(300));
    let key = |n: u32| Bytes::from(format!("key {:08x}", n.wrapping_mul(0x9e37_79b1)));
    // Every batch inserts keys, overwrites and deletes some, and records its own number.
    let batch = |batch: u32| {
        let mut changes: Changes = (0..40).map(|n| (key(batch * 40 + n), Some(value(batch, n)))).collect();
        changes.extend((0..batch.min(10)).map(|n| (key((batch - n - 1) * 40 + n), Some(value(batch, 99)))));
        changes.insert(key(batch * 40 + 39), None);
        changes.insert(key(batch.saturating_sub(1) * 40 + 30), None);
        changes.insert(Bytes::from("batch"), Some(Bytes::from(batch.to_string())));
        changes
    };
    const BATCHES: u32 = 160;
    {
        let stores = kind.start();
        let store = stores.open(GROUP).await;
        for n in 0..BATCHES {
            store.write(&batch(n)).unwrap();
        }
        stores.persist(&store).await;
    }
    let pristine = tempfile::tempdir().unwrap();
    copy_dir(kind.dir.path(), pristine.path());
    let mut files = Vec::new();
    list_files(kind.dir.path(), &mut files);
    let mut models: Vec<BTreeMap<Bytes, Bytes>> = vec![BTreeMap::new()];
    for n in 0..BATCHES {
        let mut model = models.last().unwrap().clone();
        for (key, change) in batch(n) {
            match change {
                Some(value) => model.insert(key, value),
                None => model.remove(&key),
            };
        }
        models.push(model);
    }
    let mut rng = rand::rngs::SmallRng::seed_from_u64(11);
    let mut noticed = 0;
    for place in 0..PLACES {
        std::fs::remove_dir_all(kind.dir.path()).unwrap();
        copy_dir(pristine.path(), kind.dir.path());
        // Each file in turn, including the small ones, but not the unwritten tail.
        let file = &files[place % files.len()];
        let mut bytes = std::fs::read(file).unwrap();
        let Some(last) = bytes.iter().rposition(|byte| *byte != 0) else { continue };
        let at = rng.random_range(0..=last);
        bytes[at] ^= 1 << rng.random_range(0..8);
        std::fs::write(file, bytes).unwrap();
        let stores = kind.start();
        let Ok(store) = stores.stores.open(&stores.dir, GROUP).await else {
            noticed += 1;
            let refused = stores.stores.try_open(&stores.dir, GROUP).await.err();
            assert!(matches!(refused, Some(OpenError::Corrupt(_))), "{} at {at}: {refused:?}", file.display());
            stores.set_aside(GROUP).await;
            assert_eq!(all(&*stores.open(GROUP).await), []);
            continue;
        };
        let place = format!("{} at {at}", file.display());
        let number = store.get(b"batch").unwrap().map(|text| String::from_utf8(text.to_vec()).unwrap());
        let model = number.map_or(&models[0], |number| &models[number.parse::<usize>().unwrap() + 1]);
        let found: BTreeMap<Bytes, Bytes> = collect(&*store, b"", usize::MAX).unwrap().into_iter().collect();
        assert!(found == *model, "{place}: not the records of any batch");
        for n in 0..BATCHES * 40 {
            assert_eq!(store.get(&key(n)).unwrap().as_ref(), model.get(&key(n)), "{place}: one by one");
        }
    }
    assert!(noticed > 0);
}

#[tokio::test]
async fn every_flipped_byte_of_a_manifest_is_reported_as_corruption() {
    let kind = kinds().into_iter().find(|kind| kind.name == "fjall").unwrap();
    kind.start().open(GROUP).await.write(&changes([("a", Some("1"))])).unwrap();
    let stores = kind.start();
    for tree in ["keyspaces/0", "keyspaces/1"].map(|tree| stores.dir.join(tree)) {
        let current = std::fs::read(tree.join("current")).unwrap();
        let manifest = tree.join(format!("v{}", u64::from_le_bytes(current[..8].try_into().unwrap())));
        let intact = std::fs::read(&manifest).unwrap();
        for at in 0..intact.len() {
            let mut bytes = intact.clone();
            bytes[at] ^= 1;
            std::fs::write(&manifest, bytes).unwrap();
            let refused = stores.stores.try_open(&stores.dir, GROUP).await.err();
            assert!(matches!(refused, Some(OpenError::Corrupt(_))), "{} at {at}: {refused:?}", manifest.display());
        }
        std::fs::write(&manifest, intact).unwrap();
    }
    assert_eq!(all(&*stores.open(GROUP).await), pairs([("a", "1")]));
}

#[tokio::test]
async fn corruption_that_the_database_misses_is_an_error() {
    // Write directly to the database, to simulate it returning the wrong page.
    let dir = tempfile::tempdir().unwrap();
    let stores = FjallRecords::new(8 << 20, 1 << 20);
    let store = stores.open(dir.path(), GROUP).await.unwrap();
    store.write(&changes([("d", Some("good"))])).unwrap();
    stores.persist(store.clone()).await.unwrap();
    drop(store);
    {
        let db = fjall::Database::builder(dir.path()).open().unwrap();
        let keyspace = db.keyspace("group-1", fjall::KeyspaceCreateOptions::default).unwrap();
        keyspace.insert("b", super::checksums::seal(b"c", b"of another key")).unwrap();
    }
    let error = stores.open(dir.path(), GROUP).await.err().unwrap();
    assert!(error.to_string().contains("the record of key b is corrupt"), "{error}");
}

#[tokio::test]
async fn corruption_in_an_open_store_is_an_error_on_read() {
    let dir = tempfile::tempdir().unwrap();
    let db = ::sled::Config::new().path(dir.path()).open().unwrap();
    let tree = db.open_tree("group-1").unwrap();
    let store = super::sled::over(db, tree.clone());
    store.write(&changes([("a", Some("1")), ("d", Some("good"))])).unwrap();
    tree.insert("a", "no sum at all").unwrap();
    tree.insert("b", super::checksums::seal(b"c", b"of another key")).unwrap();
    assert!(store.get(b"a").is_err());
    assert!(store.get(b"b").is_err());
    assert_eq!(store.get(b"d").unwrap(), Some(Bytes::from("good")));
    assert!(collect(&store, b"", 10).is_err());
    assert!(store.snapshot().unwrap().get(b"a").is_err());
}

#[tokio::test]
async fn a_crash_of_the_memory_store_loses_a_suffix_of_whole_batches() {
    let mut kept = std::collections::BTreeSet::new();
    for roll in 0..50 {
        let records = MemoryRecords::new();
        let stores = Stores { stores: Arc::new(records.clone()), dir: "".into() };
        let store = stores.open(GROUP).await;
        let write = |n: u32| {
            let value = n.to_string();
            store
                .write(&changes([("a", Some(&value)), ("b", if n.is_multiple_of(2) { None } else { Some(&value) })]))
                .unwrap();
        };
        (0..3).for_each(write);
        stores.persist(&store).await;
        (3..8).for_each(write);
        drop(store);
        let fell_back = records.crash(roll);
        let store = stores.open(GROUP).await;
        let n: u32 = all(&*store)[0].1.parse().unwrap();
        assert_eq!(fell_back, u64::from(n < 7));
        let text = n.to_string();
        assert!((2..8).contains(&n));
        let expected = if n.is_multiple_of(2) { pairs([("a", &text)]) } else { pairs([("a", &text), ("b", &text)]) };
        assert_eq!(all(&*store), expected);
        kept.insert(n);
        records.crash(roll);
        assert_eq!(all(&*stores.open(GROUP).await), expected, "records that survived one crash survive the next");
    }
    assert_eq!(kept.len(), 6, "every batch is the last survivor in some run");
}

#[derive(Clone, Debug)]
enum Act {
    Write(BTreeMap<u8, Option<u16>>),
    Snapshot,
    Forget(usize),
    Get(u8),
    Reopen,
}

fn acts() -> impl Strategy<Value = Vec<Act>> {
    let write = prop::collection::btree_map(0..40u8, prop::option::weighted(0.7, any::<u16>()), 1..12);
    let act = prop_oneof![
        6 => write.prop_map(Act::Write),
        2 => Just(Act::Snapshot),
        1 => any::<usize>().prop_map(Act::Forget),
        4 => (0..40u8).prop_map(Act::Get),
        1 => Just(Act::Reopen),
    ];
    prop::collection::vec(act, 1..60)
}

type Model = BTreeMap<Bytes, Bytes>;

fn agrees(view: &dyn View, model: &Model, name: &str) {
    let found: Model = collect(view, b"", usize::MAX).unwrap().into_iter().collect();
    assert_eq!(found, *model, "{name}");
    for key in 0..40u8 {
        assert_eq!(view.get(&[key]).unwrap().as_ref(), model.get(&[key][..]), "{name}: {key}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn every_store_and_its_snapshots_agree_with_an_ordered_map(acts in acts()) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        for kind in kinds() {
            runtime.block_on(async {
                let mut stores = kind.start();
                let mut store = stores.open(GROUP).await;
                let mut model = Model::new();
                let mut views: Vec<(Arc<dyn View + Send + Sync>, Model)> = Vec::new();
                for act in &acts {
                    match act {
                        Act::Write(batch) => {
                            let batch: Changes = batch
                                .iter()
                                .map(|(key, value)| {
                                    let value = value.map(|value| Bytes::from(vec![value as u8; usize::from(value) % 300]));
                                    (Bytes::from(vec![*key]), value)
                                })
                                .collect();
                            store.write(&batch).unwrap();
                            for (key, value) in batch {
                                match value {
                                    Some(value) => model.insert(key, value),
                                    None => model.remove(&key),
                                };
                            }
                        }
                        Act::Snapshot => views.push((store.snapshot().unwrap(), model.clone())),
                        Act::Forget(n) => {
                            if !views.is_empty() {
                                views.swap_remove(n % views.len());
                            }
                        }
                        Act::Get(key) => assert_eq!(store.get(&[*key]).unwrap().as_ref(), model.get(&[*key][..])),
                        Act::Reopen => {
                            for (view, model) in views.drain(..) {
                                agrees(&*view, &model, kind.name);
                            }
                            stores.persist(&store).await;
                            drop((store, stores));
                            stores = kind.start();
                            store = stores.open(GROUP).await;
                        }
                    }
                }
                agrees(&*store, &model, kind.name);
                for (view, model) in &views {
                    agrees(&**view, model, kind.name);
                }
            });
        }
    }
}

/// Total size of the tables under a directory, excluding the journals.
fn tables(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let len = |path: std::path::PathBuf| match path.is_dir() {
        true => tables(&path),
        false if path.extension().is_some_and(|extension| extension == "jnl") => 0,
        false => path.metadata().unwrap().len(),
    };
    entries.map(len).sum()
}

#[tokio::test]
async fn the_space_of_deleted_records_is_reclaimed() {
    let dir = tempfile::tempdir().unwrap();
    let stores = Stores { stores: Arc::new(FjallRecords::new(8 << 20, 8 << 10)), dir: dir.path().join("records") };
    let store = stores.open(GROUP).await;
    // Pseudo-random values, so that compression does not shrink them.
    let value =
        |n: u32| -> Bytes { (0..200u32).map(|at| ((n * 1000 + at).wrapping_mul(2_654_435_761) >> 13) as u8).collect() };
    let key = |n: u32| Bytes::copy_from_slice(&n.to_be_bytes());
    let change = |range: std::ops::Range<u32>, there: bool| -> Changes {
        range.map(|n| (key(n), there.then(|| value(n)))).collect()
    };
    for part in 0..20 {
        store.write(&change(part * 1000..part * 1000 + 1000, true)).unwrap();
    }
    store.write(&change(0..8000, false)).unwrap();
    stores.stores.tidy(store.clone()).await.unwrap();
    let full = tables(&stores.dir);
    assert!(full > 1 << 20, "{full} bytes: the records to delete next are in tables");
    for part in 8..20 {
        store.write(&change(part * 1000..part * 1000 + 999, false)).unwrap();
    }
    stores.stores.tidy(store.clone()).await.unwrap();
    let left = tables(&stores.dir);
    assert!(left < full / 20, "{left} of {full} bytes are left");
    assert_eq!(collect(&*store, b"", 100).unwrap().len(), 12);
    drop(store);
    assert_eq!(collect(&*stores.open(GROUP).await, b"", 100).unwrap().len(), 12);
}

#[tokio::test]
async fn a_locked_database_is_unavailable_and_left_unchanged() {
    for kind in kinds().into_iter().filter(|kind| kind.name != "memory") {
        let holder = kind.start();
        let other = kind.start();
        let store = holder.open(GROUP).await;
        store.write(&changes([("a", Some("1"))])).unwrap();
        holder.persist(&store).await;
        let refused = other.stores.try_open(&other.dir, GROUP).await.err();
        assert!(matches!(refused, Some(OpenError::Unavailable(_))), "{}: {refused:?}", kind.name);
        assert!(other.stores.wipe(&other.dir, GROUP).await.is_err(), "{}", kind.name);
        drop(store);
        assert_eq!(all(&*other.open(GROUP).await), pairs([("a", "1")]), "{}", kind.name);
    }
}
