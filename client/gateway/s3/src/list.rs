//! Listing keys in order. A directory sorts as if its name ended in `/`, so `a-b` and `a.txt` come before `a/b`.
//!
//! A listing that would be incomplete fails, since a client takes a key that is not listed for deleted.

use std::collections::BTreeMap;
use std::path::Path;

use async_trait::async_trait;
use futures::future::BoxFuture;
use http::StatusCode;
use s3s::{S3Error, S3ErrorCode, S3Result, s3_error};
use weft_client::{Attr, Dirent, Kind, Name};

use crate::bucket::Bucket;
use crate::error::{OrS3, custom, leaves_volume};
use crate::key::{Key, UPLOADS};
use crate::prefix::has_files;

pub(crate) const MAX_KEYS: usize = 1000;

/// An entry of a directory.
#[derive(Clone)]
pub(crate) enum Node<T> {
    File(T),
    Directory {
        info: T,
        empty: bool,
        /// Whether it is known to have entries other than directories.
        has_files: bool,
    },
    /// A symlink to a directory. It shows as a prefix, and is not entered by a walk, which would repeat keys or loop.
    Link,
    /// A symlink that the user may not follow. It may lead to an object, so it counts as an unreadable directory.
    Denied,
    /// Another volume's root, or a symlink into one. It shows as a prefix, which a bucket cannot enter.
    Junction,
}

/// Some entries of a directory, in the order of their names.
pub(crate) struct Page<T> {
    entries: Vec<(String, Node<T>)>,
    /// The names that are not UTF-8, converted lossily.
    misnamed: Vec<String>,
    /// The last name that was read, if there are more.
    next: Option<Vec<u8>>,
}

/// Directories by path. A path is empty, or ends in `/`.
#[async_trait]
pub(crate) trait Tree: Sync {
    type Info: Send + Sync;
    async fn page(&self, dir: &str, after: Option<&[u8]>, limit: usize) -> S3Result<Page<Self::Info>>;
    /// With `follow`, a symlink to a directory is that directory.
    async fn lookup(&self, path: &str, follow: bool) -> S3Result<Option<Node<Self::Info>>>;
    async fn is_object(&self, dir: &str, info: &Self::Info) -> S3Result<bool>;
}

pub(crate) struct Query<'a> {
    pub(crate) prefix: &'a str,
    /// Empty for none.
    pub(crate) delimiter: &'a str,
    pub(crate) after: &'a str,
    pub(crate) limit: usize,
}

/// Keys in order. One without information is a common prefix.
pub(crate) struct Listing<T> {
    pub(crate) items: Vec<(String, Option<T>)>,
    pub(crate) truncated: bool,
}

/// A directory that is being listed.
struct Cursor<T> {
    dir: String,
    /// By key. A directory waits here until the names that sort before its key have been read.
    pending: BTreeMap<String, Node<T>>,
    /// The paths that were read and can be no keys.
    misnamed: Vec<String>,
    after: Option<Vec<u8>>,
    end: bool,
}

impl<T: Send + Sync> Cursor<T> {
    fn new(dir: String, after: Option<Vec<u8>>, end: bool) -> Cursor<T> {
        Cursor { dir, pending: BTreeMap::new(), misnamed: Vec::new(), after, end }
    }

    /// Starts at the entries that may hold keys from `from` on.
    async fn open(tree: &impl Tree<Info = T>, dir: String, from: &str) -> S3Result<Cursor<T>> {
        let start = from.strip_prefix(&dir).and_then(|rest| rest.split('/').next()).unwrap_or_default();
        let mut cursor = Cursor::new(dir, (!start.is_empty()).then(|| start.into()), false);

        // The name itself is not in a page that begins after it, and neither are directories with a shorter name.
        let shorter = start.char_indices().filter(|(_, letter)| *letter < '/').map(|(at, _)| &start[..at]);
        let names: Vec<&str> = shorter.chain([start]).filter(|name| !name.is_empty()).collect();
        for name in names {
            if let Some(node) = tree.lookup(&format!("{}{name}", cursor.dir), false).await? {
                cursor.add(name, node);
            }
        }
        Ok(cursor)
    }

    fn add(&mut self, name: &str, node: Node<T>) {
        let slash = if matches!(node, Node::File(_)) { "" } else { "/" };
        self.pending.insert(format!("{}{name}{slash}", self.dir), node);
    }

