//! The file of a group: `groups/NAME.json`, with its members and its committed offsets.

use std::collections::BTreeMap;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use weft_client::{Revision, SetAttr};
use weft_core::limits::MAX_NAME;

use super::state::Group;
use crate::Code;
use crate::dir::Dir;
use crate::error::{Error, Result};

pub(crate) const GROUPS: &str = "groups";
const SUFFIX: &str = ".json";

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Stored {
    pub(crate) group: Group,
    pub(crate) offsets: Offsets,
    /// The site and the volume in which it was written; empty in files of Weft 0.2.
    #[serde(default)]
    pub(crate) home: String,
    /// The map version of the swap that had brought that volume to its path, or 0.
    #[serde(default)]
    pub(crate) arrived: u64,
}

/// By topic: its [id](crate::topic::Topic::id), and the offset of each partition.
pub(crate) type Offsets = BTreeMap<String, (u32, BTreeMap<i32, Committed>)>;

/// The next offset to read, and the consumer's note.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Committed(pub(crate) i64, pub(crate) String);

/// Bytes that only clients understand; base64 in JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Blob(pub(crate) Bytes);

impl Stored {
    /// Opens the directory of the groups, and creates it if necessary. Where there are users it is closed to them,
    /// because a file holds the offsets of any topics, and no mode can follow the rights to all of those.
    pub(crate) async fn directory(state: &Dir) -> Result<Dir> {
        if !state.volume.client().is_authenticated() {
            return state.make_child(GROUPS, 0o755).await;
        }

        let dir = state.make_child(GROUPS, 0o700).await?;
        if dir.attr.mode & 0o077 != 0 {
            let closed = SetAttr { mode: Some(dir.attr.mode & !0o077), ..SetAttr::default() };
            dir.volume.setattr(&dir.cred, dir.ino(), closed).await?;
        }
        Ok(dir)
    }

    pub(crate) async fn read(dir: &Dir, group: &str) -> Result<Option<(Revision, Stored)>> {
        let name = file_name(group)?;
        let Some((revision, json)) = dir.read(&name).await? else { return Ok(None) };
        let invalid = |error| Error::new(Code::UnknownServerError, format!("{GROUPS}/{name} is invalid: {error}"));
        Ok(Some((revision, serde_json::from_slice(&json).map_err(invalid)?)))
    }

    /// This group, with the offsets of `other` where it has none.
    pub(crate) fn over(mut self, other: Stored) -> Stored {
        for (topic, (id, theirs)) in other.offsets {
            let own = self.offsets.entry(topic).or_insert((id, BTreeMap::new()));
            if own.0 == id {
                own.1 = theirs.into_iter().chain(std::mem::take(&mut own.1)).collect();
            }
        }
        self
    }

    /// The members of a group that was rolled back or mirrored hold positions in another log. They must join again,
    /// and so go on from the committed offsets.
    pub(crate) fn settle_in(&mut self, home: &str) {
        if !self.home.is_empty() && self.home != home {
            self.drop_members();
        }
    }

    pub(super) fn drop_members(&mut self) {
        let generation = self.group.generation.wrapping_add(1);
        self.group = Group::default();
        self.group.generation = generation;
    }

    pub(crate) async fn names(dir: &Dir) -> Result<Vec<String>> {
        let group = |file: &str| Some(urlencoding::decode(file.strip_suffix(SUFFIX)?).ok()?.into_owned());
        Ok(dir.list(false).await?.iter().filter_map(|(file, _)| group(file)).collect())
    }
}

pub(crate) fn file_name(group: &str) -> Result<String> {
    let name = format!("{}{SUFFIX}", urlencoding::encode(group));
    if group.is_empty() || name.len() > MAX_NAME { Err(Code::InvalidGroupId.into()) } else { Ok(name) }
}

impl Blob {
    /// A slice would keep its whole request in memory.
    pub(super) fn copy(bytes: &[u8]) -> Blob {
        Blob(Bytes::copy_from_slice(bytes))
    }
}

impl Serialize for Blob {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64_STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Blob {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Blob, D::Error> {
        let bytes = BASE64_STANDARD.decode(String::deserialize(deserializer)?);
        bytes.map(|bytes| Blob(bytes.into())).map_err(serde::de::Error::custom)
    }
}
