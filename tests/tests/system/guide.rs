//! Runs the commands of the guides verbatim: a three-machine cluster with a user and a mount, a mirror between two
//! sites, and the disaster recovery drill. Only addresses and paths are substituted.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use weft_tests::{Cluster, alone, ends, free_port, is_mount, make_tree, run, signal, wait_for, weft};

use crate::mirrors::{caught_up, same, trust};

const GUIDE: &str = include_str!("../../../docs/operating/README.md");
const SITES: &str = include_str!("../../../docs/guide/sites.md");
const DRILL: &str = include_str!("../../../docs/operating/disaster.md");
/// The drill's name for the snapshot of the lost site's unsent changes.
const UNSENT: &str = "unsent-2026-12-17T0640Z-3f2a";

/// A user's shell on one machine: its files and its exported variables.
struct Shell {
    /// For `/etc/weft`, `~` and the mount point.
    directory: PathBuf,
    exported: BTreeMap<String, String>,
}

impl Shell {
    fn new(directory: PathBuf) -> Shell {
        std::fs::create_dir_all(directory.join(".config/weft")).expect("create a home directory");
        Shell { directory, exported: BTreeMap::new() }
    }

    fn command(&self, line: &str) -> Command {
        self.shell(&format!("exec {line}"))
    }

    fn shell(&self, script: &str) -> Command {
        let mut command = Command::new("sh");
        let path = format!(
            "{}:{}",
            weft().parent().expect("a parent directory").display(),
            std::env::var("PATH").expect("a path")
        );
        command.args(["-e", "-c", script]).current_dir(&self.directory).stdin(Stdio::null());
        command
            .env("PATH", path)
            .env("HOME", &self.directory)
            .env_remove("XDG_CONFIG_HOME")
            .env_remove("WEFT_CREDENTIAL");
        command.envs(&self.exported);
        command
    }
}

/// Processes that are killed at the end of the test.
#[derive(Default)]
struct Running(Vec<Child>);

