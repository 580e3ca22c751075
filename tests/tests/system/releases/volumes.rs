//! Releases in volumes that are cloned and rolled back.

use serde_json::json;
use weft_client::fs::Fs;
use weft_client::releases::HeldReleases;
use weft_client::{Client, Connector, Cred, Ino, Name, SetAttr};
use weft_dataops::catalog::{Catalog, Search};
use weft_dataops::release::{Kind, PublishOptions, Releases, Source};
use weft_tests::Cluster;

#[test]
fn pins_numbers_and_the_catalog_hold_after_a_rollback() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell();
    shell.run(
        "weft volume create raw; weft volume create ml; echo rows >f; weft put f /raw/f; weft snapshot create raw@s
        weft model publish f /ml/m --input /raw/f; weft snapshot create ml@s; weft model publish f /ml/m
        weft snapshot rollback raw@s --keep raw0; weft snapshot rollback ml@s --keep ml0 --discard-releases",
    );
    let pinned = shell.json("weft lineage /ml/m@1 --json")["nodes"][1]["location"].as_str().unwrap().to_string();
    assert_eq!(shell.run(&format!("weft cat {pinned}")), "rows");

    let listed = || shell.json("weft catalog show /ml/m --json")["versions"].clone();
    let publish = || shell.json("weft model publish f /ml/m --json")["version"].clone();
    assert_eq!((listed(), publish()), (json!([1]), json!(3)));
    shell.run("weft volume promote ml0 --as ml --discard-releases");
    assert_eq!((listed(), publish()), (json!([1, 2]), json!(4)));

    // The pin goes with the last copy of its release, although it is in the kept volume.
    assert!(shell.run("weft model retire /ml/m@1 2>&1").contains("until it is retired in volume ml0"));
    shell.run(&format!("weft cat {pinned}; weft model retire /ml0/m@1"));
    shell.fails(&format!("weft cat {pinned}"), "pin-");
}

#[test]
fn a_clone_neither_takes_numbers_from_its_origin_nor_ends_its_pins() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell();
    shell.run(
        "weft volume create raw; weft volume create ml; echo rows >f; weft put f /raw/f
        weft model publish f /ml/m --input /raw/f; weft snapshot create ml@s; weft volume clone ml@s try
        weft model publish f /try/m; weft model retire /try/m@1 2>said; test ! -s said",
    );
    assert_eq!(shell.json("weft lineage /ml/m@1 --json")["nodes"][1]["problem"], json!(null));
    assert_eq!(shell.json("weft model publish f /ml/m --json")["version"], 2);
}

#[test]
fn a_dependent_counts_while_any_volume_has_it() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell();
    shell.run(
        "weft volume create ml; weft snapshot create ml@empty; echo rows >f; weft dataset publish f /d
        weft model publish f /ml/team/m --input /d@1; weft snapshot rollback ml@empty --keep ml0 --discard-releases",
    );
    shell.fails("weft dataset retire /d@1", "is used by /ml0/team/m@1");
    shell.run("weft model retire /ml0/team/m@1; weft dataset retire /d@1");

    // Directories above the junctions of both volumes are renamed, and their paths are used again.
    shell.run(
        "weft mkdir -p /a /b; weft volume create raw --at /a/raw; weft volume create lab --at /b/lab
        weft put f /a/raw/f; weft snapshot create raw@s; weft dataset publish f /a/raw/d
        weft model publish f /b/lab/m --input /a/raw/d@1 --input /a/raw/f --input /a/raw/.snapshot/s/f
        weft mv /a /x; weft mv /b /y
        echo other >g; weft mkdir /a; weft volume create raw2 --at /a/raw; weft put g /a/raw/f; weft snapshot create raw2@s
        weft dataset publish g /a/raw/d; weft model publish g /b/lab/m",
    );
    shell.fails("weft dataset retire /x/raw/d@1", "is used by /y/lab/m@1");
    for input in &shell.json("weft lineage /y/lab/m@1 --json")["nodes"].as_array().unwrap()[1..] {
        assert!(input["problem"].is_null() && input["location"].as_str().unwrap().starts_with("/x/raw/"), "{input}");
    }
    assert_eq!(shell.run("weft model show /y/lab/m@1").matches(", now at /x/raw/").count(), 3);
    assert_eq!(shell.json("weft model show /y/lab/m@1 --json")["moved_inputs"]["/a/raw/d@1"], "/x/raw/d@1");

    // A copy inherits the input at its new path.
    let copy = shell.json("weft model publish weft:/y/lab/m/1 /copy >&2; weft model show /copy --json");
    assert!(copy["inputs"].to_string().contains("/x/raw/d"), "{copy}");
}

