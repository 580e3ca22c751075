//! `weft put`, `get`, `rm` and `ls` on unusual files and names.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use serde_json::Value;
use weft_tests::{Cluster, run};

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn json(cluster: &Cluster, args: &[&str]) -> Value {
    serde_json::from_str(&cluster.weft(&[args, &["--json"]].concat())).unwrap()
}

#[test]
fn put_and_get_preserve_holes() {
    let cluster = Cluster::start(1);
    let source = cluster.directory().join("sparse");
    let back = cluster.directory().join("back");
    for data in [&[][..], &[0], &[5 << 20], &[4096, 9 << 20, (64 << 20) - 4096]] {
        let file = File::create(&source).unwrap();
        file.set_len(64 << 20).unwrap();
        data.iter().for_each(|at| file.write_all_at(&[7; 4096], *at).unwrap());
        cluster.weft(&["put", text(&source), "/"]);
        let stored = json(&cluster, &["stat", "/sparse"]);
        assert_eq!((&stored["size"], &stored["allocated"]), (&(64 << 20).into(), &(4096 * data.len()).into()));
        cluster.weft(&["get", "/sparse", text(&back)]);
        run("cmp", &[text(&source), text(&back)]);
        assert!(back.metadata().unwrap().blocks() * 512 < 1 << 20);
    }
}

#[test]
fn directories_keep_their_modes_and_times() {
    let cluster = Cluster::start(1);
    let tree = cluster.directory().join("tree");
    fs::create_dir_all(tree.join("inner")).unwrap();
    fs::write(tree.join("inner/file"), "x").unwrap();
    for dir in [tree.join("inner"), tree.clone()] {
        File::open(&dir).unwrap().set_modified(UNIX_EPOCH + Duration::new(1000, 5)).unwrap();
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o555)).unwrap();
    }
    cluster.weft(&["put", "-rp", text(&tree), "/"]);
    for dir in ["/tree", "/tree/inner"] {
        let stored = json(&cluster, &["stat", dir]);
        assert_eq!(
            (stored["mode"].as_str(), stored["mtime"].as_str()),
            (Some("0555"), Some("1000.000000005")),
            "{dir}"
        );
    }
    cluster.weft(&["put", "-r", text(&tree), "/plain"]);
    assert_eq!(json(&cluster, &["stat", "/plain/inner"])["mode"], "0555");
}

#[test]
fn rm_refuses_a_path_that_ends_in_a_dot() {
    let cluster = Cluster::start(1);
    cluster.weft(&["mkdir", "-p", "/dir/inner"]);
    for path in ["/dir/.", "/dir/./", "/dir/inner/.."] {
        assert!(!cluster.try_weft(&["rm", "-rf", path]).status.success(), "{path}");
    }
    assert_eq!(cluster.weft(&["ls", "/dir"]), "inner\n");
}

#[test]
fn json_distinguishes_a_byte_from_its_escape() {
    let cluster = Cluster::start(1);
    let dir = cluster.directory().join("names");
    fs::create_dir(&dir).unwrap();
    for name in [&b"\xe9"[..], br"\xe9"] {
        fs::write(dir.join(OsStr::from_bytes(name)), "").unwrap();
    }
    cluster.weft(&["put", "-r", text(&dir), "/"]);
    let listed = json(&cluster, &["ls", "/names"]);
    assert_eq!((listed[0]["name"].as_str(), listed[1]["name"].as_str()), (Some(r"\\xe9"), Some(r"\xe9")));
}

#[test]
fn get_writes_to_pipes_and_descriptors_and_never_replaces_them() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell();
    shell.run("echo one | weft put - /f; mkdir d; mkfifo d/f; ln -s /proc/self/fd/1 stdout");

    assert_eq!(shell.run("exec 3<>d/f; weft get /f d/f; test -p d/f; head -n 1 <&3"), "one");
    assert_eq!(shell.run("echo zero >log; weft get /f stdout >>log; test -L stdout; cat log"), "zero\none");
    shell.fails("weft get /f d", "named pipe");
    shell.fails("weft get /f stdout --json", "--json would mix");
}

#[test]
#[ignore = "system tier: needs a mount"]
fn get_fails_if_its_source_is_overwritten_and_not_if_it_grows() {
    let mut cluster = Cluster::start(1);
    let shell = cluster.shell();
    let mount = cluster.mount();
    let file = mount.path.join("f");
    shell.run("head -c 16M /dev/zero | tr '\\0' a | weft put - /f");

    // The reader outwaits the attributes that `get` has cached.
    let get = |flags: &str| {
        let write = format!("echo b | dd of={} {flags} conv=notrunc,fsync status=none", text(&file));
        format!("set -o pipefail; weft get /f - | {{ head -c 1 >/dev/null; {write}; sleep 2; cat >/dev/null; }}")
    };
    shell.run(&get("oflag=append"));
    shell.fails(&get("bs=1M seek=15"), "overwritten");
}

#[test]
fn get_fills_no_symlink_inside_its_target() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell();
    shell.run("mkdir -p d/latest; echo new >d/latest/f; echo new >d/z; weft put -r d /");
    shell.run("mkdir -p disk/v1 out; echo old >disk/v1/f; ln -s v1 disk/latest; ln -s ../disk out/d");

    shell.fails("weft get -r /d out", "remove the link");
    assert_eq!(shell.run("cat disk/v1/f disk/z"), "old\nnew");
}

#[test]
fn put_loses_no_source_and_exposes_no_private_file() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell();
    shell.run("mkdir a b; echo one >a/f; echo two >b/f; chmod 600 a/f");

    shell.fails("weft put a/f b/f /", "the same name");
    assert_eq!(shell.run("weft cat /f"), "one");
    assert_eq!(shell.json("echo three | weft put - /f; weft stat /f --json")["mode"], "0600");

    shell.run("umask 002; echo one | weft put - /shared");
    assert_eq!(shell.json("umask 077; echo two | weft put - /shared; weft stat /shared --json")["mode"], "0664");
}

#[test]
fn the_partial_file_of_a_killed_copy_is_not_published() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell();
    shell.run("mkdir -p d/.weft-get; touch d/f d/.weft-get/f d/.weft-get-0123456789abcdef; weft dataset publish d /d");
    assert!(!shell.run("weft ls /d/1").contains(".weft-get"));
}