impl Drop for Running {
    fn drop(&mut self) {
        for child in &mut self.0 {
            // It may have exited already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

fn block(after: &str) -> &'static str {
    let from = GUIDE.split(after).nth(1).expect("the chapter is there");
    from.split("```sh\n").nth(1).and_then(|text| text.split("```").next()).expect("with its commands")
}

#[test]
#[ignore = "system tier: needs a mount"]
fn the_operating_guide_creates_a_cluster_with_a_user() {
    let _alone = alone();
    let directory = tempfile::Builder::new().prefix("weft-guide-").tempdir().expect("a directory");
    let port = free_port();
    let mut seats: Vec<Shell> = (1..=3).map(|n| Shell::new(directory.path().join(format!("machine{n}")))).collect();
    for (n, seat) in seats.iter().enumerate() {
        let data = seat.directory.join("data");
        let text = format!("data = {data:?}\nlisten = \"127.0.0.{}:{port}\"\nhttp = \"\"\n", n + 1);
        std::fs::write(seat.directory.join("node.toml"), text).expect("write the configuration");
    }
    seats.push(Shell::new(directory.path().join("anna")));
    let mut running = Running::default();
    let mut tokens = Vec::<String>::new();
    let mut at = vec![0];
    let mut count = 0;
    for line in block("## Create a three-node cluster").lines().filter(|line| !line.is_empty()) {
        if let Some(whose) = line.strip_prefix("# ") {
            at = match whose {
                _ if whose.starts_with("machine 1") => vec![0],
                _ if whose.starts_with("machines 2 and 3") => vec![1, 2],
                _ if whose.starts_with("anna's machine: her credential is in ~/.config/weft/credential") => vec![3],
                _ => panic!("unknown machine: {whose}"),
            };
            if at == [3] {
                let theirs = seats[3].directory.join(".config/weft/credential");
                std::fs::rename(seats[0].directory.join("anna.credential"), theirs).expect("hand the credential over");
            }
            continue;
        }
        count += 1;
        let line = line.split("  #").next().expect("a command").trim_end();
        for seat in &at {
            let seat = &mut seats[*seat];
            let own = |path: &str| seat.directory.join(path).display().to_string();
            let mut line = line
                .replace("10.0.0.", "127.0.0.")
                .replace(":7400", &format!(":{port}"))
                .replace("/etc/weft/node.toml", &own("node.toml"))
                .replace("/mnt/weft", &own("mnt"));
            if line.contains("weft-join-..") {
                line = line.replace("weft-join-..", &tokens.pop().expect("a token for each"));
            }
            if let Some((name, value)) = line.strip_prefix("export ").and_then(|export| export.split_once('=')) {
                seat.exported.insert(name.into(), value.into());
            } else if let Some(line) = line.strip_suffix(" &") {
                running.0.push(seat.command(line).stderr(Stdio::null()).spawn().expect("start it"));
            } else if line.starts_with("weft mount") {
                mounted(seat, &line);
            } else if line == "weft cluster token" {
                tokens =
                    (0..2).map(|_| String::from_utf8(done(seat, &line).stdout).expect("text").trim().into()).collect();
            } else {
                done(seat, &line);
            }
        }
    }
    assert_eq!(count, 10, "the guide has ten commands");
}

/// Runs a command, retrying while another machine is not up yet.
fn done(seat: &Shell, line: &str) -> Output {
    let mut last = None;
    wait_for(line, || {
        let output = seat.command(line).output().expect("run it");
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        let passes = ["refused", "no response", "has no leader", "busy", "unknown outcome"];
        assert!(output.status.success() || passes.iter().any(|why| said.contains(why)), "{line}: {said}");
        output.status.success() && last.replace(output).is_none()
    });
    last.expect("the command succeeded")
}

fn mounted(seat: &Shell, line: &str) {
    let path = seat.directory.join("mnt");
    std::fs::create_dir(&path).expect("make the mount point");
    let mut child = seat.command(line).stderr(Stdio::null()).spawn().expect("mount");
    let _unmount = Unmount(&path);
    wait_for("the mount", || {
        assert!(child.try_wait().expect("poll the process").is_none(), "the mount exited");
        is_mount(&path)
    });
    let file = path.join("hello");
    wait_for("two nodes that accept chunks", || std::fs::write(&file, vec![7; 100_000]).is_ok());
    assert_eq!(std::fs::read(&file).expect("read"), vec![7; 100_000]);
    signal(child.id(), libc::SIGTERM);
    assert!(ends(&mut child), "the mount did not exit");
}

struct Unmount<'a>(&'a Path);

impl Drop for Unmount<'_> {
    fn drop(&mut self) {
        if is_mount(self.0) {
            run("umount", &["-l", self.0.to_str().expect("a UTF-8 path")]);
        }
    }
}

#[test]
#[ignore = "system tier: needs a mount"]
fn the_sites_guide_mirrors_the_files() {
    let _alone = alone();
    let directory = tempfile::Builder::new().prefix("weft-sites-").tempdir().expect("a directory");
    let seat = Shell::new(directory.path().join("somebody"));
    let photos = seat.directory.join("photos");
    make_tree(&photos, 60, 5).expect("make some photos");
    // Each site uses the next port for its metrics.
    let ports = [free_port().to_string(), free_port().to_string()];
    let chapter = SITES.split("## Quick start").nth(1).expect("the chapter is there");
    let chapter = chapter.split("\n## ").next().expect("it begins somewhere");
    let own = |text: &str| {
        let text = text.replace("/tmp/", &format!("{}/", directory.path().display()));
        let text = text.replace("~/some/photos", photos.to_str().expect("a UTF-8 path"));
        text.replace("7400", &ports[0]).replace("7500", &ports[1])
    };
    let blocks = chapter.split("```sh\n").skip(1).filter_map(|block| block.split("```").next());
    let blocks: Vec<String> = blocks.map(own).collect();
    assert_eq!(blocks.len(), 4, "start the sites, exchange trust bundles, mirror, rename");

    let mounts = ["centre-files", "edge-files"].map(|name| directory.path().join(name));
    let mut running = Running::default();
    let _unmount = mounts.each_ref().map(|mount| Unmount(mount));
    for line in blocks[0].lines() {
        running.0.push(seat.command(line).stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("start a site"));
    }
    wait_for("two sites", || mounts.iter().all(|mount| is_mount(mount)));
    let script = format!("{}\nweft --context centre mirror verify photos", blocks[1..].join("\n"));
    let output = seat.shell(&script).output().expect("run the commands");
    let said = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && said.contains("identical"), "{script}\n{said}\n{errors}");
    for mut child in running.0.drain(..) {
        signal(child.id(), libc::SIGTERM);
        assert!(ends(&mut child), "a site did not exit");
    }
}

