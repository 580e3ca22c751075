//! Maps `readdir` offsets to names. The kernel identifies a position in a listing by a number, the cluster by a name.
//!
//! For each entry returned, the cursor stores a *separator*: a name that sorts at or after the entry and before the
//! next one. Resuming from a separator returns every entry that existed throughout exactly once, despite concurrent
//! creates and removals. Separators are short and prefix-compressed, so each takes a few bytes.

use std::collections::VecDeque;

use weft_core::name::Name;

/// Offset of the start: `.` comes next.
pub(crate) const START: u64 = 0;
/// The offset after `.`.
pub(crate) const AFTER_DOT: u64 = 1;
/// The offset after `..`: the first entry comes next.
pub(crate) const AFTER_DOT_DOT: u64 = 2;

/// Separators in one prefix-compressed block.
const BLOCK: u64 = 128;
/// Memory limit for one open directory, enough for a few million entries. Beyond it the oldest positions are evicted.
const MAX_BYTES: usize = 16 << 20;

/// The positions of one open directory, by offset.
#[derive(Debug)]
pub(crate) struct Cursor {
    /// The last offset issued.
    last: u64,
    /// The name at that offset, kept in full until the next name determines the separator.
    newest: Option<Name>,
    /// The offset at which the current pass over the directory began.
    base: u64,
    /// The separators of all earlier offsets, in order and without gaps.
    blocks: VecDeque<Block>,
    /// The last separator in `blocks`.
    tail: Vec<u8>,
    bytes: usize,
    max_bytes: usize,
}

/// The separators of consecutive offsets. Each is encoded as the length of the prefix shared with its predecessor, the
/// length of the suffix, and the suffix.
#[derive(Debug)]
struct Block {
    first: u64,
    count: u64,
    separators: Vec<u8>,
}

impl Default for Cursor {
    fn default() -> Cursor {
        Cursor {
            last: AFTER_DOT_DOT,
            newest: None,
            base: AFTER_DOT_DOT,
            blocks: VecDeque::new(),
            tail: Vec::new(),
            bytes: 0,
            max_bytes: MAX_BYTES,
        }
    }
}

impl Cursor {
    /// Starts a new pass. The offsets of the pass that ends stay valid during the new one; earlier ones become invalid,
    /// as POSIX allows.
    pub(crate) fn rewind(&mut self) {
        if self.last == self.base {
            return;
        }
        if let Some(newest) = self.newest.take() {
            self.keep(newest.as_bytes());
        }
        while self.blocks.front().is_some_and(|block| block.first <= self.base) {
            self.evict_oldest();
        }
        self.base = self.last;
        self.begin(self.last + 1);
    }

    /// The offset that [`Cursor::issue`] will return next.
    pub(crate) fn next(&self) -> u64 {
        self.last + 1
    }

    /// Assigns an offset to the position after `name`. Offsets only increase, so old ones stay valid after a seek
    /// backwards.
    pub(crate) fn issue(&mut self, name: &Name) -> u64 {
        if let Some(before) = self.newest.replace(name.clone()) {
            self.keep(separator(&before, name).as_bytes());
        }
        self.last += 1;
        self.last
    }

    /// The name after which to resume at `offset`. `None` means from the first entry; that is also returned for an
    /// evicted position, so that entries are repeated rather than missed.
    pub(crate) fn find(&self, offset: u64) -> Option<Name> {
        if offset <= AFTER_DOT_DOT {
            return None;
        }
        if self.newest.is_some() && offset >= self.last {
            // An offset that was never issued is taken to follow all that were.
            return self.newest.clone();
        }
        let behind = self.blocks.partition_point(|block| block.first <= offset.min(self.last));
        let block = self.blocks.get(behind.checked_sub(1)?)?;
        // Only valid names are stored.
        Name::parse(block.separator(offset.min(self.last) - block.first)).ok()
    }

    /// Stores the separator of the last offset.
    fn keep(&mut self, separator: &[u8]) {
        if self.blocks.back().is_none_or(|block| block.count == BLOCK) {
            self.begin(self.last);
        }
        let Some(block) = self.blocks.back_mut() else { return };
        let common = common(&self.tail, separator);
        // Names are at most 255 bytes long.
        block.separators.extend([common as u8, (separator.len() - common) as u8]);
        block.separators.extend_from_slice(&separator[common..]);
        block.count += 1;
        self.bytes += 2 + separator.len() - common;
        self.tail.truncate(common);
        self.tail.extend_from_slice(&separator[common..]);
        while self.bytes > self.max_bytes && self.blocks.len() > 1 {
            self.evict_oldest();
        }
    }

    fn begin(&mut self, first: u64) {
        if let Some(full) = self.blocks.back_mut() {
            full.separators.shrink_to_fit();
        }
        self.blocks.push_back(Block { first, count: 0, separators: Vec::new() });
        self.bytes += size_of::<Block>();
        self.tail.clear();
    }

    fn evict_oldest(&mut self) {
        if let Some(block) = self.blocks.pop_front() {
            self.bytes -= size_of::<Block>() + block.separators.len();
        }
    }
}

