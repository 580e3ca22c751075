//! Mirrors between two sites over a bad link, with link and node failures.

use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use weft_tests::{Cluster, LinkProfile, Relay, make_tree, run, wait_for};

const MIB: u64 = 1 << 20;

/// A WAN link with some loss, corruption and duplication.
pub(crate) const WAN_LINK: LinkProfile = LinkProfile {
    delay: Duration::from_millis(10),
    jitter: Duration::from_millis(4),
    lost: 5,
    corrupted: 2,
    duplicated: 5,
    bytes_per_s: 24 << 20,
    cut: false,
};

/// Makes `here` trust `there`, and reach it at address `at`.
pub(crate) fn trust(here: &Cluster, there: &Cluster, name: &str, at: &str) {
    trust_by(here, there, name, &["--at", at]);
}

/// Imports the trust bundle of `there` into `here`, with extra arguments.
pub(crate) fn trust_by(here: &Cluster, there: &Cluster, name: &str, args: &[&str]) {
    let bundle = here.directory().join(format!("{name}.site"));
    fs::write(&bundle, there.weft(&["site", "trust", "export"])).expect("write the trust bundle");
    let bundle = bundle.to_str().expect("a UTF-8 path");
    here.weft(&[&["site", "trust", "import", bundle, "--as", name][..], args].concat());
}

/// A tree's listing by `find`, without inode numbers.
fn listing(root: &Path) -> Vec<String> {
    let root = root.to_str().expect("a UTF-8 path");
    let output =
        Command::new("find").args([root, "-printf", "%P %y %m %U %G %n %s %T@ %l\\n"]).output().expect("run find");
    let mut lines: Vec<String> = String::from_utf8_lossy(&output.stdout).lines().map(String::from).collect();
    lines.sort();
    lines
}

/// Waits until two trees are identical, including their data. A mount may serve cached state for a second.
pub(crate) fn same(one: &Path, other: &Path) {
    wait_for("the same tree", || listing(one) == listing(other));
    assert!(listing(one).len() > 1, "the tree is not empty");
    let paths = [one, other].map(|path| path.to_str().expect("a UTF-8 path"));
    run("diff", &["-r", "--no-dereference", paths[0], paths[1]]);
}

/// Waits until a mirror has caught up with its source.
pub(crate) fn caught_up(site: &Cluster, volume: &str) -> serde_json::Value {
    wait_for("a mirror", || site.try_weft(&["mirror", "status", volume, "--wait"]).status.success());
    status(site, volume)
}

/// A mirror's status.
pub(crate) fn status(site: &Cluster, volume: &str) -> serde_json::Value {
    serde_json::from_str(&site.weft(&["mirror", "status", volume, "--json"])).expect("JSON from weft")
}

/// Writes an incompressible file that shares no data with those of other seeds.
pub(crate) fn noise(path: PathBuf, seed: u64, len: u64) {
    use rand::{RngExt, SeedableRng};
    let mut bytes = vec![0u8; len as usize];
    rand::rngs::SmallRng::seed_from_u64(seed).fill(&mut bytes[..]);
    fs::write(path, bytes).expect("write a file");
}

