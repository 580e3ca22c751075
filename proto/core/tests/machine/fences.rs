//! A group's part of a promotion: fences, and the swap of settings.

use weft_core::entry::{Command, Entry};
use weft_core::ids::{Ino, VolumeId};
use weft_core::namespace::fence;
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Query};
use weft_core::namespace::snapshot::Schedule;
use weft_core::namespace::step::Step;
use weft_core::refusal::{Reason, Refusal};

use crate::machine::clones::{ask, clone_of, on, take};
use crate::machine::group::{Group, VOLUME, name};

const CLONE: VolumeId = VolumeId(2);

fn mkdir(group: &mut Group, seq: u64, map_version: u64) -> Result<Outcome, Refusal> {
    let op = Op::Mkdir { parent: Ino::ROOT, name: name(&format!("dir{seq}")), mode: 0o755 };
    let entry = group.request(group.caller(seq), op);
    group.apply(&Entry { command: entry.command.fenced(map_version), ..entry }).reply
}

fn step(group: &mut Group, step: Step) {
    assert_eq!(group.own(Command::Step(step)).reply, Ok(Outcome::Stepped { more: false }));
}

/// A volume's quota of inodes, and the daily snapshots that it keeps.
fn settings(group: &Group, volume: VolumeId) -> (u64, u32) {
    let Ok(Answer::Usage(usage)) = ask(group, volume, Query::Usage) else { panic!("no usage") };
    let Ok(Answer::Schedule(schedule)) = ask(group, volume, Query::Schedule) else { panic!("no schedule") };
    (usage.live.max_inodes, schedule.daily)
}

/// A volume with a quota and a schedule, and a clone of two inodes with neither.
fn with_clone(max_inodes: u64) -> Group {
    let mut group = Group::new();
    group.create("file");
    let snapshot = take(&mut group, VOLUME, "s");
    clone_of(&mut group, VOLUME, &snapshot, CLONE).reply.expect("cloned");

    group.own(Command::SetQuota { volume: VOLUME, max_bytes: 0, max_inodes }).reply.expect("limited");
    let schedule = Schedule { daily: 7, ..Schedule::default() };
    on(&mut group, VOLUME, Op::ScheduleSnapshots { schedule }).reply.expect("scheduled");
    group
}

#[test]
fn a_fence_refuses_only_new_requests_by_an_older_map() {
    let mut group = Group::new();
    let first = mkdir(&mut group, 1, 5);
    assert!(first.is_ok());
    for map_version in [6, 3] {
        step(&mut group, Step::Fence { volume: VOLUME, map_version });
    }

    assert_eq!(mkdir(&mut group, 1, 5), first, "a retry gets its stored reply");
    let before = group.records.clone();
    assert_eq!(mkdir(&mut group, 2, 5).expect_err("it is fenced").reason(), Reason::StaleMap);
    assert_eq!(group.records, before);

    assert!(mkdir(&mut group, 3, 6).is_ok(), "a current map passes");
    assert!(mkdir(&mut group, 4, 0).is_ok(), "so does a request that is not by path");
}

#[test]
fn each_promotion_swaps_the_settings_once() {
    let mut group = with_clone(10);
    let promotion = Step::SwapSettings { promoted: CLONE, former: VOLUME, map_version: 6 };
    for _ in 0..2 {
        step(&mut group, promotion.clone());
        assert_eq!([settings(&group, CLONE), settings(&group, VOLUME)], [(10, 7), (0, 0)]);
    }

    step(&mut group, Step::SwapSettings { promoted: VOLUME, former: CLONE, map_version: 7 });
    step(&mut group, promotion);
    assert_eq!([settings(&group, CLONE), settings(&group, VOLUME)], [(0, 0), (10, 7)]);
}

#[test]
fn a_volume_that_exceeds_the_other_quota_keeps_its_own() {
    let mut group = with_clone(1);
    step(&mut group, Step::SwapSettings { promoted: CLONE, former: VOLUME, map_version: 6 });
    assert_eq!([settings(&group, CLONE), settings(&group, VOLUME)], [(0, 7), (1, 0)]);
    assert_eq!(fence::kept_quotas(&group.records, CLONE), Ok(true));
}
