//! Runs the real binary against an in-memory cluster: file transfers, output, exit codes and cleanup after an
//! interrupt.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;
use weft_client::{
    Client, ClientEnv, ConnectOptions, Connector, Cred, Found, Ino, Name, SlotId, SlotRef, SpaceId, process_cred,
};
use weft_core::access::{Acl, Who};

use crate::site;
use crate::support::PATIENCE;

/// An in-memory cluster and the runtime that serves it.
struct Cluster {
    site: site::Site,
    runtime: tokio::runtime::Runtime,
}

impl Cluster {
    fn start() -> Cluster {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        let site = runtime.block_on(site::Site::start());

        // The commands run as whichever user runs the tests.
        runtime.block_on(async {
            let client = site.client().await;
            for name in ["root", "other"] {
                client.volume(name).await.unwrap().set_root_owner(&process_cred()).await.unwrap();
            }
            client.close().await.unwrap();
        });

        Cluster { site, runtime }
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_weft"));
        command.args(args).env("WEFT_CONNECT", self.site.addr()).env_remove("WEFT_LOG").stdin(Stdio::null());
        command
    }

    fn run(&self, args: &[&str]) -> Output {
        self.command(args).output().expect("run weft")
    }

    /// The output of a command that must succeed.
    fn ok(&self, args: &[&str]) -> String {
        let output = self.run(args);
        assert!(output.status.success(), "weft {args:?}: {output:?}");
        String::from_utf8(output.stdout).expect("UTF-8")
    }

    fn json(&self, args: &[&str]) -> Value {
        serde_json::from_str(&self.ok(args)).expect("JSON")
    }

    /// The exit code and standard error of a command that must fail.
    fn fails(&self, args: &[&str]) -> (i32, String) {
        let output = self.run(args);
        assert!(!output.status.success(), "weft {args:?} should fail: {output:?}");
        (output.status.code().expect("an exit code"), String::from_utf8_lossy(&output.stderr).into_owned())
    }
}

fn text(path: &Path) -> &str {
    path.to_str().expect("a UTF-8 path")
}

fn pattern(len: usize) -> Vec<u8> {
    (0..len as u32).flat_map(|n| n.wrapping_mul(0x9e37_79b9).to_le_bytes()).take(len).collect()
}

#[test]
fn a_tree_round_trips_through_put_and_get() {
    let cluster = Cluster::start();
    let folder = tempfile::tempdir().unwrap();
    let tree = folder.path().join("tree");
    std::fs::create_dir_all(tree.join("deep/er")).unwrap();
    for n in 0..40 {
        std::fs::write(tree.join(format!("deep/file{n:02}")), pattern(n * 331)).unwrap();
    }
    std::fs::write(tree.join("deep/er/long"), pattern((9 << 20) + 77)).unwrap();
    std::fs::write(tree.join("empty"), b"").unwrap();
    std::fs::set_permissions(tree.join("deep/file01"), std::fs::Permissions::from_mode(0o755)).unwrap();
    symlink("deep/file01", tree.join("link")).unwrap();

    let put = cluster.json(&["put", "-rp", "--json", text(&tree), "/"]);
    assert_eq!((&put["files"], &put["directories"], &put["symlinks"]), (&42.into(), &3.into(), &1.into()));

    assert_eq!(cluster.ok(&["ls", "/tree"]), "deep\nempty\nlink\n");
    let listed = cluster.json(&["ls", "--json", "/tree/deep"]);
    assert_eq!(listed.as_array().unwrap().len(), 41);
    assert_eq!(
        (&listed[2]["name"], &listed[2]["mode"], &listed[2]["size"]),
        (&"file01".into(), &"0755".into(), &331.into())
    );
    let long = cluster.ok(&["ls", "-l", "/tree"]);
    assert!(long.contains(" link -> deep/file01\n") && long.starts_with("drwx"), "{long}");
    let stat = cluster.json(&["stat", "--json", "/tree/link"]);
    assert_eq!((&stat["kind"], &stat["target"]), (&"symlink".into(), &"deep/file01".into()));
    assert_eq!(cluster.json(&["stat", "-L", "--json", "/tree/link"])["size"], 331);
    let cat = cluster.run(&["cat", "/tree/deep/file03", "/tree/deep/file04"]);
    assert_eq!(cat.stdout, [pattern(3 * 331), pattern(4 * 331)].concat());

    let back = folder.path().join("back");
    cluster.ok(&["get", "-rp", "/tree", text(&back)]);
    let diff = Command::new("diff").args(["-r", "--no-dereference", text(&tree), text(&back)]).output().unwrap();
    assert!(diff.status.success(), "{}", String::from_utf8_lossy(&diff.stdout));
    let times = |path: &Path| std::fs::metadata(path.join("deep/er/long")).unwrap().modified().unwrap();
    assert_eq!(times(&tree), times(&back));
    assert_eq!(std::fs::metadata(back.join("deep/file01")).unwrap().permissions().mode() & 0o7777, 0o755);

    // A second put replaces the files.
    cluster.ok(&["put", "-r", text(&tree), "/"]);
    assert_eq!(cluster.ok(&["ls", "/tree/deep"]).lines().count(), 41);

    let (code, said) = cluster.fails(&["rm", "/tree"]);
    assert_eq!(code, 1);
    assert!(said.contains("-r removes it"), "{said}");
    cluster.ok(&["rm", "-r", "/tree"]);
    assert_eq!(cluster.ok(&["ls"]), "");
}

