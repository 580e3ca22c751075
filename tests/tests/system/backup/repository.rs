//! The commands that look after a repository, and what they say when something is wrong.

use weft_tests::{Cluster, Shell, wait_for};

use super::inventory::files;
use super::with_repository;

/// A cluster with the volume `data`, and a repository that has no backup yet.
fn start() -> (Cluster, Shell) {
    let cluster = Cluster::start(1);
    let shell = with_repository(cluster.shell(), cluster.directory());
    shell.run(
        "mkdir tree; for n in 1 2 3 4; do head -c 1M /dev/urandom >tree/$n; done; ln -s 1 tree/link; chmod 750 tree/2
        weft volume create data; weft put -rq tree /data/tree; weft backup init $REPO",
    );
    (cluster, shell)
}

fn number(shell: &Shell, command: &str, key: &str) -> u64 {
    shell.json(&format!("{command} --json"))[key].as_u64().unwrap()
}

#[test]
fn backups_share_their_data_and_a_prune_frees_what_none_needs() {
    let (mut cluster, shell) = start();
    assert!(number(&shell, "weft backup create $REPO", "added_bytes") > 4 << 20);
    shell.run("weft snapshot create data@old; weft cp /data/tree/1 /data/copy; weft mv /data/tree /data/moved");
    assert!(number(&shell, "weft backup create $REPO", "added_bytes") < 16 << 10);

    shell.run("weft snapshot delete data@old; weft rm -r /data/moved");
    wait_for("a backup without the tree", || number(&shell, "weft backup create $REPO", "bytes") < 2 << 20);
    let first = shell.json("weft backup list $REPO --json")[0]["id"].as_str().unwrap().to_string();
    shell.run(&format!("weft backup get $REPO {first} /data/tree out; diff -r --no-dereference tree out/tree"));
    assert_eq!(shell.run("stat -c %a out/tree/2"), "750");
    shell.fails("weft backup get $REPO latest /data/tree out", "/data/tree");
    shell.fails("weft backup get $REPO 1999 /data out", "there is no backup 1999");

    // A prune waits for the backups beside it, and they for the prune.
    shell.run(
        "weft backup create $REPO & a=$!; weft backup prune $REPO --keep-last 9999 & b=$!
        weft backup create $REPO; wait $a; wait $b",
    );
    assert_eq!(number(&shell, "weft backup prune $REPO --keep-daily 1 --dry-run", "freed_bytes"), 0);
    assert!(number(&shell, "weft backup prune $REPO --keep-last 1", "freed_bytes") > 3 << 20);

    cluster.nodes[0].kill();
    assert_eq!(shell.json("weft backup verify $REPO --deep --json")["intact"].as_array().unwrap().len(), 1);
    shell.run("weft backup get $REPO latest /data/copy .; cmp copy tree/1");
}

#[test]
fn a_wrong_key_or_a_damaged_object_is_named_and_changes_nothing() {
    let (cluster, shell) = start();
    shell.fails("weft backup restore $REPO", "no backup yet");
    shell.run("weft backup create $REPO; cp -r $REPO intact");
    let empty = cluster.start_beside();
    let there = with_repository(empty.shell(), cluster.directory());

    shell.fails("weft backup init $REPO", "already");
    shell.fails("weft backup init new --key-file new/key", "inside the repository");
    shell.fails("weft backup list $REPO/none", "there is no backup repository");
    shell.fails("weft backup list $REPO --key-file none", "none");
    shell.fails("echo 'the key of another repository' >other; weft backup create $REPO --key-file other", "wrong key");
    shell.run(r"(printf '\xef\xbb\xbf'; sed 's/$/\r/' $WEFT_BACKUP_KEY_FILE) >mailed; weft backup list $REPO --key-file mailed");

    let flip = "perl -e 'open F, q(+<), shift; seek F, 60, 0; read F, $b, 1; seek F, 60, 0; print F $b ^ chr 1'";
    for (harm, dir, cause) in
        [(flip, "packs", "is damaged"), ("truncate -s -1", "packs", "is damaged"), ("rm", "packs", "is missing")]
    {
        let object = shell.run(&format!("cd $REPO; name={dir}/$(ls {dir} | sed -n 1p); {harm} $name; echo $name"));
        shell.fails("weft backup verify $REPO --deep", &object);
        there.fails("weft backup restore $REPO", cause);
        assert_eq!(there.run("weft ls /"), "");
        shell.run("cp -r intact/. $REPO");
    }

    // These have spares.
    shell.run(&format!("cd $REPO; for name in config backups/* $(ls pages/* | grep -v -e -); do {flip} $name; done"));
    shell.fails("weft backup verify $REPO --deep", "config is damaged");
    there.run("weft backup restore $REPO");
    assert_eq!(files(&there), files(&shell));
}

#[test]
#[ignore = "system tier: mounts a small disk"]
fn a_full_target_is_named_and_keeps_its_backups() {
    let (_cluster, shell) = start();
    let said = shell.run(
        r#"mkdir small; exec unshare --mount bash -euc '
        mount -t tmpfs -o size=6m small small; weft backup init small/r; weft backup create small/r
        head -c 8M /dev/urandom | weft put - /data/large
        ! weft backup create small/r 2>&1 || exit 1
        weft backup verify small/r --deep; weft backup prune small/r --keep-last 1
        mount -o remount,size=16m small; weft backup create small/r; weft backup verify small/r --deep'"#,
    );
    for expected in ["No space left on device", "1 of 1 backups are intact", "2 of 2 backups are intact"] {
        assert!(said.contains(expected), "{expected}:\n{said}");
    }
}
