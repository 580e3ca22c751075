//! Notices that the data directory is a copy, so that a restored cluster skips the [numbers] that people type.
//!
//! Each start creates the file `stamp` anew, and records which file that is. No tool that copies files can preserve
//! that. A snapshot of the disk does, and needs `weft cluster skip-numbers`.
//!
//! A copy alone loses nothing while the cluster goes on without it, as when a disk is replaced. So numbers are skipped
//! only if a copy leads the system group before it has heard from another leader, or from a voter that is no copy.
//!
//! [numbers]: weft_core::site::numbers

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tonic::Request;
use weft_core::ids::GroupId;
use weft_proto::convert::Envelope;
use weft_proto::pb;
use weft_proto::pb::upkeep_server::Upkeep;

use super::markers::Markers;
use crate::env::Disk;
use crate::meta::Groups;
use crate::site::service::SiteService;

const STAMP: &str = "stamp";
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Whether the data directory is a copy that no leader has accounted for yet.
pub(crate) struct Copied(AtomicBool);

impl Copied {
    pub(super) async fn detect(disk: &dyn Disk, markers: &Markers) -> Copied {
        let Some(recorded) = markers.get().stamp else { return Copied(false.into()) };
        Copied((disk.birth(Path::new(STAMP)).await.ok().flatten() != Some(recorded)).into())
    }

    pub(crate) fn get(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }

    /// Notes whether another node [is an original](is_original).
    pub(super) fn note_other(&self, is_original: bool) {
        if is_original {
            self.clear();
        }
    }

    fn clear(&self) {
        self.0.store(false, Ordering::Release);
    }
}

/// Whether this node shows that the cluster was not restored as a whole, or has skipped its numbers since.
pub(super) fn is_original(groups: &Groups) -> bool {
    let votes = groups.group(GroupId::SYSTEM).is_some_and(|system| system.status().voters.contains(&groups.me()));
    votes && !groups.guard().copied.get()
}

/// Stamps the directory, once a leader has accounted for it.
pub(super) async fn settle(site: &SiteService, groups: &Groups) {
    let guard = groups.guard();
    while guard.copied.get() {
        // The leader skips the numbers before it answers, if its own directory is a copy.
        let request = pb::NumberingRequest { envelope: Some(Envelope::default().to_wire()), ..Default::default() };
        match site.numbering(Request::new(request)).await {
            Ok(_) => guard.copied.clear(),
            Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    }

    if let Err(error) = stamp(groups.disk(), &guard.markers).await {
        tracing::warn!(%error, "cannot stamp the data directory: after restoring it, run `weft cluster skip-numbers`");
    }
}

async fn stamp(disk: &dyn Disk, markers: &Markers) -> io::Result<()> {
    // First, so that a crash between the other steps does not look like a copy.
    markers.update(|stored| stored.stamp = None).await?;

    disk.write_small(Path::new(STAMP), &[]).await?;
    let birth = disk.birth(Path::new(STAMP)).await?;
    markers.update(|stored| stored.stamp = birth).await
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::sync::Arc;

    use super::*;
    use crate::disk::RealDisk;

    /// Does what a start does, and returns whether it found a copy.
    async fn start(dir: &Path) -> bool {
        let disk = Arc::new(RealDisk::open(&dir.join("data")).unwrap());
        let markers = Markers::open(disk.clone()).await.unwrap();
        let copied = Copied::detect(&*disk, &markers).await.get();
        stamp(&*disk, &markers).await.unwrap();
        copied
    }

    #[tokio::test]
    async fn a_copy_is_noticed_however_it_is_put_back() {
        for (put_back, is_copy) in [
            ("rm -r data; mv copy data", true),
            ("rm -r data; cp -r copy data", true),
            ("cp -a copy/. data", true),
            ("tar -C copy -c . | tar -C data -x", true),
            ("mv data moved; mv moved data; chmod -R go= data; touch data/*", false),
        ] {
            let dir = tempfile::tempdir().unwrap();
            // File times come from a clock that ticks at least every 10 ms.
            let run = |script: &str| {
                let script = format!("sleep 0.02; {script}; sleep 0.02");
                assert!(Command::new("sh").args(["-ec", &script]).current_dir(&dir).status().unwrap().success());
            };
            assert!(!start(dir.path()).await);
            run("cp -a data copy");
            assert!(!start(dir.path()).await);

            run(put_back);
            assert_eq!(start(dir.path()).await, is_copy, "{put_back}");
            assert!(!start(dir.path()).await, "{put_back}");
        }
    }
}