#[test]
#[ignore = "system tier: needs a mount"]
fn the_disaster_drill_fails_over_and_back() {
    let mut centre = Cluster::start(1);
    let mut branch = centre.start_beside();
    trust(&branch, &centre, "centre", &centre.nodes[0].addr);
    trust(&centre, &branch, "branch", &branch.nodes[0].addr);
    centre.weft(&["volume", "create", "data"]);
    let there = centre.mount();
    let here = branch.mount();
    let source = there.path.join("data");
    let mirror = here.path.join("data");
    std::fs::write(source.join("plan"), b"both have it").expect("write in the centre");
    branch.weft(&["mirror", "create", "--from", "centre:data", "--to", "data", "--continuous", "--wait"]);

    let blocks: Vec<&str> = DRILL.split("```sh\n").skip(1).filter_map(|block| block.split("```").next()).collect();
    let [before, gone, back, unsent, home] = blocks[..] else { panic!("the drill has {} parts", blocks.len()) };
    let seat = Shell::new(centre.directory().join("somebody"));
    let site = |name: &str, site: &Cluster| format!("weft context add {name} --connect {}\n", site.connect());
    let contexts = site("centre", &centre) + &site("branch", &branch);
    let drill = |commands: &str| {
        let output = seat.shell(commands).output().expect("run the commands");
        let said = String::from_utf8_lossy(&output.stdout);
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{commands}\n{said}\n{errors}");
        said.into_owned()
    };
    drill(&contexts);
    drill(before);
    // What is written from here on is lost with the site.
    branch.weft(&["mirror", "pause", "data"]);
    std::fs::write(source.join("report"), b"not sent").expect("write in the centre");
    centre.weft(&["sync", source.to_str().expect("a UTF-8 path")]);
    centre.nodes[0].kill();
    drill(gone);
    std::fs::write(mirror.join("news"), b"written at the branch").expect("write at the branch");

    centre.nodes[0].start();
    wait_for("the centre", || centre.try_weft(&["mirror", "list"]).status.success());
    drill(back);
    let listed = centre.weft(&["snapshot", "list", "data", "--json"]);
    let listed: serde_json::Value = serde_json::from_str(&listed).expect("JSON from weft");
    let names = listed.as_array().expect("a list").iter().filter_map(|snapshot| snapshot["name"].as_str());
    let kept: Vec<&str> = names.filter(|name| name.starts_with("unsent-")).collect();
    assert_eq!(kept.len(), 1, "{listed}");
    let own = |path: &Path| path.to_str().expect("a UTF-8 path").to_string();
    let unsent = unsent.replace(UNSENT, kept[0]);
    let said = drill(&unsent.replace("/mnt/centre", &own(&there.path)).replace("/mnt/branch", &own(&here.path)));
    assert!(said.contains("report"), "{said}");

    drill(home);
    caught_up(&branch, "data");
    same(&source, &mirror);
    for (file, bytes) in [("plan", "both have it"), ("news", "written at the branch"), ("report", "not sent")] {
        assert_eq!(std::fs::read(mirror.join(file)).expect("read"), bytes.as_bytes(), "{file}");
    }
}
