//! The lifecycle test: random steps of users on real processes, each followed by a comparison with a small model.
//!
//! `WEFT_SEED` chooses the first seed, and `WEFT_LIFECYCLE_SEEDS` how many run. A failure prints its steps as commands.

mod model;
mod steps;

use std::path::Path;

use rand::SeedableRng;
use rand::rngs::SmallRng;
use weft_client::fs::Fs;
use weft_client::{Connector, process_cred};
use weft_tests::{Cluster, Shell, number};

use self::model::{MAIN, Model, Tree, USERS, Volume, allows, is_file};
use self::steps::Step;
use crate::mirrors::trust_by;

const STEPS: usize = 50;

/// The commands so far, which it prints if the test fails.
struct Script(Vec<String>);

impl Drop for Script {
    fn drop(&mut self) {
        if std::thread::panicking() {
            weft_tests::say(&self.0.join("\n"));
        }
    }
}

/// A cluster with the model's users and policies.
struct Site {
    cluster: Cluster,
    shell: Shell,
}

impl Site {
    fn new(cluster: Cluster, script: &mut Script) -> Site {
        let site = Site { shell: cluster.shell(), cluster };
        for user in USERS {
            let who = format!("'u:admin | u:{user}'");
            site.run(script, format!("weft user add {user} --uids '*' --out {user}"));
            site.run(script, format!("weft policy create {user} --read {who} --write {who}"));
        }
        site
    }

    fn run(&self, script: &mut Script, command: String) {
        self.take(script, &Step { user: "admin", command, error: None, recorded: None });
    }

    fn take(&self, script: &mut Script, step: &Step) {
        let command = match step.user {
            "admin" => step.command.clone(),
            user => format!("WEFT_CREDENTIAL={user} {}", step.command),
        };
        script.0.push(format!("{command}{}", if step.error.is_some() { "    # fails" } else { "" }));
        match step.error {
            Some(cause) => self.shell.fails(&command, cause),
            None => drop(self.shell.run(&command)),
        }
    }

    /// Each user tries each file of a volume and of its snapshots, with a new client.
    async fn check<'a>(&self, volumes: impl Iterator<Item = (&'a String, &'a Volume)> + Clone) {
        for user in USERS {
            let credential = self.shell.directory.join(user);
            let connector = Connector::from_env_or(Some(&self.cluster.connect()), Some(&credential)).unwrap();
            let fs = Fs::new(connector.connect().await.unwrap(), process_cred());
            for (name, volume) in volumes.clone() {
                check_tree(&fs, user, volume, &format!("/{name}"), &volume.tree).await;
                for (snapshot, tree) in &volume.snapshots {
                    check_tree(&fs, user, volume, &format!("/{name}/.snapshot/{snapshot}"), tree).await;
                }
            }
            fs.client().close().await.unwrap();
        }
    }
}

async fn check_tree(fs: &Fs, user: &str, volume: &Volume, top: &str, tree: &Tree) {
    for (path, number) in tree.iter().filter(|(path, _)| is_file(path)) {
        let whole = Path::new(top).join(path);
        let read = fs.read(&whole).await.map(|bytes| bytes.to_vec()).map_err(|error| error.errno());
        let is_allowed = allows(&volume.to_read(tree, path), user);
        let expected = if is_allowed { Ok(format!("{number}\n").into_bytes()) } else { Err(libc::EACCES) };
        assert_eq!(read, expected, "{user} reads {}", whole.display());
    }
}

async fn run(seed: u64) {
    let mut script = Script(vec![format!("# WEFT_SEED={seed}")]);
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut model = Model::new();
    let home = Site::new(Cluster::start_secure(1), &mut script);
    home.run(&mut script, format!("weft volume create {MAIN}"));

    let mut recorded = Vec::new();
    for _ in 0..STEPS {
        let step = steps::next(&mut model, &mut rng);
        home.take(&mut script, &step);
        recorded.extend(step.recorded);
        home.check(model.volumes.iter()).await;
    }

    let trail = home.shell.json("weft audit --user admin --json");
    let mut actions = trail.as_array().unwrap().iter().map(|record| record["action"].clone());
    assert!(recorded.iter().all(|wanted| actions.any(|action| action == *wanted)), "{recorded:?} in {trail}");

    // A mirror is readable by the same people, and goes on under the same policies after a failover.
    if model.volumes.values().any(|volume| volume.is_kept) {
        home.run(&mut script, format!("weft volume flatten {MAIN}"));
    }
    script.0.push("# at another site".into());
    let away = Site::new(home.cluster.start_beside(), &mut script);
    trust_by(&home.cluster, &away.cluster, "away", &[]);
    trust_by(&away.cluster, &home.cluster, "home", &["--none"]);
    away.run(&mut script, format!("timeout 120 weft mirror create --from home:{MAIN} --to {MAIN} --wait"));
    model.volumes.retain(|name, _| name == MAIN);
    model.volume(MAIN).snapshots.clear();
    away.check(model.volumes.iter()).await;

    away.run(&mut script, format!("weft mirror promote {MAIN}"));
    for _ in 0..STEPS / 5 {
        away.take(&mut script, &steps::next(&mut model, &mut rng));
        away.check(model.volumes.iter()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policies_hold_through_everyday_operations() {
    // The default seeds include a mirror of a volume whose labels were rolled back.
    let first = number("WEFT_SEED", 9100);
    for seed in first..first + number("WEFT_LIFECYCLE_SEEDS", 2) {
        run(seed).await;
    }
}
