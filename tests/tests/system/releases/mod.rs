//! Releases through the `weft` command and two mounts.

mod approvals;
mod dependents;
mod endpoint;
mod environments;
mod erased;
mod governed;
mod immutable;
mod lifecycle;
mod production;
mod publishing;
mod serving;
mod volumes;
mod watch;

use weft_tests::{Cluster, Mount, Shell};

/// Three nodes, and a shell in which `$A` and `$B` are mounts. The mounts are dropped first.
struct Site {
    a: Mount,
    b: Mount,
    shell: Shell,
    cluster: Cluster,
}

impl Site {
    fn start() -> Site {
        let mut cluster = Cluster::start(3);
        let a = cluster.mount();
        let b = cluster.mount();
        let shell = cluster.shell().with("A", &a.path).with("B", &b.path);
        Site { a, b, shell, cluster }
    }
}