#[test]
fn preserve_keeps_the_times_of_symlinks() {
    let cluster = Cluster::start();
    let folder = tempfile::tempdir().unwrap();
    let tree = folder.path().join("tree");
    std::fs::create_dir(&tree).unwrap();
    std::fs::write(tree.join("file"), b"x").unwrap();
    for (name, target) in [("link", "file"), ("dangling", "missing")] {
        symlink(target, tree.join(name)).unwrap();
        let touched = Command::new("touch").args(["-h", "-d", "@1000000000.25"]).arg(tree.join(name)).status();
        assert!(touched.unwrap().success());
    }

    let back = folder.path().join("back");
    let plain = folder.path().join("plain");
    cluster.ok(&["put", "-rp", text(&tree), "/"]);
    cluster.ok(&["cp", "-rp", "/tree", "/copy"]);
    cluster.ok(&["get", "-rp", "/copy", text(&back)]);
    cluster.ok(&["get", "-r", "/copy", text(&plain)]);

    let found = |dir: &Path, name| dir.join(name).symlink_metadata().unwrap();
    let modified = |dir: &Path, name| found(dir, name).modified().unwrap();
    for name in ["file", "link", "dangling"] {
        assert_eq!(modified(&back, name), modified(&tree, name), "{name}");
    }
    assert_eq!(found(&back, "link").accessed().unwrap(), modified(&tree, "link"));
    assert_ne!(modified(&plain, "link"), modified(&tree, "link"));
}

#[test]
fn get_does_not_give_the_mask_of_an_acl_to_the_local_group() {
    let cluster = Cluster::start();
    let folder = tempfile::tempdir().unwrap();
    cluster.ok(&["mkdir", "/dir"]);
    cluster.ok(&["put", "-", "/file"]);

    cluster.runtime.block_on(async {
        let client = cluster.site.client().await;
        let root = client.volume("root").await.unwrap();
        let acl = Acl::from_mode(0o700).with_entry(Who::User(7), Some(7));
        for name in ["dir", "file"] {
            let found = root.lookup(&process_cred(), Ino::ROOT, Name::parse(name).unwrap()).await.unwrap();
            let Found::Inode(attr) = found else { panic!("{name} is a junction") };
            root.swap_acl(&process_cred(), &attr, name.into(), false, &acl).await.unwrap();
        }
        client.close().await.unwrap();
    });

    for name in ["dir", "file"] {
        let copy = folder.path().join(name);
        cluster.ok(&["get", "-r", &format!("/{name}"), text(&copy)]);
        assert_eq!(copy.metadata().unwrap().permissions().mode() & 0o777, 0o700, "{name}");
    }
}

#[test]
fn a_node_may_be_named_by_a_url() {
    let cluster = Cluster::start();
    let config = tempfile::tempdir().unwrap();
    let addr = cluster.site.addr();
    let urls = format!("HTTP://{addr}/ , https://{addr}");
    cluster.ok(&["mkdir", "/dir"]);

    assert_eq!(cluster.ok(&["--connect", &urls, "ls"]), "dir\n");
    assert_eq!(cluster.command(&["ls"]).env("WEFT_CONNECT", &urls).output().unwrap().stdout, b"dir\n");

    std::fs::create_dir(config.path().join("weft")).unwrap();
    std::fs::write(config.path().join("weft/contexts.toml"), format!("contexts.a.connect = ['{urls}']")).unwrap();
    let listed = cluster.command(&["--context", "a", "ls"]).env("XDG_CONFIG_HOME", config.path()).output().unwrap();
    assert_eq!(listed.stdout, b"dir\n", "{listed:?}");

    let options = ConnectOptions::new([format!("http://{addr}/")]);
    cluster.runtime.block_on(async {
        Connector::new(options.clone(), None).connect().await.unwrap().close().await.unwrap();
        Client::connect(options, ClientEnv::real()).await.unwrap().close().await.unwrap();
    });

    let (code, said) = cluster.fails(&["--connect", &format!("http://{addr}/dir"), "ls"]);
    assert!(code == 2 && said.contains("cannot have a path"), "{said}");
}

