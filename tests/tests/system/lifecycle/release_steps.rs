//! The random steps with releases, runs, the topic and the quota.

use rand::RngExt;
use rand::seq::{IndexedRandom, IteratorRandom};

use super::contents::{Contents, DATASETS, Input, MODELS, STREAMS, has_input};
use super::model::{MAIN, USERS, is_file};
use super::steps::{Chooser, Step};
use super::tracking::Call;
use super::writers::Event;

const MAX_VERSIONS: usize = 3;
/// The user that may move a protected champion.
const APPROVER: &str = USERS[1];

impl Chooser<'_> {
    fn contents(&mut self) -> &mut Contents {
        &mut self.model.volume(&self.volume).contents
    }

    pub(super) fn path(&self, ledger: &str) -> String {
        format!("/{}/{ledger}", self.volume)
    }

    /// A version, and the number that it holds.
    pub(super) fn version(&mut self, ledger: &str) -> Option<(u64, u64)> {
        let versions = self.contents().ledger(ledger).versions.clone();
        versions.into_iter().choose(self.rng)
    }

    pub(super) fn publish_dataset(&mut self) -> Option<Step> {
        if self.contents().datasets.versions.len() >= MAX_VERSIONS {
            return None;
        }
        let (_, number) = self.model.publish(&self.volume, DATASETS);
        let command = format!("echo {number} >answer; weft dataset publish answer {}", self.path(DATASETS));
        Step::by_admin(command, Some("release-published"))
    }

    /// Publishes a model from a dataset. The users may only read that, which must give no warning.
    pub(super) fn train(&mut self) -> Option<Step> {
        let (version, number) = self.version(DATASETS)?;
        if self.model.facts.erased.contains(&number) {
            return None;
        }

        let user = *USERS.choose(self.rng)?;
        let source = format!("{}@{version}", self.path(DATASETS));
        self.publish_from(user, Input::Dataset(number), &source)
    }

    /// Its input is a file, whose policies are not strict.
    pub(super) fn publish_model(&mut self) -> Option<Step> {
        let file = self.existing(is_file)?;
        let input = Input::File(self.model.volumes[&self.volume].tree[&file]);
        let source = self.at(&file);
        self.publish_from("admin", input, &source)
    }

    fn publish_from(&mut self, user: &'static str, input: Input, source: &str) -> Option<Step> {
        if self.contents().models.versions.len() >= MAX_VERSIONS {
            return None;
        }

        let (_, number) = self.model.publish(&self.volume, MODELS);
        self.model.facts.inputs.insert(number, input);
        let publish = format!("weft model publish answer {} --input {source}", self.path(MODELS));

        let mut warnings = String::from("^$");
        if !self.model.facts.skips.is_empty() {
            warnings += "|numbers .* were skipped";
        }
        match input {
            Input::Dataset(_) => _ = self.model.facts.inheriting.insert(number),
            Input::File(_) => warnings += "|--strict",
        }

        let command = format!("echo {number} >answer; {publish} 2>&1 >/dev/null | (! grep -vE '{warnings}')");
        // A pin is a snapshot.
        let event = matches!(input, Input::File(_)).then_some(Event::Keeps);
        Some(
            Step { user, command, recorded: Some("release-published"), event, ..Step::default() }
                .changing_restrictions(),
        )
    }

    pub(super) fn retire_model(&mut self) -> Option<Step> {
        let (version, _) = self.version(MODELS)?;
        if version == self.contents().champion {
            return None;
        }
        self.contents().models.versions.remove(&version);
        Step::by_admin(format!("weft model retire {}@{version}", self.path(MODELS)), Some("release-retired"))
    }

    /// No lasting release is made from a model, so only the newest and the champion stay.
    pub(super) fn prune_models(&mut self) -> Option<Step> {
        let Contents { models, champion, .. } = self.contents();
        let newest = *models.versions.keys().next_back()?;
        models.versions.retain(|version, _| [newest, *champion].contains(version));
        Step::by_admin(format!("weft model prune {} --keep 1", self.path(MODELS)), None)
    }

    pub(super) fn annotate(&mut self) -> Option<Step> {
        let (version, _) = self.version(MODELS)?;
        let number = self.model.next_number();
        self.contents().models.annotations.insert(version, number);
        Step::by_admin(format!("weft model annotate {}@{version} --metric n={number}", self.path(MODELS)), None)
    }

    pub(super) fn retire_dataset(&mut self) -> Option<Step> {
        let (version, number) = self.version(DATASETS)?;
        let command = format!("weft dataset retire {}@{version}", self.path(DATASETS));
        if self.model.is_used(number) {
            // One of several copies may go, unless it is the one that a model names.
            let is_last = self.model.copies_of_dataset(number) == 1;
            return is_last.then(|| Step { command, error: Some("is used by"), ..Step::default() });
        }

        self.contents().datasets.versions.remove(&version);
        Step::by_admin(command, Some("release-retired"))
    }

    pub(super) fn erase(&mut self) -> Option<Step> {
        let (version, number) = self.version(DATASETS)?;
        // A clone would refuse a version of its origin.
        if self.volume != MAIN && !self.model.facts.erased.contains(&number) {
            return None;
        }

        self.contents().datasets.versions.remove(&version);
        self.model.facts.erased.insert(number);
        let command = format!("weft dataset erase {}@{version} --reason asked", self.path(DATASETS));
        Step::by_admin(command, Some("release-erased")).map(Step::changing_restrictions)
    }

    pub(super) fn protect(&mut self) -> Option<Step> {
        self.model.facts.is_protected ^= true;
        let (option, action) = match self.model.facts.is_protected {
            true => (format!("--approvers u:{APPROVER}"), "alias-protected"),
            false => ("--remove".into(), "alias-unprotected"),
        };
        Step::by_admin(format!("weft model protect /{MAIN}/{MODELS} champion {option}"), Some(action))
    }

    pub(super) fn move_champion(&mut self) -> Option<Step> {
        let (version, _) = self.version(MODELS)?;
        if version == self.contents().champion {
            return None;
        }
        let user = *USERS.choose(self.rng)?;
        let arguments = format!("{} champion {version}", self.path(MODELS));
        let mut command = format!("weft model alias {arguments}");

        if self.volume == MAIN && self.model.facts.is_protected && user != APPROVER {
            if self.rng.random() {
                return Some(Step { user, command, error: Some("is protected"), ..Step::default() });
            }
            let approve = format!("WEFT_CREDENTIAL={APPROVER} xargs weft access approve");
            command = format!("weft model propose {arguments} -m better | cut -d: -f1 | cut -c4- | {approve}");
        }
        self.contents().champion = version;
        Some(Step { user, command, recorded: Some("alias-set"), ..Step::default() })
    }

    pub(super) fn log_run(&mut self) -> Option<Step> {
        Some(Call::LogRun(self.model.log_run()).by(USERS.choose(self.rng)?).changing_restrictions())
    }

    /// The gateway serves only the main volume.
    fn active_run(&mut self) -> Option<u64> {
        let runs = &self.model.volumes[MAIN].contents.runs;
        runs.iter().filter(|(_, is_active)| **is_active).map(|(number, _)| *number).choose(self.rng)
    }

    pub(super) fn delete_run(&mut self) -> Option<Step> {
        let run = self.active_run()?;
        self.model.volume(MAIN).contents.runs.insert(run, false);
        Some(Call::DeleteRun(run).by(USERS.choose(self.rng)?))
    }

    pub(super) fn register(&mut self) -> Option<Step> {
        if self.model.volumes[MAIN].contents.models.versions.len() > MAX_VERSIONS {
            return None;
        }
        let run = self.active_run()?;
        let (version, number) = self.model.publish(MAIN, MODELS);
        self.model.facts.runs.insert(number, run);
        if has_input(run) {
            self.model.facts.inheriting.insert(number);
        }
        Some(Call::Register { run, version, number }.by(USERS.choose(self.rng)?).changing_restrictions())
    }

    pub(super) fn produce(&mut self) -> Option<Step> {
        let number = self.model.next_number();
        self.contents().records.push(number);
        // The checks wait for compaction to remove the first of the two.
        let lines = format!("printf '{number}=0\\n{number}={number}\\n'");
        Step::by_admin(
            format!("{lines} | weft stream produce t --key-separator = --streams {}", self.path(STREAMS)),
            None,
        )
    }

    pub(super) fn commit(&mut self) -> Option<Step> {
        let main = &mut self.model.volume(MAIN).contents;
        main.offset = (main.offset + 1..=main.records.len()).choose(self.rng)?;
        let command = format!(": the group commits offset {} over Kafka", main.offset);
        Some(Step { command, commit: Some(main.offset), ..Step::default() })
    }

    pub(super) fn govern_topic(&mut self) -> Option<Step> {
        let (verb, action, policy) = match self.model.facts.stream_policy.take() {
            Some(policy) => ("detach", "policy-detached", policy),
            None => ("attach", "policy-attached", *self.model.facts.stream_policy.insert(USERS.choose(self.rng)?)),
        };
        Step::by_admin(format!("weft policy {verb} {policy} /{MAIN}/{STREAMS}/t"), Some(action))
    }

    pub(super) fn set_quota(&mut self) -> Option<Step> {
        let gib = self.rng.random_range(1..10);
        self.model.facts.quota_gib = gib;
        Step::by_admin(format!("weft volume quota {MAIN} --bytes {gib}GiB"), Some("volume-limited"))
    }
}
