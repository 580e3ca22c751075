//! Removing trees under removal leases.

use std::time::Duration;

use proptest::prelude::*;

use super::files::name;
use super::leases::{at, put, tree};
use super::model::run;
use crate::fake::{Fake, Faults};
use crate::{Client, Cred, Dirent, Found, Ino, Kind, Name, RenameMode, Result, SetAttr, Volume, XattrMode, XattrName};

/// A step of `rm -rf`.
#[derive(Clone, Debug)]
enum Removal {
    List(Ino),
    Lookup(Ino, Name),
    Unlink(Ino, Name),
    Rmdir(Ino, Name, Ino),
}

/// What else can happen to the directory or the entry of a step.
#[derive(Clone, Copy, Debug)]
enum Interference {
    List,
    Create,
    Rename,
    Chmod,
    Link,
    Xattrs,
    Pause,
}

/// Makes `/top`, with two files in each directory and `width` subdirectories down to `depth`.
async fn make_tree(volume: &Volume, width: usize, depth: usize) -> Ino {
    let mkdir =
        async |parent, called: &str| volume.mkdir(&Cred::root(), parent, name(called), 0o755).await.unwrap().ino;
    let top = mkdir(Ino::ROOT, "top").await;

    let mut dirs = vec![(top, 0)];
    while let Some((dir, level)) = dirs.pop() {
        put(volume, dir, "a", 10).await.unwrap();
        let tagged = put(volume, dir, "z", 10).await.unwrap();
        let key = XattrName::parse("user.tag").unwrap();
        volume.set_xattr(&Cred::root(), tagged, key, "value".into(), XattrMode::Set).await.unwrap();

        for nth in (0..width).filter(|_| level < depth) {
            dirs.push((mkdir(dir, &format!("d{nth}")).await, level + 1));
        }
    }
    top
}

/// The steps that remove an entry and everything below it.
async fn plan(volume: &Volume, parent: Ino, called: Name, dirent: Dirent, steps: &mut Vec<Removal>) {
    steps.push(Removal::Lookup(parent, called.clone()));
    let Dirent::Inode { ino, kind: Kind::Directory } = dirent else {
        return steps.push(Removal::Unlink(parent, called));
    };

    steps.push(Removal::List(ino));
    for entry in volume.readdir(&Cred::root(), ino, None, 4096, false).await.unwrap().entries {
        Box::pin(plan(volume, ino, entry.name, entry.dirent, steps)).await;
    }
    steps.push(Removal::Rmdir(parent, called, ino));
}

/// A cluster with a tree, a client without leases, and the steps that remove the tree.
async fn with_tree(seed: u64, width: usize, depth: usize) -> (Fake, Volume, Vec<Removal>) {
    let fake = Fake::new(seed);
    let plain = fake.client().await.volume("root").await.unwrap();
    let top = Dirent::Inode { ino: make_tree(&plain, width, depth).await, kind: Kind::Directory };

    let mut steps = Vec::new();
    plan(&plain, Ino::ROOT, name("top"), top, &mut steps).await;
    (fake, plain, steps)
}

async fn mount(fake: &Fake) -> (Client, Volume) {
    let client = fake.client_with(|options| (options.write_leases, options.read_leases) = (true, true)).await;
    let volume = client.volume("root").await.unwrap();
    (client, volume)
}

/// Takes a step, and describes its result.
async fn take(volume: &Volume, step: &Removal) -> Result<String> {
    let cred = Cred::root();
    let describe =
        |attr: &crate::Attr| format!("{:?} {} {} {:o} in {}", attr.kind, attr.size, attr.nlink, attr.mode, attr.parent);

    Ok(match step.clone() {
        Removal::List(dir) => {
            let entries = volume.readdir(&cred, dir, None, 4096, true).await?.entries;
            entries.iter().map(|entry| format!("{} {:?}", entry.name, entry.attr.as_ref().map(describe))).collect()
        }
        Removal::Lookup(dir, called) => match volume.lookup(&cred, dir, called).await? {
            Found::Inode(attr) => describe(&attr),
            Found::Junction(_) => unreachable!("the tree has none"),
        },
        Removal::Unlink(dir, called) => describe(&volume.unlink(&cred, dir, called).await?),
        Removal::Rmdir(parent, called, dir) => {
            volume.rmdir(&cred, parent, called).await?;
            describe(&volume.getattr(&cred, dir).await?)
        }
    })
}

