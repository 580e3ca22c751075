use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::access::principal::Principal;
use crate::governance::{self, Change, Counters};
use crate::ids::{PrincipalId, SlotId};
use crate::view::Changes;

type Records = BTreeMap<Bytes, Bytes>;

/// Stores an access at a position, which is also its time. Without a capacity, as below feature level 6.
fn add(records: &mut Records, position: u64, user: usize, capacity: Option<u64>) {
    let event =
        Event { time_ms: position as i64, user: user.to_string(), action: action::READ.into(), ..Event::default() };
    let mut out = Overlay::new(records);
    out.put(keys::site_event(false, position), codec::encode(&event));
    out.put(keys::site_counters(), codec::encode(&Counters { accesses: position + 1, ..Counters::default() }));
    if let Some(capacity) = capacity {
        eviction::admit(&mut out, position, &event, capacity).unwrap();
    }

    let changes = out.into_changes();
    store(records, changes);
}

fn store(records: &mut Records, changes: Changes) {
    for (key, change) in changes {
        match change {
            Some(value) => records.insert(key, value),
            None => records.remove(&key),
        };
    }
}

fn update(records: &mut Records, change: impl FnOnce(&mut Overlay<'_>)) {
    let mut out = Overlay::new(records);
    change(&mut out);
    let changes = out.into_changes();
    store(records, changes);
}

fn at_level(level: FeatureLevel) -> Records {
    [(keys::feature_level(), codec::encode(&level))].into()
}

fn day(number: i64) -> Timestamp {
    Timestamp { secs: 1_800_000_000 + number * 86_400, nanos: 0 }
}

/// Stores `count` events of the user ada in volume 1.
fn record(records: &mut Records, action: &str, time: Timestamp, count: usize) {
    let event = Event {
        time_ms: time.millis(),
        user: "ada".into(),
        action: action.into(),
        volume: VolumeId(1),
        ..Event::default()
    };
    for batch in vec![event; count].chunks(MAX_BATCH) {
        let change = Change::Record(batch.to_vec());
        update(records, |out| governance::apply(out, time, PrincipalId(0), &change).unwrap());
    }
}

/// The number of accesses from a time on, and of the pages that the search took.
fn search(records: &Records, since: Timestamp) -> (usize, usize) {
    let mut found = 0;
    let mut pages = 0;
    let mut before = u64::MAX;
    while before > 0 {
        let (events, earlier) = page(records, None, false, before, since.millis()).unwrap();
        found += events.len();
        pages += 1;
        before = earlier;
    }
    (found, pages)
}

/// All events. Reading backwards and forwards must agree.
fn read_all(records: &Records) -> Vec<Event> {
    let mut backwards = Vec::new();
    let mut before = u64::MAX;
    while before > 0 {
        let (events, earlier) = page(records, None, false, before, 0).unwrap();
        backwards.splice(..0, events);
        before = earlier;
    }

    let mut forwards = Vec::new();
    let mut from = 0;
    while let (events, next) = page_from(records, None, false, from).unwrap()
        && next > from
    {
        forwards.extend(events.into_iter().map(|(_, event)| event));
        from = next;
    }
    assert_eq!(backwards, forwards);
    forwards
}

#[test]
fn a_busy_user_does_not_push_out_the_records_of_others() {
    let mut records = Records::new();
    (0..5).for_each(|position| add(&mut records, position, 1, None));
    (5..10).for_each(|position| add(&mut records, position, 2, Some(3000)));
    (10..7000).for_each(|position| add(&mut records, position, 3, Some(3000)));

    let times: Vec<i64> = read_all(&records).iter().map(|event| event.time_ms).collect();
    assert_eq!(times, Vec::from_iter((0..10).chain(4010..7000)));
}

#[test]
fn events_from_a_clock_that_was_not_set_do_not_end_a_search() {
    let mut records = Records::new();
    (0..3000).for_each(|position| add(&mut records, position, 1, None));

    let (events, earlier) = page(&records, None, false, u64::MAX, Timestamp::EARLIEST.millis()).unwrap();
    assert!(events.is_empty() && earlier > 0);
}

#[test]
fn a_search_passes_the_events_of_a_clock_that_was_behind_and_otherwise_ends_early() {
    for level in [FeatureLevel::SIGN_IN, FeatureLevel::HANDOVER] {
        let mut records = at_level(level);
        record(&mut records, action::READ, day(10), 1);
        record(&mut records, action::READ, day(1), 5000);
        record(&mut records, action::READ, day(11), 1);

        assert_eq!(search(&records, day(9)).0, 2, "{level:?}");
        if level == FeatureLevel::HANDOVER {
            assert_eq!(search(&records, day(9)).1, 2);
        }
    }
}

#[test]
fn a_late_batch_does_not_make_later_searches_read_the_whole_ring() {
    let mut records = at_level(FeatureLevel::HANDOVER);
    record(&mut records, action::READ, day(2), 5000);
    record(&mut records, action::READ, day(1), 1);
    record(&mut records, action::READ, day(11), 1);
    assert_eq!(search(&records, day(9)), (1, 1));
}

#[test]
fn ranks_order_the_rings() {
    let mut records = at_level(FeatureLevel::HANDOVER);
    for action in ["policy-created", action::READ, action::READ, "policy-changed"] {
        record(&mut records, action, day(0), 1);
    }

    let ranks = |changes| -> Vec<u64> {
        ranked_page(&records, None, changes, u64::MAX, 0).unwrap().0.iter().map(|(rank, _)| *rank).collect()
    };
    assert_eq!([false, true].map(ranks), [[1, 2], [1, 3]]);
}

#[test]
fn a_user_owns_the_events_that_were_stored_after_it_was_added() {
    let mut records = at_level(FeatureLevel::HANDOVER);
    record(&mut records, action::READ, day(500), 1);
    update(&mut records, |out| note_user(out, day(2), PrincipalId(7), "ada").unwrap());
    record(&mut records, action::READ, day(1), 1);

    let ada = Principal { id: PrincipalId(7), name: "ada".into(), ..Principal::default() };
    let (events, _) = page(&records, Some(&ada), false, u64::MAX, 0).unwrap();
    assert_eq!(events.iter().map(|event| event.time_ms).collect::<Vec<_>>(), [day(1).millis()]);
}

#[test]
fn a_swap_takes_the_events_that_were_stored_before_it_or_sent_late() {
    let mut records = at_level(FeatureLevel::HANDOVER);
    record(&mut records, action::READ, day(500), 1);
    update(&mut records, |out| note_swap(out, day(2), VolumeId(1), SlotId(1)).unwrap());
    for time in [Timestamp { secs: day(2).secs - 1, nanos: 0 }, day(1), day(3)] {
        record(&mut records, action::READ, time, 1);
    }

    let swaps = owners::successors(&records, VolumeId(1)).unwrap();
    let (events, _) = page_from(&records, None, false, 0).unwrap();
    let taken: Vec<bool> = events.iter().map(|(position, event)| swaps[0].0.follows(*position, event)).collect();
    assert_eq!(taken, [true, true, false, false]);
}

#[test]
fn positions_move_on_after_a_clock_that_was_ahead() {
    let mut records = at_level(FeatureLevel::HANDOVER);
    let mut start = |time| {
        update(&mut records, |out| advance(out, time, 77).unwrap());
        Counters::read(&records).unwrap().accesses
    };

    let ahead = start(day(500));
    assert_eq!(start(day(0)), ahead + 77);
}

#[test]
fn evicted_events_are_archived_for_their_time_or_counted_as_dropped() {
    let mut records = at_level(FeatureLevel::REFERENCES);
    let small = AuditArchive { retention_s: 600, max_records: 5, ..AuditArchive::read(&records).unwrap() };
    records.insert(keys::site_audit_archive(), codec::encode(&small));
    let age = |records: &mut Records, age_s| {
        let change = Change::AgeAuditArchive { age_s };
        update(records, |out| governance::apply(out, day(9000), PrincipalId(0), &change).unwrap());
        (read_all(records)[0].time_ms, AuditArchive::read(&*records).unwrap().dropped)
    };

    (0..6).for_each(|position| add(&mut records, position, 1, Some(2)));
    assert_eq!(age(&mut records, 300), (0, 0), "the date purges nothing");

    (6..9).for_each(|position| add(&mut records, position, 1, Some(2)));
    assert_eq!(age(&mut records, 600), (2, 2));
    assert_eq!(age(&mut records, 660), (4, 0));

    let trim = Change::TrimAuditArchive { accesses: 2 };
    update(&mut records, |out| governance::apply(out, day(9000), PrincipalId(0), &trim).unwrap());
    assert_eq!(age(&mut records, 660), (5, 1));
    assert_eq!(age(&mut records, 960), (7, 0), "the ring stays");
}

proptest! {
    #[test]
    fn each_user_keeps_its_newest_events_and_an_equal_share(
        steps in proptest::collection::vec((0..4usize, prop_oneof![Just(1), 1..1u64 << 40]), 0..60),
    ) {
        let mut records = Records::new();
        let mut added = vec![Vec::new(); 4];
        let mut position = 0;
        for (user, gap) in &steps {
            position += gap;
            add(&mut records, position, *user, Some(12));
            added[*user].push(position as i64);
        }

        let all = read_all(&records);
        prop_assert_eq!(all.len(), steps.len().min(12));
        for (user, added) in added.iter().enumerate() {
            let own = all.iter().filter(|event| event.user == user.to_string());
            let kept: Vec<i64> = own.map(|event| event.time_ms).collect();
            prop_assert!(added.ends_with(&kept) && kept.len() >= added.len().min(3), "{kept:?} of {added:?}");
        }
    }
}
