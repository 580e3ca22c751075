//! No older state of a volume brings back a share that has ended.

use weft_tests::Cluster;

use crate::teams::user;

#[test]
#[ignore = "system tier: needs root, which acts as each user's own uid"]
fn a_rollback_brings_back_no_share() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    let ada = user(&admin, "ada", "--group risk");
    let olga = user(&admin, "olga", "--group ops");
    let otto = user(&admin, "otto", "--group audit");
    admin.run(
        "echo 1 >f; weft team init risk --readers g:audit; weft mkdir -p /datasets/raw/gone /datasets/pii
        weft put f /datasets/raw/gone/f; weft share /datasets/raw --with g:ops --write; weft snapshot create datasets@s
        weft rm -r /datasets/raw/gone; weft share /datasets/raw --with g:ops; weft share /datasets --with g:audit --remove
        weft policy create pii --read g:risk --write g:risk; weft policy attach pii /datasets/pii",
    );

    // The second time, the replaced volume is a clone itself.
    for _ in 0..2 {
        assert!(admin.run("weft snapshot rollback datasets@s 2>&1").contains("removed or reduced stay so"));
        otto.fails("weft cat /datasets/raw/gone/f", "permission denied");
        olga.run("weft cat /datasets/raw/gone/f");
        olga.fails("weft mkdir /datasets/raw/gone/new", "permission denied");
        ada.run("weft mkdir /datasets/raw/gone/new");
    }

    admin.run(
        "weft snapshot create datasets@t; weft volume clone datasets@t next; weft mkdir /next/raw/new
        weft put f /next/raw/new/f; weft share /datasets/raw --with g:ops --remove; weft share /datasets/raw --with u:ada
        weft volume promote next; weft mkdir /datasets/raw/open
        weft share /datasets/raw/open --with g:ops",
    );
    olga.fails("weft cat /datasets/raw/new/f", "permission denied");
    ada.fails("weft mkdir /datasets/raw/new/own", "permission denied");
}

#[test]
#[ignore = "system tier: needs root, which acts as each user's own uid"]
fn a_flattened_clone_brings_back_no_share() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    let olga = user(&admin, "olga", "--group olgas");
    let otto = user(&admin, "otto", "--group ottos");
    admin.run("echo 1 >f; mkdir many; cd many; seq 1100 | xargs touch");

    // `new` is beyond the first page, and has the number of `other`.
    for (v, kept, removed) in [("a", "u:olga", "u:otto"), ("b", "g:olgas", "g:ottos")] {
        admin.run(&format!(
            "weft volume create {v}; weft share /{v} --with others --remove
            weft share /{v} --with {kept} --write; weft share /{v} --with {removed}; weft put -r many /{v}/many
            weft snapshot create {v}@s; weft volume clone {v}@s {v}2; weft mkdir /{v}2/new; weft put f /{v}2/new/f
            weft volume flatten {v}2; weft share /{v} --with {kept}; weft share /{v} --with {removed} --remove
            weft mkdir /{v}/other; weft share /{v}/other --with {kept} --write; weft volume promote {v}2 --as {v}"
        ));

        otto.fails(&format!("weft cat /{v}/new/f"), "permission denied");
        assert!(!admin.run(&format!("weft share /{v}/new/f")).contains("otto"));
        olga.run(&format!("weft cat /{v}/new/f"));
        olga.fails(&format!("weft mkdir /{v}/new/dir"), "permission denied");
    }
}

#[test]
#[ignore = "system tier: needs root, which acts as each user's own uid"]
fn a_deleted_directory_comes_back_with_the_shares_that_it_last_had() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    let olga = user(&admin, "olga", "--group ops");
    let otto = user(&admin, "otto", "--group audit");
    admin.run(
        "echo 1 >f; weft team init risk --readers g:audit; weft mkdir /datasets/hr; weft put f /datasets/hr/f
        weft share /datasets/hr --with g:ops; weft snapshot create datasets@s
        weft share /datasets/hr --with g:audit --remove",
    );

    for undo in ["weft restore /datasets/hr", "weft restore /datasets/hr/f", "weft snapshot rollback datasets@s"] {
        admin.run(&format!("weft rm -r /datasets/hr; {undo}; weft put f /datasets/hr/new"));
        olga.run("weft cat /datasets/hr/f /datasets/hr/new");
        otto.fails("weft cat /datasets/hr/f", "permission denied");
        assert!(!admin.run("weft share /datasets/hr/f; weft share /datasets/hr/new").contains("audit"), "{undo}");
    }
}

