//! Reading a range of keys in order.

use std::collections::BTreeMap;

use futures::{Stream, StreamExt, TryStreamExt, stream};
use weft_client::{Dirent, Found, Ino, Kind, Name, Volume};

use super::{CONCURRENCY, Document, Place, Table, key};
use crate::error::{At, Error, Result, optional};

const PAGE: usize = 1024;
/// A few more than a small limit, since other files take places in a listing too.
const MIN_PAGE: usize = 16;

/// A key, and the file that held its document when it was listed.
type Listed = (String, (Volume, Ino));

/// The keys to scan. All conditions apply.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Range {
    /// Keys that begin with this.
    pub prefix: String,
    /// Keys from this one on.
    pub from: String,
    /// Keys before this one.
    pub to: Option<String>,
    /// At most this many.
    pub limit: Option<usize>,
}

/// Turns pages of file names into keys in order. Pure.
struct Cursor {
    range: Range,
    /// The name after which the next page begins.
    after: Option<Name>,
    /// The greatest key so far.
    last: Option<String>,
    done: bool,
}

impl Cursor {
    fn new(mut range: Range) -> Cursor {
        range.from = range.from.max(range.prefix.clone());
        Cursor { after: key::start_of(&range.from), range, last: None, done: false }
    }

    /// `found` holds the keys of a page, and those that exist of [`key::sorted_later`] for its last name.
    fn advance<T>(&mut self, found: BTreeMap<String, T>, next: Option<Name>) -> Vec<(String, T)> {
        self.done = next.is_none();
        self.after = next;

        let Range { prefix, from, to, .. } = &self.range;
        let mut keys = Vec::new();
        for (key, item) in found {
            if key < *from || self.last.as_ref().is_some_and(|last| key <= *last) {
                continue;
            } else if !key.starts_with(prefix) || to.as_ref().is_some_and(|to| key >= *to) {
                self.done = true;
                break;
            }
            self.last = Some(key.clone());
            keys.push((key, item));
        }
        keys
    }
}

impl Table {
    /// The documents of a range, in the byte order of their keys. The cost does not depend on the size of the table.
    ///
    /// A key that exists throughout is returned once. The result is not a point in time: scan a snapshot for that.
    pub fn scan(&self, range: Range) -> impl Stream<Item = Result<Document>> {
        let limit = range.limit.unwrap_or(usize::MAX);
        let pages = stream::try_unfold(Cursor::new(range), move |mut cursor| async move {
            if cursor.done {
                return Ok::<_, Error>(None);
            }
            let keys = self.next_page(&mut cursor, limit.saturating_add(1).clamp(MIN_PAGE, PAGE)).await?;
            Ok(Some((stream::iter(keys).map(Ok::<_, Error>), cursor)))
        });

        let read = move |(key, (volume, ino)): Listed| async move {
            // The document may have been replaced since it was listed.
            match self.read(&volume, &key, ino).await? {
                None => self.get(&key).await,
                found => Ok(found),
            }
        };

        let documents = pages.try_flatten().map_ok(read).try_buffered(CONCURRENCY.min(limit).max(1));
        documents.try_filter_map(async |found| Ok(found)).take(limit)
    }

    async fn next_page(&self, cursor: &mut Cursor, size: usize) -> Result<Vec<Listed>> {
        loop {
            match self.next_page_in(&self.place(), cursor, size).await {
                Ok(page) => return Ok(page),
                Err(error) => self.follow(error).await?,
            }
        }
    }

    async fn next_page_in(&self, place: &Place, cursor: &mut Cursor, size: usize) -> Result<Vec<Listed>> {
        let cred = self.fs.cred();
        let file = |ino: Ino| (place.volume.clone(), ino);
        let page =
            place.volume.readdir(cred, place.dir, cursor.after.clone(), size as u32, false).await.at(&self.path)?;
        let mut found = BTreeMap::new();
        for entry in &page.entries {
            match (key::key_of(entry.name.as_bytes()), entry.dirent) {
                (Some(key), Dirent::Inode { ino, kind: Kind::File }) => drop(found.insert(key, file(ino))),
                _ if entry.name.as_bytes().starts_with(b".") => {}
                _ => tracing::warn!("{}/{} is skipped: it is not the file of a key", self.path, entry.name),
            }
        }
        let next = page.entries.last().filter(|_| !page.end).map(|last| last.name.clone());
        for key in next.iter().flat_map(|last| key::sorted_later(last.as_bytes())) {
            match optional(place.volume.lookup(cred, place.dir, key::file_name(&key)?).await.at(&self.path))? {
                Some(Found::Inode(attr)) if attr.kind == Kind::File => drop(found.insert(key, file(attr.ino))),
                _ => {}
            }
        }
        Ok(cursor.advance(found, next))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    const KEY: &str = "[ ./0aj-]{1,4}";

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(1000))]
        #[test]
        fn a_scan_agrees_with_a_sorted_set(
            keys in proptest::collection::btree_set(KEY, 0..60),
            (prefix, from, to) in ("[ ./0a]{0,1}", "[ ./0a]{0,2}", proptest::option::of(KEY)),
            size in 1..6usize,
        ) {
            let names: BTreeSet<Name> = keys.iter().map(|key| key::file_name(key).unwrap()).collect();
            let wanted = |key: &&String| key.starts_with(&prefix) && **key >= from && to.as_ref().is_none_or(|to| *key < to);
            let expected: Vec<String> = keys.iter().filter(wanted).cloned().collect();
            let mut cursor = Cursor::new(Range { prefix, from, to, limit: None });
            let mut scanned = Vec::new();
            while !cursor.done {
                let page: Vec<&Name> = names.iter().filter(|name| Some(*name) > cursor.after.as_ref()).take(size).collect();
                let next = page.get(size - 1).copied().cloned();
                let later = next.iter().flat_map(|last| key::sorted_later(last.as_bytes())).filter(|key| keys.contains(key));
                let found = page.iter().filter_map(|name| key::key_of(name.as_bytes())).chain(later).map(|key| (key, ()));
                scanned.extend(cursor.advance(found.collect(), next).into_iter().map(|(key, ())| key));
            }
            prop_assert_eq!(scanned, expected);
        }
    }
}
