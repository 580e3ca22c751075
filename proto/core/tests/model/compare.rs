//! Compares the state machine's answers with the model tree.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use weft_core::entry::Cred;
use weft_core::ids::{ChunkId, ClientId, Epoch, Ino, SpaceId, VolumeId};
use weft_core::machine::{self, ChunkState};
use weft_core::namespace::inode::{Attr, Dirent, ExtentBody, Kind};
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Found, Query};
use weft_core::refusal::Refusal;
use weft_core::view::View;

use super::tree::{Node, Tree, known_bytes};

/// Compares all queryable state with the model. `chunks` lists every chunk ever uploaded.
pub(crate) fn compare(records: &dyn View, tree: &Tree, space: SpaceId, chunks: &[ChunkId]) {
    check_counts(records);
    compare_nodes(&Reader { records, volume: tree.volume, at: None, origins: BTreeMap::new() }, tree);
    let named = tree.named();
    for chunk in chunks {
        let state = machine::chunk_state(records, space, *chunk).expect("in-memory store");
        match state {
            ChunkState::Named { .. } => assert!(named.contains(chunk)),
            ChunkState::Freed { .. } => assert!(tree.freed.contains(chunk) && !named.contains(chunk)),
            ChunkState::Open | ChunkState::Abandoned | ChunkState::Unknown => {
                assert!(!tree.freed.contains(chunk) && !named.contains(chunk));
            }
        }
    }
    let freed: BTreeSet<ChunkId> = machine::freed_chunks(records, space, None, usize::MAX)
        .expect("in-memory store")
        .iter()
        .map(|f| f.chunk)
        .collect();
    assert_eq!(freed, tree.freed);
}

/// Asserts that the recount finds nothing.
pub(crate) fn check_counts(records: &dyn View) {
    assert_eq!(machine::recount(records).expect("in-memory store"), Vec::<String>::new());
}

/// Compares a volume or snapshot with the model tree, including its usage totals.
pub(crate) fn compare_nodes(reader: &Reader<'_>, tree: &Tree) {
    let Ok(Answer::Statfs(used)) = reader.ask(Query::Statfs) else { panic!("no statfs") };
    let named;
    let seen = match reader.at {
        Some(_) => {
            named = tree.without_orphans();
            &named
        }
        None => tree,
    };
    assert_eq!((used.bytes, used.inodes), (seen.used(), seen.nodes.len() as u64));
    compare_files(reader, seen);
    let never = Query::Getattr { ino: Ino(tree.next) };
    assert!(matches!(reader.ask(never), Err(Refusal::NoInode { .. })));
}

/// As [`compare_nodes`], without the usage totals.
pub(crate) fn compare_files(reader: &Reader<'_>, tree: &Tree) {
    for (ino, node) in &tree.nodes {
        let Ok(Answer::Attr(attr)) = reader.ask(Query::Getattr { ino: Ino(*ino) }) else { panic!("no inode {ino}") };
        assert_eq!(plain_attr(attr), tree.attr(*ino));
        let Ok(Answer::Names(names)) = reader.ask(Query::ListXattr { ino: Ino(*ino) }) else { panic!("no names") };
        assert_eq!(names, node.xattrs.keys().cloned().map(Bytes::from).collect::<Vec<_>>());
        match node.kind {
            Kind::Directory => assert_eq!(listing(reader, Ino(*ino)), node.entries),
            Kind::File => compare_bytes(reader, *ino, node, &tree.compacted),
            Kind::Symlink => {
                assert_eq!(reader.ask(Query::Readlink { ino: Ino(*ino) }), Ok(Answer::Bytes(node.target.clone())));
            }
            _ => {}
        }
    }
}

/// Runs queries on a volume, or on one of its snapshots.
pub(crate) struct Reader<'a> {
    pub(crate) records: &'a dyn View,
    pub(crate) volume: VolumeId,
    /// The snapshot's epoch; `None` for the current state.
    pub(crate) at: Option<Epoch>,
    /// Maps mirrored chunks to the source chunks that the model knows.
    pub(crate) origins: BTreeMap<ChunkId, ChunkId>,
}

