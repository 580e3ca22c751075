//! The random steps. Each changes the model, and returns the command that must do the same.

use std::path::{Path, PathBuf};

use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, IteratorRandom};

use super::model::{MAIN, Model, Policies, Snapshot, USERS, allows, is_file};
use super::nested::Which;
use super::tracking::Call;
use super::writers::Event;

const MAX_VOLUMES: usize = 3;
const MAX_SNAPSHOTS: usize = 2;
const MAX_FILES: usize = 4;
/// A step of a given kind counts as impossible after this many draws.
const MAX_DRAWS: usize = 200;

/// Returns `None` if no such step is possible with this draw.
type Choose = fn(&mut Chooser<'_>) -> Option<Step>;

/// The name and the weight of each kind of step.
const KINDS: &[(&str, u32, Choose)] = &[
    ("mkdir", 4, |it| it.mkdir()),
    ("put", 4, |it| it.put()),
    ("remove", 2, |it| it.remove()),
    ("rename", 5, |it| it.rename()),
    ("attach", 2, |it| it.attach().map(Step::under_writers)),
    ("detach", 2, |it| it.detach().map(Step::under_writers)),
    ("snapshot", 2, |it| it.snapshot().map(Step::under_writers)),
    ("clone", 2, |it| it.clone_snapshot().map(Step::under_writers)),
    ("rollback", 1, |it| it.roll_back(false)),
    ("resume-rollback", 1, |it| it.roll_back(true)),
    ("promote", 2, |it| it.promote()),
    ("delete-clone", 1, |it| it.delete_clone().map(Step::under_writers)),
    ("undelete-clone", 2, |it| it.undelete_clone().map(Step::under_writers)),
    ("restore-file", 2, |it| it.restore_file()),
    ("publish-dataset", 3, |it| it.publish_dataset()),
    ("publish-model", 2, |it| it.publish_model()),
    ("retire-model", 2, |it| it.retire_model()),
    ("retire-dataset", 2, |it| it.retire_dataset()),
    ("prune", 1, |it| it.prune_models()),
    ("erase", 2, |it| it.erase()),
    ("restore-erased", 2, |it| it.restore_erased()),
    ("train", 3, |it| it.train()),
    ("lift", 3, |it| it.lift()),
    ("derive", 1, |it| it.derive()),
    ("protect", 1, |it| it.protect()),
    ("move-champion", 3, |it| it.move_champion()),
    ("annotate", 3, |it| it.annotate()),
    ("produce", 3, |it| it.produce()),
    ("commit", 2, |it| it.commit()),
    ("govern-topic", 1, |it| it.govern_topic().map(Step::under_writers)),
    ("commit-table", 3, |it| it.commit_table()),
    ("log-run", 3, |it| it.log_run()),
    ("delete-run", 2, |it| it.delete_run()),
    ("register", 3, |it| it.register()),
    ("quota", 1, |it| it.set_quota().map(Step::under_writers)),
    ("rename-above-junctions", 1, |it| it.rename_above_junctions()),
    ("undelete-models", 1, |it| it.undelete_elsewhere(Which::Models)),
    ("undelete-data", 1, |it| it.undelete_elsewhere(Which::Data)),
    ("end-sign-in", 1, |it| it.end_sign_in()),
];

/// A command, and what it must lead to.
pub(super) struct Step {
    pub(super) user: &'static str,
    pub(super) command: String,
    /// Words of the error, if it must fail.
    pub(super) error: Option<&'static str>,
    /// The action that the audit trail must have once more.
    pub(super) recorded: Option<&'static str>,
    /// The number of records that the consumer group commits afterwards.
    pub(super) commit: Option<usize>,
    /// What the user does afterwards through MLflow's API.
    pub(super) call: Option<Call>,
    /// The volume whose Iceberg table gets this number afterwards.
    pub(super) table_commit: Option<(String, u64)>,
    /// What the command does to the writers, if they run during it.
    pub(super) event: Option<Event>,
    /// The directory of a job that starts afterwards.
    pub(super) job: Option<String>,
    /// The rollback that the library takes as far as the swap. That call is the event, and the command finishes it.
    pub(super) begun: Option<Fork>,
    /// It may add or lift an inherited policy, or erase a version.
    pub(super) changes_restrictions: bool,
}

/// A new volume from a snapshot of the main one.
pub(super) struct Fork {
    pub(super) snapshot: String,
    pub(super) name: String,
}

impl Default for Step {
    fn default() -> Step {
        Step {
            user: "admin",
            command: String::new(),
            error: None,
            recorded: None,
            commit: None,
            call: None,
            table_commit: None,
            event: None,
            job: None,
            begun: None,
            changes_restrictions: false,
        }
    }
}

impl Step {
    pub(super) fn by_admin(command: String, recorded: Option<&'static str>) -> Option<Step> {
        Some(Step { command, recorded, ..Step::default() })
    }

    /// A rollback or a promotion, which leaves the former main volume under the name `kept`.
    fn swap(command: String, kept: &str) -> Option<Step> {
        let event = Some(Event::Replaces { kept: format!("/{kept}") });
        Some(Step { command, recorded: Some("volume-promoted"), event, ..Step::default() })
    }

    pub(super) fn changing_restrictions(self) -> Step {
        Step { changes_restrictions: true, ..self }
    }

    /// A command that is refused is no event.
    fn under_writers(self) -> Step {
        Step { event: self.error.is_none().then_some(Event::Keeps), ..self }
    }
}

/// Chooses steps in one volume.
pub(super) struct Chooser<'a> {
    pub(super) model: &'a mut Model,
    pub(super) rng: &'a mut SmallRng,
    pub(super) volume: String,
}

