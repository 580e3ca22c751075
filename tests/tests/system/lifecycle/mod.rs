//! The lifecycle test: random steps of users on real processes, each followed by a comparison with a small model.
//!
//! `WEFT_SEED` chooses the first seed, and `WEFT_LIFECYCLE_SEEDS` how many run. A failure prints its steps as commands.
//! `WEFT_LIFECYCLE_STEPS` names kinds of steps, separated by commas: each seed then takes only those, at one site.

mod checks;
mod cold;
mod colleagues;
mod contents;
mod job;
mod model;
mod moves;
mod nested;
mod person;
pub(crate) mod protocols;
mod readers;
mod release_steps;
mod removal;
mod restrictions;
mod site;
mod steps;
mod tables;
mod tracking;
mod watcher;
mod ways;
mod writers;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use weft_tests::{Cluster, number};

use self::cold::Cold;
use self::colleagues::Colleagues;
use self::contents::{BASE, DATASETS, MODELS, STREAMS};
use self::model::{MAIN, Model, STRICT, TENANT, USERS};
use self::nested::Nested;
use self::person::Person;
use self::removal::Removal;
pub(crate) use self::site::SERVER;
use self::site::{Script, Site};
use self::steps::Step;
use self::tracking::Call;
use self::watcher::Told;
use self::writers::{Event, Writers};

const STEPS: usize = 32;
const STEPS_AFTER_MOVE: usize = 3;
/// The positions and kinds of the steps that an even seed does not leave to chance. Random steps seldom lead to a
/// rollback, and the quick tier has only one seed.
const PLANNED: [(usize, &str); 14] = [
    (0, "train"),
    (1, "publish-dataset"),
    (2, "end-sign-in"),
    (7, "commit-table"),
    (8, "mkdir"),
    (9, "put"),
    (10, "snapshot"),
    (11, "lift"),
    (12, "erase"),
    (14, "rename-above-junctions"),
    (15, "commit-table"),
    (17, "undelete-models"),
    (20, "resume-rollback"),
    (21, "promote"),
];
/// A mount removes a tree during each event, and during one in this many of the other steps.
const STEPS_PER_REMOVAL: usize = 4;

/// One seed.
struct Run {
    script: Script,
    rng: SmallRng,
    model: Model,
    told: Told,
    cold: Cold,
    person: Person,
    colleagues: Colleagues,
    writers: Writers,
    has_mounts: bool,
    /// Under one, a replaced volume has no share left for stray writes, which would hide a missing fence.
    has_tenant_quota: bool,
    steps_taken: usize,
    published_in_main: usize,
}

impl Run {
    async fn at_home(&mut self, kinds: &[Option<&str>]) -> Site {
        let mut home = Site::new(Cluster::start_secure(1), &mut self.script).await;
        self.fill(&home);
        self.model.nested = Some(Nested::create(&home, &mut self.script, self.rng.random()));
        self.cold.fill(&home, &mut self.script);
        self.person.fill(&home, &mut self.script);
        self.person.arrive(&home, &mut self.script).await;
        Box::pin(self.colleagues.fill(&home, &mut self.script)).await;
        home.serve(&mut self.script, self.has_mounts);
        let number = self.model.log_run();
        home.take(&mut self.script, &Call::LogRun(number).by(USERS[0]));
        home.create_table();
        self.writers.fill(&home, &mut self.script);
        home.check_recorded(&Step::default()).await;

        self.steps(&mut home, kinds).await;
        home
    }

    /// Takes a step of each kind; `None` is any.
    async fn steps(&mut self, site: &mut Site, kinds: &[Option<&str>]) {
        for kind in kinds {
            self.cold.sometimes_move(site, &mut self.script);
            self.person.sometimes_change(site, &mut self.script).await;
            let step = self.step(site, *kind).await;
            site.check_catalog(&self.model).await;
            site.check_quotas(&self.model).await;

            let is_in_main = step.command.contains(&format!("answer /{MAIN}/"));
            self.published_in_main += usize::from(step.recorded == Some("release-published") && is_in_main);
        }
        site.finish_job();
        site.check_history(self.published_in_main).await;
        site.check_readers(&self.model).await;
    }