#[test]
#[ignore = "system tier: needs a mount"]
fn a_mirror_survives_link_and_node_failures() {
    let mut north = Cluster::start(1);
    let mut south = north.start_beside();
    let relay = Relay::start(&north.nodes[0].addr, WAN_LINK);
    trust(&south, &north, "north", &relay.addr);
    trust(&north, &south, "south", &south.nodes[0].addr);
    north.weft(&["volume", "create", "data"]);
    let there = north.mount();
    let here = south.mount();
    let source = there.path.join("data");
    let mirror = here.path.join("copy");
    make_tree(&source.join("tree"), 120, 3).expect("make a tree");
    for n in 0..6 {
        noise(source.join(format!("big{n}")), n, 12 * MIB);
    }
    let all: u64 = {
        let used = run("du", &["-s", "--apparent-size", "-B1", source.to_str().expect("a UTF-8 path")]);
        used.split_whitespace().next().and_then(|bytes| bytes.parse().ok()).expect("a number")
    };

    // Fail the source, then the link, then the destination.
    south.weft(&["mirror", "create", "--from", "north:data", "--to", "copy", "--continuous"]);
    wait_for("the first quarter", || relay.bytes() > all / 4);
    north.nodes[0].kill();
    north.nodes[0].start();
    wait_for("half of it", || relay.bytes() > all / 2);
    let handshakes = relay.handshakes();
    relay.renumber();
    relay.set(LinkProfile { cut: true, ..WAN_LINK });
    std::thread::sleep(Duration::from_secs(1));
    relay.set(WAN_LINK);
    wait_for("three quarters", || relay.bytes() > all / 4 * 3);
    assert_eq!(relay.handshakes(), handshakes, "the connection must survive an address change and an outage");
    if mirror.join("big0").exists() {
        assert!(relay.bytes() > 6 * 12 * MIB, "an incomplete snapshot must not be visible");
    }
    south.nodes[0].kill();
    south.nodes[0].start();
    let status = caught_up(&south, "copy");
    same(&source, &mirror);
    // Use the mirror's own count: retransmissions on the link depend on this machine's load.
    let counted = status["history"][0]["sent_bytes"].as_u64().expect("a number");
    assert!(counted > 0 && counted <= all, "{counted} bytes of chunks were sent for {all}: {status}");
    let sent = relay.bytes();

    // Renames transfer no file data.
    fs::rename(source.join("tree"), source.join("moved")).expect("rename");
    fs::rename(source.join("big0"), source.join("moved/big")).expect("rename");
    caught_up(&south, "copy");
    same(&source, &mirror);
    assert!(relay.bytes() - sent < MIB, "{} bytes were sent for two renames", relay.bytes() - sent);
    let refused = fs::write(mirror.join("mine"), b"x").expect_err("a mirror is read-only");
    assert_eq!(refused.raw_os_error(), Some(libc::EROFS));

    // The link fails permanently, and the sites diverge.
    relay.set(LinkProfile { cut: true, ..WAN_LINK });
    fs::write(source.join("late"), b"not sent").expect("write");
    south.weft(&["mirror", "promote", "copy"]);
    fs::write(mirror.join("new"), b"written here").expect("a promoted mirror is writable");
    fs::remove_file(mirror.join("big1")).expect("remove");

    // The old source becomes the mirror, and preserves its unsent changes.
    north.weft(&["mirror", "reverse", "data", "--continuous", "--clone", "salvage"]);
    caught_up(&north, "data");
    same(&mirror, &source);
    let kept = fs::read_dir(source.join(".snapshot")).expect("snapshots").map(|entry| entry.expect("an entry").path());
    let kept: Vec<PathBuf> =
        kept.filter(|path| path.file_name().is_some_and(|name| name.as_bytes().starts_with(b"unsent-"))).collect();
    assert_eq!(fs::read(kept[0].join("late")).expect("the unsent file"), b"not sent");
    // The unsent changes are writable in the clone.
    let salvaged = there.path.join("salvage/late");
    wait_for("the clone of the unsent changes", || fs::read(&salvaged).is_ok_and(|bytes| bytes == b"not sent"));
    fs::write(&salvaged, b"looked through").expect("write to the clone");
}

#[test]
#[ignore = "system tier: needs a mount"]
fn a_mistaken_reverse_or_promote_can_be_undone() {
    let mut north = Cluster::start(1);
    let mut south = north.start_beside();
    trust(&south, &north, "north", &north.nodes[0].addr);
    trust(&north, &south, "south", &south.nodes[0].addr);
    north.weft(&["volume", "create", "data"]);
    let there = north.mount();
    let here = south.mount();
    let source = there.path.join("data");
    let mirror = here.path.join("copy");
    fs::write(source.join("first"), b"both have it").expect("write");
    south.weft(&["mirror", "create", "--from", "north:data", "--to", "copy", "--continuous", "--wait"]);
    assert_eq!(status(&south, "copy")["history"][0]["sent_bytes"], 12, "small files count too");

    // A mistaken reverse: the mirror was not promoted.
    north.weft(&["mirror", "reverse", "data"]);
    north.weft(&["mirror", "promote", "data"]);
    fs::write(source.join("second"), b"the source again").expect("write");
    caught_up(&south, "copy");
    same(&source, &mirror);

    // A mistaken promote: the source was not lost after all.
    assert!(south.weft(&["mirror", "promote", "copy"]).contains("weft mirror reverse data"));
    [&source, &mirror].iter().for_each(|root| fs::write(root.join("own"), root.as_os_str().as_bytes()).expect("write"));
    wait_for("the divergence to be reported", || south.weft(&["mirror", "list"]).contains("diverged"));
    let advice = ["mirror", "reverse", "copy", "--from", "north:data"];
    let said = south.weft(&["mirror", "status", "copy"]);
    assert!(said.contains(&advice.join(" ")) && said.trim_end().ends_with("own"), "{said}");
    assert!(!south.try_weft(&advice[..3]).status.success(), "reversing without --from is ambiguous");
    south.weft(&[&advice[..], &["--continuous"]].concat());
    caught_up(&south, "copy");
    same(&source, &mirror);
}