    async fn next(&mut self, tree: &impl Tree<Info = T>, limit: usize) -> S3Result<Option<(String, Node<T>)>> {
        loop {
            let passed =
                |key: &String| self.after.as_deref().is_some_and(|after| key.as_bytes()[self.dir.len()..] <= *after);
            if self.end || self.pending.keys().next().is_some_and(passed) {
                return Ok(self.pending.pop_first());
            }

            let Page { entries, misnamed, next } = tree.page(&self.dir, self.after.as_deref(), limit).await?;
            entries.into_iter().for_each(|(name, node)| self.add(&name, node));
            self.misnamed.extend(misnamed.iter().map(|name| format!("{}{name}", self.dir)));
            self.end = next.is_none();
            self.after = next;
        }
    }
}

impl Query<'_> {
    /// The common prefix that stands for a key.
    pub(crate) fn group(&self, key: &str) -> Option<String> {
        let rest = key.strip_prefix(self.prefix).filter(|_| !self.delimiter.is_empty())?;
        Some(key[..self.prefix.len() + rest.find(self.delimiter)? + self.delimiter.len()].into())
    }
}

/// One page of a listing. Its cost depends on the page, and not on the size of the tree.
pub(crate) async fn list<T: Send + Sync>(tree: &impl Tree<Info = T>, query: &Query<'_>) -> S3Result<Listing<T>> {
    let from = query.prefix.max(query.after);
    let top = &query.prefix[..query.prefix.rfind('/').map_or(0, |at| at + 1)];
    let mut items = Vec::<(String, Option<T>)>::new();
    let mut stack = Vec::new();
    let mut next = match top {
        _ if query.limit == 0 || !from.starts_with(query.prefix) => None,
        "" => {
            stack.push(Cursor::open(tree, String::new(), from).await?);
            None
        }
        top => tree.lookup(top, true).await?.map(|node| (top.to_string(), node)),
    };

    while items.len() <= query.limit {
        let Some((key, node)) = next.take() else {
            let Some(cursor) = stack.last_mut() else { break };
            let read = cursor.next(tree, (query.limit + 1 - items.len()).max(MIN_PAGE)).await;
            let is_required = cursor.dir == top && !is_bookkeeping(top);
            next = if is_required { read? } else { require_readable(&cursor.dir, read)?.flatten() };
            if let Some(path) = cursor.misnamed.drain(..).find(|path| path.starts_with(query.prefix)) {
                return Err(not_utf8(&path));
            }

            match &next {
                Some((key, _)) if key.as_str() > query.prefix && !key.starts_with(query.prefix) => break,
                Some(_) => {}
                None => drop(stack.pop()),
            }
            continue;
        };

        let group = query.group(&key);
        let shown = group.as_ref().unwrap_or(&key);
        let wanted = shown.starts_with(query.prefix)
            && shown.as_str() > query.after
            && items.last().is_none_or(|(last, _)| last != shown);
        let is_ahead = key.as_str() >= from || from.starts_with(&key);
        match (node, group) {
            (node, Some(_)) if wanted && !has_key(tree, &key, &node).await? => {}
            (_, Some(group)) if wanted => items.push((group, None)),
            (Node::File(info), None) if wanted => items.push((key, Some(info))),
            (Node::Directory { info, empty, .. }, None) => {
                if !empty && is_ahead {
                    stack.extend(require_readable(&key, Cursor::open(tree, key.clone(), from).await)?);
                }
                if wanted && tree.is_object(&key, &info).await? {
                    items.push((key, Some(info)));
                }
            }
            (Node::Denied, None) if is_ahead => check_skippable(&key)?,
            (Node::Junction, None) if is_ahead => return Err(other_volume(&key)),
            (_, Some(_)) | (Node::File(_) | Node::Link | Node::Denied | Node::Junction, None) => {}
        }
    }

    let truncated = items.len() > query.limit;
    items.truncate(query.limit);
    Ok(Listing { items, truncated })
}

/// Whether there is a key at or below an entry. A directory that the user may not read counts as one, and so does a
/// name that is not UTF-8.
fn has_key<'a, T: Send + Sync>(
    tree: &'a impl Tree<Info = T>,
    path: &'a str,
    node: &'a Node<T>,
) -> BoxFuture<'a, S3Result<bool>> {
    Box::pin(async move {
        let Node::Directory { info, empty, has_files: false } = node else { return Ok(true) };
        let mut cursor = Cursor::new(path.into(), None, *empty);
        loop {
            match unless_denied(cursor.next(tree, PROBE_PAGE).await)? {
                None => return Ok(true),
                Some(_) if !cursor.misnamed.is_empty() => return Ok(true),
                Some(None) => return tree.is_object(path, info).await,
                Some(Some((key, node))) if has_key(tree, &key, &node).await? => return Ok(true),
                Some(Some(_)) => {}
            }
        }
    })
}

/// `None` for a directory that the user may not read, if the listing is complete without it.
fn require_readable<T>(dir: &str, read: S3Result<T>) -> S3Result<Option<T>> {
    let read = unless_denied(read)?;
    if read.is_none() {
        check_skippable(dir)?;
    }
    Ok(read)
}