#[test]
fn targets_are_interpreted_as_in_cp() {
    let cluster = Cluster::start();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("a.txt");
    std::fs::write(&file, b"one").unwrap();
    cluster.ok(&["mkdir", "-p", "/dir/sub", "/dir/sub"]);
    cluster.ok(&["put", text(&file), "/dir"]);
    cluster.ok(&["put", text(&file), "/dir/other"]);
    assert_eq!(cluster.ok(&["ls", "/dir"]), "a.txt\nother\nsub\n");
    let (code, said) = cluster.fails(&["put", text(&file), "/new/"]);
    assert_eq!(code, 1);
    assert!(said.contains("weft mkdir -p /new"), "{said}");
    assert!(cluster.fails(&["put", text(folder.path()), "/dir"]).1.contains("-r copies it"));
    assert!(cluster.fails(&["put", text(&file), text(&file), "/dir/other"]).1.contains("not a directory"));

    cluster.ok(&["get", "/dir/a.txt", text(folder.path())]);
    cluster.ok(&["get", "/dir/a.txt", text(&folder.path().join("b.txt"))]);
    assert_eq!(std::fs::read(folder.path().join("b.txt")).unwrap(), b"one");
    assert!(cluster.fails(&["get", "/dir", text(folder.path())]).1.contains("-r copies it"));
    let nowhere = folder.path().join("no/where");
    assert!(cluster.fails(&["get", "/dir/a.txt", text(&nowhere)]).1.contains("mkdir -p"));

    // One failure does not stop the other removals.
    let (code, said) = cluster.fails(&["rm", "/none", "/dir/other"]);
    assert_eq!(code, 1);
    assert!(said.contains("remove /none: no such entry"), "{said}");
    assert_eq!(cluster.ok(&["ls", "/dir"]), "a.txt\nsub\n");
    cluster.ok(&["rm", "-f", "/none"]);
}

#[test]
fn put_and_get_work_with_pipes() {
    let cluster = Cluster::start();
    let bytes = pattern((5 << 20) + 3);
    let mut put = cluster.command(&["put", "-", "/piped"]).stdin(Stdio::piped()).spawn().unwrap();
    put.stdin.take().unwrap().write_all(&bytes).unwrap();
    assert!(put.wait().unwrap().success());
    assert_eq!(cluster.run(&["get", "/piped", "-"]).stdout, bytes);
    assert!(cluster.fails(&["put", "-", "/"]).1.contains("PATH/NAME"));

    // A closed pipe is not a failure.
    let mut cat = cluster.command(&["cat", "/piped"]).stdout(Stdio::piped()).spawn().unwrap();
    let mut first = [0; 10];
    cat.stdout.take().unwrap().read_exact(&mut first).unwrap();
    assert_eq!(first, bytes[..10]);
    assert!(wait_for_exit(&mut cat).success());
}

#[test]
fn an_interrupted_put_leaves_nothing_behind() {
    let cluster = Cluster::start();
    let mut put = cluster.command(&["put", "-", "/half"]).stdin(Stdio::piped()).spawn().unwrap();
    let mut input = put.stdin.take().unwrap();
    input.write_all(&pattern(6 << 20)).unwrap();
    let half = || cluster.ok(&["ls"]);
    let since = Instant::now();
    while !half().starts_with(".weft-put-") {
        assert!(since.elapsed() < PATIENCE, "the temporary file did not appear");
    }
    // SAFETY: kill takes no pointers, and the child has not been reaped.
    unsafe { libc::kill(put.id() as i32, libc::SIGINT) };
    assert_eq!(wait_for_exit(&mut put).code(), Some(130));
    assert_eq!(half(), "");
}

