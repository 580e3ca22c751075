//! Damages and removes objects of a repository. Each file comes back exactly or is named, and the next backup is whole.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use futures::{FutureExt, StreamExt, TryStreamExt};
use object_store::memory::InMemory;
use object_store::{ObjectStore, ObjectStoreExt};
use weft_client::fsck::FsckOptions;
use weft_core::ids::ChunkId;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::cluster::Cluster;
use super::faults::repository;
use super::{DIR, Files, Source, initialised};
use crate::format::{CONFIG, PACKS};
use crate::index::Index;
use crate::spare::spare_of;
use crate::{Error, Key, Repository, Retention, Store, Transfer};

/// Unless `PROPTEST_CASES` is set.
const CASES: u64 = 120;
/// One case in so many is also restored into a cluster.
const RESTORED_EVERY: u64 = 10;

#[derive(Clone, Copy, Debug)]
enum Harm {
    Flip { at: usize },
    Truncate { at: usize },
    Remove,
}

impl Harm {
    async fn apply(self, objects: &InMemory, name: &str) {
        let Ok(found) = objects.get(&name.into()).await else { return };
        let mut data = found.bytes().await.unwrap().to_vec();
        let len = data.len();
        match self {
            Harm::Remove => return objects.delete(&name.into()).await.unwrap(),
            _ if len == 0 => return,
            Harm::Flip { at } => data[at / 8 % len] ^= 1 << (at % 8),
            Harm::Truncate { at } => data.truncate(at % len),
        }
        objects.put(&name.into(), data.into()).await.unwrap();
    }
}

async fn names(objects: &InMemory) -> Vec<String> {
    objects.list(None).map_ok(|object| object.location.to_string()).try_collect().await.unwrap()
}

fn skipping() -> Arc<Transfer> {
    Arc::new(Transfer::default().skipping_damaged(true))
}

/// The files at or below the paths that a command has named.
fn named(transfer: &Transfer, files: &Files) -> BTreeSet<String> {
    let paths = transfer.damaged_paths();
    files.keys().filter(|name| paths.iter().any(|path| Path::new(DIR).join(name).starts_with(path))).cloned().collect()
}

/// Checks that each file is copied exactly, or is named and absent. Returns the named ones.
async fn get(repository: &Repository, id: &str, files: &Files) -> crate::Result<BTreeSet<String>> {
    let transfer = skipping();
    let dir = tempfile::tempdir().unwrap();
    let copy = repository.get(id, Path::new(DIR), dir.path(), &transfer).boxed_local().await?.path;

    let named = named(&transfer, files);
    for (name, data) in files {
        let found = std::fs::read(copy.join(name)).ok().map(Bytes::from);
        assert!(found.as_ref() == (!named.contains(name)).then_some(data), "{name}, with {named:?} named");
    }
    Ok(named)
}

/// The same for a restore, in which reading a named file must fail.
async fn restore(repository: &Repository, id: &str, files: &Files) -> crate::Result<BTreeSet<String>> {
    let transfer = skipping();
    let target = Cluster::start().boxed_local().await;
    let restored = repository.restore(&target.client, id, &transfer).boxed_local().await;

    let named = named(&transfer, files);
    if restored.is_ok() {
        let fs = &target.fs();
        let read = files.keys().map(|name| async move { fs.read(format!("{DIR}/{name}")).boxed_local().await.ok() });
        for ((name, data), found) in files.iter().zip(futures::future::join_all(read).await) {
            assert!(found.as_ref() == (!named.contains(name)).then_some(data), "{name}, with {named:?} named");
        }
    }
    target.stop().await;
    restored.map(|_| named)
}