#[test]
fn inputs_and_pins_stay_for_a_release_that_no_path_leads_to() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell();
    shell.run(
        "weft volume create raw; weft volume create ml; echo rows >f; weft put f /raw/f; weft dataset publish f /d
        weft model publish f /ml/m --input /d@1 --input /raw/f; weft volume delete ml --yes --discard-releases",
    );
    assert_eq!(shell.json("weft dataset prune /d --keep 0 --json")["retired"], json!([]));
    shell.run("weft volume undelete ml --at /moved");
    shell.fails("weft dataset retire /d@1", "is used by /moved/m@1");

    shell.run(
        "weft snapshot create ml@s; weft volume clone ml@s try; weft volume delete try --yes --discard-releases
        weft model retire /moved/m@1; weft dataset retire /d@1",
    );
    assert_ne!(shell.json("weft snapshot list raw --json"), json!([]));
    shell.fails("weft model delete /moved/m", "while the deleted volume try is kept");
    shell.run("weft volume delete try --yes --now; weft model delete /moved/m");
    assert_eq!(shell.json("weft snapshot list raw --json"), json!([]));
}

#[test]
fn retiring_a_version_does_not_list_an_unlisted_one() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell();
    shell.run(
        r"publish() { printf '%s\n1,2\n' $1 >d.csv; weft dataset publish d.csv /d ${2:-}; }
        publish first,b; publish secret,b --unlisted; publish third,b; weft dataset retire /d@3",
    );
    assert_eq!(shell.json("weft catalog show /d --json")["columns"][0]["name"], "first");

    shell.run("weft dataset retire /d@1");
    shell.fails("weft catalog show /d", "not in the catalog");

    // A rollback lists what it brings back, unless that was taken out of the catalog on purpose.
    shell.run(
        "weft volume create v; for d in deleted hidden removed; do weft dataset publish d.csv /v/$d; done
        weft dataset publish d.csv /v/hidden --unlisted; weft snapshot create v@s; weft catalog remove /v/removed
        weft dataset retire /v/hidden@1; weft dataset retire /v/deleted@1; weft dataset delete /v/deleted",
    );
    assert_eq!(shell.json("weft catalog search --json"), json!([]));
    shell.run("weft snapshot rollback v@s --discard-releases");
    for path in ["/v/deleted", "/v/hidden"] {
        assert_eq!(shell.json(&format!("weft catalog show {path} --json"))["versions"], json!([1]));
    }
    shell.fails("weft catalog show /v/removed", "not in the catalog");
}

