//! After a clock that was ahead has been corrected, `RewindClock` moves a group's times back.

use std::collections::BTreeMap;

use bytes::Bytes;
use weft_core::codec;
use weft_core::entry::{Command, Entry};
use weft_core::ids::{GroupId, Incarnation, SiteId, TenantId, VolumeId};
use weft_core::image::intake::ImageStep;
use weft_core::image::{hold, import};
use weft_core::level::FeatureLevel;
use weft_core::machine;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::step::Step;
use weft_core::site::trash::{self, TrashCommand};
use weft_core::site::{NodeJoin, SiteCommand, SiteOutcome};
use weft_core::time::Timestamp;

use super::group::Group;

const DAY: i64 = 86_400;
const AHEAD: i64 = 30 * DAY;

fn at(secs: i64) -> Timestamp {
    Timestamp { secs: 1_800_000_000 + secs, nanos: 0 }
}

fn image_step(step: ImageStep) -> Command {
    Command::Step(Step::Image(Box::new(step)))
}

fn set_clock(group: &mut Group, secs: i64) {
    group.time = at(secs).secs as u64 * 1_000_000_000;
}

fn rewind(group: &mut Group) {
    assert_eq!(group.own(Command::Step(Step::RewindClock)).reply, Ok(Outcome::Stepped { more: false }));
}

/// The system group of a cluster of one node.
struct System {
    records: BTreeMap<Bytes, Bytes>,
}

impl System {
    fn new() -> System {
        let first = NodeJoin { incarnation: Incarnation(1), addr: "n1:7400".into(), meta: true, chunk: true };
        let init = SiteCommand::Init { site: SiteId(1), name: "here".into(), groups: 1, replication: 1, first };

        let mut system = System { records: BTreeMap::new() };
        system.apply(0, Command::Site(init));
        system.apply(0, Command::RaiseFeatureLevel(FeatureLevel::MAX.0));
        system.trash(0, TrashCommand::SetRetention { seconds: DAY as u32 });
        system
    }

    fn apply(&mut self, secs: i64, command: Command) -> Outcome {
        let entry = Entry { time: at(secs), caller: None, command };
        let entry = codec::decode_entry(&codec::encode_entry(&entry)).expect("the entry decodes");
        let applied = machine::apply(&self.records, GroupId::SYSTEM, &entry).expect("in-memory store");
        for (key, change) in applied.changes {
            match change {
                Some(value) => drop(self.records.insert(key, value)),
                None => drop(self.records.remove(&key)),
            }
        }
        applied.reply.expect("the command is accepted")
    }

    fn trash(&mut self, secs: i64, command: TrashCommand) {
        self.apply(secs, Command::Site(SiteCommand::Trash(command)));
    }

    fn create_and_delete(&mut self, secs: i64, name: &str, token: u64) -> VolumeId {
        let create = SiteCommand::CreateVolume { name: name.into(), replication: 1, token, tenant: TenantId(0) };
        let Outcome::Site(SiteOutcome::Volume(made)) = self.apply(secs, Command::Site(create)) else {
            panic!("no volume")
        };

        self.apply(secs, Command::Site(SiteCommand::VolumeReady { volume: made.id }));
        self.trash(secs, TrashCommand::Retain { volume: made.id, had_junction: false });
        made.id
    }

    /// The deleted volumes that are kept, each with the time of its removal.
    fn deleted(&self) -> Vec<(VolumeId, i64)> {
        let all = trash::deleted(&self.records).expect("in-memory store");
        all.iter().map(|deleted| (deleted.volume, deleted.until - at(0).secs)).collect()
    }
}

#[test]
fn only_a_rewind_sets_the_groups_clock_back() {
    let mut group = Group::new();
    set_clock(&mut group, AHEAD);
    group.create("ahead");

    set_clock(&mut group, 0);
    assert!(group.create("corrected").mtime >= at(AHEAD));
    assert!(machine::is_clock_ahead(&group.records, at(0)).unwrap());

    rewind(&mut group);
    assert!(!machine::is_clock_ahead(&group.records, at(0)).unwrap());
    assert_eq!(group.create("rewound").mtime.secs, at(0).secs);
}

#[test]
fn a_hold_from_the_future_lasts_one_more_term() {
    let mut group = Group::new();
    set_clock(&mut group, AHEAD);
    assert!(group.own(image_step(ImageStep::Hold { id: 7 })).reply.is_ok());

    set_clock(&mut group, 0);
    rewind(&mut group);
    assert_eq!(hold::active(&group.records, at(hold::TERM_S - 1)).unwrap(), [7]);
    assert!(hold::active(&group.records, at(hold::TERM_S)).unwrap().is_empty());
}

#[test]
fn a_volume_that_was_deleted_in_the_future_is_kept_for_its_retention_from_the_correction() {
    let mut system = System::new();
    let before = system.create_and_delete(0, "before", 1);
    let ahead = system.create_and_delete(AHEAD, "ahead", 2);
    assert_eq!(system.deleted(), [(before, DAY), (ahead, AHEAD + DAY)]);

    system.apply(600, Command::Step(Step::RewindClock));
    assert_eq!(system.deleted(), [(before, DAY), (ahead, 600 + DAY)]);

    for volume in [before, ahead] {
        system.trash(DAY, TrashCommand::Expire { volume });
    }
    assert_eq!(system.deleted(), [(ahead, 600 + DAY)]);
}

#[test]
fn volumes_that_were_deleted_in_the_future_keep_their_order() {
    let mut system = System::new();
    let first = system.create_and_delete(AHEAD, "first", 1);
    let second = system.create_and_delete(AHEAD + 5, "second", 2);
    system.apply(600, Command::Step(Step::RewindClock));

    let all = trash::deleted(&system.records).expect("in-memory store");
    let since = |volume: VolumeId| all.iter().find(|deleted| deleted.volume == volume).expect("kept").since;
    assert!(since(first) < since(second));
}

#[test]
fn a_backup_from_the_future_ages_from_the_correction() {
    let mut system = System::new();
    let last_backup = |system: &System| import::last_backup(&system.records).unwrap();
    system.apply(AHEAD, image_step(ImageStep::NoteBackup { began: at(AHEAD) }));

    system.apply(600, Command::Step(Step::RewindClock));
    assert_eq!(last_backup(&system), Some(at(600)));

    system.apply(DAY, image_step(ImageStep::NoteBackup { began: at(DAY) }));
    system.apply(2 * DAY, Command::Step(Step::RewindClock));
    assert_eq!(last_backup(&system), Some(at(DAY)), "a backup of the past keeps its time");
}
