//! Inputs stay protected when paths change, at other sites, and against the owners of their volumes.

use serde_json::json;
use weft_client::fs::Fs;
use weft_client::{Connector, Cred, Expect, Name, Revision, Source, Switch};
use weft_core::namespace::snapshot::parse_pin_name;
use weft_tests::{Cluster, LinkProfile, Relay, Shell, wait_for};

use crate::mirrors::{trust, trust_by};

async fn connect(cluster: &Cluster) -> Fs {
    let connector = Connector::from_env_or(Some(&cluster.connect()), cluster.credential()).unwrap();
    Fs::new(connector.connect().await.unwrap(), Cred::root())
}

/// Commits version 2 of a path as Weft 0.2.1 does, without an identity or a holder of its pins.
async fn publish_as_earlier_client(fs: &Fs, path: &str, inputs: serde_json::Value) {
    let name = |text: &'static str| Name::parse(text).unwrap();
    let first = fs.read(format!("{path}/1/weft-release.json")).await.unwrap();
    let mut manifest: serde_json::Value = serde_json::from_slice(&first).unwrap();
    manifest["version"] = json!(2);
    manifest["inputs"] = inputs;

    let staged = format!("{path}/.staging/new-1");
    let file = format!("{staged}/weft-release.json");
    fs.create_dir(&staged).await.unwrap();
    fs.write(&file, manifest.to_string()).await.unwrap();
    let entries = [(name("weft-release.json"), Revision::from(&fs.metadata(&file).await.unwrap()))];
    let tree = fs.locate(&staged).await.unwrap();
    tree.volume.seal(fs.cred(), tree.found.ino, &entries).await.unwrap();

    let parent = fs.metadata(path).await.unwrap().ino;
    let source = Source::Entry { parent: tree.found.parent, name: name("new-1") };
    let switch = Switch { parent, name: name("2"), expect: Expect::Absent, source, note: "publish by ada".into() };
    tree.volume.switch(fs.cred(), switch).await.unwrap();
}

