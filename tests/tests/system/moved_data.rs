//! Data that has moved under a policy stays closed in the copies that have it in its former place.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use weft_tests::{Cluster, Shell, wait_for};

use crate::mirrors::trust;

/// A snapshot `v@s` of `/v/open`, and a policy on `/v/secret` that does not admit the intern.
fn prepare(admin: &Shell) {
    admin.run(
        "weft user add intern --uids '*' --out intern; weft volume create v; mkdir -p t/dir
         for file in stayed file early dir/file; do echo rows >t/$file; done
         weft put -q -r t /v/open; weft mkdir /v/secret; weft snapshot create v@s
         weft policy create p --read r:admin --write r:admin; weft policy attach p /v/secret",
    );
}

fn assert_closed(admin: &Shell, top: &str, files: &[&str]) {
    admin.run(&format!("weft cat {top}/open/stayed --credential intern"));
    for file in files {
        let read = format!("weft cat {top}/open/{file}");
        assert_eq!(admin.run(&read), "rows");
        admin.fails(&format!("{read} --credential intern"), "permission denied");
    }
}

fn is_denied(admin: &Shell, path: &str) -> bool {
    !admin.command(&format!("weft cat {path} --credential intern")).output().unwrap().status.success()
}

#[test]
fn moved_data_stays_closed_in_snapshots_clones_and_rollbacks_until_the_policy_is_detached() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    prepare(&admin);
    admin.run(
        "weft volume clone v@s before
         weft mkdir /v/later; weft mv /v/open/early /v/later; weft policy attach p /v/later
         weft mv /v/open/file /v/secret; weft mv /v/open/dir /v/secret; weft rm -r /v/secret /v/later
         weft volume clone v@s after; weft snapshot rollback v@s",
    );

    for top in ["/before", "/after", "/v", "/v/.snapshot/s"] {
        assert_closed(&admin, top, &["file", "early", "dir/file"]);
    }
    let shown = admin.run("weft policy show p --json | jq -r '.moved_directories[]' | sort");
    assert_eq!(shown, "/after/open/dir\n/before/open/dir\n/v/open/dir");
    let explain = "weft access explain /after/open/dir/file --user intern";
    assert!(admin.run(&format!("{explain} || true")).contains("a copy of what has moved under the policy"));
    assert!(!admin.run(&format!("{explain} --write || true")).contains("policy p"));

    admin.fails("weft dataset publish weft:/v/open /plain", "the source is under policy p");
    admin.run(
        "weft policy set p --strict; echo weights >model
         weft dataset publish weft:/v/open /data; weft model publish model /model --input /v/open",
    );
    assert!(is_denied(&admin, "/data/1/file") && is_denied(&admin, "/model/1/model"));

    admin.run("weft policy detach p /v/secret; weft cat /v/open/{file,dir/file} --credential intern");
    assert_closed(&admin, "/v", &["early"]);
}

#[test]
fn an_audit_warns_of_the_readers_of_a_moved_file_that_is_gone() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    prepare(&admin);
    let audit = || admin.run("weft audit --path /v/secret 2>&1");

    admin.run("weft mv /v/open/file /v/secret; weft cat /v/.snapshot/s/open/file");
    wait_for("the read", || audit().contains("/v/.snapshot/s/open/file"));
    assert!(!audit().contains("some deleted files"));

    admin.run("weft rm /v/secret/file");
    assert!(audit().contains("some deleted files were read under a policy"), "{}", audit());
}

#[test]
fn a_restore_leaves_out_only_what_has_moved_under_a_policy() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    prepare(&admin);
    admin.run("weft mv /v/open/file /v/secret; weft rm -r /v/open/{early,stayed,dir}");

    admin.fails("weft restore /v/open", "it would leave policy p");
    assert_eq!(admin.run("weft cat /v/open/{early,stayed,dir/file}"), "rows\nrows\nrows");
    admin.fails("weft cat /v/open/file", "no such entry");

    admin.run("weft snapshot create v@t; weft mv /v/open/dir /v/secret; weft rm /v/open/stayed");
    admin.fails("weft restore /v/open --credential intern", "/v/open/dir");
    admin.run("weft cat /v/open/stayed; weft mkdir -p /v/open/dir; echo new | weft put -q - /v/open/dir/new");
    admin.fails("weft restore /v/open", "would close the directory that is here now");
    admin.run("weft cat /v/open/dir/new --credential intern");
}

#[test]
fn moving_an_input_under_a_strict_policy_closes_its_results() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    prepare(&admin);
    admin.run(
        "weft policy set p --strict; echo weights >model; weft model publish model /model --input /v/open/dir
         weft cat /model/1/model --credential intern; weft mv /v/open/dir /v/secret",
    );
    wait_for("the search", || is_denied(&admin, "/model/1/model"));
}

