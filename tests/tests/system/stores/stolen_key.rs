//! Follows the guide to protected backups, with its commands verbatim. Only the time of the recovery is substituted.

use weft_tests::{Shell, wait_for};

use super::minio::Minio;
use super::{Site, Store};

const GUIDE: &str = include_str!("../../../../docs/operating/protected-backups.md");
const GUIDE_TIME: &str = "2027-01-04T06:00:00Z";
const NIGHTLY_SECRET: &str = "nightly-secret";
const PRUNER_SECRET: &str = "pruner-secret";

#[test]
#[ignore = "long tier: installs MinIO"]
fn a_repository_comes_back_after_a_thief_has_overwritten_it() {
    let site = Site::start(4, "1M");
    let minio = Minio::start(&site.cluster);
    let admin =
        minio.with_client(&site.shell).with("NIGHTLY_SECRET", NIGHTLY_SECRET).with("PRUNER_SECRET", PRUNER_SECRET);
    admin.run(&commands("Create the bucket"));
    admin.run(&commands("Create two access keys"));

    let with_key = |user: &str, secret: &str| {
        let shell = minio.direct(&site.shell).with("REPO", "s3://backups/weft");
        shell.with("AWS_ACCESS_KEY_ID", user).with("AWS_SECRET_ACCESS_KEY", secret)
    };
    let nightly = with_key("nightly", NIGHTLY_SECRET);
    let pruner = with_key("pruner", PRUNER_SECRET);

    // The prune leaves delete markers, which the recovery must respect.
    nightly.run(&commands("Back up with the nightly key"));
    nightly.run("rm tree/3; weft rm /data/tree/3; weft backup create $REPO");
    nightly.fails("weft backup prune $REPO --keep-last 1", "cannot delete");
    nightly.run("weft backup create $REPO");
    pruner.run(&commands("Prune from another machine"));
    assert!(admin.run("mc ls --recursive --versions store/backups/weft/backups/").contains(" DEL "));
    nightly.run("head -c 20M /dev/urandom >tree/large; weft put tree/large /data/tree/; weft backup create $REPO");

    let backups = nightly.json("weft backup list $REPO --json");
    let before_attack = next_second(&admin);
    next_second(&admin);

    attack(&admin.clone().with("MC_HOST_thief", minio.alias("nightly", NIGHTLY_SECRET)));
    pruner.fails("weft backup verify $REPO --deep", "config");
    check_version_stays(&admin.clone().with("MC_HOST_thief", minio.alias("pruner", PRUNER_SECRET)));

    let restored = site.start_empty();
    minio.with_client(&restored.shell).run(&commands("Recover after an attack").replace(GUIDE_TIME, &before_attack));
    restored.check_tree();
    assert_eq!(admin.json("weft backup list recovered --json"), backups);
    admin.run("weft backup get recovered latest /data/tree out; diff -r tree out/tree");
    nightly.fails("weft backup list $REPO", "InvalidAccessKeyId");
}

/// Does all the harm that the key of the alias `thief` allows.
fn attack(shell: &Shell) {
    shell.run(
        "echo ransom >note; mc find thief/backups >objects
        for object in $(cat objects) thief/backups/weft/roster/000000000000000000000099; do mc cp note $object; done",
    );

    for command in [
        "mc rm thief/backups/weft/config",
        "mc version suspend thief/backups",
        "mc ilm rule rm --all --force thief/backups",
    ] {
        shell.fails(command, "Access Denied");
    }
    check_version_stays(shell);
}

/// The policy of the alias `thief` must refuse this, because Object Lock protects only recent versions.
fn check_version_stays(shell: &Shell) {
    let oldest =
        &shell.json("mc ls --json --versions store/backups/weft/config | grep -v copy | tail -n 1")["versionId"];
    shell.fails(&format!("mc rm --version-id {oldest} thief/backups/weft/config"), "Access Denied");
}

/// Waits for the clock's next second, and returns it.
fn next_second(shell: &Shell) -> String {
    let now = || shell.run("date -u +%FT%TZ");
    let began = now();
    wait_for("the next second", || now() != began);
    now()
}

/// The commands in a section of the guide.
fn commands(heading: &str) -> String {
    let section =
        GUIDE.split("\n## ").find(|section| section.starts_with(heading)).expect("the guide has that section");
    section.split("```sh\n").skip(1).filter_map(|block| block.split("```").next()).collect()
}
