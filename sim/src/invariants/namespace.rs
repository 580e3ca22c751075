//! A sequential model of one directory for [`super::linearizable`]: the operations of clients that contend for the same
//! names, and their expected results.

use std::collections::BTreeMap;

use super::linearizable::{self, Call, Model, Verdict};
use crate::run::Violation;

/// The index of a name.
pub type NameId = u8;

/// A directory operation. Files are identified by the inode number that an earlier result returned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Create a file exclusively. `call` is unique, and identifies the file until its inode number is observed.
    Create {
        /// Number of the call.
        call: u64,
        /// The new name.
        name: NameId,
        /// The inode number returned to the caller, even if that result was later invalidated: if the file was created
        /// at all, it has this number.
        returned: Option<u64>,
    },
    /// Create a hard link.
    Link {
        /// Inode number of the file.
        ino: u64,
        /// The new name.
        name: NameId,
    },
    /// Remove a name.
    Unlink {
        /// The name.
        name: NameId,
    },
    /// Rename a file.
    Rename {
        /// The old name.
        source: NameId,
        /// The new name; never equal to `source`.
        target: NameId,
        /// How an existing target is treated.
        mode: Mode,
    },
    /// Look a name up.
    Lookup {
        /// The name.
        name: NameId,
    },
    /// List all names, in one page.
    List,
}

/// How a rename treats its target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// The target is replaced.
    Replace,
    /// The target must not exist.
    NoReplace,
    /// Source and target are swapped.
    Exchange,
}

/// The result of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// Success.
    Done,
    /// The inode that was created or found.
    Inode(u64),
    /// ENOENT.
    NoEntry,
    /// EEXIST.
    Exists,
    /// The listed names, with their inodes.
    Names(BTreeMap<NameId, u64>),
}

/// The model's state.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Directory {
    /// The call that created the file of each name.
    names: BTreeMap<NameId, u64>,
    /// Observed inode numbers, keyed by the call that created the file.
    inodes: BTreeMap<u64, u64>,
}

impl Directory {
    /// Whether the file that `call` created can be inode `ino`; if so, binds it to that number.
    fn is(&mut self, call: u64, ino: u64) -> bool {
        match self.inodes.get(&call) {
            Some(known) => *known == ino,
            // Inode numbers are never reused.
            None if self.inodes.values().any(|known| *known == ino) => false,
            None => {
                self.inodes.insert(call, ino);
                true
            }
        }
    }

    /// The file of inode `ino`, if it has a name.
    fn named(&self, ino: u64) -> Option<u64> {
        self.names.values().copied().find(|call| self.inodes.get(call) == Some(&ino))
    }

    /// Applies `op`, and returns its result as far as it is known without inode numbers.
    fn turn(&mut self, op: &Op) -> Answer {
        match *op {
            Op::Create { name, .. } | Op::Link { name, .. } if self.names.contains_key(&name) => Answer::Exists,
            Op::Create { call, name, returned } => {
                if let Some(ino) = returned {
                    self.is(call, ino);
                }
                self.names.insert(name, call);
                Answer::Done
            }
            Op::Link { ino, name } => match self.named(ino) {
                Some(call) => {
                    self.names.insert(name, call);
                    Answer::Done
                }
                None => Answer::NoEntry,
            },
            Op::Unlink { name } => self.names.remove(&name).map_or(Answer::NoEntry, |_| Answer::Done),
            Op::Rename { source, target, mode } => {
                let Some(moved) = self.names.get(&source).copied() else { return Answer::NoEntry };
                match (self.names.get(&target).copied(), mode) {
                    (Some(_), Mode::NoReplace) => return Answer::Exists,
                    (None, Mode::Exchange) => return Answer::NoEntry,
                    // Both names link to the same file: a no-op.
                    (Some(there), _) if there == moved => return Answer::Done,
                    (Some(there), Mode::Exchange) => self.names.insert(source, there),
                    _ => self.names.remove(&source),
                };
                self.names.insert(target, moved);
                Answer::Done
            }
            Op::Lookup { .. } | Op::List => Answer::Done,
        }
    }

    fn agrees(&mut self, op: &Op, said: &Answer, answer: &Answer) -> bool {
        match (op, answer) {
            (Op::Create { call, .. }, Answer::Inode(ino)) => *said == Answer::Done && self.is(*call, *ino),
            (Op::Lookup { name }, Answer::Inode(ino)) => match self.names.get(name).copied() {
                Some(call) => self.is(call, *ino),
                None => false,
            },
            (Op::Lookup { name }, Answer::NoEntry) => !self.names.contains_key(name),
            (Op::List, Answer::Names(listed)) => {
                let names = self.names.clone();
                listed.keys().eq(names.keys()) && names.iter().all(|(name, call)| self.is(*call, listed[name]))
            }
            (Op::Lookup { .. } | Op::List | Op::Create { .. }, Answer::Done) => false,
            // A link that fails for both reasons may report either.
            (Op::Link { ino, .. }, Answer::NoEntry) => *said != Answer::Done && self.named(*ino).is_none(),
            _ => said == answer,
        }
    }
}

/// The model of a directory of files.
pub struct Names;

impl Model for Names {
    type Op = Op;
    type Answer = Answer;
    type State = Directory;

    fn step(state: &Directory, op: &Op, answer: Option<&Answer>) -> Option<Directory> {
        let mut after = state.clone();
        let said = after.turn(op);
        answer.is_none_or(|answer| after.agrees(op, &said, answer)).then_some(after)
    }
}

