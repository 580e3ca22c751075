//! Walks a tree to change it, and collects the entries that fail.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures::StreamExt;
use rustix::io::Errno;
use weft_client::fs::{Entries, Fs};
use weft_client::releases::MANIFEST;
use weft_client::{Attr, Flags, Ino, Kind, Refusal, Resolved};
use weft_core::access::Acl;
use weft_core::limits::MAX_ACL;

use super::rights::{Acls, is_sealed};
use crate::error::{At, Error, Result, visible};
use crate::path::{canonicalize, normalize};

/// Follows a list of entries that could not be changed.
pub(super) const POLICY_HINT: &str =
    "A policy binds administrators too: if `weft access explain PATH` names one, it must let you read and write";

/// The most entries that a message names.
const MAX_LISTED: usize = 20;
/// How often a change of one inode is tried while others change it too.
const MAX_ATTEMPTS: usize = 32;

/// An inode and its path.
#[derive(Clone)]
pub(super) struct Node {
    pub(super) path: PathBuf,
    pub(super) inode: Resolved,
}

impl Node {
    /// Follows symlinks.
    pub(super) async fn open(fs: &Fs, path: &str) -> Result<Node> {
        let path = Box::pin(canonicalize(fs, &normalize(path)?)).await?;
        let inode = fs.locate_fenced(&path).await?;
        Ok(Node { path: path.into(), inode })
    }

    pub(super) fn shown(&self) -> String {
        self.path.display().to_string()
    }

    /// Stores the ACLs that `change` computes, and returns whether any differed. It starts again after another's change.
    pub(super) async fn store(&self, fs: &Fs, change: &(dyn Fn(&Attr) -> Acls + Sync)) -> Result<bool> {
        let mut attr = self.inode.found.clone();
        for _ in 1..MAX_ATTEMPTS {
            match self.try_store(fs, &attr, change(&attr)).await {
                Err(error) if error.refusal() == Some(&Refusal::Changed) => {}
                result => return result,
            }
            attr = Box::pin(self.inode.volume.getattr(fs.cred(), attr.ino)).await.at(&self.path)?;
        }
        self.try_store(fs, &attr, change(&attr)).await
    }

    async fn try_store(&self, fs: &Fs, seen: &Attr, new: Acls) -> Result<bool> {
        let old = Acls::of(seen);
        if new.access != old.access {
            self.swap(fs, seen, false, &new.access).await?;
        }
        if new.default != old.default
            && let Some(default) = &new.default
        {
            self.swap(fs, seen, true, default).await?;
        }
        Ok(new != old)
    }

    /// As [`Node::store`], for the path that the user gave.
    pub(super) async fn store_top(&self, fs: &Fs, change: &(dyn Fn(&Attr) -> Acls + Sync)) -> Result<bool> {
        self.store(fs, change).await.map_err(|error| {
            if error.refusal() != Some(&Refusal::NotPermitted) {
                return error;
            }
            Error::Denied(format!("only its owner or an administrator changes this share of {}", self.shown()))
        })
    }

    /// For a single file: an ACL belongs to the inode, and most programs save by replacing that.
    pub(super) fn replacement_warning(&self) -> Option<String> {
        let attr = &self.inode.found;
        let why = "gets the shares of its directory: give it a directory of its own";
        (attr.kind == Kind::File && !is_sealed(attr)).then(|| format!("a file that replaces {} {why}", self.shown()))
    }

    /// The attributes of the other inodes that have its path in snapshots. `None` if the caller cannot see them all.
    pub(super) async fn predecessors(&self, fs: &Fs) -> Result<Option<Vec<Attr>>> {
        let mut found = Vec::new();
        if is_sealed(&self.inode.found) {
            return Ok(Some(found));
        }

        let snapshots = Box::pin(self.inode.volume.snapshots(fs.cred())).await.at(&self.path);
        let Some(snapshots) = visible(snapshots)? else { return Ok(None) };
        if snapshots.is_empty() {
            return Ok(Some(found));
        }

        let mut root = self.path.as_path();
        let mut below = Vec::new();
        while let Some((parent, name)) = root.parent().zip(root.file_name())
            && fs.metadata(root).await?.ino != Ino::ROOT
        {
            below.insert(0, name);
            root = parent;
        }

        for snapshot in snapshots {
            let mut path = root.join(".snapshot").join(snapshot.name.to_string());
            path.extend(&below);
            match fs.symlink_metadata(path).await.map_err(Error::from) {
                Ok(attr) if attr.ino == self.inode.found.ino => {}
                Ok(attr) => found.push(attr),
                Err(error) if error.is_absent() || error.is_bad_path() => {}
                Err(error) if error.is_transient() => return Err(error),
                Err(_) => return Ok(None),
            }
        }
        Ok(Some(found))
    }

