//! Copies a path out of a backup into a local directory, with no cluster.
//!
//! It runs on a blocking thread, since records are read through a synchronous view.

pub(crate) mod image;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use weft_client::{SetAttr, SetTime, local_tree};
use weft_core::ids::{ChunkId, Ino, SpaceId, VolumeId};
use weft_core::image::browse::Tree;
use weft_core::namespace::inode::{Extent, ExtentBody, Kind};

use self::image::Node;
use crate::amend::{Amended, Amender, Wanted};
use crate::error::{Error, Result};
use crate::history::History;
use crate::index::Index;
use crate::lock::Lock;
use crate::repository::Repository;
use crate::transfer::{Transfer, compute, wait};

/// What [`Repository::get`] wrote.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Extracted {
    /// The backup's id.
    pub backup: String,
    /// The copy.
    pub path: PathBuf,
    /// Files and symbolic links.
    pub files: u64,
    /// The size of the files.
    pub bytes: u64,
    /// The devices, sockets and pipes, which are left out.
    pub skipped: Vec<PathBuf>,
    /// The erased versions, which are left out too.
    pub erased: Vec<PathBuf>,
    /// The erasures that later backups have added.
    pub amended: Amended,
}

impl Repository {
    /// Copies a file or a tree of a backup into `dir`, with its modes and times. The path may lead through junctions,
    /// aliases and `.snapshot`. Files with the same time and bytes, as from an earlier attempt, are left as they are.
    /// The copies from a volume with policies are closed to other users. Existing directories keep their modes.
    /// A damaged file is never written: see [`Transfer::skipping_damaged`] and [`Transfer::damaged_paths`].
    ///
    /// # Errors
    /// The backup lacks the path or is damaged, or another file is in the way. No file is replaced. Or the path was
    /// erased, also according to a later backup.
    pub async fn get(&self, id: &str, path: &Path, dir: &Path, transfer: &Arc<Transfer>) -> Result<Extracted> {
        Lock::reading(&self.store, transfer, async || {
            let history = History::load_for(self, id, transfer).await?;
            if let Some(note) = history.note_of_copy(id)? {
                transfer.note(&note);
            }
            let id = history.resolve(id)?;
            let manifest = self.manifest(&id).await?;

            let index = Arc::new(Index::load(self).await?);
            let wanted = Wanted {
                id: &id,
                manifest: &manifest,
                has_revocations: false,
                skips_unreadable: transfer.skips_unreadable,
                other_clusters: transfer.other_clusters,
            };
            let successors = Box::pin(self.successors(history, &id)).await?;
            let amender = Amender::new(self, successors, wanted, index.clone())?;

            let extracted =
                Extracted { path: dir.join(path.file_name().unwrap_or_default()), backup: id, ..Extracted::default() };
            let job = Job {
                repository: self.clone(),
                source: path.into(),
                index: index.clone(),
                amender,
                transfer: transfer.clone(),
                last_chunk: None,
                governed: BTreeMap::new(),
                extracted,
            };

            let dir = dir.to_path_buf();
            let result = compute(move || job.run(&dir)).await;
            if !transfer.damaged_paths().is_empty() {
                self.require_present().await?;
                self.record_findings(&index, transfer).await;
            }
            result
        })
        .await
    }
}

struct Job {
    repository: Repository,
    /// The path in the backup.
    source: PathBuf,
    index: Arc<Index>,
    amender: Amender,
    transfer: Arc<Transfer>,
    last_chunk: Option<(ChunkId, Bytes)>,
    /// The results of [`Amender::is_governed`].
    governed: BTreeMap<SpaceId, bool>,
    extracted: Extracted,
}

impl Job {
    fn run(mut self, dir: &Path) -> Result<Extracted> {
        let copy = self.extracted.path.clone();
        let top = self.find_top();
        let Some(top) = self.unless_damaged(top, &copy)? else { return Ok(self.extracted) };
        // The copy of `/` is `dir` itself.
        std::fs::create_dir_all(copy.parent().unwrap_or(dir)).map_err(Error::at(dir))?;

        let mut left = vec![(top, copy)];
        let mut made = Vec::new();
        let mut differing = Vec::new();
        // A junction may lead to a volume above it.
        let mut roots: BTreeSet<(SpaceId, Tree)> = BTreeSet::new();
        let mut volumes = self.wanted_volumes();
        loop {
            let next = match left.pop() {
                None => self.next_unreached(&mut volumes, &roots)?,
                next => next,
            };
            let Some((node, to)) = next else { break };

            if node.inode.kind != Kind::Directory {
                let written = self.write_entry(&node, &to);
                self.unless_damaged(written, &to)?;
                continue;
            }

            let attributes = self.mode_and_time(&node);
            let Some(attributes) = self.unless_damaged(attributes, &to)? else { continue };
            let mode = attributes.mode.unwrap_or(node.inode.mode);
            // It gets its mode at once, since a repeated `get` leaves it alone. But until the end its owner must be
            // able to write, and strangers must not: they could redirect the copy with a symbolic link.
            let filling = (mode & 0o1775) | 0o700;
            if local_tree::create_directory_like(&to, filling).map_err(Error::at(&to))? {
                set_mode(&to, filling)?;
                made.push((to.clone(), attributes));
            } else if to != dir && mode_of(&to)? & 0o077 != mode & 0o077 {
                differing.push(to.clone());
            }
            if node.ino == Ino::ROOT && !roots.insert((node.space, node.tree)) {
                continue;
            }

            let written = self.write_children(&node, &to, &mut left);
            self.unless_damaged(written, &to)?;
        }

        for (to, attributes) in made.iter().rev() {
            local_tree::set_attributes(to, attributes).map_err(Error::at(to))?;
        }
        if let Some(first) = differing.first() {
            self.transfer.note(&format!(
                "existing directories keep their modes, which differ from those of a new copy ({}), such as {}",
                differing.len(),
                first.to_string_lossy().escape_debug()
            ));
        }
        Ok(Extracted { amended: self.amender.amended, ..self.extracted })
    }