#[test]
fn errors_have_hints_and_distinct_exit_codes() {
    let cluster = Cluster::start();
    let (code, said) = cluster.fails(&["mkdir", &format!("/{}", "x".repeat(256))]);
    assert_eq!(code, 1);
    assert!(said.contains("name too long"), "{said}");
    let (code, said) = cluster.fails(&["ls", "no/slash"]);
    assert_eq!(code, 2);
    assert!(said.contains("begin with `/`"), "{said}");
    let (code, said) = cluster.fails(&["volume", "info", "none"]);
    assert_eq!(code, 1);
    assert!(said.contains("no such volume") && said.contains("weft volume list"), "{said}");
    let (code, _) = cluster.fails(&["frobnicate"]);
    assert_eq!(code, 2);
    let (code, said) = cluster.fails(&["ls", "/none"]);
    assert_eq!((code, said.as_str()), (1, "error: list /none: no such entry\n"));
}

#[test]
fn volumes_and_completions() {
    let cluster = Cluster::start();
    let volumes = cluster.json(&["volume", "list", "--json"]);
    assert_eq!((&volumes[0]["name"], &volumes[1]["name"]), (&"root".into(), &"other".into()));
    let info = cluster.json(&["volume", "info", "root", "--json"]);
    assert_eq!((&info["replication"], &info["used"]["max_bytes"]), (&1.into(), &Value::Null));
    assert!(cluster.ok(&["volume", "info", "root"]).contains("no quota"));
    let limited = cluster.json(&["volume", "quota", "root", "--bytes", "1.5G", "--files", "1000", "--json"]);
    assert_eq!((&limited["used"]["max_bytes"], &limited["used"]["max_inodes"]), (&(3u64 << 29).into(), &1000.into()));
    assert!(cluster.ok(&["volume", "quota", "root", "--bytes", "none"]).contains("quota 1000"));
    let info = cluster.json(&["volume", "info", "root", "--json"]);
    assert_eq!((&info["used"]["max_bytes"], &info["used"]["max_inodes"]), (&Value::Null, &1000.into()));
    assert_eq!(cluster.fails(&["volume", "quota", "root", "--bytes", "much"]).0, 2);
    assert_eq!(cluster.fails(&["volume", "quota", "root"]).0, 2);
    for shell in ["bash", "zsh", "fish"] {
        assert!(cluster.ok(&["completions", shell]).contains("weft"), "{shell}");
    }
    assert!(cluster.ok(&["--help"]).contains("Try it:"));
}

#[test]
fn a_dangling_junction_is_listed_and_can_be_removed() {
    let cluster = Cluster::start();
    cluster.runtime.block_on(async {
        let client = cluster.site.client().await;
        let root = client.volume("root").await.unwrap();
        for (name, number) in [("gone", 99), ("there", 2)] {
            let slot = SlotRef { space: SpaceId(number), slot: SlotId(number) };
            root.create_junction(&Cred::root(), Ino::ROOT, Name::parse(name).unwrap(), slot).await.unwrap();
        }
        client.close().await.unwrap();
    });
    let listed = cluster.ok(&["ls", "-l", "/"]);
    assert!(listed.contains("gone => unreachable volume\n"), "{listed}");
    assert!(listed.contains("there => volume other\n"), "{listed}");
    assert!(cluster.fails(&["rm", "/there"]).1.contains("weft volume delete other"));
    cluster.ok(&["rm", "/gone"]);
    assert_eq!(cluster.ok(&["ls"]), "there\n");
}

