//! Keeps the directory in which sites appear up to date. The leader of the root volume's group does this.

use std::sync::Arc;
use std::time::Duration;

use weft_core::entry::Command;
use weft_core::refusal::Refusal;
use weft_core::site::ROOT_VOLUME;
use weft_core::storage::junctions;

use super::Mirrors;

/// A volume's junction is made just after the volume, so a change of the directory is followed by a second check.
const RECHECK_DELAY: Duration = Duration::from_millis(500);
const INTERVAL: Duration = Duration::from_secs(5);
/// Rounds of changes in one look. Each may depend on the one before.
const ROUNDS: usize = 8;

pub(crate) async fn run(mirrors: Arc<Mirrors>) {
    let mut directories = mirrors.copier.storage.watch_directory();
    let mut pause = RECHECK_DELAY;
    loop {
        let has_changed = tokio::time::timeout(pause, directories.changed()).await.is_ok();
        let result = mirrors.update_junctions().await;
        if let Err(refusal) = &result {
            tracing::debug!(%refusal, "cannot update the directory of sites");
        }
        pause = if has_changed || result.is_err() { RECHECK_DELAY } else { INTERVAL };
    }
}

impl Mirrors {
    async fn update_junctions(&self) -> Result<(), Refusal> {
        for _ in 0..ROUNDS {
            let directory = self.copier.storage.directory();
            let index = self.map.index();
            let Some(root) = index.volume_named(ROOT_VOLUME).filter(|_| directory.sites_directory.is_some()) else {
                break;
            };
            let Some(group) = self.groups.group(root.group).filter(|group| group.leading() && !group.is_frozen())
            else {
                break;
            };
            if index.map().version != directory.version {
                return Err(Refusal::Busy { retry_after_ms: 0 });
            }

            let ops = group.read(|view| junctions::plan(view, root, index.map(), &directory)).await?;
            if ops.is_empty() {
                break;
            }
            for op in ops {
                group.propose(None, Command::Op { volume: root.id, op }).await?;
            }
        }
        Ok(())
    }
}
