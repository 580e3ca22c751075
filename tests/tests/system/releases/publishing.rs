//! What goes into a version, and what is learned about it later.

use std::os::unix::fs::FileExt;
use std::sync::{Arc, Mutex};

use futures::FutureExt;
use serde_json::{Value, json};
use weft_client::fs::Fs;
use weft_client::{Connector, Cred, Expect, Lock, LockKind, Name, Span, Switch, process_cred};
use weft_dataops::Progress;
use weft_dataops::release::{Kind, PublishOptions, Releases, Source};
use weft_tests::{Cluster, Shell};

async fn connect(cluster: &Cluster) -> Fs {
    let client =
        Connector::from_env_or(Some(&cluster.connect()), cluster.credential()).unwrap().connect().await.unwrap();
    Fs::new(client, process_cred())
}

fn versions(shell: &Shell, args: &str) -> Vec<u64> {
    let listed = shell.json(&format!("weft model list {args} --json"));
    listed.as_array().unwrap().iter().map(|each| each["version"].as_u64().unwrap()).collect()
}

#[test]
fn a_version_and_a_copy_of_a_dataset_list_only_what_was_published() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell();
    shell.run("mkdir -p d/sub; echo 1 >d/a; echo 2 >d/sub/weft-release.json; weft dataset publish d /d");

    assert_eq!(shell.run("weft ls /d/1 | xargs"), "a sub");
    shell.run("weft dataset get /d@1 copy; diff -r d copy; weft get -r /d/1 plain; diff -r d plain");
    assert_eq!(shell.json("weft cat /d/1/weft-release.json")["version"], 1);
    shell.run("weft dataset get /d@1 copy --manifest; test -f copy/weft-release.json; weft dataset verify /d@1 copy");
    assert_eq!(shell.run("weft dataset retire /d@1 >&2; weft ls /d/.staging"), "");
}

#[test]
fn a_killed_get_or_retire_can_be_run_again() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell();
    shell.run("mkdir -p d/sub; echo 1 >d/a; echo 2 >d/sub/b; weft dataset publish d /d");

    // Killed while it downloads, and while it moves the entries into place.
    shell.run("mkdir -p early/.weft-get late/.weft-get/sub; touch early/.weft-get/a; cp d/a late");
    shell.run("for dir in early late; do weft dataset get /d@1 $dir; diff -r d $dir; done");
    shell.fails("rm late/a; weft dataset get /d@1 late", "is not empty");

    shell.run("weft dataset retire /d@1; weft mkdir /d/.staging/trash-left; weft dataset retire /d@1");
    shell.fails("weft dataset retire /d@1", "has been retired");
}

#[test]
fn entries_are_excluded_followed_and_named_if_they_are_private() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell();
    shell.run(
        r"mkdir -p p/.git p/logs blobs; echo w >blobs/9f; ln -s ../blobs/9f p/weights; touch p/.git/HEAD p/logs/a p/b.tmp
        install -m 600 /dev/null p/.env; printf '\xef\xbb\xbflogs/\r\n' >p/.weftignore; mkfifo p/pipe.tmp",
    );
    shell.fails("weft model publish p /m --exclude '*.tmp'", "--follow-symlinks");

    let options = "/m --exclude '*.tmp' --exclude typo --follow-symlinks --json";
    let plan = shell.json(&format!("weft model publish p {options} --dry-run"));
    assert_eq!(plan["files"], json!({ ".env": 0, ".git/HEAD": 0, "weights": 2 }));
    let warnings = plan["warnings"].to_string();
    assert!(["holds .env", "holds .git,", "typo"].iter().all(|word| warnings.contains(word)), "{warnings}");
    shell.fails("weft ls /m", "no such");

    let local = shell.json(&format!("weft model publish p {options}"));
    assert_eq!(local["warnings"], plan["warnings"]);
    let remote = shell.json(&format!("rm p/pipe.tmp; weft put -r p blobs / >&2; weft model publish weft:/p {options}"));
    assert_eq!(remote["digest"], local["digest"]);
    shell.fails("ln -s . p/loop; weft model publish p /m -L", "loop leads to a directory above");
}

/// Makes a change once the first bytes have been read.
struct Meanwhile(Mutex<Option<Box<dyn FnOnce() + Send>>>);

