//! Compares a site with the model. A new client must agree with it at once, and a running process after a while.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use futures::TryStreamExt;
use weft_dataops::catalog::Catalog;
use weft_dataops::governance::audit::{self, Filter};
use weft_dataops::governance::tenants;
use weft_dataops::lineage::lineage;
use weft_dataops::release::{Details, Kind, Releases};
use weft_kafka::Code;
use weft_tests::{OPTIMISED, PATIENCE};

use super::contents::{DATASETS, Input, MODELS};
use super::model::{MAIN, Model, OPERATOR, OUTSIDER, TENANT, Tree, USERS, Volume, allows, is_file};
use super::protocols::{Kafka, call_api, get, get_object};
use super::site::Site;
use super::steps::Step;
use super::ways::HUB;

/// Far more than the 5 s that running processes are allowed, because the machine may be busy.
pub(super) const FOLLOW_TIMEOUT: Duration = if OPTIMISED { Duration::from_secs(30) } else { PATIENCE };
/// The pause between two looks doubles. Most waits are short, and each look of a long one costs the servers time.
const FIRST_PAUSE: Duration = Duration::from_millis(5);
const LONGEST_PAUSE: Duration = Duration::from_millis(200);

/// What reading a file comes to.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Read {
    Text(String),
    Denied,
    Hidden,
    Failed(String),
}

impl From<std::io::Result<String>> for Read {
    fn from(result: std::io::Result<String>) -> Read {
        match result {
            Ok(text) => Read::Text(text),
            Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => Read::Denied,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Read::Hidden,
            Err(error) => Read::Failed(error.to_string()),
        }
    }
}

pub(super) fn becomes<T: Debug + PartialEq>(what: &str, expected: &T, mut look: impl FnMut() -> T) {
    let deadline = Instant::now() + FOLLOW_TIMEOUT;
    let mut pause = FIRST_PAUSE;
    loop {
        let found = look();
        if found == *expected {
            return;
        }
        assert!(Instant::now() < deadline, "{what}: {found:?} instead of {expected:?}");
        std::thread::sleep(pause);
        pause = LONGEST_PAUSE.min(pause * 2);
    }
}

/// The files of a tree, each with what a user must get.
fn reads(user: &str, volume: &Volume, top: &str, tree: &Tree) -> Vec<(String, Read)> {
    let read = |(path, number): (&PathBuf, &u64)| {
        let expected = match user {
            OUTSIDER => Read::Hidden,
            _ if allows(&volume.to_read(tree, path), user) => Read::Text(format!("{number}\n")),
            _ => Read::Denied,
        };
        (format!("{top}/{}", path.display()), expected)
    };
    tree.iter().filter(|(path, _)| is_file(path)).map(read).collect()
}

impl Site {
    /// Each user tries each file of each volume and snapshot. The users take turns at the ways in.
    pub(super) async fn check_files(&self, model: &Model, turn: usize) {
        let ways = if self.mounts.is_empty() { 2 } else { 3 };
        for (nth, user) in [USERS[0], USERS[1], OUTSIDER].into_iter().enumerate() {
            let mut all = Vec::new();
            for (name, volume) in &model.volumes {
                all.extend(reads(user, volume, &format!("/{name}"), &volume.tree));
                for snapshot in &volume.snapshots {
                    all.extend(reads(user, volume, &format!("/{name}/.snapshot/{}", snapshot.name), &snapshot.tree));
                }
            }

            match (nth + turn) % ways {
                0 => self.read_with_new_client(user, &all).await,
                1 => all.iter().for_each(|(path, expected)| self.read_over_s3(user, path, expected)),
                _ => all.iter().for_each(|(path, expected)| self.read_on_mount(user, path, expected)),
            }
        }
    }

    pub(super) async fn read_with_new_client(&self, user: &str, all: &[(String, Read)]) {
        let fs = self.connect(user).await;
        for (path, expected) in all {
            let read = fs.read(path).await.map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
            let read = Read::from(read.map_err(|error| std::io::Error::from_raw_os_error(error.errno())));
            assert_eq!(read, *expected, "{user} reads {path}");
        }
        fs.client().close().await.unwrap();
    }

