use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::prelude::*;

use super::*;

const NOW: Timestamp = Timestamp::EARLIEST;
const IDS: [SiteId; 2] = [SiteId(1), SiteId(2)];
const THIRD: SiteId = SiteId(3);

/// A cluster, as far as a handover changes it.
#[derive(Clone, Debug, Default)]
struct Site {
    role: Role,
    term: u64,
    /// The number of writes that it has.
    writes: u64,
}

/// Two sites, of which the second starts as the standby, and all claims that were ever made to each.
#[derive(Debug)]
struct Pair {
    sites: [Site; 2],
    sent: [Vec<Claim>; 2],
    writes: u64,
}

impl Pair {
    fn new() -> Pair {
        let import = Import::start(None, Supplier::Site(IDS[0]), 1, NOW).unwrap().commit(1, NOW).unwrap().applied();
        let standby = Site { role: Role::default().with_new_import(import), ..Site::default() };
        Pair { sites: [Site::default(), standby], sent: Default::default(), writes: 0 }
    }

    fn claim(&self, at: usize) -> Claim {
        let lineage = Lineage { term: self.sites[at].term, predecessors: Vec::new() };
        self.sites[at].role.claim(IDS[1 - at], lineage)
    }

    fn stances(&self) -> [Stance; 2] {
        [0, 1].map(|at| self.claim(at).stance)
    }

    fn change(&mut self, at: usize, how: impl FnOnce(Role) -> Result<Role, Refusal>) {
        if let Ok(role) = how(self.sites[at].role.clone()) {
            self.sites[at].role = role;
        }
    }

    fn hear(&mut self, at: usize, claim: &Claim) {
        let term = self.sites[at].term;
        self.change(at, |role| Ok(role.react(IDS[1 - at], claim, IDS[at], term, 9, NOW)));
    }

    /// One step of a site's driver.
    fn work(&mut self, at: usize) {
        let theirs = self.claim(1 - at);
        let other = self.sites[1 - at].clone();
        let site = &mut self.sites[at];
        let is_stopped_for_plan = theirs.stance == Stance::Stopped && site.role.plan() == Some(theirs.serial);
        let yielded = site.role.handover.yielded.as_ref().map_or(0, |(_, claim)| claim.lineage.term);
        let Some(import) = &mut site.role.import else { return };

        match import.phase {
            Phase::Fencing => import.phase = Phase::Fenced,
            Phase::Receiving if theirs.is_writable() || is_stopped_for_plan => {
                (site.writes, site.term) = (other.writes, other.term);
                if is_stopped_for_plan {
                    *import = import.clone().fail_over(IDS[1 - at]).unwrap();
                }
            }
            Phase::Ending => {
                site.term = if import.current.is_some() { site.term.max(yielded) + 1 } else { site.term };
                import.phase = Phase::Done;
            }
            _ => {}
        }
    }

    fn settle(&mut self) {
        for at in [0, 1].repeat(8) {
            self.hear(at, &self.claim(1 - at));
            self.work(at);
        }
    }
}

#[test]
fn a_switchover_swaps_the_roles_and_can_be_repeated() {
    let mut pair = Pair::new();
    pair.change(1, |role| role.prepare(IDS[0], Takeover::Swap, NOW));
    pair.settle();
    assert_eq!(pair.stances(), [Stance::Following, Stance::Swapped]);

    pair.change(0, |role| role.prepare(IDS[1], Takeover::Swap, NOW));
    pair.settle();
    assert_eq!(pair.stances(), [Stance::Swapped, Stance::Following]);
}

#[test]
fn a_source_that_was_forced_aside_keeps_its_changes_until_an_operator_decides() {
    let mut pair = Pair::new();
    pair.change(1, |role| role.prepare(IDS[0], Takeover::Swap, NOW)?.fail_over(IDS[0], true));
    pair.settle();
    assert_eq!(pair.stances(), [Stance::Stopped, Stance::Fences]);

    let mut back = Pair { sites: pair.sites.clone(), ..Pair::new() };
    back.change(0, |role| role.fail_over(IDS[1], true));
    back.settle();
    assert_eq!(back.stances(), [Stance::Fences, Stance::Stopped]);

    pair.change(0, |role| Ok(role.accept_loss(IDS[1])));
    assert_eq!(pair.stances(), [Stance::Following, Stance::Fences]);
}

