//! Data that has moved under a policy stays closed in snapshots and clones, however the leader's search interleaves.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use proptest::prelude::*;
use proptest::sample::Index;
use weft_core::access::guard::{Edit, Judge, MoveSearch, Subject};
use weft_core::access::principal::Principal;
use weft_core::entry::{Command, Cred};
use weft_core::governance::hints::Birth;
use weft_core::governance::{Policy, Rules};
use weft_core::ids::{Epoch, Ino, SiteId, SlotId, TenantId, VolumeId};
use weft_core::level::FeatureLevel;
use weft_core::machine;
use weft_core::namespace::inode::Kind;
use weft_core::namespace::labels::Guard;
use weft_core::namespace::moves::{self, MoveStep};
use weft_core::namespace::op::{Op, RenameMode};
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Found, Query};
use weft_core::namespace::restrictions::{Inherited, Restriction};
use weft_core::namespace::snapshot::Snapshot;
use weft_core::namespace::step::Step;
use weft_core::site::{ClusterMap, Volume};

use crate::machine::clones::{ask, clone_of, on, take};
use crate::machine::group::{CLIENT, CountingView, Group, SPACE, VOLUME, name};

/// A volume, now or in a snapshot.
type State = (VolumeId, Option<Epoch>);

#[derive(Clone, Debug)]
struct Entry {
    parent: Ino,
    name: String,
    birth: Birth,
    is_dir: bool,
    /// The entry, and the directories above it.
    chain: Vec<Birth>,
}

/// A space, its leader, and one policy that admits only ada.
struct World {
    group: Group,
    map: ClusterMap,
    rules: Rules,
    main: VolumeId,
    search: Option<MoveSearch>,
    was_long: bool,
}

impl World {
    fn at_level(level: FeatureLevel) -> World {
        let mut group = Group::new();
        group.own(Command::RaiseFeatureLevel(level.0)).reply.unwrap();
        let ada = || "u:ada".parse().unwrap();
        let policy = Policy { name: "p".into(), read: ada(), write: ada(), ..Policy::default() };
        let rules = Rules { policies: vec![policy], ..Rules::default() };

        let mut world = World { group, map: ClusterMap::default(), rules, main: VOLUME, search: None, was_long: false };
        world.add_volume();
        world
    }

    fn new() -> World {
        World::at_level(FeatureLevel::REFERENCES)
    }

    fn add_volume(&mut self) -> VolumeId {
        let id = self.map.volumes.last().map_or(1, |last| last.id.0 + 1);
        self.map.volumes.push(Volume {
            id: VolumeId(id),
            slot: SlotId(id),
            space: SPACE,
            ready: true,
            ..Volume::default()
        });
        VolumeId(id)
    }