    pub(super) fn read_on_mount(&self, user: &str, path: &str, expected: &Read) {
        let on_mount = self.mounts[user].path.join(&path[1..]);
        becomes(&format!("{user} reads {path} on a mount"), expected, || std::fs::read_to_string(&on_mount).into());
    }

    pub(super) fn read_over_s3(&self, user: &str, path: &str, expected: &Read) {
        let read = || match get_object(self.s3_port, &self.keys[user], path) {
            Ok((200, body)) => Read::Text(body),
            Ok((403, _)) => Read::Denied,
            Ok((404, _)) => Read::Hidden,
            other => Read::Failed(format!("{other:?}")),
        };
        becomes(&format!("{user} reads {path} over S3"), expected, read);
    }

    /// The versions of each volume, the inputs of each model, and the endpoint.
    pub(super) async fn check_releases(&self, model: &Model) {
        for (name, volume) in &model.volumes {
            for (ledger, expected) in [(MODELS, &volume.contents.models), (DATASETS, &volume.contents.datasets)] {
                let path = format!("/{name}/{ledger}");
                let entries: Vec<_> = self.admin.read_dir(&path).await.unwrap().try_collect().await.unwrap();
                let found: BTreeSet<u64> =
                    entries.iter().filter_map(|each| each.name().to_string().parse().ok()).collect();
                assert_eq!(found, BTreeSet::from_iter(expected.versions.keys().copied()), "the versions of {path}");
            }

            let models = Releases::new(self.admin.clone(), Kind::Model);
            for release in
                models.all_details(&format!("/{name}/{MODELS}")).await.unwrap().iter().map(Details::annotated)
            {
                let expected = volume.contents.models.annotations.get(&release.info.version).map(|it| *it as f64);
                assert_eq!(release.info.metrics.get("n").copied(), expected, "the annotation of {release}");
            }

            for (version, number) in &volume.contents.models.versions {
                if let Some(input) = model.facts.inputs.get(number).filter(|_| !model.facts.ended.contains(number)) {
                    self.check_input(model, &format!("/{name}/{MODELS}@{version}"), *input).await;
                }
            }
        }

        let main = &model.volumes[MAIN].contents;
        let champion = main.models.versions[&main.champion];
        let answer = Some((200, format!("{champion}\n")));
        if model.facts.is_restricted(champion) {
            let ask = |user: &str| call_api(self.endpoint_port, &self.keys[user], "GET /", "").ok();
            becomes("the endpoint, for a reader", &answer, || ask(USERS[0]));
            becomes("the endpoint, for a denied user", &Some(403), || Some(ask(OPERATOR)?.0));
            becomes("the endpoint, without a key", &Some(401), || Some(get(self.endpoint_port, "/", "").ok()?.0));
        } else {
            becomes("the endpoint", &answer, || get(self.endpoint_port, "/", "").ok());
        }
    }

    async fn check_input(&self, model: &Model, release: &str, input: Input) {
        let graph = lineage(&self.admin, &release.parse().unwrap(), false).await.unwrap();
        let node = &graph.nodes[1];
        let (path, number) = match input {
            Input::Dataset(number) if model.facts.erased.contains(&number) => {
                assert_eq!(node.problem, Some("erased"), "the input of {release}: {node:?}");
                return;
            }
            Input::Dataset(number) => (format!("{}/answer", node.location), number),
            Input::File(number) => (node.location.clone(), number),
        };
        assert_eq!(node.problem, None, "the input of {release}: {node:?}");
        assert_eq!(self.admin.read(&path).await.unwrap(), format!("{number}\n"), "the input of {release}: {node:?}");
    }