impl Reader<'_> {
    fn ask(&self, query: Query) -> Result<Answer, Refusal> {
        let query = match self.at {
            Some(epoch) => Query::At { epoch, query: Box::new(query) },
            None => query,
        };
        let answer = machine::query(self.records, self.volume, ClientId(0), &Cred::root(), &query);
        let mut answer = answer.expect("in-memory store");
        if let Ok(Answer::Map { extents, .. }) = &mut answer {
            for extent in extents {
                if let ExtentBody::Chunk { chunk, .. } = &mut extent.body {
                    *chunk = self.origins.get(chunk).copied().unwrap_or(*chunk);
                }
            }
        }
        answer
    }
}

/// A directory's names, fetched two at a time.
fn listing(reader: &Reader<'_>, dir: Ino) -> BTreeMap<Vec<u8>, u64> {
    let mut listing = BTreeMap::new();
    let mut after = None;
    loop {
        let query = Query::Readdir { dir, after: after.clone(), limit: 2, with_attrs: true };
        let Ok(Answer::Entries { entries, end, .. }) = reader.ask(query) else { panic!("no entries") };
        for entry in entries {
            let Dirent::Inode { ino, kind } = entry.dirent else { panic!("unexpected junction") };
            assert_eq!(entry.attr.map(|attr| (attr.ino, attr.kind)), Some((ino, kind)));
            let found = reader.ask(Query::Lookup { parent: dir, name: entry.name.clone() });
            assert!(matches!(found, Ok(Answer::Found(Found::Inode(attr))) if attr.ino == ino));
            assert!(listing.insert(entry.name.as_bytes().to_vec(), ino.0).is_none(), "a name was listed twice");
            after = Some(entry.name);
        }
        if end {
            return listing;
        }
    }
}

/// Compares a file's contents, fetching its map two extents at a time.
fn compare_bytes(reader: &Reader<'_>, ino: u64, node: &Node, compacted: &BTreeMap<ChunkId, Bytes>) {
    let mut found = BTreeMap::new();
    let mut from = Some(0);
    let mut end = 0;
    while let Some(offset) = from {
        let query = Query::Map { ino: Ino(ino), offset, limit: 2 };
        let Ok(Answer::Map { extents, more_from, .. }) = reader.ask(query) else { panic!("no map") };
        for extent in extents {
            assert!(extent.offset >= end, "extents in order, without overlap");
            end = extent.offset + u64::from(extent.len);
            found.extend(known_bytes(&extent, compacted));
        }
        from = more_from;
    }
    let expected: BTreeMap<_, _> = node.bytes.range(..node.size).map(|(at, byte)| (*at, *byte)).collect();
    assert_eq!(found, expected, "bytes of inode {ino}");
}

/// Clears the attributes that the model does not track: version, generation, and a file's parent hint.
fn plain_attr(attr: Attr) -> Attr {
    let parent = if attr.kind == Kind::Directory { attr.parent } else { Ino(0) };
    Attr { version: 0, generation: 0, parent, ..attr }
}

/// A reply without the fields that the model does not track.
pub(crate) fn plain(reply: Result<Outcome, Refusal>) -> Result<Outcome, String> {
    match reply {
        Ok(Outcome::Created { attr, fresh }) => Ok(Outcome::Created { attr: plain_attr(attr), fresh }),
        Ok(Outcome::Attr(attr)) => Ok(Outcome::Attr(plain_attr(attr))),
        Ok(Outcome::Removed { attr }) => Ok(Outcome::Removed { attr: plain_attr(attr) }),
        Ok(Outcome::Renamed { attr, replaced }) => {
            Ok(Outcome::Renamed { attr: plain_attr(attr), replaced: replaced.map(|attr| Box::new(plain_attr(*attr))) })
        }
        Ok(Outcome::Copied { len, attr }) => Ok(Outcome::Copied { len, attr: plain_attr(attr) }),
        Ok(other) => Ok(other),
        Err(refusal) => Err(plain_refusal(&refusal)),
    }
}

/// An error without its message, which the model does not predict.
pub(crate) fn plain_refusal(refusal: &Refusal) -> String {
    match refusal {
        Refusal::Invalid { .. } => "invalid".into(),
        Refusal::Unsupported { .. } => "unsupported".into(),
        Refusal::ChunkNotYours { .. } => "not yours".into(),
        other => format!("{other:?}"),
    }
}
