//! No stale reads, even from a leader that does not yet know it was deposed: a read never returns a value that was
//! overwritten before the read began.
//!
//! `register` checks the stronger property of linearizability, but needs a bounded search. This check needs no search,
//! so it handles histories of any length, and it identifies the stale read.

use super::linearizable::Call;
use super::register::Op;
use crate::run::Violation;

const INVARIANT: &str = "a deposed leader serves no stale reads";

/// Checks all clients' reads of one file.
///
/// # Errors
/// A read returned a value that was overwritten before the read began.
pub fn check(history: &[Call<Op, u64>]) -> Result<(), Violation> {
    // A write with an unknown outcome may take effect at any time, and repeatedly, so it implies no order.
    let written = |call: &Call<Op, u64>| match (call.op, call.end) {
        (Op::Write(value), Some((end, _))) => Some((value, call.start, end)),
        _ => None,
    };
    let writes: Vec<(u64, u64, u64)> = history.iter().filter_map(written).collect();
    for read in history.iter().filter(|call| call.op == Op::Read) {
        let Some((_, found)) = read.end else { continue };
        let since = match writes.iter().find(|(value, ..)| *value == found) {
            Some((.., end)) => *end,
            // The initial value.
            None if found == 0 => 0,
            None => continue,
        };
        if let Some((newer, ..)) = writes.iter().find(|(_, start, end)| *start > since && *end < read.start) {
            let what = format!("{found} was read at {} ns, after {newer} had overwritten it", read.start);
            return Err(Violation { invariant: INVARIANT, what });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(value: u64, start: u64, end: Option<u64>) -> Call<Op, u64> {
        Call { op: Op::Write(value), start, end: end.map(|end| (end, value)) }
    }

    fn read(value: u64, start: u64, end: u64) -> Call<Op, u64> {
        Call { op: Op::Read, start, end: Some((end, value)) }
    }

    #[test]
    fn value_overwritten_before_the_read_is_stale() {
        let writes = [write(1, 10, Some(20)), write(2, 30, Some(40))];
        let verdict = |read: Call<Op, u64>| check(&[&writes[..], &[read]].concat());
        assert!(verdict(read(1, 50, 60)).is_err());
        assert!(verdict(read(0, 50, 60)).is_err());
        assert_eq!(verdict(read(2, 50, 60)), Ok(()));
        for asked in [25, 35, 40] {
            assert_eq!(
                verdict(read(1, asked, 60)),
                Ok(()),
                "the read began at {asked}, before the overwrite completed"
            );
        }
    }

    #[test]
    fn concurrent_and_unknown_writes_may_be_ordered_either_way() {
        let meanwhile = [write(1, 10, Some(40)), write(2, 20, Some(30)), read(1, 50, 60), read(2, 50, 60)];
        assert_eq!(check(&meanwhile), Ok(()));
        assert_eq!(check(&[write(1, 10, None), write(2, 20, Some(30)), read(1, 40, 50)]), Ok(()));
        assert_eq!(check(&[write(1, 10, Some(20)), write(2, 30, None), read(1, 40, 50)]), Ok(()));
    }
}
