//! Backups, standbys, and the undoing of mistakes.

mod damage;
mod ended_shares;
mod erasures;
mod handover;
pub(crate) mod inventory;
mod kills;
mod repository;
mod restore;
mod standby;
pub(crate) mod tutorial;
mod undo;

use std::path::Path;
use std::process::{Child, Stdio};

use weft_tests::{Cluster, Shell, ends, signal};

use self::inventory::{Inventory, LOAD};
use crate::mirrors::trust_by;

const PLATFORM: &str = include_str!("platform.sh");

/// Writes numbered files until `stop` exists, and notes each one that was acknowledged.
const WRITER: &str = "n=0; until [ -e stop ]; do
    n=$((n + 1)); seq $n $((n + 20000)) | weft put - /load/$n; echo $n >written.new; mv written.new written
done";

/// A shell with `$REPO` and its key, which are in `dir`.
pub(crate) fn with_repository(shell: Shell, dir: &Path) -> Shell {
    shell.with("REPO", dir.join("repository")).with("WEFT_BACKUP_KEY_FILE", dir.join("key"))
}

/// A command that runs until it is dropped.
pub(crate) struct Server(Child);

impl Server {
    pub(crate) fn start(shell: &Shell, script: &str) -> Server {
        Server(shell.command(script).stdout(Stdio::null()).spawn().unwrap())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        signal(self.0.id(), libc::SIGTERM);
        ends(&mut self.0);
    }
}

/// A command for another cluster than the shell's.
fn on(cluster: &Cluster, command: &str) -> String {
    format!("WEFT_CONNECT={} WEFT_CREDENTIAL={:?} {command}", cluster.connect(), cluster.credential().unwrap())
}

/// Makes `standby` one of `source`, which it calls `name`, and waits for the first copy.
pub(crate) fn follow(standby: &Cluster, source: &Cluster, name: &str) {
    trust_by(source, standby, "standby", &["--standby"]);
    trust_by(standby, source, name, &["--none"]);
    standby.weft(&["site", "standby", "--from", name, "--wait"]);
}

/// Runs a command while files are written. Returns how many had been acknowledged before it began.
fn under_load(shell: &Shell, command: &str) -> u64 {
    let script = format!(
        "rm -f stop written; trap 'touch stop; wait' EXIT; ({WRITER}) &
        until [ -s written ]; do kill -0 $!; sleep 0.05; done
        cat written; {{ {command}; }} >&2; touch stop; wait $!"
    );
    shell.run(&script).parse().unwrap()
}

/// The files of [`under_load`] are those of one moment: the first so many, each whole.
fn check_load(shell: &Shell, acknowledged: u64) {
    let count: u64 = shell.run(&format!("weft ls /{LOAD} | grep -c '^[0-9]*$'")).parse().unwrap();
    assert!(count >= acknowledged, "{count} of {acknowledged} files");
    shell.run(&format!("for n in $(seq {count}); do weft cat /{LOAD}/$n | cmp - <(seq $n $((n + 20000))); done"));
}

/// What `platform.sh` made works in a copy, for the same people and no others.
fn check_platform_goes_on(shell: &Shell) {
    shell.run("for user in annabel benedict; do weft user renew $user --out $user.renewed; done");
    shell.fails("weft user renew mallory --out mallory.renewed", "no such user");

    let read = "cat /accounts/raw/salaries/confidential.csv";
    assert!(shell.run(&format!("weft --credential annabel.renewed {read}")).contains("4711"));
    shell.fails(&format!("weft --credential benedict.renewed {read}"), "permission denied");
    shell
        .run(&format!("weft --credential annabel.renewed access approve 1; weft --credential benedict.renewed {read}"));

    assert_eq!(shell.run("weft cat /accounts/churn/@champion/answer"), "weights 1");
    assert!(shell.run("weft lineage /accounts/churn@2").contains("/accounts/figures@1"));
    shell.fails("weft dataset retire /accounts/figures@1", "is used by");
    shell.fails("weft snapshot delete accounts@monday", "protected");
    assert_eq!(shell.run("weft table get /accounts/people Wilhelmina"), "4711");
    assert_eq!(
        shell.run("echo 31 | weft stream produce clicks >&2; weft stream consume clicks --from-beginning | wc -l"),
        "31"
    );

    // The original may have gone on to versions that the copy has never seen.
    let published = shell.json("echo 3 >answer; weft model publish answer /accounts/churn --json");
    assert!(published["version"].as_u64().unwrap() > 1000, "{published}");
    shell.run("weft volume create later; seq 50000 | weft put - /later/file; weft fsck --deep");
}