#[test]
fn snapshots_are_taken_listed_read_and_deleted() {
    let cluster = Cluster::start();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("plan");
    std::fs::write(&file, b"first").unwrap();
    cluster.ok(&["put", text(&file), "/plan"]);
    let taken = cluster.json(&["snapshot", "create", "root@monday", "--with", "other", "--protect", "--json"]);
    assert_eq!((&taken["name"], &taken["bytes"], &taken["protected"]), (&"monday".into(), &5.into(), &true.into()));
    std::fs::write(&file, b"second").unwrap();
    cluster.ok(&["put", text(&file), "/plan"]);
    assert!(cluster.ok(&["snapshot", "create", "root@tuesday"]).contains(".snapshot/tuesday"));

    let all = cluster.json(&["snapshot", "list", "--json"]);
    let names: Vec<String> = all
        .as_array()
        .unwrap()
        .iter()
        .map(|one| format!("{}@{}", one["volume"].as_str().unwrap(), one["name"].as_str().unwrap()))
        .collect();
    assert_eq!(names, ["root@monday", "root@tuesday", "other@monday"]);
    assert_eq!(all[0]["id"], all[2]["id"], "snapshots taken atomically share an id");
    let table = cluster.ok(&["snapshot", "list", "root"]);
    assert!(table.starts_with("SNAPSHOT") && table.lines().nth(1).unwrap().ends_with("protected"), "{table}");
    assert!(cluster.ok(&["snapshot", "show", "root@monday"]).contains("5 B"));

    assert_eq!(cluster.ok(&["ls", "/"]), "plan\n");
    assert_eq!(cluster.ok(&["ls", "/.snapshot"]), "monday\ntuesday\n");
    assert!(cluster.ok(&["ls", "-l", "/.snapshot"]).starts_with("dr-xr-xr-x"));
    assert_eq!(cluster.ok(&["cat", "/.snapshot/monday/plan", "/.snapshot/tuesday/plan", "/plan"]), "firstsecondsecond");
    assert!(cluster.fails(&["rm", "/.snapshot/monday/plan"]).1.contains("snapshots are read-only"));

    let changed = &cluster.json(&["snapshot", "diff", "root@monday", "root@tuesday", "--json"])[0];
    assert_eq!((&changed["change"], &changed["path"]), (&"changed".into(), &"plan".into()));
    assert_eq!((&changed["size_before"], &changed["size"]), (&5.into(), &6.into()));
    cluster.ok(&["mkdir", "/new"]);
    let until_now = cluster.ok(&["snapshot", "diff", "root@tuesday"]);
    assert!(until_now.starts_with("CHANGE") && until_now.ends_with("new/\n"), "{until_now}");
    let (code, said) = cluster.fails(&["snapshot", "diff", "root@tuesday", "other@monday"]);
    assert!(code == 2 && said.contains("weft snapshot diff other@tuesday other@monday"), "{said}");

    assert!(cluster.ok(&["snapshot", "schedule", "root"]).starts_with("volume root has no snapshot schedule"));
    assert!(cluster.ok(&["snapshot", "schedule", "root", "hourly:24", "daily:7"]).ends_with("hourly:24 daily:7\n"));
    assert_eq!(cluster.json(&["snapshot", "schedule", "root", "--off", "--json"])["hourly"], 0);
    assert_eq!(cluster.fails(&["snapshot", "schedule", "root", "yearly:1"]).0, 2);

    let (code, said) = cluster.fails(&["volume", "delete", "other"]);
    assert!(code == 2 && said.contains("its snapshots (1), even protected ones"), "{said}");
    let (code, said) = cluster.fails(&["snapshot", "delete", "root@monday"]);
    assert_eq!(code, 1);
    assert!(said.contains("protected") && said.contains("protect --off"), "{said}");
    cluster.ok(&["snapshot", "protect", "--off", "root@monday"]);
    cluster.ok(&["snapshot", "delete", "root@monday", "root@tuesday"]);
    let (code, said) = cluster.fails(&["snapshot", "show", "root@monday"]);
    assert_eq!(code, 1);
    assert!(said.contains("no such snapshot") && said.contains("weft snapshot list"), "{said}");
    assert_eq!(cluster.fails(&["snapshot", "create", "root"]).0, 2);
}

#[test]
fn a_paged_diff_prints_one_table_or_one_array() {
    const FILES: usize = 1100;
    let cluster = Cluster::start();
    let folder = tempfile::tempdir().unwrap();
    let tree = folder.path().join("tree");
    std::fs::create_dir(&tree).unwrap();
    for nth in 0..FILES {
        std::fs::write(tree.join(format!("{nth:04}")), b"").unwrap();
    }
    let table = ["snapshot", "diff", "root@before"];
    let array = ["snapshot", "diff", "root@before", "--json"];
    cluster.ok(&["snapshot", "create", "root@before"]);
    assert_eq!((cluster.ok(&table).lines().count(), cluster.ok(&array).as_str()), (1, "[]\n"));
    cluster.ok(&["put", "-r", text(&tree), "/"]);
    let told = cluster.json(&array);
    let mut paths: Vec<&str> = told.as_array().unwrap().iter().map(|one| one["path"].as_str().unwrap()).collect();
    paths.sort_unstable();
    let files = (0..FILES).map(|nth| format!("tree/{nth:04}"));
    assert_eq!(paths, std::iter::once("tree".to_string()).chain(files).collect::<Vec<String>>());
    let told = cluster.ok(&table);
    assert_eq!(told.lines().filter(|line| line.starts_with("CHANGE")).count(), 1, "{told}");
    assert_eq!(told.lines().count(), 1 + 1 + FILES);
}