#[test]
#[ignore = "system tier: needs root, which acts as each user's own uid"]
fn a_second_rollback_keeps_a_volume_closed() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    let olga = user(&admin, "olga", "--group ops");
    let otto = user(&admin, "otto", "--group audit");
    admin.run(
        "umask 022; echo 1 >f; weft volume create v; weft put f /v/f; weft snapshot create v@mon
        weft share /v --with g:ops --with g:audit --write; weft snapshot create v@tue
        weft share /v --with g:audit --with others --remove; weft snapshot rollback v@mon --keep kept",
    );
    otto.fails("weft cat /v/f", "permission denied");

    admin.run("weft volume clone kept@tue c; weft volume promote c --as v");
    otto.fails("weft cat /v/f", "permission denied");
    olga.run("weft cat /v/f");

    // A reader of a volume that is open to all needs no entry until it is closed.
    admin.run("weft volume create w; weft share /w --with g:ops; weft share /w --with others --remove");
    olga.run("weft ls /w");

    // By the time of the removal, another directory has the path.
    admin.run(
        "weft mkdir /w/d; weft share /w/d --with g:audit; weft snapshot create w@s; weft rm -r /w/d; weft mkdir /w/d
        weft share /w/d --with g:audit --remove; weft snapshot rollback w@s",
    );
    assert!(!admin.run("weft share /w/d").contains("audit"));
}

#[test]
#[ignore = "system tier: needs root, which acts as each user's own uid"]
fn a_restored_copy_decides_for_its_original_and_a_clone_does_not() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    let otto = user(&admin, "otto", "--group audit");
    admin.run(
        "echo 1 >f; weft team init risk --readers g:audit; weft mkdir /models/d; weft put f /models/d/f
        weft snapshot create models@s; weft share /models/d --with g:audit --remove; weft share /models/d --with g:audit
        weft volume clone models@s c; weft share /c/d/f --with g:audit --remove; weft rm -r /models/d; weft restore /models/d",
    );
    otto.run("weft cat /models/d/f");

    admin.run("weft share /models/d/f --with g:audit --remove; weft rm /models/d/f; weft restore /models/d/f");
    otto.fails("weft cat /models/d/f", "permission denied");

    admin.run("weft share /models/d --with g:audit --remove");
    for undo in ["weft rm -r /models/d; weft restore /models/d", "weft snapshot rollback models@s"] {
        assert!(admin.run(&format!("{undo} 2>&1")).contains("removed or reduced stay so"));
        otto.fails("weft ls /models/d", "permission denied");
    }
}

#[test]
#[ignore = "system tier: needs root, which acts as each user's own uid"]
fn a_guest_gets_no_namesake_and_keeps_a_clones_share() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    let gil = user(&admin, "gil", "--group guests");
    admin.run(
        "echo 1 >f; weft team init risk; weft mkdir /datasets/export /datasets/later; weft put f /datasets/export/f
        weft snapshot create datasets@s; weft snapshot rollback datasets@s; weft rm -r /datasets/export
        weft mkdir /datasets/export; weft share /datasets/export --with u:gil --write
        weft share /datasets/export --with u:gil; weft restore /datasets/export --from s --to /datasets/old",
    );
    gil.fails("weft cat /datasets/old/f", "permission denied");

    admin.run("weft snapshot create datasets@t; weft volume clone datasets@t c; weft share /c/later --with u:gil");
    admin.run("weft volume promote c");
    gil.run("weft ls /datasets/later");
}

