//! Walks by inode to the releases that have no path for the user: their volume is unattached, or a name is hidden.

use weft_client::fs::Fs;
use weft_client::{Dirent, Flags, Ino, Kind, Volume};

use super::Origins;
use crate::error::{At, Result, visible};
use crate::governance::inspect_all;

const PAGE: u32 = 1024;

impl Origins {
    /// Adds a directory that holds ledgers, and the versions below it that the user may read.
    pub(crate) async fn add_versions_below(&mut self, fs: &Fs, volume: &Volume, top: Ino, input: &str) -> Result<()> {
        let mut inodes = vec![(volume.clone(), top)];
        let mut left = vec![top];
        while let Some(dir) = left.pop() {
            let Some(attr) = visible(volume.getattr(fs.cred(), dir).await.at(input))? else { continue };
            if !attr.flags().holds_ledger() {
                continue;
            }

            for ino in readable_subdirectories(fs, volume, dir).await? {
                inodes.push((volume.clone(), ino));
                if !attr.flags().has(Flags::LEDGER) {
                    left.push(ino);
                }
            }
        }
        self.add_inodes(fs, inodes, input, "").await
    }
}

async fn readable_subdirectories(fs: &Fs, volume: &Volume, dir: Ino) -> Result<Vec<Ino>> {
    let mut inos = Vec::new();
    let mut after = None;
    loop {
        let page = volume.readdir(fs.cred(), dir, after, PAGE, false).await?;
        for entry in &page.entries {
            if let Dirent::Inode { ino, kind: Kind::Directory } = entry.dirent {
                inos.push(ino);
            }
        }
        if page.end {
            break;
        }
        after = page.entries.last().map(|last| last.name.clone());
    }

    let inspections = inspect_all(fs, volume, &inos).await?;
    let all = inos.into_iter().zip(inspections);
    Ok(all.filter(|(_, found)| found.as_ref().is_some_and(|found| found.readable)).map(|(ino, _)| ino).collect())
}