/// Whether a directory is one of Weft's own, which hold no user's objects.
fn is_bookkeeping(dir: &str) -> bool {
    dir.split('/').any(|name| name.starts_with(".weft-") || BOOKKEEPING.contains(&name))
}

/// Fails unless a listing is complete without an unreadable directory.
fn check_skippable(dir: &str) -> S3Result<()> {
    if is_bookkeeping(dir) {
        return Ok(());
    }

    let remedy = "use a narrower prefix, or the delimiter `/`";
    Err(s3_error!(AccessDenied, "the listing would be incomplete, since you may not read {dir:?}: {remedy}"))
}

fn not_utf8(path: &str) -> S3Error {
    let why = format!("the listing would be incomplete, since the name of {path:?} is not UTF-8: rename it on a mount");
    custom(StatusCode::CONFLICT, "NameNotUtf8", why)
}

fn other_volume(dir: &str) -> S3Error {
    let remedy = "use a narrower prefix, or attach that volume as a bucket of its own";
    let why = format!("the listing would be incomplete, since {dir:?} is in another volume: {remedy}");
    custom(StatusCode::CONFLICT, "OtherVolume", why)
}

fn unless_denied<T>(result: S3Result<T>) -> S3Result<Option<T>> {
    match result {
        Err(error) if *error.code() == S3ErrorCode::AccessDenied => Ok(None),
        result => result.map(Some),
    }
}

/// The state of Kafka gateways, and a release's unfinished versions and dependents. Parts of them are private.
const BOOKKEEPING: [&str; 3] = [".@kafka", ".staging", ".dependents"];
/// Many entries may be skipped, or stand for one common prefix.
const MIN_PAGE: usize = if cfg!(test) { 1 } else { 100 };
/// The first entry nearly always leads to a key.
const PROBE_PAGE: usize = 4;

#[async_trait]
impl Tree for Bucket {
    type Info = Attr;

    async fn page(&self, dir: &str, after: Option<&[u8]>, limit: usize) -> S3Result<Page<Attr>> {
        let nothing = Page { entries: Vec::new(), misnamed: Vec::new(), next: None };
        let Some(resolved) = self.fs.locate(dir).await.found()? else { return Ok(nothing) };
        let start = after.and_then(name_not_after);
        let listed = resolved.volume.readdir(self.fs.cred(), resolved.found.ino, start, limit as u32, true);
        let Some(listing) = listed.await.found()? else { return Ok(nothing) };

        let next = listing.entries.last().filter(|_| !listing.end).map(|last| last.name.as_bytes().to_vec());
        let mut entries = Vec::with_capacity(listing.entries.len());
        let mut misnamed = Vec::new();
        for entry in listing.entries {
            let Ok(name) = str::from_utf8(entry.name.as_bytes()) else {
                misnamed.push(String::from_utf8_lossy(entry.name.as_bytes()).into_owned());
                continue;
            };
            let Dirent::Inode { .. } = entry.dirent else {
                entries.extend((Some(name.as_bytes()) > after).then(|| (name.to_string(), Node::Junction)));
                continue;
            };
            let attr = entry.attr.ok_or_else(|| s3_error!(AccessDenied))?;

            let node = match attr.kind {
                _ if name == UPLOADS || Some(name.as_bytes()) <= after => None,
                Kind::Symlink => self.lookup(&format!("{dir}{name}"), false).await?,
                Kind::File if name == "lock" => self.lookup(&format!("{dir}{name}"), false).await?,
                // The entries of `.snapshot` have no size.
                _ if resolved.volume.is_snapshot_dir() => self.lookup(&format!("{dir}{name}/"), true).await?,
                _ => node(attr),
            };
            entries.extend(node.map(|node| (name.to_string(), node)));
        }
        Ok(Page { entries, misnamed, next })
    }

    async fn lookup(&self, path: &str, follow: bool) -> S3Result<Option<Node<Attr>>> {
        // `.snapshot` is not listed, so a listing enters it only by its prefix.
        if Key::parse(path).is_err() || !follow && path == ".snapshot" {
            return Ok(None);
        }
        let attr = match self.fs.symlink_metadata(path).await {
            Err(error) if leaves_volume(&error) => return Ok(Some(Node::Junction)),
            attr => attr.found()?,
        };
        let Some(attr) = attr else { return Ok(None) };
        // Listing it would fail every copy of the topic.
        if Box::pin(self.fs.is_closed_partition_lock(Path::new(path), &attr)).await {
            return Ok(None);
        }

        Ok(match attr.kind {
            Kind::Directory if follow => {
                Some(Node::Directory { empty: false, has_files: has_files(&attr), info: attr })
            }
            Kind::Symlink => match self.fs.metadata(path).await {
                Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => Some(Node::Denied),
                Err(error) if leaves_volume(&error) => Some(Node::Junction),
                target => target
                    .found()?
                    .and_then(|target| if target.kind == Kind::Directory { Some(Node::Link) } else { node(target) }),
            },
            _ => node(attr),
        })
    }