impl Block {
    fn separator(&self, nth: u64) -> Vec<u8> {
        let mut separator = Vec::new();
        let mut rest = &self.separators[..];
        for _ in 0..=nth {
            let [common, more, ..] = *rest else { break };
            let end = 2 + usize::from(more);
            separator.truncate(common.into());
            separator.extend_from_slice(&rest[2..end]);
            rest = &rest[end..];
        }
        separator
    }
}

/// The shortest name that sorts at or after `name` and before `next`. Returns `name` itself if `next` does not sort
/// after it.
fn separator(name: &Name, next: &Name) -> Name {
    let bytes = name.as_bytes();
    let next = next.as_bytes();
    if bytes < next {
        for (at, byte) in bytes.iter().enumerate().skip(common(bytes, next)) {
            let Some(higher) = byte.checked_add(1) else { continue };
            let short = [&bytes[..at], &[higher]].concat();
            // Not every string is a valid name, for example `/`.
            if &short[..] < next
                && let Ok(short) = Name::parse(short)
            {
                return short;
            }
        }
    }
    name.clone()
}

/// The length of the common prefix.
fn common(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(number: u64) -> Name {
        Name::parse(format!("file{number:08}.txt")).unwrap()
    }

    /// Whether resuming after `after` yields exactly the names from `next` on.
    fn is_between(after: Option<Name>, names: &[Name], next: usize) -> bool {
        let after = after.expect("a stored position");
        after >= names[next - 1] && names.get(next).is_none_or(|next| after < *next)
    }

    #[test]
    fn start_offsets_have_no_name() {
        let cursor = Cursor::default();
        for offset in [START, AFTER_DOT, AFTER_DOT_DOT, 77] {
            assert_eq!(cursor.find(offset), None);
        }
    }

    #[test]
    fn separator_sorts_between_its_neighbours() {
        let bytes = [1, b'-', b'.', b'0', b'a', 254, 255];
        let mut names: Vec<Name> = Vec::new();
        for len in 1..=4u32 {
            for mut number in 0..bytes.len().pow(len) {
                let mut text = Vec::new();
                for _ in 0..len {
                    text.push(bytes[number % bytes.len()]);
                    number /= bytes.len();
                }
                names.extend(Name::parse(text).ok());
            }
        }
        names.sort();
        let mut cursor = Cursor::default();
        let offsets: Vec<u64> = names.iter().map(|name| cursor.issue(name)).collect();
        for (at, offset) in offsets.into_iter().enumerate() {
            assert!(is_between(cursor.find(offset), &names, at + 1), "after {:?}", names[at]);
        }
    }

    #[test]
    fn offsets_of_the_last_two_passes_stay_valid() {
        let names: Vec<Name> = (0..1000).map(name).collect();
        let mut cursor = Cursor::default();
        let mut pass = || {
            cursor.rewind();
            names.iter().map(|name| cursor.issue(name)).collect::<Vec<u64>>()
        };
        let gone = pass();
        let second = pass();
        let third = pass();
        for offsets in [second, third] {
            for (at, offset) in offsets.into_iter().enumerate() {
                assert!(is_between(cursor.find(offset), &names, at + 1));
            }
        }
        assert!(gone.into_iter().all(|offset| cursor.find(offset).is_none()), "older offsets restart the listing");
        let blocks = cursor.blocks.len();
        (0..9).for_each(|_| cursor.rewind());
        assert!(cursor.blocks.len() <= blocks + 1);
    }

    #[test]
    fn seeking_back_issues_new_offsets() {
        let names: Vec<Name> = (0..1000).map(name).collect();
        let mut cursor = Cursor::default();
        let first: Vec<u64> = names.iter().map(|name| cursor.issue(name)).collect();
        let again: Vec<u64> = names[500..].iter().map(|name| cursor.issue(name)).collect();
        for (at, offset) in first.into_iter().enumerate().chain((500..).zip(again)) {
            assert!(is_between(cursor.find(offset), &names, at + 1));
        }
    }

    #[test]
    fn memory_is_bounded_and_the_oldest_offsets_are_evicted() {
        let names: Vec<Name> = (0..100_000).map(name).collect();
        let mut cursor = Cursor::default();
        for name in &names {
            cursor.issue(name);
        }
        assert!(cursor.bytes < 500_000, "{} bytes", cursor.bytes);
        let mut small = Cursor { max_bytes: 10_000, ..Cursor::default() };
        let offsets: Vec<u64> = names.iter().map(|name| small.issue(name)).collect();
        assert!(small.bytes <= 10_000);
        assert_eq!(small.find(offsets[0]), None);
        for (at, offset) in offsets.into_iter().enumerate().skip(99_000) {
            assert!(is_between(small.find(offset), &names, at + 1));
        }
    }

    #[test]
    fn unknown_offset_resumes_after_the_last_entry() {
        let mut cursor = Cursor::default();
        cursor.issue(&name(5));
        assert_eq!(cursor.find(1 << 60), Some(name(5)));
        cursor.rewind();
        assert_eq!(cursor.find(1 << 60), Some(name(5)));
    }
}
