//! Inherited policies, lifts and erasures. Each belongs to a version, and holds in all its copies.

use rand::seq::IndexedRandom;

use super::checks::Read;
use super::contents::{Contents, DATASETS, MODELS};
use super::model::{MAIN, Model, OPERATOR, STRICT, USERS};
use super::site::Site;
use super::steps::{Chooser, Step};

/// In each volume: the path of the releases that are made from models.
const DERIVED: &str = "derived";

impl Model {
    /// A volume and its snapshots, each with its path.
    pub(super) fn copies(&self, name: &str) -> Vec<(String, &Contents)> {
        let volume = &self.volumes[name];
        let mut all = vec![(format!("/{name}"), &volume.contents)];
        all.extend(volume.snapshots.iter().map(|each| (format!("/{name}/.snapshot/{}", each.name), &each.contents)));
        all
    }
}

impl Chooser<'_> {
    /// It may repeat an earlier lift. A reader is no approver. A clone would refuse a version of its origin.
    pub(super) fn lift(&mut self) -> Option<Step> {
        let (version, number) = self.version(MODELS)?;
        if self.volume != MAIN || !self.model.facts.inheriting.contains(&number) {
            return None;
        }

        let user = *[OPERATOR, OPERATOR, USERS[0]].choose(self.rng)?;
        let command = format!("weft policy lift {STRICT} {}@{version} --reason cleared", self.path(MODELS));
        let step = Step { user, command, ..Step::default() }.changing_restrictions();
        if user != OPERATOR {
            return self.model.facts.is_restricted(number).then_some(Step { error: Some("approver"), ..step });
        }

        let is_new = self.model.facts.lifted.insert(number);
        Some(Step { recorded: is_new.then_some("policy-lifted"), ..step })
    }

    /// A model passes the policy on until that is lifted. The new release would keep the model, so it is retired again.
    pub(super) fn derive(&mut self) -> Option<Step> {
        let (version, number) = self.version(MODELS)?;
        let path = self.path(DERIVED);
        let publish = format!("weft model publish answer {path} --input {}@{version}", self.path(MODELS));

        let mut read = format!("weft --credential {OPERATOR} cat {path}/@latest/answer");
        if self.model.facts.is_restricted(number) {
            read = format!("said=$(! {read} 2>&1); grep 'permission denied' <<<$said");
        }

        let retire = format!("weft model retire {path}@$(weft ls {path} | grep -xE '[0-9]+')");
        Step::by_admin(format!("echo derived >answer; {publish}; {read}; {retire}"), Some("release-published"))
    }

    /// `weft restore` does not bring an erased version back, and says so.
    pub(super) fn restore_erased(&mut self) -> Option<Step> {
        let to = format!("/{MAIN}/restored{}", self.model.next_number());
        let snapshot = self.model.volumes[MAIN].snapshots.choose(self.rng)?;
        let erased = &self.model.facts.erased;
        let (version, _) = snapshot.contents.datasets.versions.iter().find(|(_, number)| erased.contains(*number))?;

        let restore = format!("weft restore /{MAIN}/{DATASETS}/{version} --from {} --to {to}", snapshot.name);
        Step::by_admin(format!("said=$(! {restore} 2>&1); grep erased <<<$said; ! weft cat {to}/answer"), None)
    }
}

impl Site {
    /// The operator tries each copy of each model, and a user of the policy each copy of each erased dataset.
    pub(super) async fn check_restrictions(&self, model: &Model, turn: usize) {
        let mut models = Vec::new();
        let mut erased = Vec::new();
        for (top, contents) in model.volumes.keys().flat_map(|name| model.copies(name)) {
            for (version, number) in &contents.models.versions {
                let is_restricted = model.facts.is_restricted(*number);
                let expected = if is_restricted { Read::Denied } else { Read::Text(format!("{number}\n")) };
                models.push((format!("{top}/{MODELS}/{version}/answer"), expected));
            }

            let datasets = contents.datasets.versions.iter().filter(|(_, number)| model.facts.erased.contains(*number));
            erased.extend(datasets.map(|(version, _)| format!("{top}/{DATASETS}/{version}/answer")));
        }

        if turn.is_multiple_of(2) {
            self.read_with_new_client(OPERATOR, &models).await;
        } else {
            models.iter().for_each(|(path, expected)| self.read_over_s3(OPERATOR, path, expected));
        }
        for path in &erased {
            self.check_erased(USERS[turn % 2], path).await;
        }
        self.check_open_runs(model);
    }

    async fn check_erased(&self, user: &str, path: &str) {
        let error = self.admin.read(path).await.expect_err(path).to_string();
        assert!(error.contains("erased"), "admin reads the erased {path}: {error}");

        self.read_over_s3(user, path, &Read::Denied);
        if self.mounts.contains_key(user) {
            self.read_on_mount(user, path, &Read::Denied);
        }
    }
}
