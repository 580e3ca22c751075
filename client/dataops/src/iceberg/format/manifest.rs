//! Manifest lists and manifests: the files that they name, and their relocation. Fields are found by their ids.

use apache_avro::types::Value;

use super::avro::{Container, field, number, string};
use super::{FileKind, Parsed, Relocation, Rewritten, Sizes};

const MANIFEST_PATH: i32 = 500;
const MANIFEST_LENGTH: i32 = 501;
const ADDED_SNAPSHOT_ID: i32 = 503;

const STATUS: i32 = 0;
const DATA_FILE: i32 = 2;
const FILE_PATH: i32 = 100;
const FILE_SIZE: i32 = 104;
const CONTENT: i32 = 134;
const REFERENCED_DATA_FILE: i32 = 143;
/// The lower and the upper bounds: the ids of the map, its keys and its values.
const BOUNDS: [[i32; 3]; 2] = [[125, 126, 127], [128, 129, 130]];

const ADDED: i64 = 1;
const DELETED: i64 = 2;
const POSITION_DELETES: i64 = 1;

/// A file that a manifest list or a manifest names.
#[derive(Debug)]
pub(crate) struct Reference {
    pub(crate) url: String,
    /// `None` if its content has no paths.
    pub(crate) kind: Option<FileKind>,
    pub(crate) state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    /// A manifest, with the snapshot that has added it.
    Listed(Option<i64>),
    Added,
    Existing,
    /// The entry records its removal, so it may be gone.
    Deleted,
}

pub(crate) fn references(kind: FileKind, bytes: &[u8]) -> Parsed<Vec<Reference>> {
    let mut found = Vec::new();
    Container::parse(bytes)?.for_each(|mut record| {
        found.push(Entry::of(kind, &mut record)?.reference);
        Ok(())
    })?;
    Ok(found)
}

pub(super) fn rewrite(relocation: &Relocation, kind: FileKind, bytes: &[u8], sizes: &Sizes) -> Parsed<Rewritten> {
    let mut children = Vec::new();
    let bytes = Container::parse(bytes)?.rewrite(|record| {
        let Entry { reference, record, path_id, size_id } = Entry::of(kind, record)?;
        let path = relocation.from.file(&reference.url)?;
        *string(record, path_id).ok_or(NO_PATH)? = relocation.url(reference.kind, &path);

        let Some(child) = reference.kind else { return Ok(()) };
        if let Some(size) = sizes.get(&path) {
            let Some(Value::Long(recorded)) = field(record, size_id) else { return Err("an entry has no size".into()) };
            *recorded = *size as i64;
        }
        if child == FileKind::Deletes {
            relocate_targets(relocation, record);
        }
        children.push((child, path));
        Ok(())
    })?;
    Ok(Rewritten { bytes: bytes.into(), children })
}

const NO_PATH: &str = "an entry has no path: it is not an Iceberg file of this kind";

/// The part of a record that describes a file.
struct Entry<'a> {
    reference: Reference,
    record: &'a mut Value,
    path_id: i32,
    size_id: i32,
}

impl Entry<'_> {
    fn of(container: FileKind, record: &mut Value) -> Parsed<Entry<'_>> {
        if container == FileKind::ManifestList {
            let url = string(record, MANIFEST_PATH).ok_or(NO_PATH)?.clone();
            let state = State::Listed(number(record, ADDED_SNAPSHOT_ID));
            let reference = Reference { url, kind: Some(FileKind::Manifest), state };
            return Ok(Entry { reference, record, path_id: MANIFEST_PATH, size_id: MANIFEST_LENGTH });
        }

        let state = match number(record, STATUS) {
            Some(ADDED) => State::Added,
            Some(DELETED) => State::Deleted,
            _ => State::Existing,
        };
        let record = field(record, DATA_FILE).ok_or(NO_PATH)?;
        let url = string(record, FILE_PATH).ok_or(NO_PATH)?.clone();
        let kind = (number(record, CONTENT) == Some(POSITION_DELETES)).then_some(FileKind::Deletes);
        Ok(Entry { reference: Reference { url, kind, state }, record, path_id: FILE_PATH, size_id: FILE_SIZE })
    }
}

/// Engines skip a position-delete file for the data files that these fields rule out.
fn relocate_targets(relocation: &Relocation, file: &mut Value) {
    if let Some(url) = string(file, REFERENCED_DATA_FILE) {
        relocation.move_url(url);
    }

    // A bound may be truncated, and then has no counterpart at the new location. Engines need both or neither.
    let moved = BOUNDS.map(|ids| {
        let mut url = String::from_utf8(path_bound(file, ids)?.clone()).ok()?;
        relocation.move_url(&mut url).then_some(url)
    });
    let has_both = moved.iter().all(Option::is_some);

    for (ids @ [map, key, _], url) in BOUNDS.into_iter().zip(moved) {
        if has_both
            && let Some(url) = url
            && let Some(bound) = path_bound(file, ids)
        {
            *bound = url.into();
        } else if let Some(Value::Array(pairs)) = field(file, map) {
            pairs.retain_mut(|pair| !is_of_paths(pair, key));
        }
    }
}

fn path_bound(file: &mut Value, [map, key, value]: [i32; 3]) -> Option<&mut Vec<u8>> {
    let Value::Array(pairs) = field(file, map)? else { return None };
    let at = pairs.iter_mut().position(|pair| is_of_paths(pair, key))?;
    if let Value::Bytes(bound) = field(&mut pairs[at], value)? { Some(bound) } else { None }
}

fn is_of_paths(pair: &mut Value, key: i32) -> bool {
    number(pair, key) == Some(super::deletes::FILE_PATH.into())
}
