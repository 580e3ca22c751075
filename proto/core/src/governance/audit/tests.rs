use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::governance::Counters;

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

    for (key, change) in out.into_changes() {
        match change {
            Some(value) => records.insert(key, value),
            None => records.remove(&key),
        };
    }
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