    fn judge<T>(&self, user: &str, volume: VolumeId, ask: impl FnOnce(&mut Judge<'_>) -> T) -> T {
        let user = Principal { name: user.into(), roles: vec!["governance".into()], ..Principal::default() };
        let cred = Cred::root();
        let guard = Guard::default();
        let subject =
            Subject { user: &user, cred: &cred, rules: &self.rules, tenant: TenantId(0), now: 0, gateway: false };
        ask(&mut Judge::new(&self.group.records, volume, &guard, subject))
    }

    fn step(&mut self, step: Step) -> Outcome {
        self.group.own(Command::Step(step)).reply.unwrap()
    }

    fn edit(&mut self, volume: VolumeId, edit: &Edit) {
        if let Some(change) = edit.plan(&self.group.records, &self.map.volumes, volume).unwrap().unwrap() {
            self.step(Step::Rebind { volume, change: Box::new(change) });
        }
    }

    fn attach(&mut self, dir: Ino) {
        self.edit(self.main, &Edit::Label { dir, policy: Some("p".into()), attach: true });
    }

    /// As the leader, for ada. `None` if it is refused.
    fn change_in(&mut self, volume: VolumeId, mut op: Op) -> Option<Outcome> {
        let decide = |judge: &mut Judge<'_>| judge.op(CLIENT, &mut op).unwrap().ok().map(|()| judge.prerequisite());
        if let Some(edit) = self.judge("ada", volume, decide)? {
            self.edit(volume, &edit);
        }
        self.group.time += 1;
        on(&mut self.group, volume, op).reply.ok()
    }

    fn make(&mut self, parent: Ino, text: &str, is_dir: bool) -> Ino {
        let op = match is_dir {
            true => Op::Mkdir { parent, name: name(text), mode: 0o777 },
            false => Op::Create { parent, name: name(text), mode: 0o666, exclusive: true },
        };
        self.change_in(self.main, op).unwrap();
        let found = ask(&self.group, self.main, Query::Lookup { parent, name: name(text) });
        let Ok(Answer::Found(Found::Inode(attr))) = found else { panic!("{found:?}") };
        attr.ino
    }

    fn rename_in(&mut self, volume: VolumeId, parent: Ino, text: &str, new_parent: Ino, new_text: &str) -> bool {
        let mode = RenameMode::NoReplace;
        let op = Op::Rename { parent, name: name(text), new_parent, new_name: name(new_text), mode };
        self.change_in(volume, op).is_some()
    }

    fn clone_from(&mut self, origin: VolumeId, snapshot: &Snapshot) -> VolumeId {
        self.follow();
        let clone = self.add_volume();
        clone_of(&mut self.group, origin, snapshot, clone).reply.unwrap();
        clone
    }

    fn promote(&mut self, clone: VolumeId) {
        let at = |id| self.map.volumes.iter().position(|volume| volume.id == id).unwrap();
        let both = [clone, self.main].map(at);
        let [new, old] = self.map.volumes.get_disjoint_mut(both).unwrap();
        std::mem::swap(&mut new.slot, &mut old.slot);
        self.main = clone;
    }

    fn flatten(&mut self, volume: VolumeId) {
        on(&mut self.group, volume, Op::SettleClone).reply.unwrap();
        while self.step(Step::Settle { volume }) == (Outcome::Stepped { more: true }) {}
    }

    fn purge(&mut self, volume: VolumeId) {
        while self.step(Step::DropVolume { volume }) == (Outcome::Stepped { more: true }) {}
        self.map.volumes.retain(|each| each.id != volume);
    }

    /// Returns whether the queue had an entry.
    fn search_one_page(&mut self) -> bool {
        let begin = || MoveSearch::new(&self.group.records, &self.map, SPACE, self.was_long).unwrap().unwrap();
        let Some(mut search) = self.search.take().or_else(begin) else { return false };

        let page = search.step(&self.group.records).unwrap().unwrap();
        for step in page.steps {
            self.step(step);
        }
        match page.is_last {
            true => self.was_long = search.was_long(),
            false => self.search = Some(search),
        }
        true
    }

    fn follow(&mut self) {
        while self.search_one_page() {}
    }

    fn reap(&mut self) {
        let records = &self.group.records;
        let orphans = machine::pending_steps(records).unwrap().orphans;
        let mut kept = moves::unexamined(records, &orphans).unwrap();
        kept.extend(machine::removed_parents(records, kept.clone()).unwrap());

        for (volume, ino) in orphans.into_iter().filter(|orphan| !kept.contains(orphan)) {
            self.step(Step::ReapOrphans { volume, inos: vec![ino] });
        }
    }

    fn is_open(&self, (volume, epoch): State, ino: Ino) -> bool {
        let inspect = |user| self.judge(user, volume, |judge| judge.inspect_at(epoch, ino)).unwrap().unwrap().readable;
        assert!(inspect("ada"));
        inspect("ben")
    }

    fn entries(&self, (volume, epoch): State) -> Vec<Entry> {
        let query = |query| match epoch {
            Some(epoch) => ask(&self.group, volume, Query::At { epoch, query: Box::new(query) }),
            None => ask(&self.group, volume, query),
        };

        let mut all: Vec<Entry> = Vec::new();
        let mut dirs = vec![(Ino::ROOT, Vec::new())];
        while let Some((parent, above)) = dirs.pop() {
            let listing = query(Query::Readdir { dir: parent, after: None, limit: 1000, with_attrs: false });
            let Ok(Answer::Entries { entries, .. }) = listing else { panic!("{listing:?}") };
            for entry in entries {
                let found = query(Query::Lookup { parent, name: entry.name.clone() });
                let Ok(Answer::Found(Found::Inode(attr))) = found else { panic!("{found:?}") };

                let birth = Birth::from(&attr);
                let chain = [&above[..], &[birth]].concat();
                let is_dir = attr.kind == Kind::Directory;
                dirs.extend(is_dir.then(|| (attr.ino, chain.clone())));
                all.push(Entry { parent, name: entry.name.to_string(), birth, is_dir, chain });
            }
        }
        all
    }
}

#[derive(Clone, Debug)]
enum Action {
    Make { dir: Index, is_dir: bool },
    Move { entry: Index, dir: Index, keeps_name: bool },
    Remove(Index),
    Attach(Index),
    Inherit(Index),
    Snapshot,
    Clone { snapshot: Index, is_flattened: bool, is_promoted: bool },
    Search,
    Reap,
}

fn action() -> impl Strategy<Value = Action> {
    let index = any::<Index>;
    prop_oneof![
        6 => (index(), any::<bool>()).prop_map(|(dir, is_dir)| Action::Make { dir, is_dir }),
        8 => (index(), index(), any::<bool>()).prop_map(|(entry, dir, keeps_name)| Action::Move { entry, dir, keeps_name }),
        4 => index().prop_map(Action::Remove),
        1 => index().prop_map(Action::Attach),
        1 => index().prop_map(Action::Inherit),
        2 => Just(Action::Snapshot),
        1 => (index(), any::<[bool; 2]>()).prop_map(|(snapshot, [is_flattened, is_promoted])| {
            Action::Clone { snapshot, is_flattened, is_promoted }
        }),
        3 => Just(Action::Search),
        2 => Just(Action::Reap),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 150, max_shrink_iters: 4000, ..ProptestConfig::default() })]

    #[test]
    fn what_was_closed_in_the_volume_is_closed_in_every_copy(actions in prop::collection::vec(action(), 1..80)) {
        let mut world = World::new();
        let mut snapshots: Vec<(VolumeId, Snapshot)> = Vec::new();
        // What has come under the policy in the main volume, and the directories that each inode has been in.
        let mut closed = BTreeSet::new();
        let mut directories = BTreeMap::<Birth, BTreeSet<Birth>>::new();
        let mut tops = BTreeSet::new();

        for (nth, action) in actions.into_iter().enumerate() {
            let main = world.main;
            let entries = world.entries((main, None));
            let dirs: Vec<&Entry> = entries.iter().filter(|entry| entry.is_dir).collect();
            let any_dir = |index: Index| dirs.get(index.index(dirs.len() + 1)).map_or(Ino::ROOT, |dir| dir.birth.ino);
            let new_name = format!("n{nth}");
            let open: Vec<Birth> =
                entries.iter().map(|entry| entry.birth).filter(|it| world.is_open((main, None), it.ino)).collect();

            match action {
                Action::Make { dir, is_dir } => _ = world.make(any_dir(dir), &new_name, is_dir),
                Action::Move { entry, dir, keeps_name } if !entries.is_empty() => {
                    let Entry { parent, name, .. } = entry.get(&entries);
                    world.rename_in(main, *parent, name, any_dir(dir), if keeps_name { name } else { &new_name });
                }
                Action::Remove(entry) if !entries.is_empty() => {
                    let Entry { parent, name: text, is_dir, .. } = entry.get(&entries).clone();
                    let name = name(&text);
                    world.change_in(main, if is_dir { Op::Rmdir { parent, name } } else { Op::Unlink { parent, name } });
                }
                Action::Attach(dir) if !dirs.is_empty() => {
                    tops.insert(dir.get(&dirs).birth);
                    world.attach(dir.get(&dirs).birth.ino);
                }
                Action::Inherit(dir) if !dirs.is_empty() => {
                    tops.insert(dir.get(&dirs).birth);
                    let list = vec![(dir.get(&dirs).birth, Restriction::inheriting(vec![Inherited::new("p", "/in")]))];
                    world.step(Step::Restrict { volume: main, list });
                }
                Action::Snapshot => snapshots.push((main, take(&mut world.group, main, &new_name))),
                Action::Clone { snapshot, is_flattened, is_promoted } if !snapshots.is_empty() => {
                    let (origin, snapshot) = snapshot.get(&snapshots);
                    let clone = world.clone_from(*origin, snapshot);
                    if is_flattened {
                        world.flatten(clone);
                    }
                    if is_promoted {
                        world.promote(clone);
                    }
                }
                Action::Search => _ = world.search_one_page(),
                Action::Reap => world.reap(),
                _ => {}
            }

            for Entry { birth, chain, .. } in world.entries((main, None)) {
                if open.contains(&birth) && !world.is_open((main, None), birth.ino) {
                    closed.insert(birth);
                }
                directories.entry(birth).or_default().extend(chain);
            }
        }

        world.follow();
        world.reap();
        world.group.check();

        // Only what has been below a governed directory may be closed.
        let mut explained = tops;
        while let Some((birth, _)) = directories.iter().find(|(it, dirs)| !explained.contains(*it) && !dirs.is_disjoint(&explained)) {
            explained.insert(*birth);
        }

        let in_snapshots = snapshots.iter().map(|(volume, snapshot)| (*volume, Some(snapshot.epoch)));
        for state in world.map.volumes.iter().map(|volume| (volume.id, None)).chain(in_snapshots) {
            for Entry { birth, name, .. } in world.entries(state) {
                let is_open = world.is_open(state, birth.ino);
                prop_assert!(!is_open || !closed.contains(&birth), "{name} is open in {state:?}");
                prop_assert!(is_open || explained.contains(&birth), "{name} is closed in {state:?}");
            }
        }
    }
}

