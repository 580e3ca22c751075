//! Fails each call to the store of a backup, a prune and a restore: by an error, a lost reply, or a listing that omits
//! an entry. Then omits each object from all listings. All that was restorable still is, and a second run finishes.
//! Also runs backups and prunes inside each other, as if their locks were omitted or taken for abandoned.

mod cluster;
mod damage;
mod faults;
mod inventories;
#[path = "../../../../tests/src/support.rs"]
#[allow(unreachable_pub, reason = "it is public in its own crate")]
mod support;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use object_store::ObjectStoreExt;
use object_store::memory::InMemory;
use weft_client::fs::OpenOptions;
use weft_core::ids::GroupId;
use weft_core::image::import::Phase;
use weft_core::image::{ImageAsk, ImageReply};
use weft_proto::image::{Delivery, ImageCalls};

use self::cluster::Cluster;
use self::faults::{Conditions, Trial, interleave, jittery, repository, sweep, when_full};
use crate::format::{CONFIG, PACKS};
use crate::repository::tests::config;
use crate::roster::{Roster, Standing};
use crate::seal::random;
use crate::spare::spare_of;
use crate::{Repository, Retention, Transfer};

const DIR: &str = "/data";
/// Too large to be stored inline, so each file is one chunk.
const FILE_BYTES: usize = 32 << 10;

/// The contents of the files in [`DIR`], by name.
type Files = BTreeMap<String, Bytes>;

/// The objects of a new repository.
async fn initialised() -> InMemory {
    let objects = InMemory::new();
    for name in [CONFIG.to_string(), spare_of(CONFIG)] {
        objects.put(&name.into(), config().into()).await.unwrap();
    }
    objects
}

/// A cluster and its backups.
struct Source {
    cluster: Cluster,
    files: Files,
    objects: InMemory,
    /// The ids in the order in which they were made, each with its files.
    backups: Vec<(String, Files)>,
}

impl Source {
    /// Makes one backup after each list of files was written.
    async fn new(generations: &[&[&str]]) -> Source {
        let cluster = Cluster::start().boxed_local().await;
        cluster.fs().create_dir(DIR).await.unwrap();

        let mut source = Source { cluster, files: Files::new(), objects: initialised().await, backups: Vec::new() };
        for names in generations {
            source.write(names).await;
            let id = source.back_up(&repository(source.objects.clone())).await.unwrap();
            source.backups.push((id, source.files.clone()));
        }
        source
    }

    /// Overwrites in place, which frees the former chunk in the same commit.
    async fn write(&mut self, names: &[&str]) {
        let fs = self.cluster.fs();
        for name in names {
            let data = Bytes::copy_from_slice(&random::<FILE_BYTES>());
            let options = OpenOptions::new().write(true).create(true);

            let mut file = fs.open_with(format!("{DIR}/{name}"), options).await.unwrap();
            file.write_at(0, data.clone()).await.unwrap();
            file.close().await.unwrap();
            self.files.insert((*name).into(), data);
        }
    }

    async fn back_up(&self, repository: &Repository) -> crate::Result<String> {
        let transfer = Transfer::default();
        let made = repository.create(&self.cluster.client, &transfer).boxed_local().await;
        made.map(|backup| backup.id)
    }

    /// Checks that each backup in a repository is intact and has its files, and returns the ids. A backup that is not
    /// one of [`Source::backups`] must have the present files.
    async fn check(&self, repository: &Repository) -> Vec<String> {
        let transfer = Arc::new(Transfer::default());
        let verified = repository.verify(true, &transfer).boxed_local().await.unwrap();
        assert!(verified.damaged.is_empty() && verified.faults.is_empty(), "{verified:?}");

        for id in &verified.intact {
            let dir = tempfile::tempdir().unwrap();
            let copy = repository.get(id, Path::new(DIR), dir.path(), &transfer).boxed_local().await.unwrap();

            let files = self.backups.iter().find(|(known, _)| known == id).map_or(&self.files, |(_, files)| files);
            assert_eq!(copy.files, files.len() as u64);
            for (name, data) in files {
                assert!(std::fs::read(copy.path.join(name)).unwrap()[..] == data[..], "{name} differs in {id}");
            }
        }
        verified.intact
    }

