//! A backup reads only the indexes that are new to it, and is whole all the same.

use futures::FutureExt;

use super::Source;
use super::faults::{count_reads, repository};
use crate::format::{INDEX, INVENTORY, MERGED, PACKS};
use crate::inventory::MAX_SMALL_COPIES;
use crate::{Repository, Retention, Transfer};

async fn names(repository: &Repository, dir: &str) -> Vec<String> {
    repository.store.list(dir).await.unwrap().keys().map(|name| format!("{dir}/{name}")).collect()
}

/// Damages all objects of a directory, and keeps their sizes.
async fn rot(repository: &Repository, dir: &str) {
    for name in names(repository, dir).await {
        let size = repository.store.size(&name).await.unwrap();
        repository.store.put(&name, vec![vec![0; size as usize].into()]).await.unwrap();
    }
}

async fn prune(repository: &Repository) {
    let retention = Retention { last: 1, ..Retention::default() };
    repository.prune(&retention, false, &Transfer::default()).boxed_local().await.unwrap();
}

/// Makes a backup. Returns the indexes that it read, and the packs that it added.
async fn cost(source: &mut Source) -> (usize, usize) {
    let sound = repository(source.objects.clone());
    let before = names(&sound, PACKS).await.len();

    let (counted, reads) = count_reads(&source.objects);
    let id = source.back_up(&counted).await.unwrap();
    source.backups.push((id, source.files.clone()));
    assert!(reads(MERGED) <= 2 * MAX_SMALL_COPIES);
    (reads(INDEX), names(&sound, PACKS).await.len() - before)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_reads_only_new_indexes_and_outlasts_damage_to_the_others() {
    let mut source = Source::new(&[&["a", "b"], &["c"]]).await;
    let sound = repository(source.objects.clone());
    assert_eq!(cost(&mut source).await, (0, 0));

    source.write(&["a"]).await;
    assert_eq!(cost(&mut source).await, (0, 1));
    prune(&sound).await;
    assert_eq!(cost(&mut source).await, (0, 0), "after a prune that rewrote a pack");

    // As if it had been interrupted.
    source.write(&["d"]).await;
    let id = source.back_up(&sound).await.unwrap();
    for dir in ["backups", "pages", "evidence"] {
        sound.store.delete(&format!("{dir}/{id}")).await.unwrap();
    }
    assert_eq!(cost(&mut source).await, (1, 0));

    rot(&sound, INVENTORY).await;
    assert_eq!(cost(&mut source).await, (4, 0));

    for dir in [PACKS, INDEX] {
        sound.store.delete(&names(&sound, dir).await[0]).await.unwrap();
        assert_eq!(cost(&mut source).await.1, 1, "a lost object in {dir} is replaced");
        assert_eq!(cost(&mut source).await, (0, 0));
        prune(&sound).await;
    }

    sound.store.delete(&names(&sound, MERGED).await[0]).await.unwrap();
    assert_eq!(cost(&mut source).await, (4, 0), "lost copies are made again");
    sound.store.delete(&names(&sound, INDEX).await[0]).await.unwrap();
    let verified = sound.verify(false, &Transfer::default()).boxed_local().await.unwrap();
    assert!(verified.damaged.is_empty() && verified.faults.len() == 1, "{verified:?}");
    prune(&sound).await;

    for (dir, reads) in [(MERGED, 4), (INDEX, 0)] {
        rot(&sound, dir).await;
        assert_eq!(cost(&mut source).await, (reads, 0));
        let verified = sound.verify(true, &Transfer::default()).boxed_local().await.unwrap();
        assert!(verified.damaged.is_empty() && verified.faults.iter().any(|fault| fault.starts_with(dir)));

        prune(&sound).await;
        assert_eq!(source.check(&sound).await.len(), 1);
    }
    source.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_is_whole_with_combined_copies_and_when_those_have_rotted_too() {
    let mut source = Source::new(&[&["a"]]).await;
    let sound = repository(source.objects.clone());
    let first_copy = names(&sound, MERGED).await.remove(0);
    for number in 0..3 * MAX_SMALL_COPIES {
        source.write(&[&number.to_string()]).await;
        assert_eq!(cost(&mut source).await, (0, 1));
    }
    sound.store.delete(&first_copy).await.unwrap();

    for (dir, added_packs) in [(INDEX, 0), (MERGED, 1)] {
        rot(&sound, dir).await;
        assert_eq!(cost(&mut source).await.1, added_packs);
        let verified = sound.verify(true, &Transfer::default()).boxed_local().await.unwrap();
        assert_eq!(verified.intact.last(), source.ids().last());
    }
    source.cluster.stop().await;
}