    /// The path of its manifest, if it may be the top of a version.
    pub(super) fn manifest(&self) -> Option<PathBuf> {
        let attr = &self.inode.found;
        let is_version = attr.kind == Kind::Directory && is_sealed(attr) && !attr.flags().has(Flags::COUNTED);
        is_version.then(|| self.path.join(MANIFEST))
    }

    async fn swap(&self, fs: &Fs, seen: &Attr, is_default: bool, acl: &Acl) -> Result<()> {
        if Acl::parse(&acl.to_value()).is_none() {
            let why = format!("{}: an ACL has at most {MAX_ACL} entries: share with groups", self.shown());
            return Err(Error::Invalid(why));
        }

        let entry =
            self.path.file_name().map_or_else(Bytes::new, |name| Bytes::copy_from_slice(name.as_encoded_bytes()));
        Box::pin(self.inode.volume.swap_acl(fs.cred(), seen, entry, is_default, acl)).await.at(&self.path)
    }
}

/// Counts items, and keeps the first few for a message.
#[derive(Default)]
pub(super) struct Sample {
    count: usize,
    first: Vec<String>,
    last: String,
}

impl Sample {
    pub(super) fn add(&mut self, item: String) {
        // A closed directory fails twice: its change, and then its listing.
        if item == self.last {
            return;
        }
        self.last.clone_from(&item);

        self.count += 1;
        if self.first.len() < MAX_LISTED {
            self.first.push(item);
        }
    }

    /// `None` if there are no items.
    pub(super) fn describe(&self, heading: &str) -> Option<String> {
        if self.count == 0 {
            return None;
        }
        Some(format!("{heading} ({} in all):\n  {}", self.count, self.first.join("\n  ")))
    }
}

/// The entries below a node, in nested volumes too. Symlinks are not followed.
///
/// A directory is listed after the caller has changed it, so a new entry is listed or inherits the change.
pub(super) struct Walk {
    fs: Fs,
    entries: Entries,
    /// The manifest of the last node, which listings leave out.
    manifest: Option<PathBuf>,
    skipped: Option<PathBuf>,
    pub(super) changed: u64,
    pub(super) failures: Sample,
}

impl Walk {
    pub(super) fn below(fs: &Fs, top: &Node) -> Walk {
        let entries: Entries = match top.inode.found.kind {
            Kind::Directory => fs.walk(top.path.clone()),
            _ => futures::stream::empty().boxed(),
        };
        Walk {
            fs: fs.clone(),
            entries,
            manifest: top.manifest(),
            skipped: None,
            changed: 0,
            failures: Sample::default(),
        }
    }

    pub(super) async fn next_node(&mut self) -> Result<Option<Node>> {
        if let Some(path) = self.manifest.take() {
            let found = Box::pin(self.fs.locate_symlink(path.clone())).await;
            match found {
                Ok(inode) => return Ok(Some(Node { path, inode })),
                Err(error) => self.note(Err(error.into()))?,
            }
        }

        while let Some(entry) = self.entries.next().await {
            let node = match entry {
                Ok(entry) => Box::pin(entry.locate()).await.map(|inode| Node { path: entry.path().into(), inode }),
                Err(error) => Err(error),
            };
            match node {
                Ok(node) if !self.is_skipped(&node.path) => {
                    self.manifest = node.manifest();
                    return Ok(Some(node));
                }
                // A confined view ends at junctions.
                Err(error) if error.errno() == Errno::XDEV.raw_os_error() => {}
                Err(error) if !self.is_skipped(&error.path) => self.note(Err(error.into()))?,
                _ => {}
            }
        }
        Ok(None)
    }

    /// Leaves out the entries below the last node.
    pub(super) fn skip(&mut self, node: &Node) {
        self.skipped = Some(node.path.clone());
        self.manifest = None;
    }

    /// Counts the result of one change. An outage ends the walk.
    pub(super) fn note(&mut self, result: Result<bool>) -> Result<()> {
        match result {
            Ok(is_changed) => self.changed += u64::from(is_changed),
            Err(error) if error.is_absent() => {}
            Err(error) if error.is_transient() => return Err(error),
            Err(error) => self.failures.add(error.to_string()),
        }
        Ok(())
    }

    fn is_skipped(&self, path: &Path) -> bool {
        self.skipped.as_ref().is_some_and(|dir| path.starts_with(dir))
    }
}