    fn ids(&self) -> Vec<String> {
        self.backups.iter().map(|(id, _)| id.clone()).collect()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_that_meets_a_fault_is_whole_or_absent_and_harms_no_other() {
    let mut source = Source::new(&[&["a", "b"], &["c"]]).await;
    source.write(&["a"]).await;

    sweep(&source.objects, async |trial: Trial| {
        let first = source.back_up(&trial.faulty).await;
        trial.end_process().await;

        let mut ids = source.check(&trial.sound).await;
        assert!(ids.starts_with(&source.ids()), "{ids:?}");
        if let Ok(id) = first {
            assert_eq!(ids.last(), Some(&id));
        }

        ids.push(source.back_up(&trial.sound).await.unwrap());
        assert_eq!(source.check(&trial.sound).await, ids);
    })
    .await;
    source.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prune_that_meets_a_fault_keeps_the_last_backups_whole() {
    // The last two backups need half of the first pack, and nothing of the second.
    let source = Source::new(&[&["a", "b"], &["c"], &["a", "c"], &["d"]]).await;
    let kept = source.ids().split_off(2);
    let retention = Retention { last: 2, ..Retention::default() };
    let transfer = Transfer::default();

    sweep(&source.objects, async |trial: Trial| {
        let first = trial.faulty.prune(&retention, false, &transfer).boxed_local().await;
        trial.end_process().await;

        let ids = source.check(&trial.sound).await;
        assert!(ids.ends_with(&kept), "{ids:?}");
        if let Ok(pruned) = first {
            assert_eq!(pruned.kept, kept);
            assert_eq!(ids, kept);
        }

        trial.sound.prune(&retention, false, &transfer).boxed_local().await.unwrap();
        assert_eq!(source.check(&trial.sound).await, kept);

        let packs = trial.sound.store.list(PACKS).await.unwrap();
        let bytes: u64 = packs.values().map(|pack| pack.bytes).sum();
        assert_eq!(bytes / FILE_BYTES as u64, 4, "the first pack was rewritten, and the second deleted");
    })
    .await;

    when_full(&source.objects, async |trial: Trial| {
        trial.faulty.prune(&retention, false, &transfer).boxed_local().await.unwrap();
        assert_eq!(source.check(&trial.sound).await, kept);
        source.back_up(&trial.faulty).await.unwrap();
    })
    .await;
    source.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_that_miss_each_others_locks_leave_only_whole_backups() {
    // The prune rewrites the first pack, and deletes the third, whose chunk a new backup would like to reuse.
    let mut source = Source::new(&[&["a", "b"], &["a"], &["c"]]).await;
    source.write(&["d"]).await;
    let retention = Retention { last: 1, remove: source.ids().split_off(2), ..Retention::default() };
    let keep_all = Retention::default();
    let transfer = Transfer::default();

    // Either command may fail, but neither may leave anything in the way.
    let check = async |trial: &Trial| {
        source.check(&trial.sound).await;
        trial.sound.prune(&keep_all, false, &transfer).boxed_local().await.unwrap();
        source.check(&trial.sound).await
    };

    interleave(&source.objects, Conditions::Honoured, async |trial: Trial| {
        let prune = trial.sound.prune(&retention, false, &transfer).map(|pruned| drop(pruned.unwrap()));
        let made = trial.overtake(source.back_up(&trial.faulty), prune.boxed_local()).await;

        let ids = check(&trial).await;
        if let Ok(id) = made {
            assert_eq!(ids.last(), Some(&id));
        }
    })
    .await;

    interleave(&source.objects, Conditions::Honoured, async |trial: Trial| {
        let prune = trial.faulty.prune(&retention, false, &transfer).map(drop);
        let mut made = None;
        let backup = async { made = Some(source.back_up(&trial.sound).await.unwrap()) };
        trial.overtake(prune.boxed_local(), backup).await;

        let ids = check(&trial).await;
        assert!(made.is_none_or(|id| ids.contains(&id)), "{ids:?}");
    })
    .await;

    interleave(&source.objects, Conditions::Honoured, async |trial: Trial| {
        let slow = trial.faulty.prune(&retention, false, &transfer).map(drop);
        let fast = trial.sound.prune(&keep_all, false, &transfer).map(drop);
        trial.overtake(slow.boxed_local(), fast.boxed_local()).await;
        assert!(check(&trial).await.contains(&source.ids()[1]));
    })
    .await;
    source.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_that_meets_a_fault_gives_the_latest_files_or_can_be_repeated() {
    let source = Source::new(&[&["a", "b"], &["a"]]).await;
    let transfer = Transfer::default();

    sweep(&source.objects, async |trial: Trial| {
        let target = Cluster::start().boxed_local().await;
        let mut restored = trial.faulty.restore(&target.client, "latest", &transfer).boxed_local().await;
        trial.end_process().await;

        assert_eq!(source.check(&trial.sound).await, source.ids());
        if restored.is_err() {
            restored = trial.sound.restore(&target.client, "latest", &transfer).boxed_local().await;
        }

        assert_eq!(source.ids().pop(), Some(restored.unwrap().backup.id));
        for (name, data) in &source.files {
            let read = target.fs().read(format!("{DIR}/{name}")).await.unwrap();
            assert!(read == *data, "{name} differs");
        }
        target.stop().await;
    })
    .await;
    source.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_adds_a_group_for_each_volume_that_had_its_own() {
    let source = Source::new(&[]).await;
    for name in ["large", "busy"] {
        source.cluster.client.create_volume_in_own_group(0, name, 1, None).boxed_local().await.unwrap();
    }
    let repository = repository(source.objects.clone());
    let id = source.back_up(&repository).await.unwrap();

    let target = Cluster::start().boxed_local().await;
    repository.restore(&target.client, &id, &Transfer::default()).boxed_local().await.unwrap();
    let groups: BTreeSet<_> = target.client.volumes().await.unwrap().iter().map(|volume| volume.group).collect();
    assert_eq!(groups.len(), 3);
    target.stop().await;
    source.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_fails_if_the_cluster_has_lost_chunks_before_or_after_the_commit() {
    let source = Source::new(&[&["a", "b"]]).await;
    let repository = repository(source.objects.clone());
    let id = source.ids().remove(0);
    let transfer = Transfer::default();

    // An interrupted run has sent the chunks.
    let target = Cluster::start().boxed_local().await;
    let image = repository.manifest(&id).await.unwrap().backup(&id).unwrap().cluster;
    let started = target.client.call(GroupId::SYSTEM, ImageAsk::Restore { backup: id.clone(), image }).await.unwrap();
    let ImageReply::Started { import, layout } = started else { panic!("the restore has not started") };
    let delivery = Delivery::new(&target.client, import.round, layout);
    for (key, len) in source.cluster.chunks().await {
        delivery.store(key.space, vec![(key.chunk, Bytes::from(vec![0_u8; len as usize]))]).await.unwrap();
    }
    target.lose_chunks().await;

    let error = repository.restore(&target.client, &id, &transfer).boxed_local().await.unwrap_err();
    assert!(error.to_string().contains("weft site standby --cancel"), "{error}");
    assert_eq!(target.client.import_status().await.unwrap().import.unwrap().phase, Phase::Receiving);
    target.stop().await;

    // An interrupted run has committed.
    let target = Cluster::start().boxed_local().await;
    repository.send(&target.client, &id, &transfer).boxed_local().await.unwrap();
    target.client.wait_for_import().await.unwrap().unwrap();
    target.lose_chunks().await;

    let error = repository.restore(&target.client, &id, &transfer).boxed_local().await.unwrap_err();
    assert!(error.to_string().contains("the backup was applied, but"), "{error}");
    target.stop().await;
    source.cluster.stop().await;
}

#[tokio::test]
async fn no_entry_of_the_roster_is_overwritten_in_any_kind_of_store() {
    let enter = async |repository: &Repository, id| {
        Roster::default().enter(repository, id, &[], &BTreeSet::new()).await.unwrap() == Standing::Entered
    };

    for conditions in Conditions::ALL {
        interleave(&InMemory::new(), conditions, async |trial: Trial| {
            let mut has_fast = false;
            let fast = async { has_fast = enter(&trial.sound, "fast").await };
            assert!(trial.overtake(enter(&trial.faulty, "slow"), fast).await);

            let ids = Roster::load(&trial.sound).await.unwrap().ids;
            assert!(ids.contains("slow") && ids.contains("fast") == has_fast, "{ids:?}");
        })
        .await;

        interleave(&InMemory::new(), conditions, async |trial: Trial| {
            let mut has_pruned = false;
            let prune = async { has_pruned = Roster::default().record_prune(&trial.sound).await.is_ok() };
            let is_entered = trial.overtake(enter(&trial.faulty, "slow"), prune).await;
            assert_ne!(is_entered, has_pruned);
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn one_of_the_prunes_on_unlike_machines_takes_an_entry_even_an_empty_one() {
    const MACHINES: u64 = 3;
    let mut won = 0;
    for seed in 0..80 {
        let objects = InMemory::new();
        let prune = async |machine: u64| {
            let repository = jittery(&objects, seed * MACHINES + machine);
            let mut roster = Roster::default();
            if machine < seed % (MACHINES + 1) {
                roster.block(&repository.store).await.ok()?;
            } else {
                roster.ids.insert(machine.to_string());
                roster.record_prune(&repository).await.ok()?;
            }
            Some(roster.ids)
        };

        let winners: Vec<_> = futures::future::join_all((0..MACHINES).map(prune)).await.into_iter().flatten().collect();
        let stored = Roster::load(&repository(objects.clone())).await.unwrap();
        assert!(winners.is_empty() || winners == [stored.ids], "seed {seed}: {winners:?}");
        won += winners.len();
    }
    assert!(won > 40, "{won}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_get_skips_a_file_only_if_it_has_the_same_bytes() {
    let source = Source::new(&[&["a"]]).await;
    let repository = repository(source.objects.clone());
    let dir = tempfile::tempdir().unwrap();
    let get = async || repository.get("latest", Path::new(DIR), dir.path(), &Arc::default()).boxed_local().await;
    get().await.unwrap();
    let path = get().await.unwrap().path.join("a");

    let file = std::fs::File::open(&path).unwrap();
    let modified = file.metadata().unwrap().modified().unwrap();
    std::fs::write(&path, vec![0; FILE_BYTES]).unwrap();
    file.set_modified(modified).unwrap();
    assert!(get().await.is_err_and(|error| error.to_string().contains("exists and differs")));
    source.cluster.stop().await;
}