/// Draws steps until one is possible. One of the `wanted` kind that is not refused comes first, if there is any.
pub(super) fn next(model: &mut Model, rng: &mut SmallRng, wanted: Option<&str>) -> Step {
    if let Some(wanted) = wanted {
        let names: Vec<&str> = KINDS.iter().map(|(name, ..)| *name).collect();
        let nth = names.iter().position(|name| *name == wanted);
        let (_, _, choose) = KINDS[nth.unwrap_or_else(|| panic!("{wanted:?} is none of the steps {names:?}"))];

        // A step that is refused leaves the model as it was.
        if let Some(step) = (0..MAX_DRAWS).filter_map(|_| draw(model, rng, choose)).find(|step| step.error.is_none()) {
            return step;
        }
    }

    loop {
        let (_, _, choose) = *KINDS.choose_weighted(rng, |(_, weight, _)| *weight).unwrap();
        if let Some(step) = draw(model, rng, choose) {
            return step;
        }
    }
}

fn draw(model: &mut Model, rng: &mut SmallRng, choose: Choose) -> Option<Step> {
    let writable = model.volumes.iter().filter(|(_, volume)| !volume.is_kept).map(|(name, _)| name.clone());
    let volume = writable.choose(rng).unwrap();

    let step = choose(&mut Chooser { model, rng, volume })?;
    model.note_ended();
    Some(step)
}