#[test]
fn moving_a_file_under_a_strict_policy_closes_all_that_was_made_from_it() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    prepare(&admin);
    admin.run(
        "weft policy set p --strict; echo weights >file; weft mkdir /v/later
         weft dataset publish weft:/v/open/dir/file /single; weft dataset publish weft:/v/open /tree
         weft model publish file /named --input /v/open/dir/file; weft model publish file /above --input /v/open
         weft dataset publish weft:/v/open/stayed /beside; weft dataset publish weft:/v/open/early /early
         weft volume clone v@s clone; weft dataset publish weft:/clone/open/dir /cloned
         weft put -q -r t /v/new; weft dataset publish weft:/v/new/file /gone; weft dataset publish weft:/v/new/dir/file /in
         weft mv /v/new/file /v/secret/a; weft mv /v/new/dir /v/secret/b; weft rm -r /v/secret/{a,b}
         weft mv /v/open/dir/file /v/secret; weft mv /v/open/early /v/later",
    );

    let results = [
        "/single/1/file",
        "/tree/1/stayed",
        "/named/1/file",
        "/above/1/file",
        "/cloned/1/file",
        "/gone/1/file",
        "/in/1/file",
    ];
    wait_for("the search", || results.iter().all(|path| is_denied(&admin, path)));
    admin.run("weft cat /beside/1/stayed /early/1/early --credential intern");

    assert!(admin.run("weft policy attach p /v/later --dry-run 2>&1").contains("/early@1 would inherit"));
    admin.run("weft policy attach p /v/later; weft cat /beside/1/stayed --credential intern");
    assert!(is_denied(&admin, "/early/1/early"));
}

#[test]
fn a_move_closes_the_results_of_what_a_clone_has_deleted() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    prepare(&admin);
    admin.run(
        "weft volume clone v@s c; echo rows | weft put -q - /c/own; echo rows | weft put -q - /v/later
         for path in own open/file open/dir; do weft dataset publish weft:/c/$path /${path#*/}; weft rm -r /c/$path; done
         weft snapshot create v@t; weft mv /v/later /v/secret; weft mv /v/open/file /v/secret; weft mv /v/open/dir /v/secret
         weft rm -r /v/secret/dir; weft policy set p --strict",
    );

    wait_for("the search", || is_denied(&admin, "/file/1/file") && is_denied(&admin, "/dir/1/file"));
    admin.run("weft cat /own/1/own --credential intern");
}

#[test]
fn a_mirror_closes_what_has_moved_and_gone_between_two_transfers() {
    let home = Cluster::start_secure(1);
    let away = home.start_beside();
    trust(&home, &away, "away", &away.nodes[0].addr);
    trust(&away, &home, "home", &home.nodes[0].addr);
    let home = home.shell();
    let away = away.shell();
    prepare(&home);

    home.run("weft mv /v/open/file /v/secret; weft rm /v/secret/file");
    away.run(
        "weft user add intern --uids '*' --out intern; weft policy create p --read r:admin --write r:admin
         weft mirror create --from home:v --to v --snapshots --every 1s --wait",
    );
    wait_for("the snapshot", || !is_denied(&away, "/v/.snapshot/s/open/stayed"));
    wait_for("the denial", || is_denied(&away, "/v/.snapshot/s/open/file"));
    assert_closed(&away, "/v/.snapshot/s", &["file"]);

    // The results at the other site follow a later move.
    away.run("weft policy set p --strict; weft dataset publish weft:/v/open/dir/file /result");
    home.run("weft mv /v/open/dir/file /v/secret/gone; weft rm /v/secret/gone");
    wait_for("the search", || is_denied(&away, "/result/1/file"));

    // Only the other site still has a copy from before this move.
    away.run("weft volume clone v@s c; weft volume flatten c");
    home.run("weft mkdir /v/stage; weft mv /v/open/early /v/stage; weft snapshot delete v@s");
    wait_for("the transfer", || !is_denied(&away, "/v/stage/early"));
    home.run("weft mv /v/stage /v/secret");
    wait_for("the denial in the clone", || is_denied(&away, "/c/open/early"));
    assert_closed(&away, "/c", &["file", "early"]);
}

#[test]
#[ignore = "system tier: needs a mount"]
fn a_move_ends_the_cached_and_open_files_of_a_clone() {
    let mut cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    prepare(&admin);
    admin
        .run("weft volume clone v@s c; weft policy set p --read 'r:admin | u:intern'; weft mv /v/open/early /v/secret");

    let mount = cluster.mount_as(Some(&admin.directory.join("intern")));
    let paths = ["early", "file", "dir/file"].map(|file| mount.path.join("c/open").join(file));
    let open = paths.each_ref().map(|path| File::open(path).unwrap());
    let read_all = || {
        for (path, file) in paths.iter().zip(&open) {
            fs::read(path).unwrap();
            file.read_exact_at(&mut [0], 0).unwrap();
        }
    };
    let assert_denied = |at: usize| {
        wait_for("the denial", || fs::read(&paths[at]).is_err() && open[at].read_at(&mut [0], 0).is_err());
    };

    (0..20).for_each(|_| read_all());
    admin.run("weft policy set p --read r:admin");
    assert_denied(0);

    admin.run("weft mv /v/open/file /v/secret; weft mv /v/open/dir /v/secret");
    assert_denied(1);
    assert_denied(2);
    fs::read(mount.path.join("c/open/stayed")).unwrap();
}
