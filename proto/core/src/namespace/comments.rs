//! Comments on a version, whose authors the servers have verified.
//!
//! Each is an extended attribute of the version's sealed directory, so it shares the version's fate in snapshots,
//! clones, mirrors and backups. No client can set, get or list an attribute of their namespace, not even as root.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::fail::Fail;
use super::flags::Flags;
use super::ops::xattr;
use super::outcome::Outcome;
use super::tx::Tx;
use super::{records, snapshot};
use crate::ids::{Ino, VolumeId};
use crate::limits::MAX_XATTR_LIST;
use crate::name::XattrName;
use crate::refusal::Refusal;
use crate::view::{View, ViewError};
use crate::{codec, keys};

const PREFIX: &str = "weft.comment.";
const MAX_TEXT_BYTES: u64 = 8 << 10;
/// On one version. It keeps a single reader from using up [`MAX_VERSION_BYTES`].
const MAX_AUTHOR_BYTES: u64 = 32 << 10;
const MAX_VERSION_BYTES: u64 = 512 << 10;
/// Each comment counts for at least this, which bounds their number.
const MIN_COUNTED_BYTES: u64 = 512;

/// A comment on a version.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Comment {
    /// A random number, by which a retry is recognised.
    pub id: u64,
    /// The number of annotations that its author saw, which places it among them.
    pub after: u64,
    /// In Unix seconds. The servers set it.
    pub time: i64,
    /// The user's name. The servers set it.
    pub author: String,
    /// Free text.
    pub text: String,
}

impl Comment {
    /// Checks the length of its text.
    ///
    /// # Errors
    /// `TooLarge`.
    pub fn check(&self) -> Result<(), Refusal> {
        Refusal::check_size("the comment", self.text.len() as u64, MAX_TEXT_BYTES)
    }

    fn counted_bytes(&self) -> u64 {
        MIN_COUNTED_BYTES.max(self.text.len() as u64)
    }
}

/// Oldest first.
pub(crate) fn list(view: &dyn View, volume: VolumeId, dir: Ino) -> Result<Vec<Comment>, ViewError> {
    let mut all = Vec::new();
    records::scan(view, keys::xattrs(volume, dir), |key, value| {
        let name = keys::ino_and_rest(key).and_then(|(_, rest)| keys::name_rest(rest));
        if name.map_err(|err| records::damaged(key, &err))?.starts_with(PREFIX.as_bytes()) {
            // A mirror stores values unchecked, so one that does not decode must not stop the replica.
            let value: Bytes = records::born(key, value)?;
            let unreadable = |_| Comment { text: "(an unreadable comment)".into(), ..Comment::default() };
            all.push(codec::decode::<Comment>(&value).unwrap_or_else(unreadable));
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(all)
}

/// Idempotent. The directory keeps its times and its revision.
pub(crate) fn add(tx: &mut Tx<'_>, ino: Ino, comment: &Comment) -> Result<Outcome, Fail> {
    comment.check()?;
    if tx.head.shown != snapshot::NONE {
        return Err(Refusal::Mirrored.into());
    }

    tx.checks_all_leases = true;
    let mut dir = tx.unleased_directory(ino)?;
    if !records::inode(&tx.out, tx.volume, dir.parent)?.flags().has(Flags::LEDGER) {
        return Err(Refusal::NoEntry.into());
    }

    let all = list(&tx.out, tx.volume, ino)?;
    let own = || all.iter().filter(|each| each.author == comment.author);
    if own().any(|each| each.id == comment.id) {
        return Ok(Outcome::Stepped { more: false });
    }

    let of_author: u64 = own().chain([comment]).map(Comment::counted_bytes).sum();
    Refusal::check_size("the list of your comments on this version", of_author, MAX_AUTHOR_BYTES)?;
    let of_version: u64 = all.iter().chain([comment]).map(Comment::counted_bytes).sum();
    Refusal::check_size("the list of comments on this version", of_version, MAX_VERSION_BYTES)?;

    let name = XattrName::parse(format!("{PREFIX}{:04}", all.len()))?;
    dir.xattr_list += xattr::listed(&name);
    Refusal::check_size("the list of attributes", dir.xattr_list.into(), MAX_XATTR_LIST as u64)?;

    let value = codec::encode(&Comment { time: tx.now.secs, ..comment.clone() });
    tx.put_inode(ino, &dir);
    tx.out.put(keys::xattr(tx.volume, ino, &name), codec::encode_born(tx.head.epoch, &value));
    Ok(Outcome::Stepped { more: false })
}