impl Chooser<'_> {
    pub(super) fn existing(&mut self, is_wanted: impl Fn(&Path) -> bool) -> Option<PathBuf> {
        self.model.volumes[&self.volume].tree.keys().filter(|path| is_wanted(path)).choose(self.rng).cloned()
    }

    /// Directories have few names, so that paths are often used again.
    fn vacant(&mut self) -> Option<PathBuf> {
        let path = Path::new(["a", "b", "a/a", "a/b", "b/a"].choose(self.rng)?);
        let tree = &self.model.volumes[&self.volume].tree;
        let has_parent = path.parent().is_some_and(|parent| parent == Path::new("") || tree.contains_key(parent));
        (has_parent && !tree.contains_key(path)).then(|| path.into())
    }

    pub(super) fn at(&self, path: &Path) -> String {
        format!("/{}/{}", self.volume, path.display())
    }

    /// A step by any user, which needs the right to write under some policies.
    fn write(&mut self, command: String, needed: &Policies, change: impl FnOnce(&mut Model, &str)) -> Option<Step> {
        let user = *["admin", USERS[0], USERS[1]].choose(self.rng)?;
        let is_allowed = allows(needed, user);
        if is_allowed {
            change(self.model, &self.volume);
        }
        Some(Step { user, command, error: (!is_allowed).then_some("permission denied"), ..Step::default() })
    }

    fn create(&mut self, command: String, path: PathBuf, number: u64) -> Option<Step> {
        let needed = self.model.volumes[&self.volume].policies(&path);
        self.write(command, &needed, |model, volume| _ = model.volume(volume).tree.insert(path, number))
    }

    fn mkdir(&mut self) -> Option<Step> {
        let path = self.vacant()?;
        let number = self.model.next_number();
        self.create(format!("weft mkdir {}", self.at(&path)), path, number)
    }

    fn put(&mut self) -> Option<Step> {
        let files = self.model.volumes[&self.volume].tree.keys().filter(|path| is_file(path)).count();
        let dir = self.existing(|path| !is_file(path) && files < MAX_FILES)?;
        let number = self.model.next_number();
        let path = dir.join(format!("{number}.csv"));
        self.create(format!("weft put - {} <<<{number}", self.at(&path)), path, number)
    }

    fn remove(&mut self) -> Option<Step> {
        let path = self.existing(|_| true)?;
        let command = format!("weft rm -r {}", self.at(&path));
        let remove = |model: &mut Model, volume: &str| model.volume(volume).tree.retain(|at, _| !at.starts_with(&path));

        // A user might remove a part of a tree.
        let volume = &self.model.volumes[&self.volume];
        if volume.tree.keys().filter(|at| at.starts_with(&path)).count() > 1 {
            remove(self.model, &self.volume);
            return Step::by_admin(command, None);
        }
        let needed = volume.to_replace(&path);
        self.write(command, &needed, remove)
    }

    fn rename(&mut self) -> Option<Step> {
        let from = self.existing(|_| true)?;
        let to = match is_file(&from) {
            true => self.existing(|path| !is_file(path))?.join(from.file_name()?),
            false => self.vacant()?,
        };
        if to.starts_with(&from) {
            return None;
        }

        let command = format!("weft mv {} {}", self.at(&from), self.at(&to));
        let volume = &self.model.volumes[&self.volume];
        if !volume.policies(from.parent()?).is_subset(&volume.policies(&to)) {
            return Some(Step { command, error: Some(""), ..Step::default() });
        }
        let needed = &volume.to_replace(&from) | &volume.to_replace(&to);
        self.write(command, &needed, |model, volume| model.rename(volume, &from, &to))
    }

    fn attach(&mut self) -> Option<Step> {
        let path = self.existing(|path| !is_file(path))?;
        let policy = *USERS.choose(self.rng)?;
        self.model.attach(&self.volume, policy, &path);
        Step::by_admin(format!("weft policy attach {policy} {}", self.at(&path)), Some("policy-attached"))
    }

    fn detach(&mut self) -> Option<Step> {
        let volume = &self.model.volumes[&self.volume];
        // A directory that is gone may have been forgotten.
        let rule = volume.rules.iter().filter(|rule| volume.is_listed(rule)).choose(self.rng)?;
        let policy = rule.policy;
        let path = volume.shown(rule).clone();

        let command = format!("weft policy detach {policy} {}", self.at(&path));
        match self.model.detach(&self.volume, policy, &path) {
            true => Step::by_admin(command, Some("policy-detached")),
            false => Some(Step { command, error: Some("cannot detach"), ..Step::default() }),
        }
    }

    fn snapshot(&mut self) -> Option<Step> {
        let name = format!("s{}", self.model.next_number());
        let main = self.model.volume(MAIN);
        if main.snapshots.len() == MAX_SNAPSHOTS || !main.tree.keys().any(|path| is_file(path)) {
            return None;
        }
        main.snapshots.push(Snapshot { name: name.clone(), tree: main.tree.clone(), contents: main.contents.clone() });
        Step::by_admin(format!("weft snapshot create {MAIN}@{name}"), None)
    }

    fn fork(&mut self) -> Option<Fork> {
        let snapshots = self.model.volumes[MAIN].snapshots.iter().map(|snapshot| snapshot.name.clone());
        let (nth, snapshot) =
            snapshots.enumerate().choose(self.rng).filter(|_| self.model.volumes.len() < MAX_VOLUMES)?;
        let name = format!("c{}", self.model.next_number());
        self.model.clone_snapshot(nth, &name);
        Some(Fork { snapshot, name })
    }

    fn clone_snapshot(&mut self) -> Option<Step> {
        let Fork { snapshot, name } = self.fork()?;
        Step::by_admin(format!("weft volume clone {MAIN}@{snapshot} {name}"), Some("volume-made"))
    }

    fn roll_back(&mut self, is_resumed: bool) -> Option<Step> {
        let fork = self.fork()?;
        let Fork { snapshot, name } = &fork;
        self.model.promote(name);

        let mut command = format!("weft snapshot rollback {MAIN}@{snapshot} --keep {name} --discard-releases");
        if is_resumed {
            // It finishes the rollback, and refuses to discard what the writers have added since.
            command = format!("said=$(! {command} 2>&1); grep 'may have changed since' <<<$said");
        }
        let step = Step::swap(command, name)?;
        Some(Step { begun: is_resumed.then_some(fork), ..step })
    }

    fn promote(&mut self) -> Option<Step> {
        let name = Some(&self.volume).filter(|name| *name != MAIN)?;
        self.model.promote(name);
        Step::swap(format!("weft volume promote {name} --as {MAIN} --discard-releases"), name)
    }

    fn delete_clone(&mut self) -> Option<Step> {
        let name = Some(&self.volume).filter(|name| *name != MAIN)?;
        let command = format!("weft volume delete {name} --yes");
        if self.rng.random() {
            return Some(Step { command, error: Some("--discard-releases"), ..Step::default() });
        }

        self.model.volumes.remove(name);
        // A volume that is kept would hold the inputs of its releases.
        Step::by_admin(format!("{command} --discard-releases --now"), Some("volume-deleted"))
    }

    /// It changes nothing.
    fn undelete_clone(&mut self) -> Option<Step> {
        let name = Some(&self.volume).filter(|name| *name != MAIN)?;
        let command = format!("weft volume delete {name} --yes --discard-releases; weft volume undelete {name}");
        Step::by_admin(command, Some("volume-undeleted"))
    }

    /// The model knows a file by its content, so the copy goes again once it has been read.
    fn restore_file(&mut self) -> Option<Step> {
        let main = &self.model.volumes[MAIN];
        let snapshot = main.snapshots.choose(self.rng)?;
        let is_removed = |(path, number): &(&PathBuf, &u64)| {
            let has_parent = path.parent().is_some_and(|dir| main.tree.get(dir) == snapshot.tree.get(dir));
            is_file(path) && has_parent && !main.tree.values().any(|other| other == *number)
        };
        let (path, number) = snapshot.tree.iter().filter(is_removed).choose(self.rng)?;

        let path = format!("/{MAIN}/{}", path.display());
        let restore = format!("weft restore {path} --from {}", snapshot.name);
        Step::by_admin(format!("{restore}; weft cat {path} | grep -x {number}; weft rm {path}"), None)
    }
}