/// `/open/file` in a snapshot, and a policy on `/secret`.
struct Scene {
    world: World,
    open: Ino,
    secret: Ino,
    file: Ino,
    snapshot: Snapshot,
}

impl Scene {
    fn new(mut world: World) -> Scene {
        let open = world.make(Ino::ROOT, "open", true);
        let secret = world.make(Ino::ROOT, "secret", true);
        let file = world.make(open, "file", false);
        let snapshot = take(&mut world.group, VOLUME, "s");
        world.attach(secret);
        Scene { world, open, secret, file, snapshot }
    }

    fn hide_in(&mut self, volume: VolumeId) {
        assert!(self.world.rename_in(volume, self.open, "file", self.secret, "file"));
    }

    fn delete(&mut self) {
        self.world.change_in(VOLUME, Op::Unlink { parent: self.secret, name: name("file") }).unwrap();
    }

    fn is_open_in_snapshot(&self) -> bool {
        self.world.is_open((VOLUME, Some(self.snapshot.epoch)), self.file)
    }
}

#[test]
fn a_snapshot_stays_closed_while_a_deleted_file_waits_in_the_queue() {
    let mut scene = Scene::new(World::new());
    scene.hide_in(VOLUME);
    scene.delete();
    scene.world.reap();
    assert!(!scene.is_open_in_snapshot());

    scene.world.follow();
    scene.world.reap();
    assert_eq!(machine::pending_steps(&scene.world.group.records).unwrap().orphans, []);
    assert!(!scene.is_open_in_snapshot());
}