#[test]
fn volumes_are_cloned_promoted_rolled_back_and_flattened() {
    let cluster = Cluster::start();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("plan");
    let put = |text: &str, to: &str| {
        std::fs::write(&file, text).unwrap();
        cluster.ok(&["put", file.to_str().unwrap(), to]);
    };
    put("first", "/plan");
    cluster.ok(&["snapshot", "create", "root@monday"]);
    let made = cluster.json(&["volume", "clone", "root@monday", "train", "--json"]);
    assert_eq!((&made["name"], &made["junction"]), (&"train".into(), &"/train".into()));
    put("second!", "/train/plan");
    assert_eq!(cluster.ok(&["cat", "/plan", "/train/plan"]), "firstsecond!");

    // A snapshot that a clone depends on cannot be deleted.
    let used = &cluster.json(&["volume", "info", "train", "--json"])["used"];
    assert_eq!((&used["bytes"], &used["clone"]["of"]), (&7.into(), &"root@monday".into()));
    assert_eq!((&used["clone"]["own_bytes"], &used["clone"]["shared_bytes"]), (&7.into(), &0.into()));
    assert!(cluster.ok(&["volume", "info", "root"]).ends_with("dependent clones  train\n"));
    let (code, said) = cluster.fails(&["snapshot", "delete", "root@monday"]);
    assert_eq!(code, 1);
    assert!(said.contains("volume train is a clone") && said.contains("weft volume flatten"), "{said}");

    // Promote a clone of the clone, then undo that.
    cluster.ok(&["snapshot", "create", "train@v1"]);
    assert!(cluster.ok(&["volume", "clone", "train@v1", "clean"]).contains("at /clean"));
    put("third", "/clean/plan");
    // Compare a clone with a snapshot inherited from its origin.
    let changed = &cluster.json(&["snapshot", "diff", "clean@v1", "--json"])[0];
    assert_eq!((&changed["path"], &changed["size_before"], &changed["size"]), (&"plan".into(), &7.into(), &5.into()));
    let (_, said) = cluster.fails(&["volume", "delete", "train", "--yes"]);
    assert!(said.contains("volume clean is a clone") && said.contains("weft volume flatten"), "{said}");
    let (_, said) = cluster.fails(&["snapshot", "delete", "clean@v1"]);
    assert!(said.contains("belongs to this clone's origin"), "{said}");
    let promoted = cluster.ok(&["volume", "promote", "clean"]);
    assert!(promoted.ends_with("weft volume promote clean --as train\n"), "{promoted}");
    assert_eq!(cluster.ok(&["cat", "/train/plan", "/clean/plan"]), "thirdsecond!");
    assert!(cluster.fails(&["volume", "promote", "clean", "--as", "clean"]).1.contains("already"));
    let places = cluster.json(&["volume", "promote", "clean", "--as", "train", "--json"]);
    assert_eq!((&places["now"]["name"], &places["before"]["name"]), (&"train".into(), &"clean".into()));
    assert_eq!(cluster.ok(&["cat", "/train/plan", "/clean/plan"]), "second!third");

    // Roll back, keeping the current contents.
    put("fourth", "/train/plan");
    let back = cluster.ok(&["snapshot", "rollback", "train@v1", "--keep", "bad"]);
    assert!(back.ends_with("weft volume promote bad --as train\n"), "{back}");
    assert_eq!(cluster.ok(&["cat", "/train/plan", "/bad/plan"]), "second!fourth");
    assert!(cluster.fails(&["snapshot", "rollback", "root@monday"]).1.contains("root volume"));

    // A flattened clone no longer depends on its origin.
    assert!(cluster.ok(&["volume", "flatten", "train"]).contains("is flattened"));
    assert_eq!(cluster.json(&["volume", "info", "train", "--json"])["used"]["clone"], Value::Null);
    assert_eq!(cluster.ok(&["cat", "/train/plan"]), "second!");
    assert!(cluster.fails(&["volume", "flatten", "root"]).1.contains("not a clone"));

    // If the junction path is taken, the hint says that the volume exists anyway.
    cluster.ok(&["mkdir", "/taken"]);
    let (code, said) = cluster.fails(&["volume", "clone", "root@monday", "taken"]);
    assert_eq!(code, 1);
    assert!(said.contains("the name already exists") && said.contains("weft mount --volume taken"), "{said}");
    assert_eq!(cluster.json(&["volume", "info", "taken", "--json"])["name"], "taken");
}

