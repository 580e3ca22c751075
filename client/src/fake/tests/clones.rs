//! Clones through the client: isolation from the origin, promotion, rollback and flattening.

use bytes::Bytes;
use weft_core::refusal::errno::{EBUSY, EINVAL, ENOENT};

use super::files::{name, new_file};
use super::model::run;
use crate::fake::{Fake, Faults};
use crate::{ChangeKind, Client, Cred, Found, Ino, Volume};

async fn read(volume: &Volume, called: &str) -> Option<Bytes> {
    let cred = Cred::root();
    let Ok(Found::Inode(attr)) = volume.lookup(&cred, Ino::ROOT, name(called)).await else { return None };
    let file = volume.open(&cred, attr.ino, true, false).await.expect("opened");
    Some(file.read_at(0, 1 << 20).await.expect("read"))
}

async fn write(volume: &Volume, called: &str, text: &'static str) {
    let cred = Cred::root();
    let file = volume.create_file(&cred, Ino::ROOT, name(called), 0o644, false).await.expect("opened").0;
    file.write_at(0, Bytes::from_static(text.as_bytes())).await.expect("written");
    file.close().await.expect("durable");
}

/// Reads the file at a path.
async fn at(client: &Client, path: &[u8]) -> Option<Bytes> {
    let found = client.resolve(&Cred::root(), path).await.ok()?;
    read(&found.volume, std::str::from_utf8(path.rsplit(|byte| *byte == b'/').next()?).ok()?).await
}

#[test]
fn clone_is_isolated_diffed_promoted_and_demoted() {
    run(async {
        for seed in 0..4 {
            let fake = Fake::new(130 + seed);
            if seed > 0 {
                fake.faults(Faults { elections: 20, lost_requests: 20, lost_answers: 60, ..Faults::default() });
            }
            let client = fake.client().await;
            let cred = Cred::root();
            let train = client.create_volume("train", 2, Some(b"/train")).await.expect("created");
            write(&train, "same", "same").await;
            write(&train, "bad", "bad row").await;
            let v1 = train.take_snapshot(&cred, name("v1"), &[]).await.expect("taken");
            let clean = client.clone_volume(&train, &v1, "clean", Some(b"/clean")).await.expect("cloned");
            write(&clean, "bad", "GOOD").await;
            write(&clean, "new", "new").await;
            write(&train, "late", "late").await;
            assert_eq!(read(&clean, "bad").await.expect("exists"), "GOODrow");
            assert_eq!(read(&clean, "late").await, None);
            assert_eq!(
                (read(&train, "bad").await.expect("exists"), read(&train, "new").await),
                ("bad row".into(), None)
            );
            let differ = clean.diff(&cred, &v1, None).all().await.expect("compared");
            let differ: Vec<_> = differ.into_iter().map(|one| (one.path, one.how)).collect();
            assert_eq!(differ, [(b"bad".to_vec(), ChangeKind::Changed), (b"new".to_vec(), ChangeKind::Added)]);

            // Another client sees the promotion at once.
            let other = fake.client().await;
            let open = new_file(&train, "open").await;
            assert_eq!(at(&other, b"/train/late").await.expect("exists"), "late");
            client.promote(&clean, "train").await.expect("promoted");
            assert_eq!(client.volume("train").await.expect("exists").id(), clean.id());
            fake.faults(Faults::default());
            for client in [&client, &other] {
                assert_eq!(at(client, b"/train/new").await.expect("exists"), "new");
                assert_eq!(at(client, b"/clean/late").await.expect("exists"), "late");
            }
            open.write_at(0, Bytes::from_static(b"still")).await.expect("written");
            open.close().await.expect("an open file stays in its volume");
            assert_eq!(at(&other, b"/clean/open").await.expect("exists"), "still");
            client.promote(&train, "train").await.expect("promoted back");
            assert_eq!(at(&client, b"/train/open").await.expect("exists"), "still");
            client.close().await.expect("closed");
            fake.check();
        }
    });
}

#[test]
fn rollback_can_be_undone() {
    run(async {
        let fake = Fake::new(135);
        let client = fake.client().await;
        let cred = Cred::root();
        let team = client.create_volume("team", 2, Some(b"/team")).await.expect("created");
        write(&team, "plan", "first").await;
        let monday = team.take_snapshot(&cred, name("monday"), &[]).await.expect("taken");
        write(&team, "plan", "later").await;
        let now = client.roll_back(&team, &monday, "bad", Some(b"/bad")).await.expect("rolled back");
        assert_eq!((now.info().name.as_str(), now.is_same(&team)), ("team", false));
        assert_eq!(at(&client, b"/team/plan").await.expect("exists"), "first");
        assert_eq!(at(&client, b"/bad/plan").await.expect("exists"), "later");
        let former = client.volume("bad").await.expect("exists");
        client.promote(&former, "team").await.expect("undone");
        assert_eq!(at(&client, b"/team/plan").await.expect("exists"), "later");
        let root = client.volume("root").await.expect("exists");
        let taken = root.take_snapshot(&cred, name("s"), &[]).await.expect("taken");
        let refused = client.roll_back(&root, &taken, "worse", None).await;
        assert_eq!(refused.err().expect("the root volume cannot be rolled back").errno(), EINVAL);
        assert_eq!(client.volume("worse").await.err().expect("no clone was created").errno(), ENOENT);
        client.close().await.expect("closed");
        fake.check();
    });
}

#[test]
fn origin_cannot_be_deleted_until_the_clone_is_flattened() {
    run(async {
        let fake = Fake::new(136);
        let client = fake.client().await;
        let cred = Cred::root();
        let origin = client.create_volume("origin", 2, None).await.expect("created");
        write(&origin, "file", "shared").await;
        let taken = origin.take_snapshot(&cred, name("s"), &[]).await.expect("taken");
        let clone = client.clone_volume(&origin, &taken, "fork", None).await.expect("cloned");
        write(&clone, "own", "own").await;
        let usage = clone.usage().await.expect("queried");
        let cloned = usage.cloned.expect("a clone");
        assert_eq!((usage.live.bytes, cloned.own_bytes, cloned.volume), (9, 3, origin.id()));
        assert_eq!(origin.usage().await.expect("queried").clones, [(clone.id(), taken.epoch)]);

        let refused = [client.delete_volume("origin").await, origin.delete_snapshot(&cred, name("s")).await];
        for error in refused.map(|refused| refused.expect_err("a clone depends on it")) {
            assert_eq!(error.errno(), EBUSY);
            assert!(error.to_string().contains("volume fork is a clone"), "{error}");
        }
        clone.set_soft_quota(5, 0).await.expect("set");
        clone.flatten_clone(&cred).await.expect("started");
        while clone.usage().await.expect("queried").cloned.is_some() {
            // The fake runs background work after every mutation.
            write(&origin, "on", "on").await;
        }
        assert!(clone.usage().await.expect("queried").is_over(), "9 bytes exceed the soft quota of 5");
        origin.delete_snapshot(&cred, name("s")).await.expect("no clone depends on it");
        assert_eq!(read(&clone, "file").await.expect("exists"), "shared");
        assert_eq!(clone.snapshots(&cred).await, Ok(vec![]));
        client.close().await.expect("closed");
        fake.check();
    });
}
