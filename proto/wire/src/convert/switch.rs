//! Conversions of conditional renames and seals.

use bytes::Bytes;
use weft_core::limits::{
    MAX_INLINE, MAX_PUT_FILES, MAX_SEAL_ENTRIES, MAX_SWITCH_XATTRS, MAX_SWITCHES, MAX_XATTR_VALUE,
};
use weft_core::name::{Name, XattrName};
use weft_core::namespace::op::Op;
use weft_core::namespace::switch::{Expect, FileMetadata, Revision, Source, Switch};
use weft_core::refusal::Refusal;

use super::apply::parse_target;
use super::attr::{digest, parse_digest, parse_mode};
use super::ids::parse_ino;
use super::need;
use crate::pb::{self, switch::Expect as WireExpect, switch::Source as WireSource};

pub(super) fn switch(switch: &Switch) -> pb::Switch {
    let expect = match switch.expect {
        Expect::Any => WireExpect::Any(pb::Done {}),
        Expect::Absent => WireExpect::Absent(pb::Done {}),
        Expect::Entry(of) => WireExpect::Entry(revision(of)),
        Expect::Directory(of) => WireExpect::Directory(revision(of)),
    };
    let source = match &switch.source {
        Source::Nothing => WireSource::Nothing(pb::Done {}),
        Source::Entry { parent, name } => WireSource::Moved(pb::MovedEntry { parent: parent.0, name: name.to_bytes() }),
        Source::Unnamed { ino, metadata: of } => {
            WireSource::Unnamed(pb::UnnamedFile { ino: ino.0, metadata: Some(metadata(of)) })
        }
        Source::Inline { data, mode, metadata: of } => WireSource::Inline(pb::InlineFile {
            data: data.clone(),
            mode: (*mode).into(),
            metadata: Some(metadata(of)),
        }),
        Source::Symlink { target } => WireSource::Symlink(target.clone()),
    };
    let parent = switch.parent.0;
    let name = switch.name.to_bytes();
    pb::Switch { parent, name, note: switch.note.clone(), expect: Some(expect), source: Some(source) }
}

pub(super) fn parse_switch(wire: pb::Switch) -> Result<Switch, Refusal> {
    let expect = match need(wire.expect, "a known condition")? {
        WireExpect::Any(_) => Expect::Any,
        WireExpect::Absent(_) => Expect::Absent,
        WireExpect::Entry(of) => Expect::Entry(parse_revision(of)?),
        WireExpect::Directory(of) => Expect::Directory(parse_revision(of)?),
    };
    let source = match need(wire.source, "a known source")? {
        WireSource::Nothing(_) => Source::Nothing,
        WireSource::Moved(entry) => Source::Entry { parent: parse_ino(entry.parent)?, name: Name::parse(entry.name)? },
        WireSource::Unnamed(file) => {
            Source::Unnamed { ino: parse_ino(file.ino)?, metadata: parse_metadata(file.metadata)? }
        }
        WireSource::Inline(file) => {
            check_len("the inline content", file.data.len(), MAX_INLINE as usize)?;
            Source::Inline { data: file.data, mode: parse_mode(file.mode)?, metadata: parse_metadata(file.metadata)? }
        }
        WireSource::Symlink(target) => Source::Symlink { target: parse_target(target)? },
    };
    let parent = parse_ino(wire.parent)?;
    let name = Name::parse(wire.name)?;
    Ok(Switch { parent, name, expect, source, note: parse_note(wire.note)? })
}

pub(super) fn switches(all: &[Switch], unchanged: Option<Revision>) -> pb::Switches {
    pb::Switches { switches: all.iter().map(switch).collect(), unchanged: unchanged.map(revision) }
}

pub(super) fn parse_switches(wire: pb::Switches) -> Result<Op, Refusal> {
    check_len("the list of switches", wire.switches.len(), MAX_SWITCHES)?;
    let switches = wire.switches.into_iter().map(parse_switch).collect::<Result<_, _>>()?;
    Ok(Op::Switches { switches, unchanged: wire.unchanged.map(parse_revision).transpose()? })
}

/// A note must fit into a history record, which is an inline file.
pub(super) fn parse_note(note: String) -> Result<String, Refusal> {
    check_len("the note", note.len(), MAX_INLINE as usize).map(|()| note)
}

pub(super) fn seal_entries(entries: &[(Name, Revision)]) -> Vec<pb::SealEntry> {
    entries.iter().map(|(name, of)| pb::SealEntry { name: name.to_bytes(), revision: Some(revision(*of)) }).collect()
}

pub(super) fn parse_seal_entries(wire: Vec<pb::SealEntry>) -> Result<Vec<(Name, Revision)>, Refusal> {
    check_len("the list of entries", wire.len(), MAX_SEAL_ENTRIES)?;
    let parse =
        |entry: pb::SealEntry| Ok((Name::parse(entry.name)?, parse_revision(need(entry.revision, "a revision")?)?));
    wire.into_iter().map(parse).collect()
}

pub(super) fn files(files: &[(Name, Bytes)]) -> Vec<pb::NamedContent> {
    files.iter().map(|(name, data)| pb::NamedContent { name: name.to_bytes(), data: data.clone() }).collect()
}

pub(super) fn parse_files(wire: Vec<pb::NamedContent>) -> Result<Vec<(Name, Bytes)>, Refusal> {
    check_len("the list of files", wire.len(), MAX_PUT_FILES)?;
    let parse = |file: pb::NamedContent| {
        check_len("the inline content", file.data.len(), MAX_INLINE as usize)?;
        Ok((Name::parse(file.name)?, file.data))
    };
    wire.into_iter().map(parse).collect()
}

fn revision(of: Revision) -> pb::Revision {
    pb::Revision { ino: of.ino.0, version: of.version }
}

fn parse_revision(wire: pb::Revision) -> Result<Revision, Refusal> {
    Ok(Revision { ino: parse_ino(wire.ino)?, version: wire.version })
}

fn metadata(of: &FileMetadata) -> pb::FileMetadata {
    let xattrs = of.xattrs.iter().map(|(name, value)| pb::Xattr { name: name.to_bytes(), value: value.clone() });
    let (sha256, md5) = digest(of.digest);
    pb::FileMetadata { sha256, md5, xattrs: xattrs.collect() }
}

fn parse_metadata(wire: Option<pb::FileMetadata>) -> Result<FileMetadata, Refusal> {
    let wire = wire.unwrap_or_default();
    check_len("the list of attributes", wire.xattrs.len(), MAX_SWITCH_XATTRS)?;
    let parse = |xattr: pb::Xattr| {
        check_len("an attribute's value", xattr.value.len(), MAX_XATTR_VALUE)?;
        Ok((XattrName::parse(xattr.name)?, xattr.value))
    };
    let xattrs = wire.xattrs.into_iter().map(parse).collect::<Result<_, Refusal>>()?;
    Ok(FileMetadata { digest: parse_digest(&wire.sha256, &wire.md5)?, xattrs })
}

fn check_len(what: &str, len: usize, limit: usize) -> Result<(), Refusal> {
    Refusal::check_size(what, len as u64, limit as u64)
}