    /// The copy of `/` has all live volumes, also those without a junction. The newest first.
    fn wanted_volumes(&self) -> Vec<VolumeId> {
        if self.source.parent().is_some() {
            return Vec::new();
        }
        self.amender.image.volumes().iter().filter(|volume| !volume.deleting).map(|volume| volume.id).collect()
    }

    /// Takes the oldest of `volumes` whose root was not `reached`, and returns that with the place of its copy.
    fn next_unreached(
        &self,
        volumes: &mut Vec<VolumeId>,
        reached: &BTreeSet<(SpaceId, Tree)>,
    ) -> Result<Option<(Node, PathBuf)>> {
        while let Some(id) = volumes.pop() {
            let path = self.amender.image.path_of(id);
            let to = self.extracted.path.join(path.strip_prefix("/").unwrap_or(&path));
            if let Some(root) = self.unless_damaged(self.amender.image.root(id), &to)?.flatten()
                && !reached.contains(&(root.space, root.tree))
            {
                return Ok(Some((root, to)));
            }
        }
        Ok(None)
    }

    fn find_top(&mut self) -> Result<Node> {
        let space = self.amender.image.resolve(&self.source)?.space;
        self.amender.cover(space)?;

        // It may be erased now.
        self.amender.image.resolve(&self.source)
    }

    /// Names the original of `to` if it is damaged, and goes on if that is wanted.
    fn unless_damaged<T>(&self, result: Result<T>, to: &Path) -> Result<Option<T>> {
        let Err(error) = &result else { return result.map(Some) };
        let is_named = !self.transfer.skips_damaged && !self.transfer.damaged_paths().is_empty();
        if error.is_damage() && !is_named {
            let below = to.strip_prefix(&self.extracted.path).unwrap_or(to);
            self.transfer.add_damaged([self.source.iter().chain(below).collect()]);
        }
        if error.is_damage() && self.transfer.skips_damaged { Ok(None) } else { result.map(Some) }
    }

    /// Leaves the directories among them for later.
    fn write_children(&mut self, dir: &Node, to: &Path, left: &mut Vec<(Node, PathBuf)>) -> Result<()> {
        self.amender.cover(dir.space)?;

        let mut after = None;
        while let Some((last, children)) = self.amender.image.children(dir, after.as_ref())? {
            for (name, child) in children {
                let to = to.join(OsStr::from_bytes(name.as_bytes()));
                let written = child.and_then(|child| {
                    match child.inode.kind {
                        _ if self.amender.image.is_erased(&child)? => self.extracted.erased.push(to.clone()),
                        Kind::Directory => left.push((child, to.clone())),
                        _ => self.write_entry(&child, &to)?,
                    }
                    Ok(())
                });
                self.unless_damaged(written, &to)?;
            }
            after = Some(last);
        }
        Ok(())
    }

    fn write_entry(&mut self, node: &Node, to: &Path) -> Result<()> {
        let inode = &node.inode;
        match inode.kind {
            Kind::File => {
                let is_there = |found: std::fs::Metadata| {
                    let has_time =
                        found.mtime() == inode.mtime.secs && found.mtime_nsec() == i64::from(inode.mtime.nanos);
                    found.is_file() && found.len() == inode.size && has_time
                };
                match std::fs::symlink_metadata(to) {
                    Ok(found) if is_there(found.clone()) && self.has_content(node, to)? => {}
                    Ok(_) => return Err(in_the_way(to)),
                    Err(_) => self.write_file(node, to)?,
                }
                self.extracted.bytes += inode.size;
            }
            Kind::Symlink => {
                let target = Path::new(OsStr::from_bytes(&inode.target));
                if std::fs::read_link(to).ok().as_deref() != Some(target) {
                    std::os::unix::fs::symlink(target, to).map_err(Error::at(to))?;
                }
            }
            _ => {
                self.extracted.skipped.push(to.into());
                return Ok(());
            }
        }

        self.extracted.files += 1;
        Ok(())
    }

