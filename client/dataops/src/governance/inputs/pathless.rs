//! Walks by inode through the inputs that have no path for the user: their volume is unattached, or a name is hidden.

use weft_client::fs::Fs;
use weft_client::{Attr, Dirent, Flags, Ino, Kind, Volume};

use super::Origins;
use super::links::MAX_ENTRIES;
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

    /// Adds any other inode, and records what is below it.
    pub(crate) async fn add_pathless(&mut self, fs: &Fs, volume: &Volume, top: &Attr, input: &str) -> Result<()> {
        let mut seen = Vec::new();
        let mut left = Vec::from_iter((top.kind == Kind::Directory).then_some(top.ino));
        while let Some(dir) = left.pop() {
            if seen.len() > MAX_ENTRIES {
                self.record_partial(input);
                break;
            }

            for (ino, kind) in visible(entries(fs, volume, dir).await)?.unwrap_or_default() {
                seen.push((volume.id(), ino));
                left.extend((kind == Kind::Directory).then_some(ino));
            }
        }

        self.note_files("", seen);
        self.add_inodes(fs, vec![(volume.clone(), top.ino)], input, "").await
    }
}

async fn entries(fs: &Fs, volume: &Volume, dir: Ino) -> Result<Vec<(Ino, Kind)>> {
    let mut found = Vec::new();
    let mut after = None;
    loop {
        let page = volume.readdir(fs.cred(), dir, after, PAGE, false).await?;
        for entry in &page.entries {
            if let Dirent::Inode { ino, kind } = entry.dirent {
                found.push((ino, kind));
            }
        }
        if page.end {
            return Ok(found);
        }
        after = page.entries.last().map(|last| last.name.clone());
    }
}

async fn readable_subdirectories(fs: &Fs, volume: &Volume, dir: Ino) -> Result<Vec<Ino>> {
    let dirs = entries(fs, volume, dir).await?.into_iter().filter(|(_, kind)| *kind == Kind::Directory);
    let inos: Vec<Ino> = dirs.map(|(ino, _)| ino).collect();

    let inspections = inspect_all(fs, volume, &inos).await?;
    let all = inos.into_iter().zip(inspections);
    Ok(all.filter(|(_, found)| found.as_ref().is_some_and(|found| found.readable)).map(|(ino, _)| ino).collect())
}