    /// Who reads the topic and, unless it is on a mirror, that the group goes on with its next record.
    pub(super) fn check_topic(&self, model: &Model, has_group: bool) {
        let main = &model.volumes[MAIN].contents;
        let log_in = |user| Kafka::log_in(self.kafka_port, &self.keys[user]);
        for user in [USERS[0], USERS[1], OUTSIDER] {
            let expected = match model.facts.stream_policy {
                _ if user == OUTSIDER => Err(Code::UnknownTopicOrPartition.code()),
                Some(policy) if policy != user => Err(Code::TopicAuthorizationFailed.code()),
                _ => Ok(main.records.clone()),
            };
            becomes(&format!("{user} reads the topic"), &Some(expected), || log_in(user).ok()?.fetch(0).ok());
        }

        if has_group {
            becomes("the group's next records", &Some(Ok(main.records[main.offset..].to_vec())), || {
                let mut kafka = log_in("admin").ok()?;
                let offset = kafka.committed().ok()?.ok()?;
                kafka.fetch(offset).ok()
            });
        }
    }

    pub(super) async fn check_catalog(&self, model: &Model) {
        let main = &model.volumes[MAIN].contents;
        for (ledger, expected) in [(MODELS, &main.models), (DATASETS, &main.datasets)] {
            let listed = Catalog::new(self.admin.clone()).show(&format!("/{MAIN}/{ledger}")).await.unwrap();
            let mut versions = expected.versions.clone();
            versions.retain(|_, number| !model.facts.erased.contains(&*number));
            assert_eq!(listed.entry.versions, Vec::from_iter(versions.into_keys()), "{ledger} in the catalog");
        }
    }

    /// The tenant has all volumes, and the main one has the quota that was last set.
    pub(super) async fn check_quotas(&self, model: &Model) {
        let client = self.admin.client();
        let usage = tenants::usage(client, tenants::find(client, TENANT).await.unwrap()).await.unwrap();
        let mut names: Vec<&String> = usage.volumes.iter().map(|volume| &volume.name).collect();
        names.sort();
        assert_eq!(names, Vec::from_iter(model.volumes.keys()), "the tenant's volumes");

        let main = usage.volumes.iter().find(|volume| volume.name == MAIN).unwrap();
        assert_eq!(main.quota_bytes, Some(model.facts.quota_gib << 30), "the quota of {MAIN}");
        assert!(usage.tenant.bytes.is_none_or(|bytes| usage.allocated_bytes <= bytes), "{usage:?}");
    }

    /// The step is among the new records of the trail.
    pub(super) async fn check_recorded(&mut self, step: &Step) {
        let mut new = Vec::new();
        while let records = self.trail.next_records().await.unwrap()
            && !records.is_empty()
        {
            new.extend(records.into_iter().map(|each| each.record));
        }

        let count = |action| new.iter().filter(|record| record.action == action && record.user == step.user).count();
        match step.recorded {
            // An approver moves the alias for the user who proposed that.
            Some("alias-set") => assert!(count("alias-set") + count("proposal-made") == 1, "{new:#?}"),
            Some(action) => assert_eq!(count(action), 1, "{action} in {new:#?}"),
            None => {}
        }
    }

    /// The main volume's history has stayed with its name, and the other tenant sees none of it.
    pub(super) async fn check_history(&self, published_in_main: usize) {
        let filter = Filter { path: Some(format!("/{MAIN}")), ..Filter::default() };
        let records = audit::read(&self.admin, &filter).await.unwrap();
        let hub = format!("/{MAIN}/{HUB}/");
        let published =
            records.iter().filter(|record| record.action == "release-published" && !record.path.starts_with(&hub));
        assert_eq!(published.count(), published_in_main, "{records:#?}");

        let outsider = self.connect(OUTSIDER).await;
        let seen = audit::read(&outsider, &Filter::default()).await.unwrap();
        assert!(
            seen.iter().all(|record| !USERS.contains(&record.user.as_str()) && record.path.is_empty()),
            "{seen:#?}"
        );
        outsider.client().close().await.unwrap();
    }
}