    /// The file gets its name once it is complete.
    fn write_file(&mut self, node: &Node, to: &Path) -> Result<()> {
        let dir = to.parent().unwrap_or(to);
        let temporary = tempfile::Builder::new().prefix(".weft-get-").tempfile_in(dir).map_err(Error::at(dir))?;
        let file = temporary.as_file();
        self.transfer.expect(node.inode.allocated);

        let mut offset = 0;
        while let extents @ [.., last] = &self.amender.image.extents(node, offset)?[..] {
            for extent in extents {
                let data = self.read_extent(extent)?;
                file.write_all_at(&data, extent.offset).map_err(Error::at(to))?;
                self.transfer.advance(extent.len.into());
            }
            offset = last.span().end;
        }

        file.set_len(node.inode.size).map_err(Error::at(to))?;
        local_tree::set_attributes(temporary.path(), &self.mode_and_time(node)?).map_err(Error::at(to))?;
        temporary.persist_noclobber(to).map(drop).map_err(|failed| Error::at(to)(failed.error))
    }

    /// The copy has neither ACLs nor policies, so its mode must not admit those whom they exclude.
    fn mode_and_time(&mut self, node: &Node) -> Result<SetAttr> {
        let is_governed = match self.governed.get(&node.space) {
            Some(known) => *known,
            None => self.amender.is_governed(node.space)?,
        };
        self.governed.insert(node.space, is_governed);

        let inode = &node.inode;
        let mode = match &inode.acl {
            _ if is_governed => inode.mode & !0o077,
            Some(acl) => acl.narrow_mode(inode.mode),
            None => inode.mode,
        };
        Ok(SetAttr { mode: Some(mode), mtime: Some(SetTime::To(inode.mtime)), ..SetAttr::default() })
    }

    /// Whether a local file of the right size has the backup's bytes.
    fn has_content(&mut self, node: &Node, path: &Path) -> Result<bool> {
        let file = File::open(path).map_err(Error::at(path))?;
        self.transfer.expect(node.inode.allocated);

        let mut offset = 0;
        let mut compared = 0;
        while let extents @ [.., last] = &self.amender.image.extents(node, offset)?[..] {
            for extent in extents.iter().filter(|extent| extent.offset < node.inode.size) {
                let mut data = self.read_extent(extent)?;
                data.truncate((node.inode.size - extent.offset) as usize);
                let mut found = vec![0; data.len()];
                file.read_exact_at(&mut found, extent.offset).map_err(Error::at(path))?;
                if found != data || !is_zero(&file, compared..extent.offset).map_err(Error::at(path))? {
                    return Ok(false);
                }

                compared = extent.offset + data.len() as u64;
                self.transfer.advance(extent.len.into());
            }
            offset = last.span().end;
        }
        is_zero(&file, compared..node.inode.size).map_err(Error::at(path))
    }

    /// Empty for zeroes.
    fn read_extent(&mut self, extent: &Extent) -> Result<Bytes> {
        match &extent.body {
            ExtentBody::Chunk { chunk, at, .. } => self.read_chunk(*chunk, *at, extent.len),
            ExtentBody::Inline(data) => Ok(data.clone()),
            ExtentBody::Zero => Ok(Bytes::new()),
        }
    }

    fn read_chunk(&mut self, chunk: ChunkId, at: u32, len: u32) -> Result<Bytes> {
        if self.last_chunk.as_ref().is_none_or(|(last, _)| *last != chunk) {
            self.last_chunk = Some((chunk, wait(self.index.read_one(&self.repository, chunk, &self.transfer))?));
        }

        let range = at as usize..at as usize + len as usize;
        let data = self.last_chunk.as_ref().map(|(_, data)| data).filter(|data| range.end <= data.len());
        data.map(|data| data.slice(range)).ok_or_else(|| Error::Damaged(format!("chunk {chunk}")))
    }
}

fn set_mode(path: &Path, mode: u16) -> Result<()> {
    local_tree::set_attributes(path, &SetAttr { mode: Some(mode), ..SetAttr::default() }).map_err(Error::at(path))
}

fn mode_of(path: &Path) -> Result<u16> {
    Ok((std::fs::metadata(path).map_err(Error::at(path))?.mode() & 0o1777) as u16)
}

fn is_zero(file: &File, range: Range<u64>) -> io::Result<bool> {
    const STEP_BYTES: u64 = 1 << 20;
    for at in range.clone().step_by(STEP_BYTES as usize) {
        let mut found = vec![0; (range.end - at).min(STEP_BYTES) as usize];
        file.read_exact_at(&mut found, at)?;
        if found.iter().any(|byte| *byte != 0) {
            return Ok(false);
        }
    }
    Ok(true)
}

fn in_the_way(path: &Path) -> Error {
    Error::Invalid(format!("{} exists and differs: nothing is replaced, so choose another directory", path.display()))
}