/// A source with three backups.
async fn source() -> Source {
    Source::new(&[&["a", "b", "c", "d"], &["e", "f"], &["a", "g"]]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_random_damage_each_file_comes_back_exactly_or_is_named() {
    let source = source().await;
    let (id, files) = source.backups.last().unwrap();
    let all = names(&source.objects).await;
    let number = |name| std::env::var(name).ok().and_then(|text| text.parse().ok());
    let seed: u64 = number("PROPTEST_RNG_SEED").unwrap_or(1);

    let case = async |case: u64| {
        let roll = |nth: u64| xxh3_64_with_seed(&[case, nth].map(u64::to_be_bytes).concat(), seed) as usize;
        let objects = source.objects.fork();
        let mut harmed = BTreeSet::new();
        for nth in 0..1 << (roll(0) % 4) {
            let at = roll(3 * nth + 1);
            let name = &all[roll(3 * nth + 2) % all.len()];
            [Harm::Flip { at }, Harm::Truncate { at }, Harm::Remove][roll(3 * nth + 3) % 3].apply(&objects, name).await;
            harmed.insert(name.clone());
        }

        let has_lost = |name: &str| harmed.contains(name) && harmed.contains(&spare_of(name));
        let opened = Repository::open(Store::over(Arc::new(objects)), &Key::parse(b"right")).await;
        let Ok(repository) = opened else { return assert!(has_lost(CONFIG), "case {case}: {harmed:?}") };

        let lost = match get(&repository, id, files).await {
            Ok(lost) => lost,
            // Only its manifest is needed to name the files.
            Err(error) => return assert!(harmed.contains(&spare_of(&format!("backups/{id}"))), "case {case}: {error}"),
        };
        let is_single = harmed.len() == 1 && !harmed.iter().any(|name| name.starts_with(PACKS));
        assert!(lost.is_empty() || !is_single, "case {case}: {harmed:?} costs {lost:?}");

        if case.is_multiple_of(RESTORED_EVERY) {
            match restore(&repository, id, files).await {
                Ok(named) => assert_eq!(named, lost, "case {case}"),
                Err(error) => assert!(harmed.iter().any(|name| has_lost(name)), "case {case}: {error}"),
            }
        }
    };
    futures::stream::iter(0..number("PROPTEST_CASES").unwrap_or(CASES)).for_each_concurrent(6, case).await;
    source.cluster.stop().await;
}

/// Flips a bit of a chunk's best copy.
async fn flip(objects: &InMemory, chunk: ChunkId) {
    let index = Index::load(&repository(objects.clone())).await.unwrap();
    let entry = index.entries[index.position(chunk).unwrap()];
    let harm = Harm::Flip { at: 8 * (entry.range().start as usize + 100) };
    harm.apply(objects, &index.packs[entry.pack as usize].object()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_chunk_costs_only_its_file_and_the_next_backup_replaces_it() {
    let source = source().await;
    let (id, files) = source.backups.last().unwrap();
    let transfer = Transfer::default();

    let mut lost = Vec::new();
    for (key, _) in source.cluster.chunks().await {
        let objects = source.objects.fork();
        let repository = repository(objects.clone());
        flip(&objects, key.chunk).await;

        for _ in 0..3 {
            repository.verify_share(1.0 / 3.0, &transfer).boxed_local().await.unwrap();
        }
        let verified = repository.verify(false, &transfer).boxed_local().await.unwrap();
        assert!(!verified.damaged.is_empty() && verified.all_read_since.is_some(), "{verified:?}");

        let named = get(&repository, id, files).await.unwrap();
        let paths: Vec<PathBuf> = named.iter().map(|name| Path::new(DIR).join(name)).collect();
        assert_eq!(verified.lost_paths.get(id).cloned().unwrap_or_default(), paths);
        lost.extend(named);

        // Only the first backup has the former contents of `a`, which no later one can store again.
        let next = source.back_up(&repository).await.unwrap();
        repository.prune(&Retention { last: 9, ..Retention::default() }, false, &transfer).boxed_local().await.unwrap();
        for id in [id, &next] {
            assert!(get(&repository, id, files).await.unwrap().is_empty());
        }

        repository.prune(&Retention { last: 2, ..Retention::default() }, false, &transfer).boxed_local().await.unwrap();
        assert_eq!(source.check(&repository).await, [id.clone(), next]);
    }

    lost.sort();
    assert!(lost.iter().eq(files.keys()), "{lost:?}");
    source.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_other_damaged_object_costs_nothing_and_is_mended() {
    let source = source().await;
    let transfer = Transfer::default();

    let mut all = names(&source.objects).await;
    all.retain(|name| {
        ["pages/", "backups/", "index/", "evidence/", CONFIG].iter().any(|start| name.starts_with(start))
    });
    let case = async |name: String| {
        let objects = source.objects.fork();
        let repository = repository(objects.clone());
        Harm::Flip { at: 8 * 40 }.apply(&objects, &name).await;

        let verified = repository.verify(true, &transfer).boxed_local().await.unwrap();
        assert!(verified.damaged.is_empty() && verified.faults.len() == 1, "{name}: {verified:?}");

        source.back_up(&repository).await.unwrap();
        repository.prune(&Retention::default(), false, &transfer).boxed_local().await.unwrap();
        assert_eq!(source.check(&repository).await.len(), 4, "{name}");
    };
    futures::stream::iter(all).for_each_concurrent(6, case).await;
    source.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prune_keeps_the_intact_one_of_two_copies_without_a_record_of_the_damage() {
    let source = Source::new(&[&["a"]]).await;
    let repository = repository(source.objects.clone());
    let transfer = Transfer::default();
    let chunk = source.cluster.chunks().await[0].0.chunk;

    let index = Index::load(&repository).await.unwrap();
    let sealed = repository.store.get(&index.packs[0].object()).await.unwrap();
    repository.write_packs(futures::stream::iter([Ok(vec![(chunk, sealed)])]), &transfer).await.unwrap();
    flip(&source.objects, chunk).await;

    repository.prune(&Retention::default(), false, &transfer).boxed_local().await.unwrap();
    source.check(&repository).await;
    source.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_goes_on_past_lost_chunks_and_an_earlier_one_heals_them() {
    let mut source = Source::new(&[&["a"]]).await;
    let first = repository(source.objects.clone());
    let second = repository(initialised().await);
    source.cluster.lose_chunks().await;
    source.write(&["b"]).await;
    let client = &source.cluster.client;

    for _ in 0..2 {
        let transfer = Transfer::default();
        let made = second.create(client, &transfer).boxed_local().await;
        assert!(matches!(made, Err(Error::Incomplete { may_pass: false, .. })), "{made:?}");
        assert_eq!(transfer.damaged_paths(), [Path::new(DIR).join("a")]);
    }
    let lost = BTreeSet::from(["a".to_string()]);
    assert_eq!(get(&second, "latest", &source.files).await.unwrap(), lost);
    assert_eq!(restore(&second, "latest", &source.files).await.unwrap(), lost);

    let transfer = Transfer::default();
    let found = client.fsck(&FsckOptions::default(), &|_| {}).boxed_local().await.unwrap();
    assert_eq!(second.heal(client, &found, false, &transfer).boxed_local().await.unwrap().left.len(), 1);
    assert_eq!(first.heal(client, &found, false, &transfer).boxed_local().await.unwrap().healed.len(), 1);

    // The chunk also completes the earlier backups.
    source.back_up(&second).await.unwrap();
    source.backups.clear();
    assert_eq!(source.check(&second).await.len(), 3);
    source.cluster.stop().await;
}
