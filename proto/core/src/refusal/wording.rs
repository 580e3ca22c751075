//! The displayed wording of error reasons whose stored text is frozen.
//!
//! The error of a client operation is stored in its session's reply record, including the reason. Replicas of different
//! versions apply the same log and must store identical bytes, so changing such a reason would make them diverge during
//! a rolling upgrade. The stored text therefore never changes, and [`super::Refusal`]'s `Display` translates it here.

use std::borrow::Cow;

/// Pairs of stored and displayed text. Each `{}` stands for a value, and the values keep their order.
const WORDING: &[(&str, &str)] = &[
    // Files and attributes.
    ("directories and symbolic links are not made by mknod", "mknod cannot create directories or symbolic links"),
    ("a file's span can't be copied over itself", "source and destination ranges overlap"),
    ("nothing to allocate", "the length to allocate must not be zero"),
    ("{} bytes are too many to reserve at once", "cannot reserve {} bytes in one call"),
    ("a link's target holds a NUL", "a symbolic link's target must not contain NUL"),
    ("not an access list", "invalid ACL"),
    ("an access list of a symbolic link", "ACLs on symbolic links"),
    ("the list of accesses", "the list of atime updates"),
    ("all inode numbers of the volume are used up", "the volume's inode numbers are exhausted"),
    ("all map generations of the file are used up", "the file's extent map generations are exhausted"),
    ("volume {} is not of space {}", "volume {} does not belong to space {}"),
    // Extents and chunk references.
    ("an extent has 1 byte to 4 MiB", "an extent must be 1 byte to 4 MiB long"),
    (
        "an extent's bytes are not as many as it says, or above 4 KiB",
        "an inline extent's data must match its length and be at most 4 KiB",
    ),
    ("{}: it is of another placement group or length", "{}: its placement group or length does not match"),
    ("{}: it was given up", "{}: it has already been freed"),
    ("{}: its client said that it would not name it any more", "{}: its uploader has abandoned it"),
    // Leases and write-back.
    (
        "a lease on what is no directory of files alone, or in a volume with limits",
        "a write lease on an ineligible directory, such as one with subdirectories or in a volume with a quota",
    ),
    ("more leases", "more write leases in this session"),
    ("holding this change back", "this operation in a write-back batch"),
    ("held-back changes outside a session", "a write-back batch outside a session"),
    ("the list of changes", "the write-back batch"),
    (
        "the number of a new inode was not reserved, or is taken",
        "the new inode number was not reserved, or is already in use",
    ),
    // Snapshots and clones.
    (
        "snapshot {} was taken of the volume that this one was cloned from, and is kept there",
        "snapshot {} belongs to the volume that this one was cloned from",
    ),
    ("the volume is no clone, or is settled", "the volume is not a clone, or is already flattened"),
    // Mirrors.
    ("snapshot {} is what a mirror goes on from", "snapshot {} is needed by a mirror"),
    ("a clone has no part in mirrors before it is settled", "a clone must be flattened before it is used in a mirror"),
    ("nothing has arrived whole yet", "the mirror has not completed a transfer yet"),
    (
        "nothing has arrived whole yet: `weft mirror delete` makes it a volume of its own",
        "the mirror has not completed a transfer yet: run `weft mirror delete` to make it an independent volume",
    ),
    (
        "the volume is no mirror: `weft mirror list` shows those there are",
        "the volume is not a mirror: run `weft mirror list` to see the mirrors",
    ),
    ("a day has 24 hours", "the transfer window's times must be between 00:00 and 23:59"),
    (
        "it follows {} already: `weft mirror delete` ends that",
        "the volume is already a mirror of {}: run `weft mirror delete` first",
    ),
    (
        "there are files in it, and it has no snapshot in common with {}: a mirror begins with an empty volume",
        "the volume is not empty and has no snapshot in common with {}: a new mirror needs an empty volume",
    ),
];

/// The text to display for a reason. A reason that is not in the table is displayed as it is.
pub(super) fn displayed(reason: &str) -> Cow<'_, str> {
    let translated = WORDING.iter().find_map(|(stored, displayed)| translate(reason, stored, displayed));
    translated.map_or(Cow::Borrowed(reason), Cow::Owned)
}

/// Whether all of `text` matches `pattern`, in which each `{}` stands for a value.
pub(super) fn has_pattern(text: &str, pattern: &str) -> bool {
    translate(text, pattern, pattern).is_some()
}

/// Matches all of `reason` against the pattern `stored`, and fills the values into `displayed`.
fn translate(reason: &str, stored: &str, displayed: &str) -> Option<String> {
    let mut literals = stored.split("{}").peekable();
    let mut replacements = displayed.split("{}");
    let mut rest = reason.strip_prefix(literals.next()?)?;
    let mut out = replacements.next()?.to_owned();
    while let Some(literal) = literals.next() {
        let is_last = literals.peek().is_none();
        let (value, after) = if is_last { (rest.strip_suffix(literal)?, "") } else { rest.split_once(literal)? };
        out.extend([value, replacements.next()?]);
        rest = after;
    }
    rest.is_empty().then_some(out)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::refusal::Refusal;

    #[test]
    fn every_stored_reason_is_translated_with_its_values() {
        let fill = |pattern: &str| pattern.replacen("{}", "site:data", 1).replacen("{}", "7", 1);
        for (stored, expected) in WORDING {
            assert_eq!(stored.matches("{}").count(), expected.matches("{}").count(), "{stored}");
            assert_eq!(displayed(&fill(stored)), fill(expected));
        }
    }

    #[test]
    fn other_reasons_are_displayed_unchanged() {
        for reason in ["", "not a regular file", "a day has 24 hours or so", "snapshot monday is protected"] {
            assert_eq!(displayed(reason), reason);
        }
    }

    #[test]
    fn every_error_with_a_stored_reason_displays_the_translation() {
        let text = || "not an access list".to_owned();
        for error in [
            Refusal::Invalid { why: text() },
            Refusal::Unsupported { what: text() },
            Refusal::NoSpace { why: text() },
            Refusal::InUse { why: text() },
            Refusal::ChunkNotYours { why: text() },
            Refusal::TooLarge { what: text(), size: 2, limit: 1 },
            Refusal::WrongRecipient { why: text() },
        ] {
            assert!(error.to_string().contains("invalid ACL"), "{error}");
        }
    }
}