impl Progress for Meanwhile {
    fn advance(&self, _: u64) {
        self.0.lock().unwrap().take().into_iter().for_each(|change| change());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_source_that_changes_meanwhile_is_not_published() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell();
    shell.run("weft volume create runs; mkdir d; seq 500000 >d/big; echo 1 >d/small; weft put -r d /runs");
    let models = Releases::new(connect(&cluster).await, Kind::Model);

    let publish = async |source: &Source, change: Box<dyn FnOnce() + Send>| {
        let models = models.clone().with_progress(Arc::new(Meanwhile(Mutex::new(Some(change)))));
        models.publish(source, "/m", &PublishOptions::default()).await.map(drop).map_err(|error| error.to_string())
    };
    let script = |text: &'static str| -> Box<dyn FnOnce() + Send> {
        let shell = shell.clone();
        Box::new(move || drop(shell.run(text)))
    };
    let local = Source::Local(shell.directory.join("d"));
    let remote = Source::Cluster("/runs/d".into());

    for (source, change) in [
        (&local, "touch d/new"),
        (&local, "rm d/new"),
        (&local, "cp -p d/small old; echo 2 >d/small; touch -r old d/small"),
        (&remote, "weft put d/small /runs/d/small"),
        (&remote, "weft put d/small /runs/d/new"),
    ] {
        assert!(publish(source, script(change)).await.unwrap_err().contains("changed while"), "{change}");
    }

    let big = std::fs::File::options().write(true).open(shell.directory.join("d/big")).unwrap();
    let overwrite = Box::new(move || big.write_all_at(b"9", 0).unwrap());
    assert!(
        publish(&Source::Local(shell.directory.join("d/big")), overwrite).await.unwrap_err().contains("big changed")
    );
    shell.fails("weft ls /m", "no such");

    // A directory that was there stays.
    shell.run("weft mkdir /m");
    publish(&local, script("touch d/other")).await.unwrap_err();
    assert_eq!(shell.run("weft ls /m; weft model list --json"), "[]");

    shell.run("echo '*.log' >d/.weftignore");
    assert_eq!(publish(&local, script("touch d/train.log")).await, Ok(()));

