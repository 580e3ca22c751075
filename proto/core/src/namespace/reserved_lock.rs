//! The locks that Weft's own writers take on files that readers can open.
//!
//! They are [`LockKind::Whole`] locks on the last two bytes of the range, which the library leaves out of a user's
//! `flock`. Clients up to Weft 0.2.1 lock the whole range for either purpose, so they exclude both.
//!
//! Invariants, which the leader enforces with [`LockSet::allowed`]:
//! - The last byte is held only exclusively, and only by a user who may write.
//! - A user who may not write holds the byte before it only shared.

use super::lock::{Lock, LockKind, LockSet};
use crate::span::Span;

const PROBE_BYTE: u64 = u64::MAX - 2;
const WRITER_BYTE: u64 = u64::MAX - 1;

const fn reserved(start: u64, end: u64, write: bool) -> Lock {
    Lock { kind: LockKind::Whole, owner: 0, span: Span { start, end }, write, pid: 0 }
}

impl Lock {
    /// Excludes other writers. No reader can hold it up.
    pub const WRITER: Lock = reserved(WRITER_BYTE, u64::MAX, true);
    /// As [`Lock::WRITER`], and also excludes [`Lock::PROBE`]. Take it on a new file, since a probe holds it up.
    pub const PRESENCE: Lock = reserved(PROBE_BYTE, u64::MAX, true);
    /// Tests or waits for a [`Lock::PRESENCE`]. Any reader may hold it.
    pub const PROBE: Lock = reserved(PROBE_BYTE, WRITER_BYTE, false);

    /// Whether it covers a reserved byte.
    pub fn is_reserved(&self) -> bool {
        self.kind == LockKind::Whole && self.span.end > PROBE_BYTE
    }

    /// The lock that a client takes for this request of a caller.
    #[must_use]
    pub fn as_taken(self) -> Lock {
        match self.kind {
            // With another owner it would not be recalled.
            LockKind::End => Lock::END,
            LockKind::Whole if self.is_reserved() && self.span.start < PROBE_BYTE => {
                Lock { span: Span { end: PROBE_BYTE, ..self.span }, ..self }
            }
            LockKind::Whole | LockKind::Range => self,
        }
    }

    /// The lock that its holder asked for.
    #[must_use]
    pub fn as_requested(self) -> Lock {
        if self.kind == LockKind::Whole && self.span.end == PROBE_BYTE {
            return Lock { span: Span { end: u64::MAX, ..self.span }, ..self };
        }
        self
    }
}

impl LockSet {
    /// The part of these locks that counts. The rest is dropped rather than refused, since a client also reports locks
    /// that it has already granted.
    #[must_use]
    pub fn allowed(&self, is_writer: bool) -> LockSet {
        let mut allowed = self.clone();
        for lock in self.iter() {
            let is_writing = is_writer && lock.write;
            if lock.is_reserved() && !is_writing {
                if let Some(span) = lock.span.overlap(Lock::WRITER.span) {
                    allowed.clear(lock.kind, lock.owner, span);
                }
                if let Some(span) = lock.span.overlap(Lock::PROBE.span) {
                    allowed.set(Lock { span, write: false, ..*lock });
                }
            }

            if lock.kind == LockKind::End && lock.owner != Lock::END.owner && !is_writer {
                allowed.clear(lock.kind, lock.owner, lock.span);
            }
        }
        allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As a client of Weft 0.2.1 sends it.
    fn flock(write: bool) -> Lock {
        reserved(0, u64::MAX, write)
    }

    /// Whether a held lock keeps out a writer, a presence, a probe and an exclusive `flock`.
    fn blocks(held: Lock, is_writer: bool) -> [bool; 4] {
        let allowed = LockSet::parse(vec![held]).unwrap().allowed(is_writer);
        assert_eq!(LockSet::parse(allowed.iter().copied().collect()).as_ref(), Some(&allowed));
        [Lock::WRITER, Lock::PRESENCE, Lock::PROBE, flock(true).as_taken()]
            .map(|wanted| allowed.iter().any(|lock| lock.collides(&wanted)))
    }

    #[test]
    fn a_flock_excludes_only_other_flocks() {
        for write in [false, true] {
            assert_eq!(blocks(flock(write).as_taken(), true), [false, false, false, true]);
            assert_eq!(flock(write).as_taken().as_requested(), flock(write));
        }
        for own in [Lock::WRITER, Lock::PRESENCE, Lock::PROBE] {
            assert_eq!(own.as_taken().as_requested(), own);
        }
    }

    #[test]
    fn only_an_exclusive_lock_of_a_writer_keeps_out_another_writer() {
        assert_eq!(blocks(Lock::WRITER, true), [true, true, false, false]);
        assert_eq!(blocks(Lock::PRESENCE, true), [true, true, true, false]);
        assert_eq!(blocks(flock(true), true), [true, true, true, true]);
        assert_eq!(blocks(flock(false), true), [false, true, false, true]);

        assert_eq!(blocks(Lock::WRITER, false), [false; 4]);
        assert_eq!(blocks(Lock::PRESENCE, false), [false, true, false, false]);
        assert_eq!(blocks(flock(true), false), [false, true, false, true]);
    }

    #[test]
    fn a_reader_has_no_append_lock_that_cannot_be_recalled() {
        let kept = Lock { owner: 5, ..Lock::END };
        assert_eq!(kept.as_taken(), Lock::END);
        assert!(LockSet::parse(vec![kept]).unwrap().allowed(false).is_empty());
    }
}
