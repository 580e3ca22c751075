//! `weft volume undelete` and `weft restore`.

use weft_tests::{Cluster, Shell, wait_for};

use super::inventory::files;

/// The volume `v`, in which only the administrator may read `secret`.
fn start() -> (Cluster, Shell) {
    let cluster = Cluster::start_secure(1);
    let shell = cluster.shell();
    shell.run(
        "mkdir -p tree/secret tree/open; seq 100000 >tree/open/large; echo pay >tree/secret/file; ln -s large tree/open/link
        chmod 640 tree/open/large; chmod 777 tree tree/*
        weft user add ben --uids '*'; weft volume create v; weft volume quota v --bytes 1G; weft put -rq tree /v/tree
        weft policy create closed --read r:admin --write r:admin; weft policy attach closed /v/tree/secret
        weft snapshot create v@old",
    );
    (cluster, shell)
}

fn assert_closed(shell: &Shell, path: &str) {
    assert_eq!(shell.run(&format!("weft cat {path}")), "pay");
    shell.fails(&format!("weft --credential ben.credential cat {path}"), "permission denied");
}

#[test]
fn a_deleted_volume_comes_back_until_its_retention_ends() {
    let (_cluster, shell) = start();
    assert_eq!(shell.json("weft cluster retention --json")["retention_s"], 24 * 3600);
    shell.fails("weft cluster retention 7", "unit");
    let before = files(&shell);

    shell.run("weft volume delete v --yes");
    shell.fails("weft cat /v/tree/open/large", "/v");
    shell.fails("weft --credential ben.credential volume undelete v", "admin");
    for job in ["table create /v/late", "dataset publish tree/open /v/set", "put -rq tree /v", "mkdir -p /v/dir"] {
        shell.fails(&format!("weft {job}"), "guarded, is deleted");
    }
    shell.run("weft mkdir /v; weft table create /v/late");
    shell.fails("weft volume undelete v", "`weft mv /v /v.new`");
    assert_eq!(shell.run("weft mv /v /v.new; weft ls /v.new").trim(), "late");
    shell.run("weft volume undelete v");
    let is_below = |line: &String| line.starts_with("/v/");
    assert!(files(&shell).into_iter().filter(is_below).eq(before.into_iter().filter(is_below)));
    assert_eq!(shell.json("weft volume info v --json")["used"]["max_bytes"], 1 << 30);
    assert_closed(&shell, "/v/tree/secret/file");

    shell.run("weft dataset publish tree/open /v/set; weft snapshot create v@new; weft volume clone v@new fork");
    let said =
        shell.run("weft volume delete fork --yes --discard-releases; weft dataset erase /v/set@1 --reason asked 2>&1");
    assert!(said.contains("the deleted volume fork is still kept"), "{said}");
    shell.run(said.split('`').nth(1).map(|purge| format!("{purge} --yes")).as_deref().unwrap());
    shell.fails("weft volume undelete fork", "no deleted volume");

    shell.run("weft volume delete v --yes --discard-releases; weft volume create v");
    assert_eq!(shell.run("weft ls /v"), "");
    shell.fails("weft volume undelete v", "--as NAME");
    let said = shell.run("weft policy delete closed; weft volume undelete v --as former 2>&1");
    assert!(said.contains("policy closed does not exist"), "{said}");
    shell.run("weft policy create closed --read r:admin --write r:admin");
    assert_closed(&shell, "/former/.snapshot/old/tree/secret/file");

    shell.run("weft volume delete v --yes --now");
    shell.run("weft mkdir -p /v/dir");
    shell.fails("weft volume undelete v", "no deleted volume");
    shell.run("weft cluster retention 1s; weft volume delete former --yes --discard-releases");
    wait_for("the retention to end", || shell.json("weft volume list --json").as_array().unwrap().len() == 1);
    shell.fails("weft volume undelete former", "no deleted volume");
    shell.fails("weft mkdir -p /former/dir", "guarded, is deleted");

    shell.run("weft volume create gone --at /left; weft volume delete gone --yes --now");
    shell.fails("weft mkdir -p /left/dir", "`weft rm PATH` removes the junction");
    shell.run("weft volume create left; weft mkdir /left/dir");
    shell.run("weft fsck");
}

#[test]
fn a_tree_comes_back_from_a_snapshot_with_its_policy() {
    let (cluster, shell) = start();
    shell.run("weft rm -r /v/tree; weft snapshot create v@without");
    shell.fails("weft restore /v/never", "no snapshot of volume v has it");
    shell.fails("weft restore /v/tree --from root@old", "it is in volume v, not in root");
    shell.fails("weft restore /v/tree --from without", "snapshot without does not have it");
    shell.fails("weft --credential ben.credential restore /v/tree/secret/file --to /v/mine", "denied");

    let uploads = cluster.requests("Chunk/Put");
    assert!(uploads > 0);
    assert_eq!(shell.json("weft restore /v/tree --json")["snapshot"], "old");
    assert_eq!(cluster.requests("Chunk/Put"), uploads, "the chunks are shared");
    shell.run("weft get -rq /v/tree back; diff -r --no-dereference tree back");
    assert_closed(&shell, "/v/tree/secret/file");

    shell.run("weft restore /v/tree --to /v/beside");
    assert_closed(&shell, "/v/beside/secret/file");
    shell.fails("weft restore /v/tree/secret/file --to /v/tree/open/leak", "it would leave policy closed");

    shell.run("echo newer | weft put - /v/tree/open/large");
    shell.fails("weft restore /v/tree/open/large", "--overwrite");
    assert_eq!(shell.json("weft restore /v/tree --json")["kept"][0], "/v/tree/open/large");
    shell.run(
        "weft restore /v/tree/open/large --from v@old --overwrite; weft snapshot delete v@old
        weft cat /v/tree/open/large | cmp - tree/open/large; weft fsck --deep",
    );
}

#[test]
#[ignore = "system tier: needs a mount"]
fn a_restored_tree_inherits_no_acl_and_names_the_links_that_it_splits() {
    let (mut cluster, shell) = start();
    let mount = cluster.mount();
    let shell = shell.with("V", mount.path.join("v"));
    shell.run(
        "cd $V; mkdir -p d/t/sub; echo private >d/t/f; chmod 640 d/t/f; setfacl -d -m u:1234:rwx d
        weft snapshot create v@acls",
    );
    let acls = "cd $V; getfacl d/t d/t/f d/t/sub";
    let before = shell.run(acls);
    shell.run("rm -r $V/d/t; weft restore /v/d/t");
    assert_eq!(shell.run(acls), before);

    shell.run("weft volume create w; cd $V/../w; mkdir -p t/d; echo a >t/f; ln t/f t/f2; ln t/f t/d/g; weft snapshot create w@s");
    assert_eq!(shell.run("weft restore /w/t --to /w/u >&2; stat -c %h $V/../w/u/f"), "3");
    shell.run("weft volume guard w");
    assert_eq!(shell.json("weft restore /w/t --to /w/x --json")["unlinked"], serde_json::json!(["/w/x/d/g"]));
}