#[test]
fn a_fence_stops_exactly_one_of_two_writers_with_equal_terms() {
    let cases: [(&[usize], usize); 3] = [(&[0], 0), (&[1], 1), (&[0, 1], 1)];
    for (fencing, winner) in cases {
        let mut pair = Pair::new();
        pair.change(1, |role| role.prepare(IDS[0], Takeover::Swap, NOW));
        pair.hear(0, &pair.claim(1));
        [0, 1, 1].into_iter().for_each(|at| pair.work(at));

        // The source is made writable again, and has not heard that the move is complete.
        pair.change(0, |role| role.fail_over(IDS[1], false));
        pair.work(0);
        pair.settle();
        assert_eq!(pair.stances(), [Stance::Writing, Stance::Swapped]);
        assert_eq!(pair.sites[0].term, pair.sites[1].term);

        for at in fencing.iter().copied() {
            pair.change(at, |role| role.fail_over(IDS[1 - at], true));
        }
        pair.settle();
        assert_eq!([pair.stances()[winner], pair.stances()[1 - winner]], [Stance::Fences, Stance::Stopped]);

        // The other can still take over.
        pair.change(1 - winner, |role| role.fail_over(IDS[winner], true));
        pair.settle();
        assert_eq!([pair.stances()[winner], pair.stances()[1 - winner]], [Stance::Stopped, Stance::Fences]);
    }
}

#[test]
fn a_source_that_wrote_after_a_failover_follows_no_claim() {
    for was_planned in [false, true] {
        let mut pair = Pair::new();
        if was_planned {
            // The source never hears of the plan.
            pair.change(1, |role| role.prepare(IDS[0], Takeover::Swap, NOW));
        }
        let earlier = pair.claim(1);
        pair.change(1, |role| role.fail_over(IDS[0], true));
        pair.work(1);
        assert!(pair.sites[1].role.clone().prepare(IDS[0], Takeover::Swap, NOW).is_err());

        pair.sites[0].writes += 1;
        for _ in 0..2 {
            pair.hear(0, &earlier);
            pair.settle();
            assert_eq!(pair.stances(), [Stance::Stopped, Stance::Fences]);
            assert_eq!(pair.sites[0].writes, 1);
        }
    }
}

#[test]
fn a_request_is_served_only_by_a_round_that_began_after_it_whatever_the_clock_shows() {
    let at = |days: i64| Timestamp { secs: NOW.secs + days * 86_400, nanos: 0 };
    for (first, asked, second) in [(30, 0, 0), (0, 0, 0), (0, 30, 0), (0, 1, 2)] {
        let import = Pair::new().sites[1].role.import.clone().unwrap();
        let wanted = import.wanted;

        let import = import.asked(at(asked)).confirm(wanted, at(first));
        assert!(!import.is_caught_up(), "{import:?}");

        let import = import.clone().confirm(import.wanted, at(second));
        assert!(import.is_caught_up() && import.current == Some(at(second)), "{import:?}");
    }
}

fn empty_records() -> BTreeMap<Bytes, Bytes> {
    [(keys::feature_level(), codec::encode(&FeatureLevel::HANDOVER.0))].into()
}

fn set_role(out: &mut Overlay<'_>, role: &Role) {
    let expected = Role::read(out).unwrap();
    assert!(swap(out, &expected, role).is_ok());
}

/// Ends the import of `role`, as the driver does.
fn end_import(out: &mut Overlay<'_>, mut role: Role) -> Role {
    set_role(out, &role);
    succeed(out).unwrap();

    role.import.as_mut().unwrap().phase = Phase::Done;
    set_role(out, &role);
    role
}

fn claim_of(stance: Stance, serial: u64, term: u64, predecessors: &[SiteId]) -> Claim {
    Claim { stance, serial, lineage: Lineage { term, predecessors: predecessors.into() } }
}

