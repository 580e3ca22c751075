//! A watcher of the models that is started again for each step, with one cursor for all sites.

use std::collections::BTreeSet;

use tempfile::TempDir;
use weft_client::fs::Fs;
use weft_dataops::release::{Action, Watcher};

use super::contents::MODELS;
use super::model::{MAIN, Model};

/// What the events have told so far.
pub(super) struct Told {
    dir: TempDir,
    champion: Option<u64>,
    /// The numbers that the versions held when they were announced.
    models: BTreeSet<u64>,
}

impl Told {
    pub(super) fn new() -> Told {
        Told { dir: tempfile::tempdir().unwrap(), champion: None, models: BTreeSet::new() }
    }

    /// Every version that the path has was announced, and the last event of the champion is right.
    pub(super) async fn check(&mut self, fs: &Fs, model: &Model) {
        let main = &model.volumes[MAIN].contents;
        let cursor = self.dir.path().join("cursor");
        let mut watcher = Watcher::start(fs.clone(), &format!("/{MAIN}/{MODELS}"), Some(&cursor), true).await.unwrap();

        while let Some(notice) = watcher.peek().await.unwrap() {
            match notice.event.action {
                Action::Publish => self.models.extend(main.models.versions.get(&notice.event.version.unwrap())),
                Action::Alias | Action::Rollback => self.champion = notice.event.version,
                Action::Create | Action::Retire => {}
            }
            watcher.advance().unwrap();
        }

        assert_eq!(self.champion, Some(main.champion), "the watcher's champion");
        assert!(
            main.models.versions.values().all(|number| self.models.contains(number)),
            "a version was not announced"
        );
    }
}