#[test]
fn a_rollback_stays_closed_without_the_kept_volume_until_the_policy_is_detached() {
    let mut scene = Scene::new(World::new());
    scene.hide_in(VOLUME);
    let Scene { mut world, file, snapshot, .. } = scene;
    let clone = world.clone_from(VOLUME, &snapshot);
    world.promote(clone);
    world.flatten(clone);
    world.purge(VOLUME);
    assert!(!world.is_open((clone, None), file));

    world.edit(clone, &Edit::Detach { path: "/secret".into(), policy: "p".into() });
    assert!(world.is_open((clone, None), file));
}

#[test]
fn a_move_in_a_clone_reaches_only_what_is_made_from_that() {
    let mut scene = Scene::new(World::new());
    let [clone, sibling] = [(); 2].map(|()| scene.world.clone_from(VOLUME, &scene.snapshot));
    let later = take(&mut scene.world.group, clone, "later");
    let nested = scene.world.clone_from(clone, &later);
    scene.world.flatten(nested);

    scene.hide_in(clone);
    scene.world.follow();
    let open = [VOLUME, sibling, nested].map(|volume| scene.world.is_open((volume, None), scene.file));
    assert_eq!(open, [true, true, false]);
    assert!(scene.is_open_in_snapshot());
}

#[test]
fn a_file_that_leaves_a_policy_on_trial_is_open_again() {
    let mut scene = Scene::new(World::new());
    scene.hide_in(VOLUME);
    scene.world.follow();

    scene.world.rules.policies[0].audit_only = true;
    assert!(scene.world.rename_in(VOLUME, scene.secret, "file", scene.open, "file"));
    scene.world.rules.policies[0].audit_only = false;
    scene.world.follow();
    assert!(scene.is_open_in_snapshot());
}