fn downstream(shell: &Shell, release: &str) -> Vec<String> {
    let graph = shell.json(&format!("weft lineage {release} --downstream --json"));
    graph["nodes"].as_array().unwrap()[1..].iter().map(|node| node["id"].as_str().unwrap().to_string()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn identities_follow_moved_dependents_and_a_lost_path_needs_an_override() {
    let cluster = Cluster::start_secure(1);
    let shell = cluster.shell();
    shell.run(
        "echo rows >f; weft mkdir /risk; weft volume create ml --at /risk/ml; weft volume create raw; weft put f /raw/f
        weft policy create team --read u:admin --write u:admin; weft policy attach team /risk
        weft dataset publish f /d; weft model publish f /risk/ml/m --input /d@1 --input /raw/f; weft mv /risk /credit",
    );
    shell.fails("weft dataset retire /d@1 --force", "is used by /credit/ml/m@1: retire those first");
    assert_eq!(shell.json("weft dataset erase /d@1 --dry-run --json")["affected"], json!(["/credit/ml/m@1"]));

    shell.run(
        "weft volume delete ml --yes --discard-releases; weft volume undelete ml --as old --at /old
        weft volume delete raw --yes --discard-releases; weft volume undelete raw --as kept --at /kept",
    );
    assert_eq!(downstream(&shell, "/d@1"), ["/old/m@1"]);
    let files = shell.json("weft lineage /old/m@1 --json")["nodes"][2]["location"].clone();
    assert_eq!(shell.run(&format!("weft cat {files}")), "rows");

    // Neither the pin nor the hint outlasts the release, although all their paths are gone.
    shell.run("weft model retire /old/m@1; weft model delete /old/m; weft model publish f /m; weft model retire /m@1");
    assert_eq!(shell.json("weft snapshot list kept --json"), json!([]));
    assert!(downstream(&shell, "/d@1").is_empty());

    // Earlier clients register only paths: here of a release that was retired, and of one that has moved.
    let fs = connect(&cluster).await;
    let input = fs.locate("/d/1").await.unwrap();
    for hint in ["/m@1", "/lost/m@1"] {
        assert!(input.volume.add_dependent(fs.cred(), input.found.ino, hint).await.unwrap());
    }
    assert_eq!(downstream(&shell, "/d@1"), ["/lost/m@1?"]);
    assert_eq!(shell.json("weft dataset prune /d --keep 0 --json")["retired"], json!([]));
    shell.fails("weft dataset retire /d@1", "`weft dataset retire /d@1 --force`");
    assert!(shell.run("weft dataset retire /d@1 --force; weft audit --json").contains("by force"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_ledger_that_takes_a_path_does_not_hide_the_dependent_that_had_it() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell();
    shell.run(
        "echo rows >f; weft dataset publish f /d
        for v in a b; do weft mkdir /$v; weft volume create $v --at /$v/ml; weft model publish f /$v/ml/m; done
        weft model publish f /b/ml/m; weft model retire /b/ml/m@2
        weft mkdir /c; weft volume create c --at /c/ml; weft model publish f /c/ml/m
        echo other >g; weft volume create other; for n in 1 2; do weft model publish g /other/m; done",
    );
    let fs = connect(&cluster).await;
    let digest = &shell.json("weft dataset show /d@1 --json")["digest"];
    let inputs = json!([{ "type": "release", "path": "/d", "kind": "dataset", "version": 1, "digest": digest }]);
    let input = fs.locate("/d/1").await.unwrap();
    input.volume.add_dependent(fs.cred(), input.found.ino, "/a/ml/m@2").await.unwrap();
    publish_as_earlier_client(&fs, "/a/ml/m", inputs.clone()).await;

    shell.run("weft mv /a /moved; weft mv /b /a");
    shell.fails("weft dataset retire /d@1", "is used by /moved/ml/m@2");

    // The ledger at the path has published that number at about the same time, which proves nothing.
    shell.run("weft volume delete a --yes --discard-releases");
    shell.fails("weft dataset retire /d@1", "it may have moved with volume a");

    // A second release registers the same path and number. Its retirement says nothing of the first.
    shell.run("weft mv /a /b; weft mv /c /a");
    publish_as_earlier_client(&connect(&cluster).await, "/a/ml/m", inputs).await;
    shell.run("weft model retire /a/ml/m@2");
    shell.fails("weft dataset retire /d@1", "it may have moved with volume a");

    // A deleted volume whose release of that name has other inputs is no obstacle.
    shell.run("weft volume delete other --yes --discard-releases");
    shell.run("weft volume undelete a --at /back; weft model retire /back/m@2; weft dataset retire /d@1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upgrade_gives_earlier_pins_their_holders() {
    let cluster = Cluster::start_secure(1);
    let shell = cluster.shell();
    shell.run("echo rows >f; weft volume create raw; weft model publish f /models/m");
    let fs = connect(&cluster).await;
    let raw = fs.client().volume("raw").await.unwrap();
    let pin = raw.pin(fs.cred(), 7).await.unwrap().name.to_string();
    let kept = format!("/raw/.snapshot/{pin}");
    let input = json!({ "type": "snapshot", "path": "/raw", "snapshot_path": kept, "volume": "raw", "snapshot": pin });
    shell.run("weft volume create v; weft snapshot create v@s --protect");
    let kept = "/v/.snapshot/s";
    let named = json!({ "type": "snapshot", "path": kept, "snapshot_path": kept, "volume": "v", "snapshot": "s" });
    publish_as_earlier_client(&fs, "/models/m", json!([input, named])).await;

    assert!(!shell.run("weft cluster upgrade 2>&1; weft cluster upgrade 2>&1").contains("warning"));
    assert_eq!(raw.unpin(fs.cred(), 0, 7).await.unwrap_err().errno(), libc::EBUSY);
    shell.fails("weft volume delete v --yes", "--discard-releases");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pin_ends_only_with_its_release_or_by_an_audited_act() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell();
    shell.run("echo rows >f; weft volume create raw; weft put f /raw/f; weft model publish f /m --input /raw/f");

    let fs = connect(&cluster).await;
    let raw = fs.client().volume("raw").await.unwrap();
    let pin = raw.snapshots(fs.cred()).await.unwrap().remove(0).name;
    let (uid, id) = parse_pin_name(&pin).unwrap();
    assert_eq!(raw.unpin(fs.cred(), uid, id).await.unwrap_err().errno(), libc::EBUSY);
    let unprotect =
        format!("weft snapshot protect --off raw@{pin}; weft snapshot protect raw@{pin}; weft audit --json");
    assert!(shell.run(&unprotect).contains("snapshot-unprotected"));
    shell.fails(&format!("weft snapshot delete raw@{pin}"), "--force");

    shell.run("weft rm /raw/f");
    let expected = json!([{ "uid": uid, "count": 1, "held_bytes": 5, "partial": false }]);
    wait_for("the file's data to be the pin's", || {
        shell.json("weft volume info raw --json")["used"]["pins"] == expected
    });

    // The pin of an upload has no release.
    raw.pin(fs.cred(), 7).await.unwrap();
    raw.unpin(fs.cred(), 0, 7).await.unwrap();

    assert!(shell.run(&format!("weft snapshot delete raw@{pin} --force; weft audit --json")).contains("pin-discarded"));
    assert_eq!(shell.json("weft lineage /m@1 --json")["nodes"][1]["problem"], "missing");

    // Pins and holds last while their release can be undeleted, and end when it is purged.
    shell.run(
        "weft volume create ml; weft snapshot create raw@s
        weft model publish f /ml/m --input /raw --input /raw/.snapshot/s; weft volume delete ml --yes --discard-releases",
    );
    shell.fails("weft volume delete raw --yes", "--discard-releases");
    shell.run("weft volume delete ml --yes --now");
    wait_for("the pin to end", || shell.json("weft volume info raw --json")["used"]["pins"] == json!([]));
    shell.run("weft volume delete raw --yes");
}

#[test]
fn a_release_at_a_mirror_keeps_its_input_at_the_source() {
    let source = Cluster::start(1);
    let mirror = source.start_beside();
    let relay = Relay::start(&source.nodes[0].addr, LinkProfile::default());
    trust(&mirror, &source, "north", &relay.addr);
    trust_by(&source, &mirror, "south", &[]);

    let north = source.shell();
    let south = mirror.shell();
    north
        .run("echo rows >f; weft volume create v; weft put f /v/f; for n in 1 2; do weft dataset publish f /v/d; done");
    south.run(
        "echo weights >f; weft mirror create --from north:v --to copy --wait
        weft model publish f /m --input /copy/d@1",
    );
    wait_for("the report", || downstream(&north, "/v/d@1") == ["south:/m@1"]);
    north.fails("weft dataset retire /v/d@1", "is used by /m@1 at site south");
    south.fails("weft model publish f /m --input /copy/f", "cannot be pinned");
    let from_snapshot = "weft model publish f /n --input /copy/.snapshot/$(weft ls /copy/.snapshot | sed -n 1p)/f 2>&1";
    assert!(!south.run(from_snapshot).contains("warning"));

    relay.set(LinkProfile { cut: true, ..LinkProfile::default() });
    assert!(south.run("weft model publish f /m --input /copy/d@2 2>&1").contains("site north has not confirmed"));
    south.run("weft model retire /m@1");

    relay.set(LinkProfile::default());
    wait_for("the next report", || downstream(&north, "/v/d@2") == ["south:/m@2"]);
    wait_for("the withdrawal", || downstream(&north, "/v/d@1").is_empty());
    north.run("weft dataset retire /v/d@1; weft dataset retire /v/d@2 --force");

    // A forced retirement does not stall the mirror.
    south.run("weft mirror change copy --continuous; weft mirror status copy --wait");
    south.fails("weft cat /copy/d/2/f", "no such");

    // The path that an earlier client has registered at the source is not the one that was retired here.
    north.run("weft dataset publish f /v/d");
    let link = async { connect(&source).await.symlink("/m@1", "/v/d/.dependents/3-earlier").await.unwrap() };
    tokio::runtime::Runtime::new().unwrap().block_on(link);
    wait_for("the link", || south.run("weft ls /copy/d/.dependents").contains("3-earlier"));
    assert_eq!(downstream(&south, "/copy/d@3"), ["/m@1?"]);
    south.run("weft mirror delete copy");
    south.fails("weft dataset retire /copy/d@3", "from another site");

    a_reversal_keeps_inputs(&north, &south);
}

/// A part of the test above, which shares its clusters.
fn a_reversal_keeps_inputs(north: &Shell, south: &Shell) {
    north.run(
        "for v in retired unsent; do weft volume create $v; weft dataset publish f /$v/d; done
        weft dataset publish f /retired/d",
    );
    south.run(
        "for v in retired unsent; do weft mirror create --from north:$v --to $v --wait; weft mirror promote $v; done",
    );
    north.run(
        "weft dataset publish f /unsent/d
        weft model publish f /champion --input /retired/d@1 --input /retired/d@2 --input /unsent/d@2",
    );
    south.run("weft dataset retire /retired/d@1");

    north.run("for v in retired unsent; do weft mirror reverse $v --continuous; done");
    for volume in ["retired", "unsent"] {
        wait_for("a stall", || north.run(&format!("weft mirror status {volume}")).contains("--discard-inputs"));
    }
    assert_eq!(north.run("weft cat /retired/d/1/f /unsent/d/2/f"), "rows\nrows");
    south.fails("weft dataset retire /retired/d@2", "is used by /champion@1 at site north");

    north.run(
        "weft volume clone unsent@$(weft ls /unsent/.snapshot | grep ^unsent) kept; weft mirror status unsent --wait",
    );
    assert!(north.run("weft lineage /champion@1").contains("/kept/d@2"));
    north.fails("weft dataset retire /kept/d@2", "is used by /champion@1");

    assert!(north.run("weft mirror resume retired --discard-inputs --wait; weft audit").contains("input-discarded"));
    north.fails("weft cat /retired/d/1/f", "no such");
}
