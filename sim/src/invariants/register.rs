//! Close-to-open consistency: an open sees the data of every earlier close. A file whose whole content is replaced by
//! each write must behave as a linearizable register.

use std::collections::BTreeMap;

use super::linearizable::{self, Call, Model, Verdict};
use crate::run::Violation;

/// The invariant's name in violation reports.
pub const INVARIANT: &str = "close-to-open consistency";
/// Step limit, after which a history counts as undecided.
const MAX_STEPS: u64 = 500_000;

/// A register operation. Written values are unique; the initial value is 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    /// Replace the value.
    Write(u64),
    /// Read the value.
    Read,
}

/// One file.
struct Register;

impl Model for Register {
    type Op = Op;
    type Answer = u64;
    type State = u64;

    fn step(state: &u64, op: &Op, answer: Option<&u64>) -> Option<u64> {
        let after = match op {
            Op::Write(value) => *value,
            Op::Read => *state,
        };
        answer.is_none_or(|answer| *answer == after).then_some(after)
    }
}

/// Checks the history of all clients. Returns false if the search was undecided.
///
/// # Errors
/// The history is not linearizable.
pub fn check(history: &[Call<Op, u64>]) -> Result<bool, Violation> {
    let calls = as_often_as_seen(history);
    match linearizable::check::<Register>(&calls, MAX_STEPS) {
        Verdict::Linearizable => Ok(true),
        Verdict::Undecided => Ok(false),
        Verdict::Broken { call } => {
            for Call { op, start, end } in history {
                tracing::info!(?op, start, ?end, "call in a non-linearizable register history");
            }
            let what = format!("no linearization of {} calls on one file explains {:?}", history.len(), calls[call]);
            Err(Violation { invariant: INVARIANT, what })
        }
    }
}

/// A client that does not know whether its data was committed commits it again, so such a write may take effect more
/// than once. It is therefore included once for each read of its value. Reads without a result are dropped.
fn as_often_as_seen(history: &[Call<Op, u64>]) -> Vec<Call<Op, u64>> {
    let mut seen: BTreeMap<u64, usize> = BTreeMap::new();
    for (_, value) in history.iter().filter(|call| call.op == Op::Read).filter_map(|call| call.end) {
        *seen.entry(value).or_default() += 1;
    }
    let times = |call: &Call<Op, u64>| match (call.op, call.end) {
        (_, Some(_)) => 1,
        (Op::Write(value), None) => seen.get(&value).copied().unwrap_or(0),
        (Op::Read, None) => 0,
    };
    history.iter().flat_map(|call| std::iter::repeat_n(call.clone(), times(call))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks sequential calls; those without an answer have an unknown outcome.
    fn verdict(calls: &[(Op, Option<u64>)]) -> bool {
        let history: Vec<_> = (0..)
            .zip(calls)
            .map(|(at, (op, answer))| Call { op: *op, start: 2 * at, end: answer.map(|answer| (2 * at + 1, answer)) })
            .collect();
        check(&history).is_ok()
    }

    #[test]
    fn stale_lost_and_torn_reads_are_detected() {
        let write = |value| (Op::Write(value), Some(value));
        let read = |value| (Op::Read, Some(value));
        assert!(verdict(&[read(0), write(1), read(1), write(2), read(2), (Op::Read, None)]));
        assert!(!verdict(&[write(1), write(2), read(1)]), "stale");
        assert!(!verdict(&[write(1), read(0)]), "lost write");
        assert!(!verdict(&[write(1), read(u64::MAX)]), "torn");
    }

    #[test]
    fn unknown_write_may_take_effect_late_and_repeatedly() {
        let write = |value| (Op::Write(value), Some(value));
        let read = |value| (Op::Read, Some(value));
        assert!(verdict(&[(Op::Write(1), None), read(0), write(2), read(1), write(3), read(1), read(1)]));
        assert!(
            !verdict(&[(Op::Write(1), None), write(2), read(1), read(2)]),
            "an overwritten value does not reappear"
        );
    }
}