#[test]
fn an_attachment_outlasts_its_directory_while_copies_need_it() {
    let mut scene = Scene::new(World::new());
    let dir = scene.world.make(Ino::ROOT, "new", true);
    scene.world.attach(dir);
    assert!(scene.world.rename_in(VOLUME, Ino::ROOT, "new", Ino::ROOT, "renamed"));
    scene.world.edit(VOLUME, &Edit::Detach { path: "/new".into(), policy: "p".into() });

    scene.secret = dir;
    scene.hide_in(VOLUME);
    scene.delete();
    scene.world.change_in(VOLUME, Op::Rmdir { parent: Ino::ROOT, name: name("renamed") }).unwrap();
    scene.world.follow();
    scene.world.reap();

    // Any attachment prunes the list.
    let other = scene.world.make(Ino::ROOT, "other", true);
    scene.world.attach(other);
    assert!(!scene.is_open_in_snapshot());
}

#[test]
fn a_record_follows_a_directory_that_has_left_while_no_policy_was_attached() {
    let mut scene = Scene::new(World::new());
    let secret = scene.secret;
    scene.secret = scene.world.make(secret, "box", true);
    scene.hide_in(VOLUME);
    scene.world.follow();

    scene.world.edit(VOLUME, &Edit::Detach { path: "/secret".into(), policy: "p".into() });
    assert!(scene.world.rename_in(VOLUME, secret, "box", Ino::ROOT, "box"));
    scene.world.follow();
    scene.world.attach(secret);
    scene.world.follow();
    assert!(scene.is_open_in_snapshot());
}

#[test]
fn a_record_of_a_replaced_volume_follows_the_file_in_its_successor() {
    let mut scene = Scene::new(World::new());
    scene.hide_in(VOLUME);
    let later = take(&mut scene.world.group, VOLUME, "later");
    let Scene { mut world, open, secret, file, .. } = scene;
    let clone = world.clone_from(VOLUME, &later);
    world.promote(clone);

    world.edit(clone, &Edit::Detach { path: "/secret".into(), policy: "p".into() });
    assert!(world.rename_in(clone, secret, "file", open, "file"));
    world.attach(secret);
    world.follow();
    assert!(world.is_open((clone, None), file));
}