    /// Makes the main volume, with what the gateway and the endpoint need.
    fn fill(&mut self, home: &Site) {
        let (_, dataset) = self.model.publish(MAIN, DATASETS);
        let (version, champion) = self.model.publish(MAIN, MODELS);
        self.model.volume(MAIN).contents.champion = version;
        self.model.facts.quota_gib = 1;
        self.published_in_main = 3;

        for command in [
            format!("weft volume create {MAIN} --tenant {TENANT}; weft volume quota {MAIN} --bytes 1GiB"),
            format!("echo {dataset} >answer; weft dataset publish answer /{MAIN}/{DATASETS}"),
            format!("echo base >answer; weft dataset publish answer /{MAIN}/{BASE}"),
            format!("weft policy attach {STRICT} /{MAIN}/{DATASETS}; weft policy attach {STRICT} /{MAIN}/{BASE}"),
            format!("echo {champion} >answer; weft model publish answer /{MAIN}/{MODELS} --alias champion"),
            format!(
                "weft stream create t --compact --set segment.ms=1 --set min.cleanable.dirty.ratio=0 \
                 --streams /{MAIN}/{STREAMS}"
            ),
        ] {
            home.run(&mut self.script, command);
        }
        if self.has_tenant_quota {
            home.run(&mut self.script, format!("weft tenant set {TENANT} --bytes 1T"));
        }
    }

    async fn step(&mut self, site: &mut Site, kind: Option<&str>) -> Step {
        let step = steps::next(&mut self.model, &mut self.rng, kind);
        self.steps_taken += 1;

        let has_removal = step.event.is_some() || self.steps_taken.is_multiple_of(STEPS_PER_REMOVAL);
        let removal = if has_removal { Removal::begin(site, &mut self.script).await } else { None };
        self.take(site, &step).await;
        if let Some((volume, number)) = &step.table_commit {
            site.commit_table(volume, *number).await;
        }
        if let Some(dir) = &step.job {
            site.start_job(dir).await;
        }

        if let Some(removal) = removal {
            removal.check(site, &step).await;
        }
        if matches!(step.event, Some(Event::Moves { .. })) {
            self.check_nested(site);
        }
        self.check(site, &step).await;
        if step.changes_restrictions || step.event.is_some() {
            site.check_restrictions(&self.model, self.steps_taken).await;
        }

        self.sometimes_read(site).await;
        step
    }

    async fn take(&mut self, site: &Site, step: &Step) {
        match (&step.event, &step.begun) {
            (Some(event), Some(fork)) => {
                self.writers.around(site, event, || site.begin_rollback(&mut self.script, fork)).await;
                site.take(&mut self.script, step);
            }
            (Some(event), None) => self.writers.around(site, event, || site.take(&mut self.script, step)).await,
            (None, _) => site.take(&mut self.script, step),
        }
    }

    fn check_nested(&self, site: &Site) {
        self.model.nested.as_ref().expect("the site has the nested volumes").check(site);
    }

    async fn check(&mut self, site: &mut Site, step: &Step) {
        site.check_recorded(step).await;
        site.check_files(&self.model, self.steps_taken).await;
        self.cold.check(site).await;
        self.person.check(site).await;
        site.check_releases(&self.model).await;
        site.check_tracking(&self.model);
        site.check_tables(&self.model);
        site.check_topic(&self.model, true);
        self.told.check(&site.admin, &self.model).await;
    }
}

/// The kinds of a seed's steps at the first site.
fn plan(seed: u64) -> Vec<Option<&'static str>> {
    let mut kinds = vec![None; STEPS];
    if seed.is_multiple_of(2) {
        PLANNED.into_iter().for_each(|(nth, kind)| kinds[nth] = Some(kind));
    }
    kinds
}

async fn run_seeds(has_mounts: bool) {
    let only = std::env::var("WEFT_LIFECYCLE_STEPS").ok();
    let first = number("WEFT_SEED", 9100);
    for seed in first..first + number("WEFT_LIFECYCLE_SEEDS", 1) {
        let script = Script(vec![format!("# WEFT_SEED={seed}")]);
        let rng = SmallRng::seed_from_u64(seed);
        let mut run = Run {
            script,
            rng,
            model: Model::new(),
            told: Told::new(),
            cold: Cold::new(seed),
            person: Person::new(seed),
            colleagues: Colleagues::default(),
            writers: Writers::default(),
            has_mounts,
            has_tenant_quota: seed % 4 >= 2,
            steps_taken: 0,
            published_in_main: 0,
        };
        if let Some(only) = &only {
            let kinds: Vec<_> = only.split(',').map(Some).collect();
            run.at_home(&kinds).await;
            continue;
        }

        let home = run.at_home(&plan(seed)).await;
        let mut restored = run.restore(home).await;
        run.steps(&mut restored, &[None; STEPS_AFTER_MOVE]).await;
        let mut standby = run.stand_by(restored).await;
        run.steps(&mut standby, &[None; STEPS_AFTER_MOVE]).await;
        run.fail_over(standby).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn everything_holds_through_everyday_operations() {
    run_seeds(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: the same with mounts, for many seeds"]
async fn everything_holds_on_mounts_too() {
    run_seeds(true).await;
}
