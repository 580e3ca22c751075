//! The flags of an inode's extension: seals and ledgers (`docs/internals/releases.md`).
//!
//! Invariants:
//! - A sealed file or symlink changes only in how it is shared, and has one name, in a sealed directory or a ledger.
//! - A sealed directory counts its entries that are sealed throughout. It is *complete* when that is all of them.
//! - Any other directory counts the ledgers below it, and cannot be moved while there is one.

use super::inode::{Attr, Extension, Inode};

/// The name of a ledger's history directory.
pub const HISTORY: &str = ".history";

/// The name of a ledger's history record. They are numbered from 1, and sort by name.
pub fn record_name(number: u64) -> String {
    format!("{number:010}")
}

/// The low 8 bits are flags, and the others a count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Flags(u32);

const COUNT_SHIFT: u32 = 8;

impl Flags {
    /// The inode is immutable, and so are a directory's entries.
    pub const SEALED: Flags = Flags(1);
    /// The inode is included in the count of its sealed parent.
    pub const COUNTED: Flags = Flags(2);
    /// A sealed directory that is being removed: it and its entries may be unlinked.
    pub const DISCARDED: Flags = Flags(4);
    /// A directory whose names change only by `Switch`, with a history.
    pub const LEDGER: Flags = Flags(8);
    /// The root of a guarded volume.
    pub const GUARDED: Flags = Flags(16);
    /// The largest count.
    pub const MAX_COUNT: u32 = u32::MAX >> COUNT_SHIFT;

    fn of(extension: Option<&Extension>) -> Flags {
        Flags(extension.map_or(0, |extension| extension.flags))
    }

    /// Whether `flag` is set.
    pub fn has(self, flag: Flags) -> bool {
        self.0 & flag.0 != 0
    }

    /// For a sealed directory, its counted entries; for another, the ledgers below it.
    pub fn count(self) -> u32 {
        self.0 >> COUNT_SHIFT
    }

    /// Whether this is a ledger, or a directory above one.
    pub fn holds_ledger(self) -> bool {
        self.has(Flags::LEDGER) || !self.has(Flags::SEALED) && self.count() > 0
    }

    pub(crate) fn with(self, flag: Flags) -> Flags {
        Flags(self.0 | flag.0)
    }

    pub(crate) fn without(self, flag: Flags) -> Flags {
        Flags(self.0 & !flag.0)
    }

    pub(crate) fn with_count(self, count: u32) -> Flags {
        Flags(self.0 & ((1 << COUNT_SHIFT) - 1) | count << COUNT_SHIFT)
    }
}

impl Attr {
    /// The inode's flags.
    pub fn flags(&self) -> Flags {
        Flags::of(self.extension.as_deref())
    }
}

impl Inode {
    /// The inode's flags.
    pub fn flags(&self) -> Flags {
        Flags::of(self.extension.as_deref())
    }

    /// Whether this directory and everything below it is sealed.
    pub(crate) fn is_sealed_tree(&self) -> bool {
        let flags = self.flags();
        flags.has(Flags::SEALED) && !flags.has(Flags::DISCARDED) && u64::from(flags.count()) == self.size
    }

    pub(crate) fn set_flags(&mut self, flags: Flags) {
        self.extend(|extension| extension.flags = flags.0);
    }

    /// Changes the extension, and drops it if it becomes empty.
    pub(crate) fn extend(&mut self, change: impl FnOnce(&mut Extension)) {
        let mut extension = self.extension.take().unwrap_or_default();
        change(&mut extension);
        self.extension = Some(extension).filter(|extension| !extension.is_empty());
    }
}
