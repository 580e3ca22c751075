//! The lifecycle test: random steps of users on real processes, each followed by a comparison with a small model.
//!
//! `WEFT_SEED` chooses the first seed, and `WEFT_LIFECYCLE_SEEDS` how many run. A failure prints its steps as commands.

mod checks;
mod contents;
mod model;
mod protocols;
mod release_steps;
mod site;
mod steps;
mod watcher;

use rand::SeedableRng;
use rand::rngs::SmallRng;
use weft_tests::{Cluster, number};

use self::contents::{DATASETS, MODELS, STREAMS};
use self::model::{MAIN, Model, TENANT};
use self::site::{Script, Site};
use self::steps::Step;
use self::watcher::Told;
use crate::mirrors::trust_by;

const STEPS: usize = 42;
const STEPS_AFTER_FAILOVER: usize = 8;

/// One seed.
struct Run {
    script: Script,
    rng: SmallRng,
    model: Model,
    told: Told,
    has_mounts: bool,
}

impl Run {
    async fn at_home(&mut self) -> Site {
        let mut home = Site::new(Cluster::start_secure(1), &mut self.script).await;
        self.fill(&home);
        home.serve(&mut self.script, self.has_mounts);
        home.check_recorded(&Step::default()).await;

        let mut published_in_main = 2;
        for _ in 0..STEPS {
            let step = self.step(&mut home).await;
            home.check_catalog(&self.model).await;
            home.check_quotas(&self.model).await;

            let is_in_main = step.command.contains(&format!("answer /{MAIN}/"));
            published_in_main += usize::from(step.recorded == Some("release-published") && is_in_main);
        }
        home.check_history(published_in_main).await;
        home
    }

    /// Makes the main volume, with what the gateway and the endpoint need.
    fn fill(&mut self, home: &Site) {
        let (_, dataset) = self.model.publish(MAIN, DATASETS);
        let (version, champion) = self.model.publish(MAIN, MODELS);
        self.model.volume(MAIN).contents.champion = version;
        self.model.facts.quota_gib = 1;

        for command in [
            format!("weft volume create {MAIN} --tenant {TENANT}; weft volume quota {MAIN} --bytes 1GiB"),
            format!("weft tenant set {TENANT} --bytes 1T"),
            format!("echo {dataset} >answer; weft dataset publish answer /{MAIN}/{DATASETS}"),
            format!("weft policy attach sets /{MAIN}/{DATASETS}"),
            format!("echo {champion} >answer; weft model publish answer /{MAIN}/{MODELS} --alias champion"),
            format!(
                "weft stream create t --compact --set segment.ms=1 --set min.cleanable.dirty.ratio=0 \
                 --streams /{MAIN}/{STREAMS}"
            ),
        ] {
            home.run(&mut self.script, command);
        }
    }

    async fn step(&mut self, site: &mut Site) -> Step {
        let step = steps::next(&mut self.model, &mut self.rng);
        site.take(&mut self.script, &step);

        site.check_recorded(&step).await;
        site.check_files(&self.model, self.script.0.len()).await;
        site.check_releases(&self.model).await;
        site.check_topic(&self.model, true);
        self.told.check(&site.admin, &self.model).await;
        step
    }

    /// A mirror is readable by the same people, and after a failover everything goes on there.
    async fn fail_over(&mut self, home: Site) {
        if self.model.volumes.values().any(|volume| volume.is_kept) {
            home.run(&mut self.script, format!("weft volume flatten {MAIN}"));
            home.check_releases(&self.model).await;
        }

        self.script.0.push("# at another site".into());
        let mut away = Site::new(home.cluster.start_beside(), &mut self.script).await;
        trust_by(&home.cluster, &away.cluster, "away", &[]);
        trust_by(&away.cluster, &home.cluster, "home", &["--none"]);
        away.run(&mut self.script, format!("timeout 120 weft mirror create --from home:{MAIN} --to {MAIN} --wait"));
        self.model.keep_only(MAIN);

        away.serve(&mut self.script, self.has_mounts);
        away.check_files(&self.model, self.script.0.len()).await;
        away.check_releases(&self.model).await;
        away.check_topic(&self.model, false);

        drop(home);
        let promote = Step { command: format!("weft mirror promote {MAIN}"), swaps: true, ..Step::default() };
        away.take(&mut self.script, &promote);
        away.check_recorded(&promote).await;
        for _ in 0..STEPS_AFTER_FAILOVER {
            self.step(&mut away).await;
        }
    }
}

async fn run_seeds(has_mounts: bool) {
    let first = number("WEFT_SEED", 9100);
    for seed in first..first + number("WEFT_LIFECYCLE_SEEDS", 1) {
        let script = Script(vec![format!("# WEFT_SEED={seed}")]);
        let mut run =
            Run { script, rng: SmallRng::seed_from_u64(seed), model: Model::new(), told: Told::new(), has_mounts };
        let home = run.at_home().await;
        run.fail_over(home).await;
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