#[test]
fn reports_snapshot_usage_and_soft_quotas() {
    let cluster = Cluster::start();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("plan");
    for (text, snapshot) in [("second!", "root@v2"), ("x", "root@v3")] {
        std::fs::write(&file, text).unwrap();
        cluster.ok(&["put", file.to_str().unwrap(), "/plan"]);
        cluster.ok(&["snapshot", "create", snapshot]);
    }
    let used = &cluster.json(&["volume", "info", "root", "--unique-to", "v2", "--json"])["used"];
    assert_eq!((&used["bytes"], &used["snapshots"]), (&1.into(), &2.into()));
    assert_eq!((&used["kept_bytes"], &used["without"]["freed_bytes"]), (&7.into(), &7.into()));
    assert_eq!((&used["snapshot_bytes"], &used["unique_to"]), (&used["kept_bytes"], &used["without"]));
    assert!(cluster.ok(&["snapshot", "show", "root@v2"]).contains("7 B, freed by deleting it"));
    let limited = &cluster.json(&["volume", "quota", "root", "--soft-files", "1", "--json"])["used"];
    assert_eq!((&limited["soft_inodes"], &limited["over"]), (&1.into(), &true.into()));
    assert_eq!(limited["over_soft_quota"], true);
    assert!(cluster.ok(&["volume", "info", "root"]).contains("over the soft quota of 1"));
}

