//! Unit tests of the lease logic, without a cluster.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use weft_core::ids::{ClientId, Ino, SpaceId, VolumeId};
use weft_core::limits::LEASE_MS;
use weft_core::name::Name;
use weft_core::namespace::inode::{Attr, Kind};
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::time::Timestamp;

use super::Inner;
use crate::env::{Clock, SystemClock};
use crate::options::ConnectOptions;

pub(super) const DIR: Ino = Ino(7);

pub(super) fn inner() -> Inner {
    inner_with(Arc::new(SystemClock))
}

fn inner_with(clock: Arc<dyn Clock>) -> Inner {
    let options = ConnectOptions { write_leases: true, read_leases: true, ..ConnectOptions::new(["node"]) };
    Inner::new(&options, Default::default(), clock, VolumeId(1), ClientId(5), SpaceId(1))
}

struct ResumedAt(Instant);

impl Clock for ResumedAt {
    fn now(&self) -> Timestamp {
        Timestamp::default()
    }

    fn was_suspended_since(&self, at: Instant) -> bool {
        at <= self.0
    }
}

#[test]
fn a_suspend_ends_the_leases_that_were_requested_before_it() {
    let before = Instant::now();
    let after = before + Duration::from_secs(2);
    let mut inner = inner_with(Arc::new(ResumedAt(before + Duration::from_secs(1))));

    for (sent, holds) in [(before, false), (after, true)] {
        let until = sent + Duration::from_millis(LEASE_MS.into());
        inner.renew_reads(0, until);
        inner.writes.expiry.insert(DIR, until);
        assert_eq!(inner.reads.are_held(after), holds);
        assert_eq!(inner.is_held(DIR, after), holds);
    }
}

#[test]
fn lease_of_many_failed_mutations_is_invalidated_once() {
    let mut inner = inner();
    inner.abandon_each(&[DIR, Ino(8), DIR, DIR, Ino(8)]);
    assert_eq!(inner.to_invalidate, [DIR, Ino(8)]);
}

#[test]
fn queued_mutation_is_not_stamped_before_an_earlier_direct_one() {
    let mut inner = inner();
    let now = Instant::now();
    let time = |secs| Timestamp { secs, nanos: 0 };
    // The reply took a second, which the client does not know.
    inner.clock.set(time(100), now, now);
    let attr = Attr {
        volume: VolumeId(1),
        ino: Ino(9),
        kind: Kind::File,
        mode: 0o644,
        uid: 0,
        gid: 0,
        nlink: 0,
        size: 0,
        allocated: 0,
        rdev: 0,
        atime: time(1),
        mtime: time(1),
        ctime: time(102),
        btime: time(1),
        generation: 0,
        version: 1,
        parent: DIR,
        acl: None,
        default_acl: None,
        xattr_list: 0,
        extension: None,
    };
    let op = Op::Unlink { parent: DIR, name: Name::parse("file").expect("a name") };
    let later = now + Duration::from_secs(1);
    inner.observe_mutation(&op, &Outcome::Removed { attr }, later);
    assert_eq!(inner.clock.time(later), time(102));
    assert_eq!(inner.clock.time(now + Duration::from_secs(5)), time(105));

    // A reply that took three seconds does not stop the clock.
    inner.clock.set(time(102), now + Duration::from_secs(2), now + Duration::from_secs(5));
    assert_eq!(inner.clock.time(now + Duration::from_secs(6)), time(106));
}

#[test]
fn write_gets_a_timestamp_that_its_commit_can_keep() {
    let at = |millis| Timestamp { secs: 100, nanos: 0 }.after(Duration::from_millis(millis));
    let sent = Instant::now();
    let now = sent + Duration::from_millis(20);
    // The local clock is behind the group's, within the round trip of it, or ahead.
    for (local, stamp) in [(0, 500), (510, 510), (9000, 520)] {
        let mut inner = inner();
        inner.clock.set(at(500), sent, now);
        assert_eq!(inner.clock.reconcile(at(local), now), at(stamp));
        assert_eq!(inner.clock.time(now), at(stamp));
        assert_eq!(inner.clock.time(now + Duration::from_millis(1)), at(stamp + 1), "the clock keeps running");
        assert_eq!(inner.clock.reconcile(at(9000), now + Duration::from_millis(2)), at(522));
    }
}