    async fn is_object(&self, dir: &str, info: &Attr) -> S3Result<bool> {
        Ok(dir != ".snapshot/" && unless_denied(Bucket::is_object(self, dir, info).await)? == Some(true))
    }
}

fn node(attr: Attr) -> Option<Node<Attr>> {
    match attr.kind {
        Kind::File => Some(Node::File(attr)),
        Kind::Directory => Some(Node::Directory { empty: attr.size == 0, has_files: has_files(&attr), info: attr }),
        _ => None,
    }
}

/// A marker is any text, but a page begins after a valid name.
fn name_not_after(marker: &[u8]) -> Option<Name> {
    let end = marker.iter().position(|byte| *byte == 0).unwrap_or(marker.len()).min(weft_core::limits::MAX_NAME);
    Name::parse(marker[..end].to_vec()).ok()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    /// The tree of a set of paths, and those of them that are directories without being keys.
    struct Keys(BTreeSet<String>, BTreeSet<String>);

    impl Keys {
        fn node(&self, path: &str) -> Option<Node<()>> {
            let dir = format!("{}/", path.strip_suffix('/').unwrap_or(path));
            let mut below = self.0.iter().filter(|key| key.starts_with(&dir));
            match below.next_back() {
                Some(last) => Some(Node::Directory { info: (), empty: *last == dir, has_files: false }),
                None => self.0.contains(path).then_some(Node::File(())),
            }
        }
    }

    #[async_trait]
    impl Tree for Keys {
        type Info = ();

        async fn page(&self, dir: &str, after: Option<&[u8]>, limit: usize) -> S3Result<Page<()>> {
            let names: BTreeSet<&str> =
                self.0.iter().filter_map(|key| key.strip_prefix(dir)?.split('/').next()).collect();
            let names = names.into_iter().filter(|name| !name.is_empty() && Some(name.as_bytes()) > after).take(limit);
            let entries: Vec<_> =
                names.map(|name| (name.to_string(), self.node(&format!("{dir}{name}")).unwrap())).collect();
            Ok(Page {
                next: entries.get(limit - 1).map(|(name, _)| name.clone().into()),
                entries,
                misnamed: Vec::new(),
            })
        }

        async fn lookup(&self, path: &str, _: bool) -> S3Result<Option<Node<()>>> {
            Ok(self.node(path))
        }

        async fn is_object(&self, dir: &str, (): &()) -> S3Result<bool> {
            Ok(self.0.contains(dir) && !self.1.contains(dir))
        }
    }

    proptest! {
           #![proptest_config(ProptestConfig::with_cases(3000))]
           #[test]
           fn pages_agree_with_a_sorted_map(
               mut keys in proptest::collection::btree_set("[a0 -]{1,2}(/[aé-]{1,2}){0,2}/?", 0..40),
               (prefix, delimiter, start) in ("[a/-]{0,3}", "(|/|/|a|-|/a)", "[a0/ é-]{0,4}"),
               limit in 1..7usize,
           ) {
               let all = keys.clone();
               keys.retain(|key| !all.iter().any(|other| other.starts_with(&format!("{key}/"))));
               let shown = |key: &String| match key[prefix.len()..].find(&delimiter).filter(|_| !delimiter.is_empty()) {
                   Some(at) => (key[..prefix.len() + at + delimiter.len()].to_string(), None),
                   None => (key.clone(), Some(())),
               };
               let left: BTreeSet<_> = keys.iter().filter(|key| key.ends_with('/') && key.len() % 2 == 0).cloned().collect();
               let expected = keys.difference(&left).filter(|key| key.starts_with(&prefix)).map(shown).filter(|(key, _)| *key > start);
               let expected: Vec<_> = expected.collect::<BTreeSet<_>>().into_iter().collect();
               let tree = Keys(keys, left);
    let mut listed = Vec::<(String, Option<()>)>::new();
               loop {
                   let after = listed.last().map_or(start.clone(), |(key, _)| key.clone());
                   let query = Query { prefix: &prefix, delimiter: &delimiter, after: &after, limit };
                   let page = futures::FutureExt::now_or_never(list(&tree, &query)).unwrap().unwrap();
                   prop_assert!(!page.truncated || page.items.len() == limit);
                   listed.extend(page.items);
                   prop_assert_eq!(page.truncated, listed.len() < expected.len());
                   if !page.truncated {
                       break;
                   }
               }
               prop_assert_eq!(listed, expected);
           }
       }
}
