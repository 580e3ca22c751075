//! A backup gives back the whole platform.

use std::collections::BTreeSet;

use weft_tests::{Cluster, wait_for};

use super::inventory::{assert_same, files};
use super::{Inventory, PLATFORM, check_load, check_platform_goes_on, under_load, with_repository};

const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures/backup-1");

#[test]
fn a_backup_under_load_restores_into_a_cluster_of_another_size() {
    let kept = tempfile::tempdir().unwrap();
    let original = Cluster::start_secure(1);
    let shell = with_repository(original.shell(), kept.path());
    shell.run(&format!("{PLATFORM}\nweft volume create load; weft backup init $REPO"));
    let before = Inventory::of(&shell);

    shell.fails("weft --credential annabel.credential backup create $REPO", "admin");
    assert_eq!(original.status().unwrap()["backup_age_s"], serde_json::Value::Null);
    let acknowledged = under_load(&shell, "weft backup create $REPO");
    wait_for("the backup's age", || original.status().is_some_and(|status| status["backup_age_s"].is_u64()));
    wait_for("its metric", || original.metric(0, "weft_backup_age_seconds").is_some());
    assert!(shell.run("weft audit").contains("backup-created"));

    let secret = shell.json("cat annabel.key")["secret_key"].as_str().unwrap().to_string();
    for clear in ["Wilhelmina", "confidential", "annabel", "accounts", "personal", "39999", "PRIVATE KEY", &secret] {
        shell
            .run(&format!("! grep -rqaF -e '{clear}' $REPO || exit 1; ! find $REPO | grep -qF -e '{clear}' || exit 1"));
    }

    shell.fails("weft backup restore $REPO", "the cluster is not empty");
    drop(original);

    let copy = Cluster::start_secure(2);
    let shell = with_repository(copy.shell(), kept.path());
    shell.run("weft backup create $REPO; weft backup restore $REPO");
    before.assert_kept_in(&shell);
    assert!(copy.status().unwrap()["backup_age_s"].is_u64());
    check_load(&shell, acknowledged);
    check_platform_goes_on(&shell);
    copy.wait_healthy();
}

/// `WEFT_ADD_FIXTURES=1` makes the fixture if there is none. It never changes afterwards.
#[test]
fn a_repository_of_format_1_restores() {
    if std::env::var_os("WEFT_ADD_FIXTURES").is_some() && !std::path::Path::new(FIXTURE).exists() {
        make_fixture();
    }

    let cluster = Cluster::start_secure(1);
    let shell = with_repository(cluster.shell(), cluster.directory()).with("FIXTURE", FIXTURE);
    shell.run(r#"tar -xf "$FIXTURE/repository.tar.gz" -C "${REPO%/*}""#);
    assert_eq!(shell.json("weft backup verify $REPO --deep --json")["intact"].as_array().unwrap().len(), 2);

    shell.run("weft backup restore $REPO");
    let recorded = std::fs::read_to_string(format!("{FIXTURE}/files.txt")).unwrap();
    // The schedule takes a snapshot for the week in which the test runs.
    let is_old = |line: &String| !line.contains("/auto-");
    let recorded: BTreeSet<String> = recorded.lines().map(String::from).filter(is_old).collect();
    assert_same(&recorded, &files(&shell).into_iter().filter(is_old).collect());
    shell.run(
        "weft user renew annabel; weft --credential annabel.credential cat /accounts/raw/salaries/confidential.csv",
    );
    shell.run("weft model verify /accounts/churn@champion; weft fsck --deep");
}

/// The second backup has pages of two layers.
fn make_fixture() {
    let cluster = Cluster::start_secure(1);
    let shell = with_repository(cluster.shell(), cluster.directory()).with("FIXTURE", FIXTURE);
    shell.run(&format!(
        r#"{PLATFORM}
        echo 'this key is public, and protects nothing' >$WEFT_BACKUP_KEY_FILE
        weft backup init $REPO; weft backup create $REPO
        weft rm /trial/own; echo later | weft put - /accounts/later; weft backup create $REPO
        mkdir "$FIXTURE"; tar -czf "$FIXTURE/repository.tar.gz" -C "${{REPO%/*}}" key repository"#
    ));
    let lines: String = files(&shell).into_iter().map(|line| line + "\n").collect();
    std::fs::write(format!("{FIXTURE}/files.txt"), lines).unwrap();
}