fn wait_for_exit(child: &mut Child) -> std::process::ExitStatus {
    let since = Instant::now();
    loop {
        if let Some(status) = child.try_wait().unwrap() {
            return status;
        }
        assert!(since.elapsed() < PATIENCE, "the command did not exit");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// `/src` holds `a` (3 bytes), `sub/b` (100,000 bytes, mode 750) and a symlink `link` to `a`. `/other` is an empty volume.
fn cluster_with_a_tree() -> Cluster {
    let cluster = Cluster::start();
    cluster.ok(&["snapshot", "create", "root@empty"]);
    cluster.ok(&["volume", "clone", "root@empty", "other"]);
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("sub")).unwrap();
    std::fs::write(dir.path().join("a"), b"one").unwrap();
    std::fs::write(dir.path().join("sub/b"), pattern(100_000)).unwrap();
    std::fs::set_permissions(dir.path().join("sub/b"), std::fs::Permissions::from_mode(0o750)).unwrap();
    symlink("a", dir.path().join("link")).unwrap();
    cluster.ok(&["put", "-r", text(dir.path()), "/src"]);
    cluster
}

#[test]
fn cp_copies_trees_and_refuses_to_lose_data() {
    let cluster = cluster_with_a_tree();
    let copied = cluster.json(&["cp", "-rp", "--json", "/src", "/new"]);
    assert_eq!((&copied["files"], &copied["directories"], &copied["symlinks"]), (&2.into(), &2.into(), &1.into()));
    assert_eq!(cluster.run(&["cat", "/new/sub/b"]).stdout, pattern(100_000));
    for name in ["sub", "sub/b"] {
        let [old, new] = ["src", "new"].map(|top| cluster.json(&["stat", "--json", &format!("/{top}/{name}")]));
        assert_eq!((&old["mode"], &old["mtime"]), (&new["mode"], &new["mtime"]), "{name}");
    }
    // Into an existing tree, and into an existing directory.
    cluster.ok(&["cp", "-r", "/src/.", "/new"]);
    cluster.ok(&["cp", "/src/link", "/src/a", "/new/sub"]);
    assert_eq!(cluster.ok(&["ls", "/new"]) + &cluster.ok(&["ls", "/new/sub"]), "a\nlink\nsub\na\nb\nlink\n");
    assert_eq!(cluster.json(&["stat", "--json", "/new/link"])["target"], "a");

    for (args, why) in [
        (&["cp", "/src", "/x"][..], "-r copies it"),
        (&["cp", "-r", "/src", "/src/sub"], "inside it"),
        (&["cp", "/src/a", "/src/link"], "the target is the source"),
        (&["cp", "/src/a", "/src/link", "/x"], "weft mkdir -p /x"),
        (&["cp", "/src/a", "/x/"], "no such directory"),
        (&["cp", "/src/a", "/new/a", "/new/sub"], "the same name"),
        (&["cp", "/none", "/x"], "copy /none"),
    ] {
        let (code, said) = cluster.fails(args);
        assert!(code == 1 && said.contains(why), "{args:?}: {said}");
    }
    assert_eq!(cluster.ok(&["ls"]) + &cluster.ok(&["ls", "/src/sub"]), "new\nother\nsrc\nb\n");
}

#[test]
fn mv_renames_within_a_volume_only() {
    let cluster = cluster_with_a_tree();
    assert!(cluster.fails(&["mv", "-n", "/src/a", "/src/sub/b"]).1.contains("move /src/a to /src/sub/b"));
    assert!(cluster.fails(&["mv", "/src/a", "/other"]).1.contains("weft cp -rp"));
    assert!(cluster.fails(&["mv", "/src/.", "/x"]).1.contains("must end in a name"));
    assert_eq!(cluster.fails(&["mv", "/src", "/src/sub"]).0, 1);
    assert_eq!(cluster.json(&["mv", "--json", "/src/a", "/src/link", "/src/sub"])[1]["to"], "/src/sub/link");
    cluster.ok(&["mv", "/src/sub", "/moved"]);
    assert_eq!(cluster.ok(&["ls", "/src"]) + &cluster.ok(&["cat", "/moved/link"]), "one");
}

#[test]
fn du_adds_up_directories_and_volumes() {
    let cluster = cluster_with_a_tree();
    cluster.ok(&["cp", "/src/sub/b", "/other"]);
    let sizes = |args: &[&str]| -> Vec<String> {
        let rows = cluster.json(&[&["du", "--json"], args].concat());
        let row = |row: &Value| format!("{} {} {}", row["path"].as_str().unwrap(), row["size"], row["files"]);
        rows.as_array().unwrap().iter().map(row).collect()
    };
    assert_eq!(sizes(&[]), ["/other 100000 1", "/src 100004 3", "/ 200004 4"]);
    assert_eq!(sizes(&["-x", "-d", "2"]), ["/src/sub 100000 1", "/src 100004 3", "/ 100004 3"]);
    assert_eq!(sizes(&["-s", "/src", "/src/a"]), ["/src 100004 3", "/src/a 3 1"]);
    assert!(cluster.ok(&["du", "/other"]).contains("KiB"));
    assert!(cluster.fails(&["du", "/none"]).1.contains("/none"));
}

#[test]
fn symlinks_and_modes_do_not_make_cp_mv_or_rm_destroy_or_expose_data() {
    let cluster = cluster_with_a_tree();
    let dir = tempfile::tempdir().unwrap();
    symlink("/src/a", dir.path().join("a")).unwrap();
    symlink("/other", dir.path().join("sub")).unwrap();
    cluster.ok(&["put", "-r", text(dir.path()), "/links"]);

    assert!(cluster.fails(&["mv", "/src/link", "/src/a"]).1.contains("the same file"));
    assert!(cluster.fails(&["cp", "-r", "/links/.", "/src"]).1.contains("the same file"));
    assert!(cluster.fails(&["cp", "-r", "/src/.", "/links"]).1.contains("create directory /links/sub"));
    assert_eq!(cluster.ok(&["cat", "/src/a"]) + &cluster.ok(&["ls", "/other"]), "one");
    assert_eq!(cluster.ok(&["ls", "/src/sub"]), "b\n");
    cluster.ok(&["cp", "/src/a", "/src/sub/b"]);
    assert_eq!(cluster.json(&["stat", "--json", "/src/sub/b"])["mode"], "0750");
    assert!(cluster.fails(&["rm", "-rf", "/.snapshot/empty"]).1.contains("weft snapshot delete"));
}

/// The keys that `weft COMMAND --print-config` prints, each behind its table, as in `[raft]heartbeat_ms`.
fn template_keys(command: &str) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO_BIN_EXE_weft")).args([command, "--print-config"]).output().expect("run weft");
    assert!(output.status.success(), "{output:?}");
    let template = String::from_utf8(output.stdout).expect("UTF-8");

    let mut keys = BTreeSet::new();
    let mut table = "";
    for line in template.lines() {
        if line.starts_with('[') {
            table = line;
        }

        // The gateway's keys are commented out.
        let Some((key, _)) = line.trim_start_matches("# ").split_once(" = ") else { continue };
        if !key.contains(' ') {
            keys.insert(format!("{table}{key}"));
        }
    }
    keys
}

/// The keys in the first column of a page's tables, each behind the TOML table that its heading names.
fn documented_keys(page: &str) -> BTreeSet<String> {
    let mut keys = BTreeSet::new();
    let mut table = "";
    for line in page.lines() {
        if line.starts_with('#') {
            table = line.split('`').nth(1).unwrap_or("");
        }

        let Some(row) = line.strip_prefix('|') else { continue };
        let cell = row.split('|').next().unwrap_or("");
        for key in cell.split('`').skip(1).step_by(2) {
            keys.insert(format!("{table}{key}"));
        }
    }
    keys
}

#[test]
fn the_settings_reference_has_exactly_the_keys_of_the_templates() {
    let page = include_str!("../../../docs/reference/settings.md");
    let (node, gateway) = page.split_once("\n## Gateway\n").expect("a section on the gateway");

    assert_eq!(documented_keys(node), template_keys("node"));
    assert_eq!(documented_keys(gateway), template_keys("gateway"));
}
