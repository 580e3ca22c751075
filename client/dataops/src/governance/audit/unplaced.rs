//! Gives the reads of a removed directory's open files the path of their last earlier record, such as their `open`.
//! Only the leader that has removed a directory remembers its path, so a later one records `/#INODE`.

use std::collections::{BTreeMap, BTreeSet};

use weft_client::VolumeId;
use weft_client::fs::Fs;
use weft_client::governance::{Event, action};
use weft_core::governance::audit::{Ancestry, InodeId};

use crate::error::Result;

/// Begins the detail of such a read. The file may have been moved after that record.
pub(super) const LAST_KNOWN: &str = "last known path";

type FileId = (VolumeId, InodeId);

#[derive(Default)]
pub(super) struct LastPaths {
    searched: BTreeSet<FileId>,
    found: BTreeMap<FileId, (String, Ancestry)>,
}

impl LastPaths {
    /// Searches the trail once for each file.
    pub(super) async fn place<T>(&mut self, fs: &Fs, events: &mut [(T, Event)]) -> Result<()> {
        let files: BTreeSet<FileId> = events.iter().filter_map(|(_, event)| unplaced_file(event)).collect();
        let mut left = &files - &self.searched;
        let mut before = u64::MAX;
        while before > 0 && !left.is_empty() {
            let (page, earlier) = fs.client().ranked_audit_page(false, before, 0).await?;
            for (_, event) in page.iter().rev() {
                self.learn(event, &mut left);
            }
            before = earlier;
        }
        self.searched.extend(files);

        for (_, event) in events {
            self.apply(event);
        }
        Ok(())
    }

    fn learn(&mut self, event: &Event, left: &mut BTreeSet<FileId>) {
        if !event.is_count()
            && !event.path.starts_with("/.snapshot/")
            && !lacks_directory(event)
            && let Some(ancestry) = event.ancestry()
            && let Some(id) = ancestry.inodes.last().copied()
            && left.remove(&(event.volume, id))
        {
            self.found.insert((event.volume, id), (event.path.clone(), ancestry));
        }
    }

    fn apply(&self, event: &mut Event) {
        let Some((path, ancestry)) = unplaced_file(event).and_then(|file| self.found.get(&file)) else { return };
        let origin = event.take_origin();
        let placed = Event { path: path.clone(), detail: LAST_KNOWN.into(), ..event.clone() };
        *event = placed.with_origin(&format!("{origin} {ancestry}"));
    }
}

fn unplaced_file(event: &Event) -> Option<FileId> {
    if ![action::READ, action::OPEN].contains(&event.action.as_str()) || !lacks_directory(event) {
        return None;
    }
    let id = event.ancestry()?.inodes.pop()?;
    event.path.ends_with(&format!("/#{}", id.ino)).then_some((event.volume, id))
}

fn lacks_directory(event: &Event) -> bool {
    let Some((dir, name)) = event.path.rsplit_once('/') else { return false };
    name.starts_with('#') && (dir.is_empty() || dir.contains("/#"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(action: &str, path: &str, inodes: &str) -> Event {
        let event = Event { action: action.into(), path: path.into(), ..Event::default() };
        event.with_origin(&format!("protocol=mount inodes=1:{inodes}"))
    }

    #[test]
    fn a_read_gets_the_last_path_of_the_same_inode() {
        let mut read = event(action::READ, "/#7", "7.1");
        let reborn = event(action::OPEN, "/other/f", "4.1:7.2");
        let open = event(action::OPEN, "/risk/f", "5.1:7.1");
        let older = event(action::OPEN, "/old/f", "6.1:7.1");

        let mut paths = LastPaths::default();
        let mut left = BTreeSet::from([unplaced_file(&read).unwrap()]);
        for each in [&read, &reborn, &open, &older] {
            paths.learn(each, &mut left);
        }
        paths.apply(&mut read);

        assert_eq!(read.path, "/risk/f");
        assert_eq!(read.ancestry(), open.ancestry());
        assert_eq!(read.take_origin().protocol, "mount");
    }
}