#[test]
#[ignore = "system tier: needs root, which acts as each user's own uid"]
fn a_share_stays_removed_if_it_was_moved_or_deleted() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    let olga = user(&admin, "olga", "--group ops");
    admin.run("weft team init risk");

    for (v, change) in [
        ("moved", "weft mv /$v/x /$v/a/x; weft share /$v/a --with g:ops --remove; weft mv /$v/a/x /$v/y"),
        ("deleted", "weft mv /$v/x /$v/a/x; weft share /$v/a --with g:ops --remove; weft rm -r /$v/a/x"),
        ("passage", "weft rm -r /$v/x; weft share /$v --with g:ops --remove"),
    ] {
        admin.run(&format!(
            "v={v}; weft volume create $v; weft share /$v --with g:risk --write; weft share /$v --with others --remove
            weft mkdir /$v/a /$v/x; weft share /$v/x --with g:ops; weft snapshot create $v@s; {change}
            weft snapshot rollback $v@s"
        ));
        assert!(!admin.run(&format!("weft share /{v}/x")).contains("g:ops"), "{v}");
    }

    admin.run(
        "weft mkdir /models/x; weft share /models/x --with g:ops --write; weft snapshot create models@s
        weft rm -r /models/x; weft mkdir /models/x; weft share /models/x --with g:ops; weft snapshot rollback models@s",
    );
    olga.run("weft ls /models/x");
    olga.fails("weft mkdir /models/x/new", "permission denied");

    // A guest cannot list the snapshots.
    let gil = user(&admin, "gil", "--group guests");
    admin.run(
        "weft mkdir -p /datasets/a/x; weft share /datasets/a --with g:guests --write
        weft share /datasets/a/x --with g:ops --write; weft snapshot create datasets@s; weft rm -r /datasets/a/x",
    );
    gil.run("weft mkdir /datasets/a/x; weft share /datasets/a/x --with g:ops");
    admin.run("weft snapshot rollback datasets@s");
    olga.run("weft ls /datasets/a/x");
    olga.fails("weft mkdir /datasets/a/x/new", "permission denied");
}

#[test]
#[ignore = "system tier: needs root, which acts as each user's own uid"]
fn a_hand_over_can_be_repeated_after_a_rollback() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    let [lea, ben, cleo] = ["lea", "ben", "cleo"].map(|name| user(&admin, name, "--group staff"));
    admin.run("echo 1 >f; weft volume create v");
    lea.run("weft mkdir /v/p; weft share /v/p --with others --remove; weft share /v/p --with u:ben --write");
    ben.run("weft put f /v/p/f");

    admin.run(
        "weft snapshot create v@s; weft user revoke lea; weft user hand-over lea --to cleo /v
        weft snapshot rollback v@s; weft user hand-over lea --to cleo /v",
    );
    cleo.run("weft cat /v/p/f");
}

#[test]
#[ignore = "system tier: needs root, which acts as each user's own uid"]
fn a_single_guest_lists_a_shared_model() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    let gil = user(&admin, "gil", "--group guests");
    admin.run("echo 1 >f; weft team init risk; weft model publish f /models/m; weft share /models/m --with u:gil");
    assert!(gil.run("weft model list /models").contains("/models/m"));
}

#[test]
#[ignore = "system tier: needs root, which acts as each user's own uid"]
fn a_passage_comes_back_only_with_a_share() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    let olga = user(&admin, "olga", "--group ops");
    let gil = user(&admin, "gil", "--group guests");
    admin.run(
        "echo 1 >f; weft team init risk; weft mkdir -p /datasets/a/b /datasets/kept; weft put f /datasets/a/f
        weft share /datasets/a/b --with g:ops --with u:gil; weft share /datasets/kept --with u:gil
        weft snapshot create datasets@s; weft share /datasets/a/b --with g:ops --with u:gil --remove",
    );

    for undo in ["weft rm -r /datasets/a; weft restore /datasets/a", "weft snapshot rollback datasets@s"] {
        admin.run(undo);
        olga.fails("weft stat /datasets/a", "permission denied");
        gil.fails("weft stat /datasets/a/f", "permission denied");
        gil.run("weft ls /datasets/kept");
    }

    admin.run(
        "weft mkdir -p /models/a/b; weft share /models/a/b --with g:ops; weft snapshot create models@s
        weft rm -r /models/a; weft restore /models/a",
    );
    olga.run("weft ls /models/a/b");

    admin.run(
        "weft mkdir -p /experiments/by-name /experiments/7; weft snapshot create experiments@s
        weft volume clone experiments@s c; weft share /c/7 --with g:ops; weft volume promote c",
    );
    olga.run("weft ls /experiments/7");
    olga.fails("weft stat /experiments/by-name/absent", "no such entry");
}

