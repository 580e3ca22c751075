//! Deliberate bugs, used to prove that the simulator detects them (mutation testing).
//!
//! Each is a one-line check in the code that provides a guarantee, and is inactive unless selected. The checks
//! compile to nothing unless the build has both the `broken` feature and debug assertions, so no release build has
//! them, whatever its features. The module is in this crate because all the affected crates depend on it.

use std::fmt;
use std::str::FromStr;

macro_rules! variants {
    ($(#[$about:meta])* enum $type:ident; $($(#[doc = $doc:literal])* $name:ident = $text:literal,)*) => {
        $(#[$about])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $type {
            $($(#[doc = $doc])* $name,)*
        }

        impl $type {
            /// All variants.
            pub const ALL: &'static [$type] = &[$($type::$name),*];

            /// The name on the simulator's command line.
            pub fn name(self) -> &'static str {
                match self {
                    $($type::$name => $text,)*
                }
            }
        }

        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.name())
            }
        }

        impl FromStr for $type {
            type Err = String;

            fn from_str(text: &str) -> Result<$type, String> {
                let found = $type::ALL.iter().copied().find(|variant| variant.name() == text);
                found.ok_or_else(|| {
                    let names: Vec<&str> = $type::ALL.iter().map(|variant| variant.name()).collect();
                    format!("unknown variant; expected one of: {}", names.join(", "))
                })
            }
        }
    };
}

variants! {
    /// A deliberate bug that violates one guarantee.
    enum Variant;
    /// The log acknowledges records before they are durable.
    LogUnflushed = "log-unflushed",
    /// The chunk store acknowledges a chunk before it is durable.
    ChunkUnflushed = "chunk-unflushed",
    /// A leader serves reads without confirming its leadership with a quorum.
    ReadAlone = "read-alone",
    /// A retried request is executed again.
    DoneAgain = "done-again",
    /// An installed Raft snapshot lacks the stored session replies.
    RepliesForgotten = "replies-forgotten",
    /// A chunk counts as stored as soon as it is sent, so its extent may be committed before it is durable.
    ExtentFirst = "extent-first",
    /// An extent that is split in two counts as one reference to its chunk.
    SplitUncounted = "split-uncounted",
    /// The applied log position is written before the records.
    PositionFirst = "position-first",
    /// The log accepts a record with a bad checksum.
    TornTail = "torn-tail",
    /// A node that lost its data directory rejoins as the same replica.
    WipedVotes = "wiped-votes",
    /// A log segment is reused with its old salt and number.
    SegmentUnsalted = "segment-unsalted",
    /// A chunk server acknowledges writes without a lease, although it may have been removed from its placement group.
    RemovedAcknowledges = "removed-acknowledges",
    /// Old record versions are not preserved for the snapshots that see them.
    PastForgotten = "past-forgotten",
    /// Deleting a snapshot drops all change markers, including those that another snapshot needs.
    MarksDropped = "marks-dropped",
    /// A deletion in a clone leaves no tombstone, so the record of the lower layer reappears.
    GoneForgotten = "gone-forgotten",
    /// A clone that splits or removes an extent drops its chunk reference, although the lower layer still has the
    /// extent.
    CloneUncounted = "clone-uncounted",
    /// A lease is released without invalidating the data cached under it.
    LeaseRemembered = "lease-remembered",
    /// A lease is revoked immediately, while its holder keeps using it for the rest of its term.
    TermCutShort = "term-cut-short",
    /// A client uses a read lease whose recall arrived before its grant.
    GrantAfterRecall = "grant-after-recall",
    /// A new leader skips the grace period and revokes leases that the previous leader renewed.
    GraceSkipped = "grace-skipped",
    /// A mutation is applied before the read lease holders have acknowledged its invalidation.
    NoticeUnheeded = "notice-unheeded",
    /// The last two file data changes of a write-back batch are sent in reverse order.
    HeldReordered = "held-reordered",
    /// A dead client keeps its locks: its session is not ended when other clients wait for them.
    LocksKept = "locks-kept",
    /// A mirror publishes a snapshot before all of it has been applied.
    FlippedEarly = "flipped-early",
    /// A source releases the mirror's base snapshot while it still sends deltas against it.
    BaseReleased = "base-released",
    /// A transfer's cursor is written with the first of the records that it covers instead of the last.
    CursorFirst = "cursor-first",
    /// A chunk server does not repair chunks that it finds corrupt or missing.
    RotUnhealed = "rot-unhealed",
    /// A chunk server acknowledges deletions without deleting.
    DeletionFeigned = "deletion-feigned",
    /// A conditional rename ignores its condition.
    SwitchUnchecked = "switch-unchecked",
    /// Sealing a directory counts its files, but leaves them writable.
    FileUnsealed = "file-unsealed",
    /// A partition's new leader does not replay the producer sequences that follow the last checkpoint.
    ProducersForgotten = "producers-forgotten",
    /// A server that is down or draining is never replaced in its placement groups.
    PlaceEmpty = "place-empty",
}

