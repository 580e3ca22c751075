//! The ways in which everything moves to another cluster, where the steps go on.

use super::Run;
use super::contents::MODELS;
use super::model::MAIN;
use super::site::Site;
use super::steps::Step;
use super::writers::Event;
use crate::backup::{follow, with_repository};
use crate::mirrors::trust_by;

const STEPS_WITH_STANDBY: usize = 6;
const STEPS_AFTER_FAILOVER: usize = 6;

impl Run {
    /// Backs up a cluster, destroys it, and restores it.
    pub(super) async fn restore(&mut self, old: Site) -> Site {
        let cluster = old.cluster.start_beside();
        self.script.0.push("# backed up, and restored into a new cluster".into());
        let shell = with_repository(old.shell.clone(), cluster.directory());
        shell.run("weft backup init $REPO");
        self.writers.around(&old, &Event::Copies, || drop(shell.run("weft backup create $REPO"))).await;

        let keys = old.destroy();
        with_repository(cluster.shell(), cluster.directory()).run("weft backup restore $REPO");
        let new = Site::taking_over(cluster, keys, &mut self.script).await;
        self.go_on(new).await
    }

    /// A standby follows some steps, and takes over.
    pub(super) async fn stand_by(&mut self, mut old: Site) -> Site {
        let cluster = old.cluster.start_beside();
        self.script.0.push("# a standby follows".into());
        follow(&cluster, &old.cluster, "old");
        self.steps(&mut old, &[None; STEPS_WITH_STANDBY]).await;

        self.script.0.push("# it catches up, and takes over".into());
        let catch_up = || drop(cluster.weft(&["site", "standby", "--from", "old", "--wait"]));
        self.writers.around(&old, &Event::Copies, catch_up).await;
        let keys = old.destroy();
        cluster.weft(&["site", "failover", "old"]);
        let new = Site::taking_over(cluster, keys, &mut self.script).await;
        self.go_on(new).await
    }

    async fn go_on(&mut self, mut site: Site) -> Site {
        let ledger = site.admin.locate(format!("/{MAIN}/{MODELS}")).await.unwrap();
        let (_, skip) = ledger.volume.numbering(ledger.found.ino).await.unwrap();
        self.model.skip_numbers(skip.expect("the numbers skip").count);

        site.serve(&mut self.script, self.has_mounts);
        self.person.arrive(&site, &mut self.script).await;
        Box::pin(self.colleagues.take_over(&site, &mut self.script)).await;
        self.check(&mut site, &Step::default()).await;
        self.writers.check_latest(&site).await;
        self.check_nested(&site);
        site.check_catalog(&self.model).await;
        site.check_quotas(&self.model).await;
        site.check_history(self.published_in_main).await;
        site.check_restrictions(&self.model, self.steps_taken).await;
        site.check_readers(&self.model).await;
        site
    }

    /// A mirror is readable by the same people, and after a failover everything goes on there.
    pub(super) async fn fail_over(&mut self, home: Site) {
        if self.model.volumes.values().any(|volume| volume.is_kept) {
            let command = format!("weft volume flatten {MAIN}");
            self.take(&home, &Step { command, event: Some(Event::Keeps), ..Step::default() }).await;
            home.check_releases(&self.model).await;
        }

        self.script.0.push("# at another site".into());
        let mut away = Site::new(home.cluster.start_beside(), &mut self.script).await;
        trust_by(&home.cluster, &away.cluster, "away", &[]);
        trust_by(&away.cluster, &home.cluster, "home", &["--none"]);
        let mirror = format!("timeout 120 weft mirror create --from home:{MAIN} --to {MAIN} --wait");
        away.run(&mut self.script, format!("{mirror} --lazy; weft mirror keep {MAIN} {MODELS} --wait"));
        self.model.keep_only(MAIN);
        away.serve(&mut self.script, self.has_mounts);
        self.cold.check(&away).await;
        self.person.arrive(&away, &mut self.script).await;
        self.person.check(&away).await;
        away.check_files(&self.model, self.script.0.len()).await;
        away.check_releases(&self.model).await;
        away.check_tables(&self.model);
        away.check_restrictions(&self.model, self.steps_taken).await;

        away.run(&mut self.script, format!("weft mirror delete {MAIN}"));
        self.writers.around(&home, &Event::Copies, || away.run(&mut self.script, mirror)).await;
        away.check_files(&self.model, self.script.0.len()).await;
        away.check_releases(&self.model).await;
        away.check_restrictions(&self.model, self.steps_taken + 1).await;
        away.check_tracking(&self.model);
        away.check_tables(&self.model);
        away.check_topic(&self.model, false);

        drop(home);
        let command = format!("weft mirror promote {MAIN}");
        let promote = Step { command, event: Some(Event::Keeps), ..Step::default() };
        self.take(&away, &promote).await;
        away.check_recorded(&promote).await;

        let ledger = away.admin.locate(format!("/{MAIN}/{MODELS}")).await.unwrap();
        let promotion = ledger.volume.mirror_promotion(away.admin.cred()).await.unwrap();
        self.model.skip_numbers(promotion.expect("it is recorded").numbers_to_skip(None, 0));
        for _ in 0..STEPS_AFTER_FAILOVER {
            self.step(&mut away, None).await;
        }
        away.finish_job();
        away.check_restrictions(&self.model, self.steps_taken).await;
        away.check_readers(&self.model).await;
        self.writers.check_all(&away).await;
    }
}