async fn interfere(volume: &Volume, step: &Removal, how: Interference) -> Result<String> {
    let cred = Cred::root();
    let (dir, called) = match step.clone() {
        Removal::List(dir) => (dir, name("z")),
        Removal::Lookup(dir, called) | Removal::Unlink(dir, called) | Removal::Rmdir(dir, called, _) => (dir, called),
    };
    let Found::Inode(entry) = volume.lookup(&cred, dir, called.clone()).await? else { unreachable!("no junctions") };

    match how {
        Interference::List => return take(volume, &Removal::List(dir)).await,
        Interference::Xattrs => return Ok(format!("{:?}", volume.list_xattr(&cred, entry.ino).await?)),
        Interference::Create => _ = put(volume, dir, "new", 10).await?,
        Interference::Rename => _ = volume.rename(&cred, dir, called, dir, name("moved"), RenameMode::Replace).await?,
        Interference::Chmod => {
            _ = volume.setattr(&cred, entry.ino, SetAttr { mode: Some(0o700), ..SetAttr::default() }).await?
        }
        Interference::Link => _ = volume.link(&cred, entry.ino, Ino::ROOT, name(&entry.ino.to_string())).await?,
        Interference::Pause => tokio::time::sleep(Duration::from_secs(2)).await,
    }
    Ok(String::new())
}

fn interference() -> impl Strategy<Value = (prop::sample::Index, bool, Interference)> {
    use Interference::{Chmod, Create, Link, List, Pause, Rename, Xattrs};
    (
        any::<prop::sample::Index>(),
        any::<bool>(),
        prop::sample::select(&[List, Create, Rename, Chmod, Link, Xattrs, Pause]),
    )
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, ..ProptestConfig::default() })]

    #[test]
    fn removal_leases_do_not_change_results(
        seed in any::<u64>(),
        has_faults in any::<bool>(),
        interferences in prop::collection::vec(interference(), 0..12),
    ) {
        run(async {
            let (fake, plain, steps) = with_tree(seed, 3, 3).await;
            let (_unleased, expected, _) = with_tree(seed, 3, 3).await;
            let (remover, volume) = mount(&fake).await;
            let (other, theirs) = mount(&fake).await;
            fake.faults(if has_faults { Faults::everywhere() } else { Faults::default() });

            let errno = |result: Result<String>| result.map_err(|error| error.errno());
            for (nth, step) in steps.iter().enumerate() {
                for (_, is_own, how) in interferences.iter().filter(|(at, ..)| at.index(steps.len()) == nth) {
                    let seen = interfere(if *is_own { &volume } else { &theirs }, step, *how).await;
                    assert_eq!(errno(seen), errno(interfere(&expected, step, *how).await), "{how:?} at {step:?}");
                }
                assert_eq!(errno(take(&volume, step).await), errno(take(&expected, step).await), "{step:?}");
            }

            fake.faults(Faults::default());
            assert_eq!(tree(&plain).await, tree(&expected).await);
            for client in [remover, other] {
                client.close().await.unwrap();
            }
            fake.check();
        });
    }
}

#[test]
fn a_tree_with_more_directories_than_leases_is_removed_with_few_log_entries() {
    run(async {
        let (fake, plain, steps) = with_tree(1, 9, 3).await;
        let (client, volume) = mount(&fake).await;
        let before = fake.counts().applies;

        for step in &steps {
            take(&volume, step).await.unwrap();
        }

        let entries = fake.counts().applies - before;
        assert!(entries < 160, "{entries} log entries for 820 directories");
        assert!(tree(&plain).await.is_empty());
        client.close().await.unwrap();
    });
}

/// Removes the first two thirds of a tree, and returns the last third's directory.
async fn remove_most(plain: &Volume, volume: &Volume, steps: &[Removal]) -> Ino {
    let last = at(plain, "top/d2").await.unwrap();
    for step in steps.iter().take_while(|step| !matches!(step, Removal::List(dir) if *dir == last)) {
        take(volume, step).await.unwrap();
    }
    last
}

#[test]
fn leases_that_a_stopped_removal_has_not_used_are_released() {
    run(async {
        let (fake, plain, steps) = with_tree(2, 3, 2).await;
        let (client, volume) = mount(&fake).await;
        let last = remove_most(&plain, &volume, &steps).await;

        tokio::time::sleep(Duration::from_secs(3)).await;

        take(&plain, &Removal::List(last)).await.unwrap();
        assert_eq!(client.lease_stats().recalled, 0);
    });
}

#[test]
fn an_rmdir_that_is_lost_with_a_lease_fails_the_next_sync_and_the_directory_shows_again() {
    run(async {
        let (fake, plain, steps) = with_tree(3, 3, 2).await;
        let (_client, volume) = mount(&fake).await;
        let last = remove_most(&plain, &volume, &steps).await;
        let leaf = at(&volume, "top/d2/d0").await.unwrap();
        volume.sync().await.unwrap();

        for called in ["a", "z"] {
            volume.unlink(&Cred::root(), leaf, name(called)).await.unwrap();
        }
        volume.rmdir(&Cred::root(), last, name("d0")).await.unwrap();
        fake.revoke(volume.id(), leaf);

        assert!(volume.sync().await.is_err());
        assert_eq!(at(&volume, "top/d2/d0").await.unwrap(), leaf);
        assert_eq!(volume.getattr(&Cred::root(), leaf).await.unwrap().size, 2);
    });
}