#[test]
fn a_record_that_comes_back_from_another_site_replaces_the_original() {
    let site = SiteId(7);
    let sent = |scene: &Scene| {
        let file = Birth::from(&scene.world.group.attr(scene.file));
        moves::for_mirror(&scene.world.group.records, site, VOLUME, [file]).unwrap().unwrap()
    };
    let [mut home, mut away] = [(); 2].map(|()| Scene::new(World::new()));
    for scene in [&mut home, &mut away] {
        scene.hide_in(VOLUME);
        scene.world.follow();
    }
    assert_eq!(moves::returned(&home.world.group.records, site, SPACE, &sent(&away)).unwrap(), []);

    away.world.rules.policies[0].audit_only = true;
    assert!(away.world.rename_in(VOLUME, away.secret, "file", away.open, "file"));
    away.world.follow();
    let returned = moves::returned(&home.world.group.records, site, SPACE, &sent(&away)).unwrap();
    home.world.step(Step::FollowMoves { volume: VOLUME, step: Box::new(MoveStep::Record(returned)) });
    assert_eq!(sent(&home), sent(&away));
}

#[test]
fn a_deleted_file_follows_later_attachments_at_its_last_place() {
    let mut scene = Scene::new(World::new());
    let outer = scene.world.make(Ino::ROOT, "outer", true);
    scene.secret = scene.world.make(outer, "inner", true);
    scene.world.attach(scene.secret);
    scene.hide_in(VOLUME);
    scene.delete();
    scene.world.follow();
    scene.world.reap();

    scene.world.attach(outer);
    scene.world.edit(VOLUME, &Edit::Detach { path: "/outer/inner".into(), policy: "p".into() });
    assert!(!scene.is_open_in_snapshot());
}

#[test]
fn a_policy_finds_a_deleted_file_that_a_snapshot_has_below_it() {
    let mut scene = Scene::new(World::new());
    let stage = scene.world.make(Ino::ROOT, "stage", true);
    scene.secret = scene.world.make(stage, "day", true);
    scene.hide_in(VOLUME);
    take(&mut scene.world.group, VOLUME, "later");
    scene.delete();
    scene.world.change_in(VOLUME, Op::Rmdir { parent: stage, name: name("day") }).unwrap();
    scene.world.follow();
    scene.world.reap();
    assert!(scene.is_open_in_snapshot());

    scene.world.attach(stage);
    scene.world.follow();
    assert!(!scene.is_open_in_snapshot());
}

#[test]
fn a_policy_finds_a_file_that_a_clone_has_taken_out_of_its_directory() {
    let mut scene = Scene::new(World::new());
    let clone = scene.world.clone_from(VOLUME, &scene.snapshot);
    assert!(scene.world.rename_in(clone, scene.open, "file", Ino::ROOT, "file"));
    scene.world.follow();

    scene.world.attach(scene.open);
    scene.world.follow();
    assert!(!scene.world.is_open((clone, None), scene.file));
}

#[test]
fn a_file_keeps_the_policy_of_its_own_path_although_it_is_deleted_at_once() {
    let mut scene = Scene::new(World::new());
    scene.world.edit(VOLUME, &Edit::Cover { path: vec![name("open"), name("closed")], policy: "p".into() });
    scene.world.follow();

    assert!(scene.world.rename_in(VOLUME, scene.open, "file", scene.open, "closed"));
    scene.world.change_in(VOLUME, Op::Unlink { parent: scene.open, name: name("closed") }).unwrap();
    scene.world.follow();
    scene.world.reap();
    assert!(!scene.is_open_in_snapshot());
}

#[test]
fn an_upgrade_finds_earlier_moves() {
    let mut scene = Scene::new(World::at_level(FeatureLevel::SIGN_IN));
    let clone = scene.world.clone_from(VOLUME, &scene.snapshot);
    scene.hide_in(VOLUME);

    let world = &mut scene.world;
    world.group.own(Command::RaiseFeatureLevel(FeatureLevel::REFERENCES.0)).reply.unwrap();
    assert_eq!(moves::unsearched(&world.group.records).unwrap(), [VOLUME]);
    world.step(Step::FollowMoves { volume: VOLUME, step: Box::new(MoveStep::Search) });
    world.follow();

    assert!(!world.is_open((clone, None), scene.file));
    assert_eq!(moves::unsearched(&world.group.records).unwrap(), []);
}