    // Another publisher takes this one for dead, as after a long pause.
    let reclaim = script("weft mv /m/.staging/$(weft ls /m/.staging) /m/.staging/trash-paused");
    assert_eq!(publish(&local, reclaim).await, Ok(()));
    assert_eq!(versions(&shell, "/m").len(), 2);
    assert_eq!(shell.run("weft ls /m/.staging"), "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_publisher_whose_pin_was_deleted_starts_again() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell();
    shell.run("weft volume create raw; echo 1 >f; weft put f /raw/f; weft model publish f /m");
    let models = Releases::new(connect(&cluster).await, Kind::Model);
    let source = Source::Local(shell.directory.join("f"));
    let options = PublishOptions { inputs: vec!["/raw/f".into()], ..PublishOptions::default() };
    let pins = || shell.run("weft snapshot list raw").matches("pin-").count();

    // The publisher advances only while it is polled.
    let mut publish = Box::pin(models.publish(&source, "/m", &options));
    while pins() == 0 {
        assert!(publish.as_mut().now_or_never().is_none());
        tokio::task::yield_now().await;
    }
    shell.run("weft mv /m/.staging/$(weft ls /m/.staging) /m/.staging/trash-paused; weft model publish f /m");
    assert_eq!(pins(), 0);

    publish.await.unwrap();
    assert_eq!(versions(&shell, "/m").len(), 3);
    assert_eq!(pins(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_reader_holds_up_a_publisher_and_its_commit_is_all_or_nothing() {
    let cluster = Cluster::start_secure(1);
    let shell = cluster.shell();
    shell.run(
        "umask 022; echo 1 >f; weft dataset publish f /d; weft model publish f /m
        weft user add rita --uids 4321 --out rita",
    );
    let fs = connect(&cluster).await;
    let other = connect(&cluster).await;
    let input = other.locate("/d/1").await.unwrap();

    // A reader holds all that it can on both ledgers, to the end of the test.
    let credential = shell.directory.join("rita");
    let connector = Connector::from_env_or(Some(&cluster.connect()), Some(&credential)).unwrap();
    let reader = Fs::new(connector.connect().await.unwrap(), Cred { uid: 4321, gid: 4321, ..Cred::default() });
    let flock = Lock { kind: LockKind::Whole, span: Span { start: 0, end: u64::MAX }, ..Lock::WRITER };
    let mut held = Vec::new();
    for ledger in ["/d", "/m"] {
        let file = reader.open(format!("{ledger}/.history/0000000001")).await.unwrap();
        for lock in [flock, Lock { kind: LockKind::Range, ..flock }, Lock::PRESENCE] {
            file.handle().lock(lock, true).await.unwrap();
        }
        held.push(file);
    }

    let models = Releases::new(fs.clone(), Kind::Model);
    let source = Source::Local(shell.directory.join("f"));
    let options = PublishOptions { inputs: vec!["/d@1".into()], ..PublishOptions::default() };
    let mut publish = Box::pin(models.publish(&source, "/m", &options));

    // The publisher takes one step at a time, until it has registered with its input. Its version does not exist yet.
    while input.volume.dependents(other.cred(), input.found.ino).await.unwrap().is_empty() {
        assert!(publish.as_mut().now_or_never().is_none());
    }
    shell.run("weft dataset publish f /d; weft dataset alias /d gold 2; weft dataset publish f /d");
    assert_eq!(shell.json("weft dataset retire /d@3 >&2; weft dataset show /d --json")["version"], 2);
    shell.fails("weft dataset retire /d@1", "is used by /m@2, which is being published");
    assert_eq!(publish.await.unwrap().release.info.version, 2);

    // A publisher that stops as soon as its version exists has moved the aliases too.
    let options = PublishOptions { alias: Some("gold".into()), ..PublishOptions::default() };
    let mut publish = Box::pin(models.publish(&source, "/m", &options));
    while !other.try_exists("/m/3").await.unwrap() {
        assert!(publish.as_mut().now_or_never().is_none());
    }
    drop(publish);
    assert_eq!(shell.json("weft model show /m@3 --json")["aliases"], json!(["gold", "latest"]));

    // As after a kill of an earlier client between its last two steps.
    let ledger = fs.locate("/m").await.unwrap();
    for change in ["prune /m --keep 9", "alias /m gold 1", "rollback /m gold"] {
        let name = Name::parse("@latest").unwrap();
        let source = weft_client::Source::Symlink { target: "1".into() };
        let back = Switch { parent: ledger.found.ino, name, expect: Expect::Any, source, note: String::new() };
        ledger.volume.switch(fs.cred(), back).await.unwrap();
        assert_eq!(shell.json(&format!("weft model {change} >&2; weft model show /m --json"))["version"], 3);
    }
}

#[test]
fn a_copy_of_a_release_keeps_its_description_and_its_origin() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell();
    shell.run(
        "echo 1 >f; weft put f /; weft dataset publish f /d; weft env publish f /e
        weft model publish f /staging/m --input /d@1 --input /f --input 's3://lake/a b?x=1' --env /e@1 -m First \
            --param depth=4 --metric auc=0.8 --tag old --alias champion
        weft model annotate /staging/m@1 --metric live=0.7",
    );

    let origin = shell.json("weft model show /staging/m@1 --json");
    let copy = shell.json("weft model publish weft:/staging/m@champion /m --tag new --param depth=5 --json");
    for key in ["digest", "message", "metrics", "environment", "external_inputs"] {
        assert_eq!(copy[key], origin[key], "{key}");
    }
    assert_eq!(copy["external_inputs"], json!(["s3://lake/a b?x=1"]));
    assert_eq!([&copy["tags"], &copy["params"]], [&json!(["old", "new"]), &json!({ "depth": "5" })]);
    assert_eq!(shell.json("weft model show /m@1 --json")["origin"]["path"], "/staging/m");

    let tree = shell.run("weft lineage /m@1");
    assert!(["<- /staging/m@1", "<- /f (kept at", "x=1 (outside"].iter().all(|line| tree.contains(line)), "{tree}");
    assert_eq!(shell.run("weft model retire /m@1 >&2; weft cat /.snapshot/$(weft ls /.snapshot)/f"), "1");
}

#[test]
fn annotations_from_many_authors_count_in_listings_and_end_with_their_version() {
    let cluster = Cluster::start_secure(1);
    let shell = cluster.shell();
    shell.run("echo 1 >f; for n in 3 10 5; do weft model publish f /m --param depth=$n --metric loss=0.$n; done");
    shell.run("seq 6 | xargs -P 6 -n 1 weft model annotate /m@1 -m");
    shell.run("weft model annotate /m --metric loss=0.01 --tag best -m $'two\\nlines'");

    let first = shell.json("weft model show /m@1 --json");
    assert_eq!(first["annotations"].as_array().unwrap().len(), 6);
    assert_eq!(first["annotations"][0]["author"], "admin");
    assert!(shell.run("weft model show /m@3; weft model verify /m@3").contains("loss=0.01 (published with 0.5)"));
    assert_eq!(shell.json("weft catalog show /m --json")["tags"], json!(["best"]));

    assert_eq!(versions(&shell, "/m --sort loss --ascending"), [3, 2, 1]);
    assert_eq!(versions(&shell, "/m --where 'depth>4' --sort depth"), [2, 3]);
    let table = shell.run("weft model list /m --tag best");
    assert!(table.lines().count() == 2 && table.contains("depth") && table.contains("two…"), "{table}");

    shell.run(
        "weft user add reader --uids '*' --out reader
        weft policy create models --read 'u:admin | u:reader' --write u:admin; weft policy attach models /m",
    );
    assert_eq!(shell.json("weft --credential reader model show /m@1 --json"), first);
    shell.fails("weft --credential reader model annotate /m@1 --metric loss=0", "permission denied");
    let commented = shell.json("weft --credential reader model comment /m@3 -m Biased --json");
    assert_eq!(commented["annotations"][1]["author"], "reader");
    assert_eq!(commented["annotations"][1]["verified"], true);
    shell.fails("weft --credential reader model comment /m@3 -m \"$(seq 3000)\"", "the comment");
    shell.fails("weft --credential reader model publish f /m --dry-run", "permission denied");
    assert_eq!(shell.run("weft model retire /m@1 >&2; weft ls /m/.staging"), "annotations-3.jsonl");
}

#[test]
fn prune_keeps_what_is_needed_and_rollback_passes_over_the_rest() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell();
    shell.run(
        "echo 1 >f; for n in 1 2 3 4; do weft model publish f /m --alias champion; done
        weft model publish f /m --input /m@3; weft model publish f /m; weft report publish f /r --input /m@1",
    );

    assert_eq!(shell.json("weft model prune /m --keep 0 --older-than 1d --json")["retired"], json!([]));
    let mut plan = shell.json("weft model prune /m --keep 1 --dry-run --json");
    assert_eq!(plan["retired"], json!([2, 3, 5]));
    assert_eq!(plan["needed"][0], json!({ "version": 1, "reason": "it is used by /r@1" }));
    assert_eq!(versions(&shell, "/m").len(), 6);

    plan["dry_run"] = Value::Bool(false);
    assert_eq!(shell.json("weft model prune /m --keep 1 --json"), plan);
    assert_eq!(versions(&shell, "/m"), [1, 4, 6]);

    assert_eq!(shell.json("weft model rollback /m champion --expect 4 --json")["version"], 1);
    shell.fails("weft model rollback /m champion --expect 4", "was moved");
    shell.fails("weft model rollback /m champion", "weft model alias /m champion");
}

#[test]
fn a_release_of_another_tenant_keeps_its_input_from_being_pruned() {
    let cluster = Cluster::start_secure(1);
    let shell = cluster.shell();
    shell.run(
        "weft tenant create lab; weft tenant create prod; weft volume create l --tenant lab
        weft volume create p --tenant prod; weft user add lena --tenant lab --uids '*' --out lena; echo 1 >f
        weft --credential lena model publish f /l/m; weft model publish weft:/l/m@1 /p/m",
    );
    assert_eq!(shell.json("weft --credential lena model prune /l/m --keep 0 --json")["retired"], json!([]));

    // She cannot see that it has gone.
    shell.fails("weft model retire /p/m@1; weft --credential lena model retire /l/m@1", "/l/m@1 --force");
    shell.run("weft --credential lena model retire /l/m@1 --force");
}

#[test]
#[ignore = "system tier: needs a mount"]
fn paths_on_mounts_are_inputs_and_origins() {
    let mut cluster = Cluster::start(1);
    cluster.weft(&["volume", "create", "data"]);
    cluster.weft(&["mkdir", "-p", "/data/raw/2026"]);
    let whole = cluster.mount();
    let part = cluster.mount_with(None, &["--volume", "data", "--subdir", "/raw/2026"]);
    let shell = cluster.shell().with("A", &whole.path).with("PART", &part.path);
    shell.run("echo 1 >$PART/a.csv; weft dataset publish $PART /d -m Raw; echo 1 >f");

    let published =
        shell.json("cd $A/data; weft model publish $OLDPWD/f /m --input $PART/a.csv --input raw --input $A/d@1 --json");
    let inputs: Vec<_> = published["inputs"].as_array().unwrap().iter().map(|input| &input["path"]).collect();
    assert_eq!(inputs, ["/data/raw/2026/a.csv", "/data/raw", "/d"]);
    shell.fails("weft model publish f /m --input f", "only on this machine");
    shell.fails("weft model publish f $PART/new/m", "publish to /data/raw/2026/new/m");

    assert_eq!(shell.run("ls -A $A/d/1; test -f $A/d/1/weft-release.json"), "a.csv");
    assert_eq!(shell.json("weft dataset publish $A/d/@latest /copy --json")["message"], "Raw");
}

#[test]
fn a_first_publish_leaves_no_path_wherever_the_quota_stops_it() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell();
    shell.run("mkdir d; touch d/a d/b d/c d/d d/e");

    for files in 2..=9 {
        shell.run(&format!("weft volume create v{files}; weft volume quota v{files} --files {files}"));
        shell.fails(&format!("weft model publish d /v{files}/m"), "quota");
        assert_eq!(shell.run(&format!("weft ls /v{files}")), "", "with a quota of {files} files");
    }
}