#[test]
#[ignore = "system tier: needs root, which acts as each user's own uid"]
fn a_passage_lasts_exactly_as_long_as_its_share() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    let olga = user(&admin, "olga", "--group ops");
    admin.run("weft team init risk");

    admin.run(
        "weft volume create nested --at /datasets/nested; weft share /datasets/nested --with others --remove
        weft snapshot create datasets@s
        weft share /datasets/nested --with g:ops; weft snapshot create datasets@t
        weft snapshot rollback datasets@s --keep kept; weft volume promote kept --as datasets",
    );
    olga.run("weft ls /datasets/nested");
    admin.run("weft share /datasets/nested --with g:ops --remove; weft snapshot rollback datasets@t");
    olga.fails("weft stat /datasets/absent", "permission denied");
    admin.run(
        "weft mkdir -p /datasets/a/b; weft share /datasets/a/b --with g:ops; weft snapshot create datasets@u
        weft rm -r /datasets/a; weft snapshot rollback datasets@u",
    );
    olga.run("weft ls /datasets/a/b");

    // The passage to a deleted share holds no other open.
    admin.run("weft rm -r /datasets/a/b; weft share /datasets/nested --with g:ops --remove");
    olga.fails("weft stat /datasets/a", "permission denied");

    admin.run(
        "weft mkdir -p /models/a/b; weft share /models/a --with g:ops; weft snapshot create models@s
        weft share /models/a --with g:ops --remove; weft share /models/a/b --with g:ops
        weft rm -r /models/a; weft restore /models/a; weft mkdir /models/a/new",
    );
    olga.fails("weft stat /models/a/new/absent", "permission denied");

    // Her group's passage and an open directory are on the way.
    admin.run(
        "umask 022; weft volume create v; weft mkdir -p /v/open/own /v/group
        weft share /v --with g:risk --write; weft share /v --with others --remove
        weft share /v/group --with g:ops; weft share /v/open/own --with u:olga
        weft snapshot create v@s; weft share /v/group --with g:ops --remove; weft snapshot rollback v@s",
    );
    olga.run("weft ls /v/open/own");
    admin.run("weft share /v/open/own --with u:olga --remove");
    olga.fails("weft stat /v/absent", "permission denied");

    // Her own share outlasts her group's share of the whole volume.
    admin.run("weft mkdir -p /v/a/own; weft share /v --with g:ops; weft share /v/a/own --with u:olga");
    olga.run("weft ls /v; weft ls /v/a");
    admin.run("weft share /v --with g:ops --remove");
    olga.run("weft ls /v/a/own");
    olga.fails("weft ls /v/a", "permission denied");
}

#[test]
#[ignore = "system tier: needs root, which acts as each user's own uid"]
fn a_removal_ends_no_later_share() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    let olga = user(&admin, "olga", "--group ops");
    admin.run("echo 1 >f; weft team init risk");

    for (v, between) in [("plain", "true"), ("swapped", "weft snapshot rollback $v@first --keep $v-first")] {
        admin.run(&format!(
            "v={v}; weft volume create $v; weft share /$v --with g:risk --write; weft share /$v --with others --remove
            weft mkdir -p /$v/a/x /$v/b; weft put f /$v/a/x/f; weft put f /$v/a/x/gone; weft share /$v/a --with g:ops
            weft snapshot create $v@first; weft share /$v/a --with g:ops --remove; {between}
            weft share /$v/a/x --with g:ops; weft snapshot create $v@s
            weft mv /$v/a/x /$v/b/x; weft rm /$v/b/x/gone; weft restore /$v/a/x"
        ));
        for undo in ["true".into(), format!("weft snapshot rollback {v}@s")] {
            assert!(!admin.run(&format!("{undo} 2>&1")).contains("stay so"), "{v}");
            olga.run(&format!("weft cat /{v}/a/x/f /{v}/a/x/gone"));
        }

        admin.run(&format!("weft snapshot rollback {v}@first --keep {v}-second"));
        olga.fails(&format!("weft ls /{v}/a"), "permission denied");
    }
}

