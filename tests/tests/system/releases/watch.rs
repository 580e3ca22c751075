//! `weft watch`.

use std::process::Stdio;

use serde_json::Value;
use weft_tests::{Cluster, Shell, wait_for};

use crate::mirrors::{caught_up, trust};

/// The events since the last call, each as `ACTION ALIAS VERSION`.
fn news(shell: &Shell, path: &str) -> Vec<String> {
    let brief = |line: &str| {
        let event: Value = serde_json::from_str(line).unwrap();
        format!("{} {} {}", event["action"], event["alias"], event["version"]).replace('"', "")
    };
    shell
        .run(&format!("weft watch {path} --on publish,alias,unalias --cursor ../cursor --once"))
        .lines()
        .map(brief)
        .collect()
}

#[test]
fn no_event_is_lost_when_the_watcher_is_killed_or_its_command_fails() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell().with("D", "/d $(x)");
    shell.run(r#"echo 1 >f; weft dataset publish f "$D"; weft watch "$D" --cursor cursor --once | (! grep .)"#);
    shell.run(r#"weft dataset publish f "$D" --alias train; weft dataset publish f "$D""#);

    // The command kills its watcher at the third version, and fails once at the fourth.
    let job = r#"echo "$WEFT_RELEASE" >>jobs; [ -e $WEFT_VERSION ] && exit; touch $WEFT_VERSION
        case $WEFT_VERSION in 3) kill -9 $PPID;; 4) exit 1;; esac"#;
    let watch = format!(r#"exec weft watch "$D" --on publish --cursor cursor --topic news -- sh -c '{job}'"#);
    assert!(!shell.command(&watch).stdout(Stdio::null()).status().unwrap().success());

    let mut watcher = shell.command(&format!("{watch} >printed")).spawn().unwrap();
    shell.run(r#"weft dataset publish f "$D""#);
    wait_for("both events", || shell.run("cat printed || :").lines().count() == 2);
    shell.fails(r#"weft watch "$D" --cursor cursor --once"#, "another watcher");
    watcher.kill().unwrap();
    watcher.wait().unwrap();

    assert_eq!(shell.run("cat jobs"), [2, 3, 3, 4, 4].map(|version| format!("/d $(x)@{version}")).join("\n"));
    assert_eq!(shell.run("weft stream consume news --from-beginning | uniq | tail -n +2"), shell.run("cat printed"));
    shell.fails("weft watch / --once", "is not the path of a release");
}

#[test]
fn a_cursor_follows_its_path_through_a_rollback_a_deletion_and_a_failover() {
    let cloud = Cluster::start(1);
    let edge = cloud.start_beside();
    trust(&edge, &cloud, "cloud", &cloud.nodes[0].addr);
    trust(&cloud, &edge, "edge", &edge.nodes[0].addr);
    let there = cloud.shell();
    there.run("weft volume create v; echo 1 >f");
    assert!(news(&there, "/v/m").is_empty());

    there.run("weft model publish f /v/m --alias champion; weft snapshot create v@one");
    there.run("weft model publish f /v/m --alias champion");
    assert_eq!(news(&there, "/v/m"), ["publish null 1", "alias champion 1", "publish null 2", "alias champion 2"]);

    // The new records get the numbers of those that the rollback took away.
    there.run("weft snapshot rollback v@one --discard-releases; weft model publish f /v/m; weft model publish f /v/m");
    assert_eq!(news(&there, "/v/m"), ["publish null 3", "publish null 4", "rollback champion 1"]);

    there.run("weft model alias /v/m champion --remove; weft model prune /v/m --keep 0; weft model delete /v/m");
    there.run("weft model publish f /v/m");
    assert_eq!(news(&there, "/v/m"), ["publish null 1", "rollback champion null"]);

    there.run("weft volume flatten v");
    let here = edge.shell().with("CURSOR", cloud.directory().join("cursor"));
    here.run("cp $CURSOR ..; weft mirror create --from cloud:v --to v --continuous --wait");
    assert!(news(&here, "/v/m").is_empty());
    there.run("weft model publish f /v/m");
    caught_up(&edge, "v");
    wait_for("the version", || here.run("weft ls /v/m").contains('2'));
    here.run("weft mirror promote v; weft model alias /v/m champion 2");
    assert_eq!(news(&here, "/v/m"), ["publish null 2", "alias champion 2"]);
}