#[test]
fn a_model_from_a_promoted_clone_keeps_its_inputs() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell();
    shell.run(
        "weft volume create ml; echo rows >f; weft put f /ml/f; weft dataset publish f /ml/d
        weft snapshot create ml@s; weft volume clone ml@s try
        weft dataset publish f /ml/d --message former; weft dataset publish f /try/d --message promoted
        weft model publish f /try/m --input /try/d@1 --input /try/f; weft volume promote try --discard-releases",
    );
    shell.fails("weft dataset retire /ml/d@1", "is used by /ml/m@1");
    assert_eq!(shell.json("weft catalog show /ml/m --json")["path"], "/ml/m", "it was listed in the clone");
    assert_eq!(shell.json("weft catalog show /ml/d --json")["description"], "promoted");

    shell.run("weft volume flatten ml; weft volume delete try --yes --discard-releases");
    shell.fails("weft dataset retire /ml/d@1", "is used by /ml/m@1");
    for input in &shell.json("weft lineage /ml/m@1 --json")["nodes"].as_array().unwrap()[1..] {
        assert!(input["problem"].is_null() && input["location"].as_str().unwrap().starts_with("/ml/"), "{input}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_keeps_its_quota_and_schedule_through_a_promotion_that_is_interrupted_and_undone() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell();
    shell.run(
        "weft volume create ml; weft snapshot create ml@s; weft volume clone ml@s try
        weft volume quota ml --bytes 3GiB; weft snapshot schedule ml daily:7",
    );
    let connector = Connector::from_env_or(Some(&cluster.connect()), cluster.credential()).unwrap();
    let client = connector.connect().await.unwrap();
    let origin = client.volume("ml").await.unwrap();
    let clone = client.volume("try").await.unwrap();

    // This leaves what a command does that is killed after the swap. The first repetition finishes it.
    client.begin_promotion(&clone, "ml", HeldReleases::Keep).await.unwrap();
    shell.fails("weft volume promote try --as ml", "could repeat or undo");
    for (options, expected) in [("", clone.id()), ("--as ml", origin.id())] {
        shell.run(&format!("weft volume promote try {options}"));
        assert_eq!(client.refresh_map().await.unwrap().volume(expected).unwrap().name, "ml");
        assert!(shell.run("weft volume info ml").contains("quota 3"));
        assert!(shell.run("weft snapshot schedule ml").contains("daily:7"));
        assert!(!shell.run("weft snapshot schedule try 2>&1").contains("daily:7"));
    }

    // An interrupted undo is resumed by its own command, and does not stand in for a promotion of the clone.
    for (options, expected) in [("--as ml", origin.id()), ("", clone.id())] {
        shell.run("weft volume promote try");
        client.begin_promotion(&origin, "ml", HeldReleases::Keep).await.unwrap();
        shell.run(&format!("weft volume promote try {options}"));
        assert_eq!(client.refresh_map().await.unwrap().volume(expected).unwrap().name, "ml");
        assert!(client.unfinished_promotions().await.unwrap().is_empty());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_rollback_is_resumed_and_lists_the_versions_again_after_all_were_retired() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell();
    shell.run(
        "weft volume create ml; echo rows >f; weft dataset publish f /ml/d; weft snapshot create ml@s
        weft dataset retire /ml/d@1",
    );
    let connector = Connector::from_env_or(Some(&cluster.connect()), cluster.credential()).unwrap();
    let client = connector.connect().await.unwrap();
    let ml = client.volume("ml").await.unwrap();
    let snapshot = ml.snapshot(&Cred::root(), Name::parse("s").unwrap()).await.unwrap();
    client.begin_rollback(&ml, &snapshot, "ml0", Some(b"/ml0"), HeldReleases::Discard).await.unwrap();

    shell.run("weft snapshot rollback ml@s --discard-releases");
    assert_eq!(shell.json("weft catalog show /ml/d --json")["versions"], json!([1]));
    assert_eq!(client.volumes().await.unwrap().len(), 3);

    shell.run("weft put f /ml/later; weft snapshot rollback ml@s --discard-releases");
    shell.fails("weft cat /ml/later", "later");

    // A rollback that cannot make its junction leaves its clone, which counts only while it equals the snapshot.
    let cred = Cred::root();
    let name = |text: &'static str| Name::parse(text).unwrap();
    let roll_back = "weft snapshot rollback ml@s --keep taken --discard-releases";
    shell.run(&format!("weft mkdir /taken; ! {roll_back}"));
    client.resolve(&cred, b"/").await.unwrap().volume.rmdir(&cred, Ino::ROOT, name("taken")).await.unwrap();

    let clone = client.volume("taken").await.unwrap();
    let mode = clone.getattr(&cred, Ino::ROOT).await.unwrap().mode;
    let chmod = |mode| SetAttr { mode: Some(mode), ..SetAttr::default() };
    clone.setattr(&cred, Ino::ROOT, chmod(0o755)).await.unwrap();
    shell.fails(roll_back, "has been changed");

    clone.setattr(&cred, Ino::ROOT, chmod(mode)).await.unwrap();
    shell.run(roll_back);
    assert_eq!(client.refresh_map().await.unwrap().volume(clone.id()).unwrap().name, "ml");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_rollback_does_not_stand_in_for_one_after_further_changes() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell();
    shell.run("weft volume create v; echo good | weft put - /v/f; weft snapshot create v@s");
    let connector = Connector::from_env_or(Some(&cluster.connect()), cluster.credential()).unwrap();
    let client = connector.connect().await.unwrap();
    let interrupt_and_change = async |kept: &str| {
        client.refresh_map().await.unwrap();
        let volume = client.volume("v").await.unwrap();
        let snapshot = volume.snapshot(&Cred::root(), Name::parse("s").unwrap()).await.unwrap();
        client.begin_rollback(&volume, &snapshot, kept, None, HeldReleases::Discard).await.unwrap();
        shell.run("echo bad | weft put - /v/f");
    };

    interrupt_and_change("first").await;
    let swapped = shell.json("weft snapshot rollback v@s --json");
    assert_eq!(shell.run("weft cat /v/f"), "good");
    assert_eq!(shell.run(&format!("weft cat /{}/f", swapped["before"]["name"].as_str().unwrap())), "bad");

    interrupt_and_change("second").await;
    shell.fails("weft snapshot rollback v@s --keep second", "another name");
    assert!(client.unfinished_promotions().await.unwrap().is_empty());

    the_catalog_follows_a_bare_promotion(&cluster, &client).await;
}

async fn the_catalog_follows_a_bare_promotion(cluster: &Cluster, client: &Client) {
    let shell = cluster.shell();
    shell.run(
        "weft volume create ml; echo rows >f; weft mkdir -m 700 /ml/p
        publish() { weft dataset publish f $1 --message $2 ${3:-}; }
        for d in back both secret; do publish /ml/p/$d first; done
        weft snapshot create ml@s; weft volume clone ml@s try
        for d in back both secret; do publish /ml/p/$d former; done
        publish /try/p/both promoted; publish /try/p/new promoted; publish /try/p/secret secret --unlisted",
    );
    let described = async |cred: Cred| {
        let all = Catalog::new(Fs::new(client.clone(), cred)).search(&Search::default()).await.unwrap();
        let in_ml = all.into_iter().map(|each| each.entry).filter(|entry| entry.path.starts_with("/ml/"));
        in_ml.map(|entry| format!("{} {:?} {}", entry.title, entry.versions, entry.description)).collect::<Vec<_>>()
    };
    let before = described(Cred::root()).await;

    client.promote(&client.volume("try").await.unwrap(), "ml").await.unwrap();
    let expected = ["back [1] first", "both [1, 2] promoted", "new [1] promoted", "secret [1] first"];
    assert_eq!(described(Cred::root()).await, expected);
    let stranger = Cred { uid: 4321, gid: 4321, ..Cred::root() };
    assert_eq!(described(stranger).await, ["back [] ", expected[1], expected[2], "secret [] "]);

    client.promote(&client.volume("try").await.unwrap(), "ml").await.unwrap();
    assert_eq!(described(Cred::root()).await, before);

    // Both volumes give the same inode number to a directory of their own.
    shell.run(
        "weft volume create u; weft snapshot create u@s; weft volume clone u@s u0; weft mkdir /u/a
        weft catalog add /u/a; weft volume promote u0; weft mkdir /u/b; weft catalog add /u/b",
    );
    for dir in ["a", "b", "a"] {
        shell.run(&format!("weft volume promote u0 --as u; weft catalog show /u/{dir}"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_catalog_shows_what_a_killed_publisher_has_committed() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell();
    let connector = Connector::from_env_or(Some(&cluster.connect()), cluster.credential()).unwrap();
    let client = connector.connect().await.unwrap();
    let root = Cred::root();
    let versions = || shell.json("weft catalog show /m --json")["versions"].clone();

    // Each change of the versions is followed by the entry that a kill before the next step would leave.
    shell.run("echo 1 >f; weft model publish f /m");
    let ledger = Fs::new(client.clone(), root.clone()).locate("/m").await.unwrap();
    let publish = "weft model publish f /m";
    let changes: [(&str, &[u64]); 6] = [
        (publish, &[1, 2]),
        ("weft model retire /m@2", &[1]),
        (publish, &[1, 3]),
        ("weft model retire /m@1", &[3]),
        ("weft model retire /m@3", &[]),
        (publish, &[4]),
    ];
    for (change, expected) in changes {
        shell.run("weft catalog add /m");
        let before = client.catalog_entries(None).await.unwrap().remove(0).document;
        shell.run(change);
        ledger.volume.set_catalog_entry(&root, ledger.found.ino, Some(before)).await.unwrap();
        assert_eq!(versions(), json!(expected));
    }

    shell.run("weft model publish f /u; weft model publish f /u --unlisted");
    assert_eq!(shell.json("weft catalog show /u --json")["versions"], json!([1]));

    // A first publication is polled only until its version exists.
    let fs = Fs::new(client, root);
    let source = Source::Local(shell.directory.join("f"));
    let releases = Releases::new(fs.clone(), Kind::Model);
    let options = PublishOptions::default();
    let mut publish = Box::pin(releases.publish(&source, "/first", &options));
    while !fs.try_exists("/first/1").await.unwrap() {
        assert!(futures::poll!(&mut publish).is_pending(), "it has not been interrupted");
    }
    drop(publish);
    assert_eq!(shell.json("weft catalog show /first --json")["versions"], json!([1]));
}

#[test]
fn a_version_that_is_named_in_a_snapshot_is_kept() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell();
    shell.run(
        "weft volume create v; echo rows >f; weft dataset publish f /v/d; weft snapshot create v@s; weft snapshot create v@t
        weft model publish f /m --input /v/.snapshot/s/d; weft model publish f /m --input /v/.snapshot/s/d/1/f
        weft dataset publish weft:/v/.snapshot/t/d@1 /copy",
    );
    let downstream = shell.run("weft lineage /v/d@1 --downstream");
    assert!(downstream.contains("/m@1") && downstream.contains("/m@2"), "{downstream}");
    shell.fails("weft dataset retire /v/d@1", "/m@1");

    // Once it is retired, it holds the snapshot.
    shell.run(
        "weft model retire /m@1; weft model retire /m@2; weft dataset retire /v/d@1
        weft model publish f /m --input /v/.snapshot/s/d@latest",
    );
    shell.fails("weft snapshot delete v@s", "protected");
    assert!(!shell.run("weft lineage /m@3").contains("MISSING"));

    // An origin is only recorded.
    assert!(shell.run("weft snapshot delete v@t; weft lineage /copy@1").contains("MISSING"));

    assert!(shell.run("weft dataset erase /v/d@1 --reason request 2>&1").contains("a path in snapshot v@s"));
    assert!(shell.run("weft lineage /m@3").contains("ERASED"));
    shell.fails("weft model publish f /m --input /v/.snapshot/s/d/1/f", "erased");
}
