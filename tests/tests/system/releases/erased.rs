//! An erasure holds in every copy of the version.

use std::fs::File;
use std::os::unix::fs::FileExt;

use weft_tests::{Cluster, wait_for};

use crate::fsck::flip;

#[test]
fn no_snapshot_clone_or_rollback_brings_an_erased_version_back() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell();
    let said = shell.run(
        "weft volume create v; for n in 1 2 3; do seq $n 9999 >f; weft dataset publish f /v/d; done
        weft snapshot create v@s; weft volume clone v@s c; weft dataset retire /v/d@2
        for n in 2 3; do weft dataset erase /v/d@$n --reason asked 2>&1; done",
    );
    assert_eq!(said.matches("caches of snapshots").count(), 1, "only the first erasure waits: {said}");
    for command in ["cat /v/.snapshot/s/d/2/f", "cat /c/d/3/f", "restore /v/d --from s --to /v/again"] {
        shell.fails(&format!("weft {command}"), "erased");
    }
    shell.run("weft cat /v/again/1/f; weft snapshot rollback v@s --discard-releases");

    shell.run("for top in /v /c /v/.snapshot/s; do weft cat $top/d/@latest/f | cmp - <(seq 9999); done");
    shell.run("weft dataset retire /c/d@3; weft cat /c/d/@latest/f");
    shell.fails("weft dataset show /v/d@3", "erased by");
    assert_eq!(shell.json("weft dataset show /v/d --json")["version"], 1);
    shell.run(
        "weft dataset publish f /v/d; weft dataset verify /v/d@4
        weft dataset erase /v/d@3 --reason again; weft dataset prune /v/d --keep 9; weft stat /v/d/1
        ! weft stat /v/d/2 && ! weft stat /v/d/3",
    );
}

#[test]
fn an_erasure_ends_a_download_and_a_retirement_does_not() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell();
    shell.run("weft volume create v; for n in 1 2 3; do seq $n 500000 >f; weft dataset publish f /v/d; done");

    // The full pipe holds the download after its first read, until its cached attributes have expired.
    let download = |version: u32, meanwhile: &str| {
        shell.run(&format!(
            "(weft cat /v/d/{version}/f 2>said || :) | (read -r first; {meanwhile} </dev/null >&2; sleep 1; tail -n 1)
            cat said"
        ))
    };
    assert_eq!(download(1, "weft dataset retire /v/d@1"), "500000");
    let said = download(2, "weft dataset erase /v/d@2 --reason asked");
    assert!(said.contains("erased") && !said.contains("500000"), "{said}");
}

#[test]
fn the_files_in_the_run_go_too_although_the_governor_may_not_read_them() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    let run = "7/runs/00000007ffffffffffffffffffffffff/artifacts";
    admin.run(&format!(
        "weft volume create v; weft mkdir -p /v/{run}; seq 9999 >f; weft put f /v/{run}/weights
        echo 1 >f; weft put f /v/{run}/notes; echo 2 >f; weft put f /v/older
        weft model publish weft:/v/{run} /v/m
        weft rm /v/{run}/notes; weft mv /v/older /v/{run}/notes; weft snapshot create v@s
        weft policy create p --read r:admin --write r:admin; weft policy attach p /v/7; weft policy attach p /v/m
        weft user add maria --uids '*' --role governance --out maria"
    ));
    let maria = admin.clone().with("WEFT_CREDENTIAL", admin.directory.join("maria"));

    assert_eq!(maria.json("weft model erase /v/m@1 --reason asked --json")["artifacts"][0], format!("/v/{run}"));
    // It has the name and the size of one of the version's files, and is older than the version.
    assert_eq!(admin.run(&format!("weft ls /v/{run}")), "notes");
    admin.fails(&format!("weft cat /v/.snapshot/s/{run}/weights"), "erased");
    let plan = maria.json("weft model erase /v/m@1 --dry-run --json");
    assert_eq!(plan["holders"][0]["name"], "v@s");
    assert_eq!(plan["complete"], true);

    admin.run(&format!(
        "weft mkdir -p /v/8/{0}; weft put f /v/8/{0}/f; weft model publish weft:/v/8/{0} /v/n; weft mv /v/8 /v/9",
        "runs/00000008ffffffffffffffffffffffff/artifacts"
    ));
    for _ in 0..2 {
        maria.fails("weft model erase /v/n@1 --reason asked", "/v/8 was not found");
    }
    assert!(admin.run("weft audit --path /v/n").contains("erasure-incomplete"));

    admin.run(
        "weft mkdir -m 700 /private; weft model publish f /private
        weft user add olga --role governance --uids '*' --squash root --out olga
        WEFT_CREDENTIAL=olga weft model erase /private@1 --reason asked; ! weft stat /private/1",
    );
}

