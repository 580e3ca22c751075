//! Concurrent appends to one file are atomic and ordered: each durable record appears exactly once, intact, and after
//! its writer's earlier records.

use std::collections::BTreeSet;

use crate::run::Violation;

const INVARIANT: &str = "appends are atomic and ordered";

/// A log record: the writer, and its sequence number.
pub type Record = (u64, u64);

/// Formats a record with `len` bytes of padding.
pub fn line((who, nth): Record, len: usize) -> String {
    format!("{who} {nth} {len} {}\n", "x".repeat(len))
}

/// Checks a log after all writers have finished. `durable` holds the records that were synced.
///
/// # Errors
/// A record is torn, duplicated, out of order, or durable but missing.
pub fn check(log: &[u8], durable: &BTreeSet<Record>) -> Result<(), Violation> {
    let broken = |what| Violation { invariant: INVARIANT, what };
    let found = records(log).map_err(broken)?;
    match durable.difference(&found).next() {
        Some((who, nth)) => Err(broken(format!("record {nth} of user {who} was durable but is missing"))),
        None => Ok(()),
    }
}

/// Parses a log, checking that each record is intact, unique and in its writer's order.
fn records(log: &[u8]) -> Result<BTreeSet<Record>, String> {
    let mut found = BTreeSet::new();
    for line in log.split_inclusive(|byte| *byte == b'\n') {
        let text = String::from_utf8_lossy(line);
        let words: Vec<&str> = text.trim_end_matches('\n').split(' ').collect();
        let start: String = text.chars().take(30).collect();
        let [who, nth, len, rest] = words[..] else { return Err(format!("a record is torn: {start:?}")) };
        let number = |word: &str| word.parse::<u64>().map_err(|_| format!("a record is torn: {start:?}"));
        let who = number(who)?;
        let nth = number(nth)?;
        let len = number(len)?;
        if rest.len() as u64 != len || !rest.bytes().all(|byte| byte == b'x') || !line.ends_with(b"\n") {
            return Err(format!("record {nth} of user {who} is torn"));
        }
        if found.range((who, nth)..=(who, u64::MAX)).next().is_some() {
            return Err(format!("record {nth} of user {who} is out of order or duplicated"));
        }
        found.insert((who, nth));
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a log of these records, in which record 2 of user 1 is durable.
    fn verdict(log: &[Record]) -> Result<(), String> {
        let log: String = log.iter().map(|record| line(*record, 3)).collect();
        check(log.as_bytes(), &BTreeSet::from([(1, 2)])).map_err(|violation| violation.what)
    }

    #[test]
    fn duplicated_reordered_and_missing_records_are_detected() {
        assert_eq!(verdict(&[(1, 1), (2, 1), (1, 2), (2, 2)]), Ok(()));
        assert_eq!(verdict(&[(1, 2), (2, 7)]), Ok(()), "a record that was not synced may be lost");
        for log in [&[(1, 1), (2, 1), (1, 2), (2, 1)][..], &[(1, 2), (1, 1)]] {
            assert!(verdict(log).is_err_and(|what| what.contains("or duplicated")), "{log:?}");
        }
        assert!(verdict(&[(1, 1), (1, 3)]).is_err_and(|what| what.contains("is missing")));
    }

    #[test]
    fn torn_records_are_detected() {
        let log = line((1, 1), 40);
        assert_eq!(check(log.as_bytes(), &BTreeSet::new()), Ok(()));
        for cut in 1..log.len() {
            assert!(check(&log.as_bytes()[cut..], &BTreeSet::new()).is_err(), "without its first {cut} bytes");
            assert!(check(&log.as_bytes()[..cut], &BTreeSet::new()).is_err(), "only its first {cut} bytes");
        }
        assert!(check(log.replace("xx", "x\0").as_bytes(), &BTreeSet::new()).is_err(), "zeroes");
    }
}
