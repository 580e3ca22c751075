//! Reads of the main volume's datasets, and the audit trail's account of them.
//!
//! The trail must name no other user: not one who was denied, tried an erased version, or only named one as an input.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use rand::RngExt;
use rand::seq::IndexedRandom;
use weft_dataops::governance::audit::{self, Filter, Record};

use super::Run;
use super::checks::{FOLLOW_TIMEOUT, Read};
use super::contents::DATASETS;
use super::model::{MAIN, Model, OPERATOR, USERS};
use super::site::Site;

/// After each step. With many more reads, every user would have read every version.
const READ_PROBABILITY: f64 = 0.2;
const PAUSE: Duration = Duration::from_millis(250);

impl Run {
    /// Any user tries any version, in the volume or in a snapshot, by any way in.
    pub(super) async fn sometimes_read(&mut self, site: &Site) {
        if !self.rng.random_bool(READ_PROBABILITY) {
            return;
        }

        let mut all = Vec::new();
        for (top, contents) in self.model.copies(MAIN) {
            all.extend(contents.datasets.versions.iter().map(|(version, number)| (top.clone(), *version, *number)));
        }
        all.retain(|(_, _, number)| !self.model.facts.erased.contains(number));
        let Some((top, version, number)) = all.choose(&mut self.rng) else { return };

        let user = *[USERS[0], USERS[1], OPERATOR].choose(&mut self.rng).unwrap();
        let expected = if user == OPERATOR {
            Read::Denied
        } else {
            self.model.facts.readers.insert((user.into(), *version));
            Read::Text(format!("{number}\n"))
        };

        let ledger = format!("{top}/{DATASETS}");
        let path = format!("{ledger}/{version}/answer");
        self.script.0.push(format!("# {user} tries to read {path}"));
        match self.rng.random_range(0..4) {
            0 if site.mounts.contains_key(user) => site.read_on_mount(user, &path, &expected),
            1 if user != OPERATOR => {
                let get = format!("weft --credential {user} dataset get {ledger}@{version} got{}", self.steps_taken);
                site.run(&mut self.script, get);
            }
            2 => site.read_over_s3(user, &path, &expected),
            _ => site.read_with_new_client(user, &[(path, expected)]).await,
        }
    }
}

impl Site {
    /// The administrator is left out, since the checks read as that user.
    pub(super) async fn check_readers(&self, model: &Model) {
        let expected = &model.facts.readers;
        let filter = Filter { path: Some(format!("/{MAIN}/{DATASETS}")), ..Filter::default() };
        let deadline = Instant::now() + FOLLOW_TIMEOUT;

        // Accesses reach the trail in batches.
        loop {
            let mut records = audit::read(&self.admin, &filter).await.unwrap();
            records.retain(|record| record.action == "read" && record.user != "admin");
            let found: BTreeSet<_> = records.iter().map(|record| (record.user.clone(), version_of(record))).collect();
            if found == *expected {
                return;
            }

            let may_follow = found.is_subset(expected) && Instant::now() < deadline;
            assert!(may_follow, "the trail has the readers {found:?}, and not {expected:?}: {records:#?}");
            tokio::time::sleep(PAUSE).await;
        }
    }
}

fn version_of(record: &Record) -> u64 {
    let version = record.path.split('/').find_map(|name| name.parse().ok());
    version.unwrap_or_else(|| panic!("a read names no version: {record:?}"))
}