#[test]
fn an_unreadable_file_in_the_run_fails_the_erasure_and_a_repeat_finishes_it() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell();
    let run = "/v/7/runs/00000007ffffffffffffffffffffffff/artifacts";
    shell.run(&format!(
        "weft volume create v; weft mkdir -p {run}; seq -f 'old %g' 99999 >f; weft put f {run}/weights
        weft model publish weft:{run} /v/m; seq -f 'row %g' 99999 >g; weft put g {run}/weights"
    ));
    assert_eq!(flip(&cluster.nodes[0].directory.join("data/chunks/segments"), b"row 54321"), 1);

    shell.fails("weft model erase /v/m@1 --reason asked", "incomplete");
    shell.fails("weft cat /v/m/1/weights", "erased");

    shell.run(&format!("weft put f {run}/weights; weft model erase /v/m@1 --reason asked"));
    assert_eq!(shell.run(&format!("weft ls {run}")), "");

    // Only tombstones lead to the run: that of a retired version, and that of a deleted path.
    for (version, then) in [(2, "true"), (3, "weft model delete /v/m")] {
        shell.run(&format!(
            "weft put f {run}/weights; weft model publish weft:{run} /v/m; weft model retire /v/m@{version}; {then}"
        ));
        assert_eq!(shell.json(&format!("weft model erase /v/m@{version} --reason asked --json"))["complete"], true);
        assert_eq!(shell.run(&format!("weft ls {run}")), "");
    }

    shell.run("mkdir many; seq 200 | split -l 1 - many/lost-; weft model publish many /v/n");
    assert_eq!(flip(&cluster.nodes[0].directory.join("data/chunks/segments"), b"lost-gz"), 1);
    shell.fails("weft model erase /v/n@1 --reason asked", "--skip-unreadable");
    shell.fails("weft model erase /v/n@1 --reason asked --skip-unreadable", "copies may stay readable");
    shell.run("! weft stat /v/n/1");
}

#[test]
#[ignore = "system tier: needs a mount"]
fn an_open_file_escapes_neither_an_erasure_nor_the_trail() {
    let mut cluster = Cluster::start_secure(1);
    let shell = cluster.shell();
    shell.run(
        "weft volume create v; weft mkdir -p /v/risk/raw; seq 9999 >f; weft put f /v/risk/raw/f
        weft mkdir /v/risk/new /v/tmp /v/old; weft put f /v/tmp/f; weft put f /v/risk/link",
    );
    let mount = cluster.mount();
    std::fs::hard_link(mount.path.join("v/risk/link"), mount.path.join("v/old/link")).unwrap();
    shell.run(
        "weft rm -r /v/old; weft policy create p --read p --write p; weft policy attach p /v/risk
        weft dataset publish f /v/d; weft snapshot create v@s",
    );
    let open = |path: &str| File::open(mount.path.join(path)).unwrap();
    let is_readable = |file: &File| file.read_exact_at(&mut [0; 16], 0).is_ok();

    let unread = [open("v/risk/raw/f"), open("v/tmp/f")];
    let created = File::create_new(mount.path.join("v/risk/new/f")).unwrap();
    created.write_all_at(&[1; 16], 1 << 20).unwrap();
    created.sync_all().unwrap();
    shell.run("weft rm -r /v/risk/raw; weft rm -r /v/risk/new; weft rm -r /v/tmp");
    assert!(unread.iter().all(is_readable) && is_readable(&created));
    wait_for("the read", || shell.run("weft audit --path /v/risk/raw").contains(" read "));
    let reads = shell.run("weft audit | grep ' read '");
    assert!(!reads.contains("/v/#") && !reads.contains("/v/risk/#") && !reads.contains("/v/tmp"), "{reads}");

    shell.run("weft cat /v/risk/link");
    wait_for("the link's read", || shell.run("weft audit --path /v/risk/link").contains(" read "));

    let cached = open("v/.snapshot/s/d/1/f");
    assert!(is_readable(&cached));
    shell.run("weft dataset erase /v/d@1 --reason asked");
    wait_for("the cached pages to go", || !is_readable(&cached));

    let run = "v/7/runs/00000007ffffffffffffffffffffffff/artifacts";
    shell.run(&format!("weft mkdir -p /{run}; weft put f /{run}/f"));
    let mounted = mount.path.join(run).join("f");
    wait_for("the artifact", || mounted.exists());
    shell.run(&format!("weft model publish {mounted:?} /v/m; weft model erase /v/m@1 --reason asked"));
    assert_eq!(shell.run(&format!("weft ls /{run}")), "");
}

