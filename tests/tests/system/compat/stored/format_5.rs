//! The fixture of Weft 0.1: files, a snapshot, a clone and ACLs in `home`, which also mirrors a volume of `edge`.

use bytes::Bytes;
use weft_client::{Blocker, Client, Cred, Error, FeatureLevel, Ino, NodeId, Refusal, Timestamp, XattrName};
use weft_core::entry::Command;
use weft_core::ids::{GroupId, VolumeId};
use weft_core::namespace::op::{Op, WriteBackItem};
use weft_core::namespace::outcome::Outcome;
use weft_node::identity::FORMAT;
use weft_tests::until;

use super::archive::{Running, Stored, assert_clean, name, numbers, user};

async fn read_as(client: &Client, cred: &Cred, path: &str) -> Result<String, Error> {
    let mut bytes = Vec::new();
    client.copy_out(cred, path.as_bytes(), &mut bytes, &mut |_| ()).await?;
    Ok(String::from_utf8(bytes).unwrap())
}

async fn write(client: &Client, volume: &str, file: &str, text: &'static str) {
    let volume = client.volume(volume).await.unwrap();
    let (file, ..) = volume.create_file(&Cred::root(), Ino::ROOT, name(file), 0o644, true).await.unwrap();
    file.write_at(0, Bytes::from(text)).await.unwrap();
    file.close().await.unwrap();
}

/// Everything that `make.sh` stored.
async fn assert_intact(home: &Client, alice: &Client) {
    let root = Cred::root();
    let files = [
        ("/data/inline", "small\n".to_string()),
        ("/data/hardlink", "small\n".into()),
        ("/data/chunked", numbers(20_000)),
        ("/data/symlink", numbers(20_000)),
        ("/data/sparse", "\0".repeat(1_000_000) + "tail\n"),
        ("/data/edited", "second\n".into()),
        ("/data/late", "late\n".into()),
        ("/data/.snapshot/before/edited", "first\n".into()),
        ("/data/.snapshot/before/removed", "doomed\n".into()),
        ("/fork/edited", "forked\n".into()),
        ("/fork/removed", "doomed\n".into()),
        ("/fork/chunked", numbers(20_000)),
        ("/photos/photo", numbers(9000)),
    ];
    for (path, text) in files {
        assert!(read_as(home, &root, path).await.expect(path) == text, "{path} differs");
    }
    for n in 1..=60 {
        assert_eq!(read_as(home, &root, &format!("/data/many/{n}")).await, Ok(format!("{n}\n")));
    }
    assert_eq!(read_as(home, &root, "/data/removed").await, Err(Refusal::NoEntry.into()));

    let inline = home.resolve(&root, b"/data/inline").await.unwrap();
    assert_eq!(inline.found.nlink, 2);
    let colour = inline.volume.get_xattr(&root, inline.found.ino, XattrName::parse("user.colour").unwrap());
    assert_eq!(colour.await.unwrap(), "blue");

    assert_eq!(read_as(alice, &user(1000), "/data/private/file").await, Ok("secret\n".into()));
    assert_eq!(read_as(home, &user(1001), "/data/private/file").await, Err(Refusal::Denied.into()));
    assert!(home.resolve(&root, b"/data/private").await.unwrap().found.default_acl.is_some());

    assert_clean(home).await;
}

/// Proposes a write-back batch that Weft 0.1 cannot decode, to the leader of group 1.
async fn propose_level_1(nodes: &[Running]) -> Result<Outcome, Refusal> {
    let op = Op::Tmpfile { parent: Ino::ROOT, mode: 0o600 };
    let item = WriteBackItem { root: Ino::ROOT, new_ino: None, time: Timestamp::default(), cred: Cred::root(), op };
    let command = Command::Op { volume: VolumeId(99), op: Op::Held { items: vec![item], give_up: Vec::new() } };
    let mut answer = None;
    until("a leader", async || {
        for running in nodes {
            match running.node.groups().unwrap().group(GroupId(1)).unwrap().propose(None, command.clone()).await {
                Err(Refusal::NotLeader { .. } | Refusal::Unknown { .. } | Refusal::Busy { .. }) => {}
                other => answer = Some(other),
            }
        }
        answer.is_some()
    })
    .await;
    answer.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn format_5_opens_intact_and_stays_format_5_until_the_upgrade() {
    Stored::unpack(5).assert_the_last_write_is_unapplied().await;

    let stored = Stored::unpack(5);
    let mut nodes = vec![stored.start(1).await, stored.start(2).await];
    let home = stored.connect("home", 1).await;
    let blocked = home.upgrade().await.unwrap();
    assert!(blocked.blockers.contains(&Blocker { node: NodeId(3), max_level: None }), "{blocked:?}");

    nodes.push(stored.start(3).await);
    let alice = stored.connect("alice", 1).await;
    assert_intact(&home, &alice).await;
    let refused = Refusal::UpgradeRequired { needed: FeatureLevel::EXTENSIONS, current: FeatureLevel::BASE };
    assert_eq!(propose_level_1(&nodes).await, Err(refused));
    write(&home, "data", "before-upgrade", "old level").await;
    assert_eq!(stored.formats(), [5; 3]);

    until("the upgrade", async || home.upgrade().await.unwrap().blockers.is_empty()).await;
    assert_eq!(stored.formats(), [FORMAT; 3]);
    assert!(matches!(propose_level_1(&nodes).await, Err(Refusal::NoVolume { .. })), "it reaches the state machine");
    assert_intact(&home, &alice).await;
    assert_eq!(read_as(&home, &Cred::root(), "/data/before-upgrade").await, Ok("old level".into()));

    // The mirror resumes, from a cluster that is still at level 0.
    let source = stored.start(4).await;
    write(&stored.connect("edge", 4).await, "photos", "new", "taken later").await;
    until("the mirror", async || read_as(&home, &Cred::root(), "/photos/new").await == Ok("taken later".into())).await;
    assert_eq!(stored.format(4), 5);

    for running in nodes.into_iter().chain([source]) {
        running.node.shutdown().await;
    }
}
