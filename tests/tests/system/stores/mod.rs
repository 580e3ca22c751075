//! Backups and tiers on object stores that run on loopback: MinIO for S3, and Azurite for Azure.

mod azurite;
mod exercise;
mod minio;
mod proxy;
mod silence;
mod slow_link;
mod stolen_key;
mod throttling;

use weft_tests::{Cluster, Shell};

use self::proxy::Proxy;
use crate::tiers::QUICK_GC;

const CREATE_TIER: &str = "weft tier create cold $TIER --key-file tier.key --cache-size 0";
const MOVE: &str = "weft volume tier data cold --after 0 --wait";

/// A running server with an empty bucket or container.
trait Store {
    /// The port that it listens on.
    fn port(&self) -> u16;

    /// Adds the variables that reach the store at `port`, and the locations `$REPO` and `$TIER`.
    fn configure(&self, shell: Shell, port: u16) -> Shell;

    fn direct(&self, shell: &Shell) -> Shell {
        self.configure(shell.clone(), self.port())
    }

    /// Starts a proxy, and returns it with a shell that uses it.
    fn proxied(&self, shell: &Shell) -> (Proxy, Shell) {
        let proxy = Proxy::start(self.port());
        let shell = self.configure(shell.clone(), proxy.port);
        (proxy, shell)
    }
}

/// A cluster whose `/data/tree` is a copy of the directory `tree` of its shell.
struct Site {
    cluster: Cluster,
    shell: Shell,
}

impl Site {
    /// The tree has `count` incompressible files, each of a `size` such as `4M`.
    fn start(count: usize, size: &str) -> Site {
        let cluster = Cluster::start_on(&[None], QUICK_GC);
        let shell = cluster.shell().with("WEFT_BACKUP_KEY_FILE", cluster.directory().join("backup.key"));
        shell.run(&format!(
            "mkdir tree; for n in $(seq {count}); do head -c {size} /dev/urandom >tree/$n; done
            weft volume create data; weft put -rq tree /data/tree"
        ));
        Site { cluster, shell }
    }

    /// Starts an empty cluster, and returns it with a shell in this site's directory.
    fn start_empty(&self) -> Site {
        let cluster = self.cluster.start_beside();
        let shell = self.shell.clone().with("WEFT_CONNECT", cluster.connect());
        Site { cluster, shell }
    }

    /// The bytes on the cluster's disks, which only a volume with a tier reports.
    fn local_bytes(&self) -> u64 {
        let info = self.shell.json("weft volume info data --json");
        info["used"]["storage"]["local_bytes"].as_u64().expect("the bytes on the disks")
    }

    /// Reads the tree from the cluster, and compares it with the original.
    fn check_tree(&self) {
        self.shell.run(&format!("rm -rf read; mkdir read; {}", bounded("weft get -rq /data/tree read")));
        self.shell.run("diff -r tree read/tree");
    }
}

/// A command that fails after five minutes, which only a hang takes.
fn bounded(command: &str) -> String {
    format!("timeout --verbose --kill-after 10 300 {command}")
}