#[test]
fn an_erasure_removes_checkpoints_and_lists_a_promoted_copy() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell();
    let id = "00000007fffffffffffffffffffffff";
    let run = format!("/v/7/runs/{id}1/artifacts");
    let model = |number: u32| format!("/v/7/models/m-{id}{number}/artifacts");
    shell.run("weft volume create v; seq 99 >f; tac f >same-size; echo numpy >requirements.txt; touch empty");
    for (number, of_run) in [(1, 1), (2, 1), (3, 2)] {
        let dir = model(number);
        shell.run(&format!(
            r#"weft mkdir -p {dir}; weft put f requirements.txt empty {dir}
            echo '{{"format": 1, "run_id": "{id}{of_run}"}}' >doc; weft put doc /v/7/models/m-{id}{number}/model.json"#
        ));
    }
    let elsewhere = "/v/8/models/m-00000008ffffffffffffffffffffffff";
    shell.run(&format!(
        "weft mkdir -p {elsewhere}/artifacts; weft put f {elsewhere}/artifacts/f
        weft cat /v/7/models/m-{id}1/model.json | weft put - {elsewhere}/model.json
        weft mkdir -p {run}; weft put f {run}/last; weft put same-size {run}/first
        weft model publish weft:{} /v/m; weft model publish f /v/prod --input /v/m@1",
        model(1)
    ));
    shell.run(&format!("weft model publish weft:{} /v/twin", model(1)));
    shell.run("weft model publish f /unrecorded; weft model publish requirements.txt /v/unrelated");

    let plan = shell.json("weft model erase /v/m@1 --reason asked --json");
    assert!(plan["holders"].to_string().contains("/v/prod@1"), "{plan}");
    assert!(plan["holders"].to_string().contains("/v/twin@1"), "{plan}");
    assert!(plan["holders"].to_string().contains("/unrecorded@1"), "{plan}");
    assert!(!plan.to_string().contains("unrelated"), "{plan}");
    assert_eq!(plan["complete"], true);

    let names = |dir: &str| shell.run(&format!("weft ls {dir} | xargs"));
    assert_eq!(names(&run), "first");
    assert_eq!(names(&format!("{elsewhere}/artifacts")), "");
    assert_eq!(names(&model(1)), "empty");
    assert_eq!(names(&model(2)), "empty requirements.txt");
    assert_eq!(names(&model(3)), "empty f requirements.txt");

    // Local files: a model among the inputs keeps its copies, and the version's own run does not.
    shell.run(&format!("weft model publish f /v/tuned --input {}", model(3)));
    shell.fails("weft model erase /v/tuned@1 --reason asked", "belongs to an input");
    assert_eq!(names(&model(3)), "empty f requirements.txt");

    shell.run(&format!(
        "weft model publish same-size /v/local --input {run}; weft model erase /v/local@1 --reason asked"
    ));
    assert_eq!(names(&run), "");
}

#[test]
fn a_retired_version_of_many_files_leaves_none_in_its_run() {
    let cluster = Cluster::start(1);
    let run = "/v/7/runs/00000007ffffffffffffffffffffffff/artifacts";
    let shell = cluster.shell();
    shell.run(&format!(
        "weft volume create v; weft mkdir -p {run}; mkdir many; seq 4100 | split -a 3 -l 1 - many/
        weft put -r many {run}/many; weft model publish weft:{run}/many /v/m; weft model retire /v/m@1
        weft model erase /v/m@1 --reason asked"
    ));
    assert_eq!(shell.run(&format!("weft ls {run}/many")), "");
}

#[test]
fn an_erasure_names_the_restored_copies_of_its_run_and_repeats_its_siblings() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    let run = "/v/7/runs/00000007ffffffffffffffffffffffff";
    admin.run(&format!(
        "weft volume create v; weft mkdir -p {run}/artifacts; seq 9999 >f; weft put f {run}/artifacts/weights
        echo '{{}}' | weft put - {run}/run.json; weft model publish weft:{run}/artifacts /v/m; weft snapshot create v@s
        weft restore {run} --to /v/marked; weft restore /v/7 --to /v/whole
        weft restore {run} --to /v/$(basename {run})"
    ));
    for copy in ["/v/marked", "/v/whole/runs/", "/v/00000007"] {
        admin.fails("weft model erase /v/m@1 --reason asked", &format!("the restored copy {copy}"));
    }
    admin.run(&format!("weft rm -r /v/marked /v/whole /v/$(basename {run}); weft model erase /v/m@1 --reason asked"));

    // Both runs are gone, and only one has made the version.
    admin.run(
        "weft volume create w; for n in 7 8; do run=/w/$n/runs/0000000$n$(printf %024d 1); seq ${n}000 >f
            weft mkdir -p $run/artifacts; weft put f $run/artifacts/weights; echo '{}' | weft put - $run/run.json
            weft model publish weft:$run/artifacts /w/m; weft snapshot create w@s
            weft restore $run --to /w/copy$n; weft rm -r $run; weft snapshot delete w@s
        done",
    );
    admin.fails("weft model erase /w/m@1 --reason asked", "the restored copy /w/copy7");
    admin.run("weft rm -r /w/copy7; weft model erase /w/m@1 --reason asked");

    admin.run(
        "seq 5 >g; weft dataset publish g /v/a; weft dataset publish g /v/b; weft dataset erase /v/a@1 --reason asked",
    );
    assert!(admin.run("weft dataset erase /v/a@1 --dry-run").contains("/v/b@1"));

    admin.run("weft mkdir /v/raw; weft put g /v/raw/g; weft model publish f /w/pinning --input /v/raw");
    assert!(admin.run("weft dataset erase /v/b@1 --dry-run 2>&1").contains("an input of the release /w/pinning@1"));
}