#[test]
fn a_search_misses_nothing_that_moves_or_goes_meanwhile() {
    let Scene { mut world, open, secret, .. } = Scene::new(World::new());
    let files: Vec<Ino> = (0..600).map(|nth| world.make(open, &format!("{nth:03}"), false)).collect();
    let snapshot = take(&mut world.group, VOLUME, "full");
    let big = world.make(Ino::ROOT, "big", true);
    let late = world.make(big, "late", true);
    for nth in 0..600 {
        let text = format!("{nth:03}");
        assert!(world.rename_in(VOLUME, open, &text, if nth < 590 { big } else { late }, &text));
    }
    let clone = world.clone_from(VOLUME, &snapshot);

    assert!(world.rename_in(VOLUME, Ino::ROOT, "big", secret, "big"));
    world.search_one_page();
    assert!(world.rename_in(VOLUME, big, "late", big, "!early"));
    assert!(world.rename_in(VOLUME, big, "500", big, "!500"));
    world.change_in(VOLUME, Op::Unlink { parent: big, name: name("501") }).unwrap();
    world.reap();

    world.follow();
    assert!(files.iter().all(|file| !world.is_open((clone, None), *file)));
}

#[test]
fn a_move_within_a_policy_searches_and_stores_nothing() {
    let Scene { mut world, secret, .. } = Scene::new(World::new());
    let [from, to] = ["from", "to"].map(|text| world.make(secret, text, true));
    let big = world.make(from, "big", true);
    for nth in 0..300 {
        world.make(big, &nth.to_string(), false);
    }
    take(&mut world.group, VOLUME, "full");
    world.follow();

    assert!(world.rename_in(VOLUME, from, "big", to, "big"));
    let view = CountingView::new(&world.group.records);
    let mut search = MoveSearch::new(&view, &world.map, SPACE, false).unwrap().unwrap().unwrap();
    assert!(search.step(&view).unwrap().unwrap().steps.is_empty());
    assert!(search.step(&view).unwrap().unwrap().is_last);
    assert!(view.count() < 150, "{} reads", view.count());
}

#[test]
fn the_queue_keeps_the_policies_that_data_has_come_under_also_without_a_snapshot() {
    let mut world = World::new();
    let [open, secret] = ["open", "secret"].map(|text| world.make(Ino::ROOT, text, true));
    world.attach(secret);
    world.make(open, "file", false);
    world.make(open, "dir", true);
    world.rules.policies[0].audit_only = true;
    world.follow();

    for (from, old, to, new, expected) in [
        (open, "file", secret, "file", Some(false)),
        (open, "dir", secret, "dir", Some(true)),
        (secret, "dir", secret, "other", None),
        (secret, "file", open, "file", None),
    ] {
        assert!(world.rename_in(VOLUME, from, old, to, new));
        let mut search = MoveSearch::new(&world.group.records, &world.map, SPACE, false).unwrap().unwrap().unwrap();
        let page = search.step(&world.group.records).unwrap().unwrap();
        let has_tree = page.entered.get(&("p".into(), VOLUME)).map(|arrivals| arrivals.has_tree);
        assert_eq!((page.is_last, has_tree), (true, expected), "{old} to {new}");
        world.follow();
    }
}

#[test]
fn a_clone_reports_the_moved_files_that_it_has_deleted_and_none_that_only_share_their_numbers() {
    for is_flattened in [false, true] {
        let mut scene = Scene::new(World::new());
        let Scene { open, secret, file, .. } = scene;
        let clone = scene.world.clone_from(VOLUME, &scene.snapshot);

        let create = Op::Create { parent: open, name: name("own"), mode: 0o666, exclusive: true };
        scene.world.change_in(clone, create).unwrap();
        for text in ["file", "own"] {
            scene.world.change_in(clone, Op::Unlink { parent: open, name: name(text) }).unwrap();
        }
        scene.world.reap();
        if is_flattened {
            scene.world.flatten(clone);
            on(&mut scene.world.group, VOLUME, Op::DropSnapshot { name: name("s") }).reply.unwrap();
            while scene.world.step(Step::FreePast { volume: VOLUME }) == (Outcome::Stepped { more: true }) {}
        }

        let later = scene.world.make(open, "later", false);
        if !is_flattened {
            take(&mut scene.world.group, VOLUME, "t");
        }
        scene.hide_in(VOLUME);
        assert!(scene.world.rename_in(VOLUME, open, "later", secret, "later"));
        scene.world.follow();

        let (moved, _) =
            scene.world.judge("ada", clone, |judge| judge.moved_inodes("p", &Bytes::new())).unwrap().unwrap();
        let has = |ino| moved.iter().any(|inode| inode.ino == ino);
        assert!(has(file) && !has(later), "{moved:?}, flattened: {is_flattened}");
    }
}

