//! Tests of the mount on the real kernel, backed by an in-memory cluster. They need root and `/dev/fuse`.

mod atime;
mod clones;
mod coherence;
mod files;
mod locks;
mod mapped;
mod model;
mod names;
mod overlayfs;
mod permissions;
mod posix;
mod quota;
mod site;
mod snapshots;

use std::path::{Path, PathBuf};

use tokio::runtime::Handle;
use weft_client::Client;
use weft_fuse::{MountOptions, Mounted};

/// A cluster and its mounts, each with its own client.
struct Rig {
    site: site::Site,
    clients: Vec<Client>,
    mounted: Vec<Mounted>,
    dir: tempfile::TempDir,
}

impl Rig {
    async fn start(mounts: usize) -> Rig {
        assert!(rustix::process::geteuid().is_root(), "these tests need root");

        let dir = tempfile::tempdir().expect("a temporary directory");
        allow_all(dir.path());
        let mut rig = Rig { site: site::Site::start().await, clients: Vec::new(), mounted: Vec::new(), dir };
        for number in 0..mounts {
            let path = rig.path(number);
            std::fs::create_dir(&path).expect("a mount point");
            let client = rig.site.client().await;
            rig.mounted.push(mount(&client, &path).await);
            rig.clients.push(client);
        }
        rig
    }

    fn path(&self, mount: usize) -> PathBuf {
        self.dir.path().join(format!("mount{mount}"))
    }

    /// Unmounts everything, and asserts that all writes were stored.
    async fn stop(self) {
        for mounted in &self.mounted {
            mounted.unmount().await.expect("unmount");
        }
        for client in &self.clients {
            client.close().await.expect("close");
        }
    }
}

async fn mount(client: &Client, path: &Path) -> Mounted {
    let volume = client.volume("root").await.expect("the root volume");
    weft_fuse::mount(client.clone(), volume, path, MountOptions::default(), Handle::current()).expect("mount")
}

fn allow_all(path: &Path) {
    use std::os::unix::fs::PermissionsExt;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o777)).expect("chmod");
}