#[test]
fn a_fence_outlasts_a_move_to_a_third_site_but_not_a_later_takeover() {
    for (fence, is_cancelled) in [(true, false), (true, true), (false, false), (false, true)] {
        let records = empty_records();
        let mut out = Overlay::new(&records);
        let role = end_import(&mut out, Pair::new().sites[1].role.clone().fail_over(IDS[0], fence).unwrap());

        let role = role.react(THIRD, &claim_of(Stance::Preparing, 1, 1, &[]), IDS[1], 1, 9, NOW);
        set_role(&mut out, &role);
        if is_cancelled {
            end_import(&mut out, role.react(THIRD, &claim_of(Stance::Following, 2, 1, &[]), IDS[1], 1, 9, NOW));
        }

        let returned = claim_of(Stance::Writing, 0, 0, &[]);
        let told = answer(&out, IDS[0], &returned).unwrap();
        let reaction = Role::default().react(IDS[1], &told, IDS[0], 0, 9, NOW);
        assert_eq!(reaction.import.is_some_and(|import| import.is_fenced()), fence);
        assert!(are_rivals((IDS[0], &returned), (IDS[1], &told)));

        let successor = claim_of(Stance::Writing, 0, 2, &IDS);
        assert_ne!(answer(&out, IDS[0], &successor).unwrap().stance, Stance::Fences);
    }
}

#[test]
fn a_former_source_takes_no_first_round_from_a_successor_that_has_forgotten_the_move() {
    let mut pair = Pair::new();
    pair.change(1, |role| role.prepare(IDS[0], Takeover::Swap, NOW));
    let older = pair.sites[1].role.clone().fail_over(IDS[0], true).unwrap();
    pair.settle();

    let marks = &pair.sites[0].role.handover.marks;
    let seen = marks.counts.first().map_or(0, |(_, count)| *count);
    for (successor, is_followed) in [(pair.sites[1].role.clone(), true), (older, false)] {
        let records = empty_records();
        let mut out = Overlay::new(&records);
        end_import(&mut out, successor);
        assert_eq!(count_round(&mut out, marks.id, seen).is_ok(), is_followed);
    }
}

#[test]
fn a_standby_changes_its_source_only_for_a_writable_successor() {
    let follow = |stance, former| {
        Pair::new().sites[1].role.clone().follow_successor(THIRD, &claim_of(stance, 0, 1, &[former]), IDS[1], 9)
    };
    assert!(follow(Stance::Writing, SiteId(4)).is_err());
    assert!(follow(Stance::Undecided, IDS[0]).is_err());

    let role = follow(Stance::Writing, IDS[0]).unwrap();
    assert_eq!(role.claim(THIRD, Lineage::default()).stance, Stance::Following);
}

proptest! {
    #[test]
    fn planned_moves_have_one_writer_and_lose_nothing_however_claims_are_delayed(
        events in prop::collection::vec((0..7u8, 0..2usize, any::<prop::sample::Index>()), 0..200),
    ) {
        let mut pair = Pair::new();
        for (event, at, pick) in events {
            let claim = pair.claim(1 - at);
            pair.sent[at].push(claim.clone());
            match event {
                0 => pair.change(at, |role| role.prepare(IDS[1 - at], Takeover::Swap, NOW)),
                1 => pair.change(at, |role| Ok(role.abandon_plan())),
                2 => pair.hear(at, &pick.get(&pair.sent[at]).clone()),
                3 => pair.hear(at, &claim),
                4 if pair.claim(at).is_writable() => {
                    prop_assert_eq!(pair.sites[at].writes, pair.writes);
                    pair.writes += 1;
                    pair.sites[at].writes += 1;
                }
                _ => pair.work(at),
            }
            prop_assert!(!pair.claim(0).is_writable() || !pair.claim(1).is_writable(), "{pair:?}");
        }

        pair.settle();
        let stances = pair.stances();
        prop_assert!(stances.contains(&Stance::Following), "{stances:?}");
        prop_assert!(pair.claim(0).is_writable() || pair.claim(1).is_writable(), "{stances:?}");
        prop_assert!(pair.sites.iter().all(|site| site.writes == pair.writes));
    }
}

#[test]
fn two_standbys_that_take_over_from_one_source_are_rivals() {
    let successor = claim_of(Stance::Writing, 0, 1, &[THIRD]);
    assert!(are_rivals((IDS[0], &successor), (IDS[1], &successor)));
    assert!(!are_rivals((IDS[0], &successor), (IDS[1], &claim_of(Stance::Following, 0, 1, &[THIRD]))));
    assert!(!are_rivals((IDS[0], &successor), (IDS[1], &claim_of(Stance::Writing, 0, 0, &[]))));
}