/// Step limit, after which a history counts as undecided.
const MAX_STEPS: u64 = 2_000_000;
const INVARIANT: &str = "the namespace is linearizable";

/// Checks the history of all clients. Returns false if the search was undecided.
///
/// # Errors
/// The history is not linearizable.
pub fn check(history: &[Call<Op, Answer>]) -> Result<bool, Violation> {
    match linearizable::check::<Names>(history, MAX_STEPS) {
        Verdict::Linearizable => Ok(true),
        Verdict::Undecided => {
            tracing::warn!(calls = history.len(), "namespace history undecided");
            Ok(false)
        }
        Verdict::Broken { call } => {
            for (at, Call { op, start, end }) in history.iter().enumerate() {
                tracing::info!(at, ?op, start, ?end, "call in a non-linearizable history");
            }
            let what = format!("no linearization of {} calls explains {:?}", history.len(), history[call]);
            Err(Violation { invariant: INVARIANT, what })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::linearizable::check;
    use super::Answer::{Done, Exists, Inode, NoEntry};
    use super::{Answer, BTreeMap, Call, Mode, NameId, Names, Op, Verdict};

    /// Checks sequential calls; those without an answer have an unknown outcome.
    fn verdict(calls: &[(Op, Option<Answer>)]) -> Verdict {
        let history: Vec<Call<Op, Answer>> = (0..)
            .zip(calls)
            .map(|(at, (op, answer))| {
                let end = answer.clone().map(|answer| (2 * at + 1, answer));
                Call { op: op.clone(), start: 2 * at, end }
            })
            .collect();
        check::<Names>(&history, 100_000)
    }

    fn create(call: u64, name: NameId, answer: Answer) -> (Op, Option<Answer>) {
        let returned = if let Inode(ino) = answer { Some(ino) } else { None };
        (Op::Create { call, name, returned }, Some(answer))
    }

    fn lookup(name: NameId, answer: Answer) -> (Op, Option<Answer>) {
        (Op::Lookup { name }, Some(answer))
    }

    fn rename(mode: Mode, answer: Answer) -> (Op, Option<Answer>) {
        (Op::Rename { source: 1, target: 2, mode }, Some(answer))
    }

    #[test]
    fn sequential_history_is_linearizable() {
        let listed = BTreeMap::from([(1, 11), (2, 10)]);
        let calls = [
            create(0, 1, Inode(10)),
            create(1, 1, Exists),
            create(2, 2, Inode(11)),
            rename(Mode::NoReplace, Exists),
            rename(Mode::Exchange, Done),
            (Op::List, Some(Answer::Names(listed))),
            rename(Mode::Replace, Done),
            lookup(1, NoEntry),
            lookup(2, Inode(11)),
            (Op::Link { ino: 10, name: 1 }, Some(NoEntry)),
            (Op::Link { ino: 11, name: 1 }, Some(Done)),
            (Op::Unlink { name: 2 }, Some(Done)),
            lookup(1, Inode(11)),
        ];
        assert_eq!(verdict(&calls), Verdict::Linearizable);
    }

    #[test]
    fn double_exclusive_create_is_detected() {
        let calls = [create(0, 1, Inode(10)), create(1, 1, Inode(11))];
        assert_eq!(verdict(&calls), Verdict::Broken { call: 1 });
    }

    #[test]
    fn stale_negative_lookup_is_detected() {
        assert_eq!(verdict(&[create(0, 1, Inode(10)), lookup(1, NoEntry)]), Verdict::Broken { call: 1 });
    }

    #[test]
    fn name_missing_from_a_listing_is_detected() {
        let calls = [create(0, 1, Inode(10)), (Op::List, Some(Answer::Names(BTreeMap::new())))];
        assert_eq!(verdict(&calls), Verdict::Broken { call: 1 });
    }

    #[test]
    fn exchange_applied_twice_is_detected() {
        let mut calls = vec![create(0, 1, Inode(10)), create(1, 2, Inode(11)), rename(Mode::Exchange, Done)];
        calls.push(lookup(1, Inode(11)));
        assert_eq!(verdict(&calls), Verdict::Linearizable);
        calls[3] = lookup(1, Inode(10));
        assert_eq!(verdict(&calls), Verdict::Broken { call: 3 });
    }

    #[test]
    fn unknown_create_may_appear_late_but_has_one_inode() {
        let unknown = (Op::Create { call: 0, name: 1, returned: None }, None);
        let mut calls = vec![unknown, lookup(1, NoEntry), lookup(1, Inode(10)), lookup(1, Inode(10))];
        assert_eq!(verdict(&calls), Verdict::Linearizable);
        calls[3] = lookup(1, Inode(11));
        assert_eq!(verdict(&calls), Verdict::Broken { call: 3 });
    }

    /// A create that was acknowledged under a lease that was then lost may still have been applied, and so may a link
    /// to it.
    #[test]
    fn link_to_a_file_of_an_unknown_create_may_have_been_applied() {
        let lost = |returned| (Op::Create { call: 0, name: 1, returned }, None);
        let link = (Op::Link { ino: 10, name: 2 }, None);
        let calls = |returned| [lost(returned), link.clone(), rename(Mode::NoReplace, Exists), lookup(2, Inode(10))];
        assert_eq!(verdict(&calls(Some(10))), Verdict::Linearizable);
        assert_eq!(verdict(&calls(Some(11))), Verdict::Broken { call: 2 });
    }
}