#[test]
fn a_clone_of_a_clone_reports_no_file_whose_number_its_origin_has_given_out() {
    let Scene { mut world, open, secret, file, snapshot } = Scene::new(World::new());
    let clone = world.clone_from(VOLUME, &snapshot);
    world.change_in(clone, Op::Create { parent: open, name: name("own"), mode: 0o666, exclusive: true }).unwrap();
    let second = take(&mut world.group, clone, "second");
    let nested = world.clone_from(clone, &second);

    let later = world.make(open, "later", false);
    take(&mut world.group, VOLUME, "t");
    for (deleted, moved) in [("file", "file"), ("own", "later")] {
        world.change_in(nested, Op::Unlink { parent: open, name: name(deleted) }).unwrap();
        assert!(world.rename_in(VOLUME, open, moved, secret, moved));
    }
    world.follow();
    world.reap();

    let (moved, _) = world.judge("ada", nested, |judge| judge.moved_inodes("p", &Bytes::new())).unwrap().unwrap();
    let has = |ino| moved.iter().any(|inode| inode.ino == ino);
    assert!(has(file) && !has(later), "{moved:?}");
}

#[test]
fn copies_are_closed_behind_entries_that_stay_in_the_queue() {
    let Scene { mut world, open, secret, .. } = Scene::new(World::new());
    let files: Vec<Ino> = (0..1100).map(|nth| world.make(open, &nth.to_string(), false)).collect();
    let snapshot = take(&mut world.group, VOLUME, "full");
    let clone = world.clone_from(VOLUME, &snapshot);
    for nth in 0..files.len() {
        assert!(world.rename_in(VOLUME, open, &nth.to_string(), secret, &nth.to_string()));
    }

    let mut next = MoveSearch::new(&world.group.records, &world.map, SPACE, false).unwrap().unwrap();
    while let Some(search) = &mut next {
        let page = search.step(&world.group.records).unwrap().unwrap();
        if page.is_last {
            next = search.skip(&world.group.records, &world.map).unwrap().unwrap();
        } else {
            page.steps.into_iter().for_each(|step| _ = world.step(step));
        }
    }
    assert!(files.iter().all(|file| !world.is_open((clone, None), *file)));
}

#[test]
fn a_lease_covers_no_file_that_has_moved_elsewhere() {
    let mut scene = Scene::new(World::new());
    let clone = scene.world.clone_from(VOLUME, &scene.snapshot);
    scene.hide_in(VOLUME);
    scene.world.follow();

    let screened = |query: Query| {
        let mut answer = ask(&scene.world.group, clone, query.clone()).unwrap();
        scene.world.judge("ada", clone, |judge| {
            judge.query(&query).unwrap().unwrap();
            judge.screen_files(&query, &mut answer).unwrap();
        });
        answer
    };
    let map = screened(Query::Open { ino: scene.file, read: true, write: false });
    assert!(matches!(&map, Answer::Map { attr, .. } if attr.parent == Ino(0)), "{map:?}");

    let below = BTreeMap::from(["ada", "ben"].map(|user| {
        let find = |judge: &mut Judge<'_>| judge.moved_below(None, &[Ino::ROOT], &Default::default());
        (user, scene.world.judge(user, clone, find).unwrap().unwrap().0)
    }));
    assert_eq!(below, BTreeMap::from([("ada", vec![scene.file]), ("ben", Vec::new())]));
}