variants! {
    /// Like [`Variant`], which is released and cannot grow.
    #[non_exhaustive]
    enum Bug;
    /// Counters continue where they were after a start from an older copy.
    IdsRepeated = "ids-repeated",
    /// Recovery from quorum loss uses the first replica that it finds, not the newest.
    StaleReplicaRevived = "stale-replica-revived",
    /// A node that returns from an older copy votes at once.
    RevertIgnored = "revert-ignored",
    /// Voters that share a host stay there.
    VotersCrowded = "voters-crowded",
    /// Compaction removes the segments that it has merged before their replacement has its name.
    MergedRemovedFirst = "merged-removed-first",
    /// A client forgets a directory as soon as its rmdir is queued, and answers for it from the group's older state.
    RemovedTooSoon = "removed-too-soon",
    /// A chunk gets its locator although the store did not confirm the object.
    UploadAssumed = "upload-assumed",
    /// The scrub of a tier deletes an object whose locator is about to be committed.
    ObjectSweptEarly = "object-swept-early",
    /// A lazy mirror publishes a snapshot before the data of its kept paths is local.
    KeptTooLate = "kept-too-late",
    /// A replica is created inside the request that needs it, and is abandoned when that request times out.
    CreationCancelled = "creation-cancelled",
    /// A reverted node that is the only serving member of a placement group passes for complete.
    SoleRevertTrusted = "sole-revert-trusted",
    /// A standby follows a source that has started from an older copy.
    OlderSourceFollowed = "older-source-followed",
    /// A chunk store that starts from its manifest takes the index for complete without checking it.
    IndexTrusted = "index-trusted",
    /// A chunk store believes its manifest, and never compares the segments with it.
    ManifestTrusted = "manifest-trusted",
    /// Records that a start has not verified are never verified.
    RecordsTrusted = "records-trusted",
    /// Leases are renewed without being decided by the changed rules.
    ReviewSkipped = "review-skipped",
}

#[cfg(not(feature = "broken"))]
impl Bug {
    /// Whether this bug is enabled.
    #[inline(always)]
    pub const fn is_on(self) -> bool {
        false
    }
}

/// Whether this bug is enabled.
#[cfg(not(feature = "broken"))]
#[inline(always)]
pub const fn is(_: Variant) -> bool {
    false
}

#[cfg(feature = "broken")]
pub use chosen::{choose, is};

#[cfg(feature = "broken")]
mod chosen {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::{Bug, Variant};

    /// 0 for none, otherwise the variant's index plus one.
    static CHOSEN: AtomicUsize = AtomicUsize::new(0);

    fn store(number: usize) {
        assert!(cfg!(debug_assertions) || number == 0, "a release build has no seeded bugs: use the profile `sim`");
        CHOSEN.store(number, Ordering::Relaxed);
    }

    #[inline]
    fn is_chosen(number: usize) -> bool {
        cfg!(debug_assertions) && CHOSEN.load(Ordering::Relaxed) == number
    }

    /// Enables one bug, or none, for the whole process.
    ///
    /// # Panics
    /// A bug is given, and this is a release build.
    pub fn choose(variant: Option<Variant>) {
        store(variant.map_or(0, |variant| variant as usize + 1));
    }

    /// Whether this bug is enabled.
    #[inline]
    pub fn is(variant: Variant) -> bool {
        is_chosen(variant as usize + 1)
    }

    impl Bug {
        /// Enables this bug, and no other, for the whole process.
        ///
        /// # Panics
        /// This is a release build.
        pub fn choose(self) {
            store(self.number());
        }

        /// Whether this bug is enabled.
        #[inline]
        pub fn is_on(self) -> bool {
            is_chosen(self.number())
        }

        fn number(self) -> usize {
            Variant::ALL.len() + self as usize + 1
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_variant_parses_from_its_name_and_is_off_by_default() {
        for variant in Variant::ALL {
            assert_eq!(variant.name().parse(), Ok(*variant));
            assert!(!is(*variant));
        }
        assert!("none-such".parse::<Variant>().is_err());
    }
}