#[test]
#[ignore = "system tier: needs root, which acts as each user's own uid"]
fn an_undone_rollback_leaves_a_moved_directory_its_share() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    let olga = user(&admin, "olga", "--group ops");
    admin.run(
        "echo 1 >f; weft team init risk; weft mkdir -p /datasets/a/x /datasets/b; weft put f /datasets/a/x/f
        weft share /datasets/a --with g:ops; weft share /datasets/b --with g:ops; weft snapshot create datasets@s
        weft mv /datasets/a/x /datasets/b/x; weft share /datasets/a --with g:ops --remove",
    );

    for kept in ["one", "two"] {
        admin.run(&format!("weft snapshot rollback datasets@s --keep {kept}"));
        assert!(!admin.run("weft share /datasets/a/x/f").contains("g:ops"), "{kept}");
    }
    admin.run("weft volume promote one --as datasets");
    olga.run("weft cat /datasets/b/x/f");

    admin.run("weft share /datasets/b --with g:ops --remove; weft volume promote one --as datasets");
    olga.fails("weft cat /datasets/a/x/f", "permission denied");
}

#[test]
#[ignore = "system tier: needs root, which acts as each user's own uid"]
fn a_share_stays_removed_if_what_stood_in_for_it_has_moved() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    let olga = user(&admin, "olga", "--group ops");
    admin.run("echo 1 >f; weft team init risk");

    let restore = "weft rm -r /$v/a/x; weft restore /$v/a/x";
    let aside = "weft mv /$v/a/x /$v/old; weft restore /$v/a/x";
    let twice = format!("{restore}; weft snapshot create $v@t; {restore}");
    for (v, replace, change, unshared) in [
        ("restored", restore, "a/x b/x", "b/x"),
        ("twice", &twice, "a/x b/x", "b"),
        ("parent", restore, "a c", "c/x"),
        ("part", restore, "a/x/f b/g", "b/g"),
        ("aside", aside, "a/x b/x", "b/x"),
        ("aside-part", aside, "a/x/f b/g", "b/g"),
        ("replaced", "weft rm /$v/a/x/f; weft put f /$v/a/x/f", "a/x b/x", "b/x/f"),
    ] {
        let (from, to) = change.split_once(' ').unwrap();
        admin.run(&format!(
            "v={v}; weft volume create $v; weft share /$v --with g:risk --write; weft share /$v --with others --remove
            weft mkdir -p /$v/a/x /$v/b /$v/kept; weft put f /$v/a/x/f; weft put f /$v/kept/f
            weft share /$v/a/x --with g:ops; weft share /$v/kept --with g:ops; weft snapshot create $v@s
            {replace}; weft mv /$v/{from} /$v/{to}; weft rm -r /$v/kept
            weft share /$v/{unshared} --with g:ops --remove; weft snapshot rollback $v@s"
        ));
        olga.fails(&format!("weft cat /{v}/a/x/f"), "permission denied");
        olga.run(&format!("weft cat /{v}/kept/f"));
    }

    // The original also decides for its copy, and a copy at another path for nothing.
    admin.run(
        "weft mkdir /datasets/x; weft put f /datasets/x/f; weft share /datasets/x --with g:ops
        weft snapshot create datasets@s; weft rm -r /datasets/x; weft restore /datasets/x; weft mv /datasets/x /datasets/y
        weft restore /datasets/x/f --to /datasets/g; weft share /datasets/g --with g:ops --remove
        weft snapshot rollback datasets@s --keep undone",
    );
    olga.run("weft cat /datasets/x/f");
    admin.run("weft share /datasets/x --with g:ops --remove; weft volume promote undone --as datasets");
    olga.fails("weft cat /datasets/y/f", "permission denied");
}