#[test]
fn a_mirror_catches_up_before_it_waits_for_its_interval() {
    let north = Cluster::start(1);
    let south = north.start_beside();
    trust(&south, &north, "north", &north.nodes[0].addr);
    trust(&north, &south, "south", &south.nodes[0].addr);
    north.shell().run(
        "weft volume create v
        for n in 1 2; do echo $n | weft put - /v/f; weft snapshot create v@s$n; done; echo 3 | weft put - /v/f",
    );

    south.shell().run("weft mirror create --from north:v --to v --snapshots --every 1h --wait");
    assert_eq!(south.weft(&["cat", "/v/.snapshot/s2/f", "/v/f"]), "2\n3\n");

    south.shell().run("weft mirror promote v; echo 4 | weft put - /v/f; weft snapshot create v@s4");
    north.shell().run("weft mirror reverse v --every 1h --wait");
    assert_eq!(north.weft(&["cat", "/v/.snapshot/s4/f", "/v/f"]), "4\n4\n");

    waits_end_without_a_source(&north, &south);
}

/// A part of the test above, which shares its clusters.
fn waits_end_without_a_source(north: &Cluster, south: &Cluster) {
    let there = north.shell();
    let here = south.shell();
    there.run("weft volume create photos; echo 1 | weft put - /photos/f");
    here.run("weft mirror create --from north:photos --to copy --continuous --wait; weft volume create earlier");
    there.run("seq 100000 | weft put - /photos/large");
    here.run("weft mirror create --from north:photos --to lazy --lazy --wait");
    there.run("weft volume delete photos --yes");

    there.run("weft mirror create --from south:ring2 --to ring1; weft mirror create --from south:ring4 --to ring3");
    here.run("weft mirror create --from north:ring3 --to ring2");

    // Each takes a grace period, so they run at once.
    let waits = [
        ("create --from north:potos --to new", "north has no potos"),
        ("create --from north:potos --to earlier", "weft volume delete earlier"),
        ("create --from north:ring1 --to ring4", "a cycle of mirrors"),
        ("status copy", "weft volume undelete photos"),
        ("keep lazy large", "weft volume undelete photos"),
    ];
    std::thread::scope(|scope| {
        for (command, cause) in waits {
            let here = &here;
            scope.spawn(move || here.fails(&format!("timeout 120 weft mirror {command} --wait"), cause));
        }
    });

    // Only the volume that the command had created is gone.
    here.run("weft volume create new; weft mirror delete earlier");
    assert!(here.run("weft cluster status --json").contains("mirror_stalled"));
    assert_eq!(here.run("weft cat /copy/f"), "1");

    // The mirror's record still has the error when this wait begins.
    there.run("weft volume undelete photos; echo 2 | weft put - /photos/f");
    assert_eq!(here.run("weft mirror status copy --wait >/dev/null; weft cat /copy/f"), "2");
}

#[test]
#[ignore = "system tier: needs a mount"]
fn a_tls_cluster_serves_only_trusted_sites() {
    let mut north = Cluster::start_secure(1);
    let south = north.start_beside();
    north.weft(&["volume", "create", "data"]);
    trust(&south, &north, "north", &north.nodes[0].addr);
    // The source accepts mirror connections, but from another site.
    let west = south.start_beside();
    trust(&north, &west, "west", &west.nodes[0].addr);
    drop(west);
    south.weft(&["mirror", "create", "--from", "north:data", "--to", "data", "--continuous"]);
    let last_error = || status(&south, "data")["trouble"].as_str().unwrap_or_default().to_string();
    wait_for("an error", || last_error().contains("weft site trust import"));
    let audit = north.nodes[0].directory.join("data/audit/log");
    wait_for("an audit record", || fs::read_to_string(&audit).is_ok_and(|lines| lines.contains("is not trusted")));

    trust(&north, &south, "south", &south.nodes[0].addr);
    let status = caught_up(&south, "data");
    assert_eq!((&status["whole"], &status["trouble"]), (&true.into(), &serde_json::Value::Null));

    // A user without access to one volume still sees the others.
    north.weft(&["volume", "create", "closed"]);
    let mount = north.mount();
    fs::set_permissions(mount.path.join("closed"), fs::Permissions::from_mode(0o700)).expect("close a volume");
    let anna = north.directory().join("anna.credential");
    north.weft(&["user", "add", "anna", "--uids", "1000", "--out", anna.to_str().expect("a UTF-8 path")]);
    wait_for("a listing that skips one volume", || {
        let listed = north.try_weft_as(Some(&anna), &["mirror", "list"]);
        let shown = String::from_utf8_lossy(&listed.stdout);
        let stderr = String::from_utf8_lossy(&listed.stderr);
        assert!(listed.status.success() && shown.contains("mirrored"), "{shown}{stderr}");
        stderr.contains("closed")
    });
}
