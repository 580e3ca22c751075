//! Bringing a file or a tree back from a snapshot.
//!
//! Each file appears complete or not at all, and what exists is kept unless it is to be overwritten, so an interrupted
//! restore can be repeated. The tree is built in place: a policy may govern its path, and no other.

mod attributes;
mod gates;
mod marks;
mod shares;
mod tables;
mod topics;

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures::{FutureExt, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use weft_core::governance::{GovernAnswer, VolumeAsk};
use weft_core::ids::Ino;
use weft_core::limits::MAX_READDIR;
use weft_core::name::{Name, XattrName};
use weft_core::namespace::flags::Flags;
use weft_core::namespace::inode::{Attr, Kind};
use weft_core::namespace::op::{Op, SetAttr, SetTime, XattrMode};
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::Found;
use weft_core::namespace::snapshot::{DIRECTORY, Snapshot};
use weft_core::namespace::switch::Revision;
use weft_core::refusal::{Reason, Refusal};

use self::gates::Gate;
use self::marks::Marks;
use super::compare::Comparison;
use super::error::at;
use super::{Error, Fs, Result, path_of};
use crate::{ResolvedParent, Volume};

/// Files that are restored at the same time.
const CONCURRENCY: usize = 16;
/// The paths that an error lists for each reason.
const MAX_NAMED: usize = 100;

const IN_TOPIC: &str = "a topic is not overwritten: delete the topic, and restore it";
const MOVED_AWAY: &str = "it would leave a policy under which it has moved, and attaching that would close the directory that is here now: restore it with --to";
const OUTLYING_TABLE: &str = "the table of this name was outside its namespace then, and stays as it is: copy its rows from the snapshot, or roll back";
const CLOSED_TABLE: &str = "this table was outside its namespace then, and would be open to people whom that keeps out: restore it into the namespace with --to, and register it";

/// What to restore, and where.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RestoreOptions {
    /// The snapshot's name. By default, the latest that has the path.
    pub from: Option<Name>,
    /// The name of the volume that the path must be in.
    pub volume: Option<String>,
    /// Another path for it, in the same volume.
    pub to: Option<PathBuf>,
    /// Replace the files that exist and differ, and reset changed modes, owners and attributes. Nothing is ever removed.
    pub overwrite: bool,
}

/// What [`Fs::restore`] did.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Restored {
    /// The snapshot's name.
    pub snapshot: String,
    /// The files, links and special files that were made, or whose attributes were reset.
    pub files: u64,
    /// The directories that were made, or whose attributes were reset.
    pub directories: u64,
    /// The size of the files that were made.
    pub bytes: u64,
    /// The paths at which something else exists, or has other attributes, and was kept.
    pub kept: Vec<PathBuf>,
    /// The hard links that became files of their own: in a guarded volume, no link leads to another directory.
    pub unlinked: Vec<PathBuf>,
    /// The directories of releases that are missing or have changed, and were left out: a copy would not be sealed.
    pub releases: Vec<PathBuf>,
    /// The files and directories that came back without a share, because it had been removed or reduced.
    pub unshared: u64,
}

impl Fs {
    /// Brings a file or a tree back from a snapshot of its volume, with its modes, times, attributes, hard links and
    /// policies, and for root its owners. The files share the snapshot's chunks.
    ///
    /// # Errors
    /// No snapshot has the path; another file is at it (EEXIST). Files were erased or are closed to the caller (EACCES),
    /// or would lose a policy that the caller cannot attach, overwrite a topic or a table's name, or gain readers through
    /// a recreated directory or outside a closed namespace (EINVAL); all others have then been restored.
    pub async fn restore(&self, path: impl AsRef<Path>, options: &RestoreOptions) -> Result<Restored> {
        let path = path.as_ref();
        let (live, names, shown) = self.split_at_volume(path).await?;
        if let Some(named) = options.volume.as_ref().filter(|named| **named != live.0.info().name) {
            let why = format!("it is in volume {}, not in {named}", live.0.info().name);
            return Err(Error::new(path, Refusal::Invalid { why }));
        }

        let from = shown.or(options.from.clone());
        let (snapshot, chain) = self.find_in_snapshots(&live.0, &names, from).await.map_err(at(path))?;

        let own_path = names.iter().fold(live.1.clone(), |path, name| path.join(path_of(name.as_bytes())));
        let target = options.to.clone().unwrap_or_else(|| own_path.clone());
        let restored = Restored { snapshot: snapshot.name.to_string(), ..Restored::default() };
        let job = Job {
            fs: self,
            then: live.0.at(&snapshot),
            now: live.0,
            root: live.1,
            options,
            is_in_place: target == own_path,
            gates: Mutex::default(),
            links: Mutex::default(),
            erased: Mutex::default(),
            refused: Mutex::default(),
            failed: Mutex::default(),
            kept_attributes: Mutex::default(),
            restored: Mutex::new(restored),
        };

        let mut marks = Marks::new();
        if options.to.is_some() {
            for (name, dir) in names.iter().zip(&chain[1..]) {
                marks.extend(Box::pin(job.marks_of(dir, Some(name))).await.map_err(at(path))?);
            }
        }

        let mut place = PathBuf::from("/");
        for (name, dir) in names.iter().zip(&chain[1..]) {
            place.push(path_of(name.as_bytes()));
            if job.is_in_place && Box::pin(job.bypasses_namespace(dir, &place, Ino::ROOT)).await.map_err(at(path))? {
                return Err(Error::new(path, Refusal::Invalid { why: CLOSED_TABLE.into() }));
            }
        }

        let mut parents = Vec::new();
        let top = chain[chain.len() - 1].clone();
        let entry = match &options.to {
            Some(to) => Some(self.resolve_parent(to).await.map_err(at(to))?),
            None => job.make_parents(&names, &chain, &mut parents).await.map_err(at(&target))?,
        };
        match entry {
            Some(entry) if entry.volume.id() != job.now.id() || !entry.volume.is_live() => {
                let why =
                    "it is in another volume, which shares neither chunks nor policies: use `weft cp` from .snapshot";
                return Err(Error::new(target, Refusal::Invalid { why: why.into() }));
            }
            Some(entry) => {
                let ResolvedParent { parent, name, .. } = entry;
                job.run(Item { source: top, place, parent, name, path: target.clone(), marks }).await?
            }
            None => {
                job.fill(Dir { source: top, place, ino: Ino::ROOT, path: target.clone(), is_new: false, marks }).await?
            }
        }

        for (source, ino) in parents.iter().rev() {
            job.set_attributes(source, *ino).await.map_err(at(&target))?;
        }

        let erased = job.erased.into_inner();
        if let Some(first) = erased.iter().min() {
            let why = format!("such files were left out ({}), and all others restored", erased.len());
            return Err(Error::new(first.as_path(), Refusal::new(Reason::Erased, why)));
        }

        let failed = job.failed.into_inner();
        let mut refused = job.refused.into_inner();
        refused.extend(failed.iter().filter_map(|error| match error.cause.refusal() {
            Some(Refusal::Invalid { why }) => Some((error.path.clone(), why.as_str())),
            _ => None,
        }));
        if let Some(error) = refusal_of(refused).or_else(|| failed.iter().min_by_key(|error| &error.path).cloned()) {
            return Err(error);
        }

        let mut restored = job.restored.into_inner();
        if restored.kept.contains(&target) {
            return Err(Error::new(target, Refusal::Exists { ino: Ino(0) }));
        }

        restored.kept.extend(job.kept_attributes.into_inner());
        restored.kept.sort();
        restored.kept.dedup();
        Ok(restored)
    }

    /// The volume that a path is in, with the path of its root, the names below that, and the snapshot if the path
    /// leads into one. The path need not exist.
    async fn split_at_volume(&self, path: &Path) -> Result<((Volume, PathBuf), Vec<Name>, Option<Name>)> {
        let mut here = PathBuf::from("/");
        let mut root = (self.locate_fenced(&here).await?.volume, here.clone());
        let mut names: Vec<Name> = Vec::new();
        for component in path
            .components()
            .filter(|part| !matches!(part, std::path::Component::RootDir | std::path::Component::CurDir))
        {
            here.push(component);
            names.push(Name::parse(component.as_os_str().as_bytes().to_vec()).map_err(at(path))?);
            if let Ok(found) = self.resolve(&here, false).await
                && found.found.ino == Ino::ROOT
                && found.volume.is_live()
            {
                root = (found.volume, here.clone());
                names.clear();
            }
        }

        let is_in_snapshot = names.len() > 1 && names[0].as_bytes() == DIRECTORY;
        let snapshot = is_in_snapshot.then(|| names.drain(..2).next_back()).flatten();
        Ok((root, names, snapshot))
    }

    /// A snapshot that has a path, and the attributes there of the volume's root and of each name.
    async fn find_in_snapshots(
        &self,
        live: &Volume,
        names: &[Name],
        from: Option<Name>,
    ) -> crate::Result<(Snapshot, Vec<Attr>)> {
        let mut snapshots = match &from {
            Some(name) => vec![live.snapshot(&self.cred, name.clone()).await?],
            None => live.snapshots(&self.cred).await?,
        };
        snapshots.sort_by_key(|snapshot| std::cmp::Reverse(snapshot.epoch));

        let mut has_symlink = false;
        'snapshots: for snapshot in snapshots {
            let then = live.at(&snapshot);
            let mut chain = vec![then.getattr(&self.cred, Ino::ROOT).await?];
            for name in names {
                match then.lookup(&self.cred, chain[chain.len() - 1].ino, name.clone()).await {
                    Ok(Found::Inode(attr)) => chain.push(attr),
                    Ok(Found::Junction(_)) => {
                        let why = "it was a volume: `weft volume undelete` brings one back";
                        return Err(Refusal::Invalid { why: why.into() }.into());
                    }
                    Err(error) if matches!(error.refusal(), Some(Refusal::NoEntry | Refusal::NotDirectory { .. })) => {
                        has_symlink |= chain[chain.len() - 1].kind == Kind::Symlink;
                        continue 'snapshots;
                    }
                    Err(error) => return Err(error),
                }
            }
            return Ok((snapshot, chain));
        }

        let why = match from {
            _ if has_symlink => "it leads through a symlink: give the path of the link's target".into(),
            Some(name) => format!("snapshot {name} does not have it"),
            None => format!("no snapshot of volume {} has it", live.info().name),
        };
        Err(Refusal::Invalid { why }.into())
    }
}

/// An entry of the snapshot, and where it goes.
struct Item {
    source: Attr,
    /// Its path there.
    place: PathBuf,
    parent: Ino,
    name: Name,
    path: PathBuf,
    marks: Marks,
}

/// A directory of the snapshot, and the one that it is restored into.
struct Dir {
    source: Attr,
    place: PathBuf,
    ino: Ino,
    path: PathBuf,
    is_new: bool,
    /// For its new entries. A directory that existed gets none itself, since it may hold other data.
    marks: Marks,
}

struct Job<'a> {
    fs: &'a Fs,
    then: Volume,
    now: Volume,
    /// The path of the volume.
    root: PathBuf,
    options: &'a RestoreOptions,
    is_in_place: bool,
    /// The directories that have been entered, by their paths in the snapshot.
    gates: Mutex<BTreeMap<PathBuf, Gate>>,
    /// The copies of files with several names.
    links: Mutex<BTreeMap<Ino, Ino>>,
    /// The files that were left out.
    erased: Mutex<Vec<PathBuf>>,
    /// Those that were refused, each with the reason.
    refused: Mutex<Vec<(PathBuf, &'static str)>>,
    /// The entries that are closed to the caller, or would lose a policy.
    failed: Mutex<Vec<Error>>,
    /// Those that differ only in attributes, and were left so.
    kept_attributes: Mutex<Vec<PathBuf>>,
    restored: Mutex<Restored>,
}

impl Job<'_> {
    /// Makes the missing directories above the path, and returns its entry; `None` for the volume's root.
    async fn make_parents(
        &self,
        names: &[Name],
        chain: &[Attr],
        made: &mut Vec<(Attr, Ino)>,
    ) -> crate::Result<Option<ResolvedParent>> {
        let mut parent = Ino::ROOT;
        let mut place = PathBuf::from("/");
        let root = self.now.getattr(&self.fs.cred, parent).await?;
        self.note_existing(&place, &chain[0], &root);

        let Some((last, above)) = names.split_last() else { return Ok(None) };
        for (name, source) in above.iter().zip(&chain[1..]) {
            place.push(path_of(name.as_bytes()));
            parent = match self.existing(parent, name).await? {
                Some(Found::Inode(attr)) if attr.kind == Kind::Directory => {
                    self.note_existing(&place, source, &attr);
                    attr.ino
                }
                Some(_) => return Err(Refusal::NotDirectory { ino: parent }.into()),
                None if source.flags().has(Flags::LEDGER) => {
                    let why = "it was part of a release that is gone; restore it to another path";
                    return Err(Refusal::Invalid { why: why.into() }.into());
                }
                None => {
                    let marks = Box::pin(self.marks_of(source, Some(name))).await?;
                    let source = Box::pin(self.without_ended_shares(source.clone())).await?;
                    self.check_readers(&place, &source)?;

                    let ino = self.make_directory(&source, parent, name, &marks).await?;
                    self.note_made(&place, &source);
                    made.push((source, ino));
                    ino
                }
            };
        }
        Ok(Some(ResolvedParent { volume: self.now.clone(), parent, name: last.clone() }))
    }

    async fn run(&self, item: Item) -> Result<()> {
        match self.restore(item).await? {
            Some(dir) => self.fill(dir).await,
            None => Ok(()),
        }
    }

    /// Restores all that is below a directory. Each gets its attributes last, since they may forbid changes.
    async fn fill(&self, top: Dir) -> Result<()> {
        let mut left = vec![top];
        let mut filled = Vec::new();
        let mut settings = Vec::new();
        let mut linked = Vec::new();
        while let Some(dir) = left.pop() {
            let mut after = None;
            loop {
                let page = self.then.readdir(&self.fs.cred, dir.source.ino, after, MAX_READDIR, true).await;
                let page = match page.map_err(at(&dir.path)) {
                    Ok(page) => page,
                    Err(error) => break self.pass_over(error)?,
                };
                after = page.entries.last().map(|last| last.name.clone());

                // Without the right to search the directory, a listing has only names.
                if page.entries.iter().any(|entry| entry.attr.is_none()) {
                    return Err(Error::new(dir.path.clone(), Refusal::Denied));
                }

                let items = page.entries.into_iter().filter_map(|entry| {
                    let path = dir.path.join(path_of(entry.name.as_bytes()));
                    Some(Item {
                        source: entry.attr?,
                        place: dir.place.join(path_of(entry.name.as_bytes())),
                        parent: dir.ino,
                        name: entry.name,
                        path,
                        marks: dir.marks.clone(),
                    })
                });
                let (last, items): (Vec<Item>, Vec<Item>) = items.partition(is_topic_settings);
                settings.extend(last);

                let (several, single): (Vec<_>, Vec<_>) = items.into_iter().partition(|item| is_linked(&item.source));
                linked.extend(several);

                let restored =
                    futures::stream::iter(single).map(|item| self.restore_below(item)).buffer_unordered(CONCURRENCY);
                left.extend(restored.try_collect::<Vec<_>>().await?.into_iter().flatten());

                if page.end || after.is_none() {
                    break;
                }
            }
            filled.push(dir);
        }

        Box::pin(self.restore_linked(linked)).await?;

        // Only now does a topic exist, for its clients and for a repetition of this restore.
        for item in settings {
            let topic = item.path.parent().unwrap_or(&item.path);
            if !self.failed.lock().iter().any(|error| error.path.starts_with(topic)) {
                Box::pin(self.restore(item)).await?;
            }
        }

        for dir in filled.iter().rev() {
            if dir.is_new {
                self.set_attributes(&dir.source, dir.ino).await.map_err(at(&dir.path))?;
            } else if let Err(error) = Box::pin(self.finish_existing(dir)).await {
                self.pass_over(at(&dir.path)(error))?;
            }
        }
        Ok(())
    }

    /// Restores files with several names. The names that still exist come first, so that the others link to them.
    async fn restore_linked(&self, items: Vec<Item>) -> Result<()> {
        let mut survivors = Vec::new();
        let mut replaced = Vec::new();
        let mut missing = Vec::new();
        for item in items {
            // Restoring the entry reports any error.
            match self.existing(item.parent, &item.name).await {
                Ok(Some(Found::Inode(attr))) if attr.ino == item.source.ino => survivors.push(item),
                Ok(Some(_)) => replaced.push(item),
                Ok(None) | Err(_) => missing.push(item),
            }
        }

        for item in survivors.into_iter().chain(replaced).chain(missing) {
            self.restore_below(item).await?;
        }
        Ok(())
    }

    async fn finish_existing(&self, dir: &Dir) -> crate::Result<()> {
        let existing = self.now.getattr(&self.fs.cred, dir.ino).await?;
        if self.has_same_attributes(&dir.source, &existing).await? {
            return Ok(());
        }
        self.reset_attributes(&dir.source, &existing, &dir.path).await
    }

    /// As [`Job::restore`], for an entry that the caller has not named.
    async fn restore_below(&self, item: Item) -> Result<Option<Dir>> {
        match Box::pin(self.bypasses_namespace(&item.source, &item.place, item.parent)).await {
            Ok(true) => {
                let original = self.root.join(item.place.strip_prefix("/").unwrap_or(&item.place));
                self.refused.lock().push((original, CLOSED_TABLE));
                Ok(None)
            }
            Err(error) if error.reason() != Reason::Erased => self.pass_over(at(&item.path)(error)).map(|()| None),
            _ => self.restore(item).await.or_else(|error| self.pass_over(error).map(|()| None)),
        }
    }

    /// Keeps an error for the end if it concerns one entry, whose policy must not keep the others from coming back.
    fn pass_over(&self, error: Error) -> Result<()> {
        let is_refused = matches!(error.cause.refusal(), Some(Refusal::Invalid { .. } | Refusal::Denied));
        if !is_refused || error.reason() != Reason::Other {
            return Err(error);
        }
        self.failed.lock().push(error);
        Ok(())
    }

    /// Restores one entry. Returns a directory that has yet to be filled.
    async fn restore(&self, item: Item) -> Result<Option<Dir>> {
        let path = item.path.clone();
        match self.restore_entry(item).await {
            Err(error) if error.reason() == Reason::Erased => {
                self.erased.lock().push(path);
                Ok(None)
            }
            restored => restored.map_err(at(&path)),
        }
    }

    async fn restore_entry(&self, item: Item) -> crate::Result<Option<Dir>> {
        let Item { source, place, parent, name, path, mut marks } = item;
        if self.options.to.is_some() {
            marks.extend(Box::pin(self.marks_of(&source, None)).await?);
        }

        let existing = self.existing(parent, &name).await?;
        if source.flags().has(Flags::LEDGER) && self.options.to.is_none() {
            if !matches!(&existing, Some(Found::Inode(attr)) if Revision::from(attr) == Revision::from(&source)) {
                self.restored.lock().releases.push(path);
            }
            return Ok(None);
        }

        let is_dir = source.kind == Kind::Directory;
        let is_reused = match &existing {
            Some(Found::Inode(attr)) if !is_dir => Box::pin(self.reuse_file(&source, attr, &path)).await?,
            _ => false,
        };
        match &existing {
            Some(Found::Inode(attr)) if is_dir && attr.kind == Kind::Directory => {
                if self.is_in_place && attr.size > 0 && Box::pin(self.has_moved_away(&source, attr.ino)).await? {
                    self.refused.lock().push((path, MOVED_AWAY));
                    return Ok(None);
                }
                self.keep_policies(&source, attr.ino).await?;
                Box::pin(self.enter(&place, &source, attr, &path)).await?;
                return Ok(Some(Dir { source, place, ino: attr.ino, path, is_new: false, marks }));
            }
            Some(Found::Inode(attr)) if is_reused => {
                if is_linked(&source) {
                    self.links.lock().entry(source.ino).or_insert(attr.ino);
                }
                return Ok(None);
            }
            Some(Found::Inode(attr)) if self.options.overwrite && !is_dir && attr.kind != Kind::Directory => {}
            Some(_) => {
                self.restored.lock().kept.push(path);
                return Ok(None);
            }
            None => {}
        }

        if Box::pin(topics::is_in_topic(self.fs, &path, is_dir)).await? {
            match self.options.overwrite {
                true => self.refused.lock().push((path, IN_TOPIC)),
                false => self.restored.lock().kept.extend(path.parent().map(PathBuf::from)),
            }
            return Ok(None);
        }

        if existing.is_some() && Box::pin(self.leads_out_of_namespace(&source, &path)).await? {
            self.refused.lock().push((path, OUTLYING_TABLE));
            return Ok(None);
        }

        let source = Box::pin(self.without_ended_shares(source)).await?;
        self.check_readers(&place, &source)?;

        if is_dir {
            let ino = self.make_directory(&source, parent, &name, &marks).await?;
            self.note_made(&place, &source);
            return Ok(Some(Dir { source, place, ino, path, is_new: true, marks: Marks::new() }));
        }

        let entry = ResolvedParent { volume: self.now.clone(), parent, name };
        let first_name = self.links.lock().get(&source.ino).copied();
        self.make_file(&source, entry, existing.is_some(), &marks).await?;

        let mut restored = self.restored.lock();
        if first_name.is_some() && first_name != self.links.lock().get(&source.ino).copied() {
            restored.unlinked.push(path);
        }
        restored.files += 1;
        restored.bytes += source.size;
        Ok(None)
    }

    /// Whether an existing file can stay, since it has the snapshot's content. If so, this sees to its attributes.
    async fn reuse_file(&self, source: &Attr, existing: &Attr, path: &Path) -> crate::Result<bool> {
        let comparison = Comparison { cred: &self.fs.cred, then: &self.then, source, now: &self.now, existing };
        if !comparison.is_same().boxed().await? {
            return Ok(false);
        }
        if self.has_same_attributes(source, existing).await? {
            return Ok(true);
        }

        // Another inode is replaced instead, because its other names must keep their attributes.
        if self.options.overwrite && source.ino != existing.ino {
            return Ok(false);
        }
        self.reset_attributes(source, existing, path).await?;
        Ok(true)
    }

    async fn existing(&self, parent: Ino, name: &Name) -> crate::Result<Option<Found>> {
        match self.now.lookup(&self.fs.cred, parent, name.clone()).await {
            Err(error) if error.refusal() == Some(&Refusal::NoEntry) => Ok(None),
            found => found.map(Some),
        }
    }

    async fn make_directory(&self, source: &Attr, parent: Ino, name: &Name, marks: &Marks) -> crate::Result<Ino> {
        let cred = weft_core::entry::Cred { umask: 0, ..self.fs.cred.clone() };
        let made = self.now.mkdir(&cred, parent, name.clone(), source.mode | 0o700).await?;

        // In this order, a concurrent search either finds the copy or has restricted the original.
        let protect = async {
            self.mark(made.ino, marks).await?;
            self.note_restored(source, made.ino).await?;
            self.keep_policies(source, made.ino).await
        };
        if let Err(error) = Box::pin(protect).await {
            self.now.rmdir(&cred, parent, name.clone()).await?;
            return Err(error);
        }

        // Now too, or an interrupted restore would leave them behind: a repeated one may keep the directory as it is.
        self.set_attributes(&Attr { mode: source.mode | 0o700, ..source.clone() }, made.ino).await?;
        self.restored.lock().directories += 1;
        Ok(made.ino)
    }

    /// Gives the copy of a directory of the snapshot the policies that it lacks: attached or inherited, as they were.
    async fn keep_policies(&self, source: &Attr, copy: Ino) -> crate::Result<()> {
        for policy in self.lost_policies(source.ino, copy).await? {
            let then = self.then.governing(&self.fs.cred, &[source.ino]).await?.pop().flatten().unwrap_or_default();
            let mut inherited = then.inherited;
            inherited.retain(|each| each.policy == policy && !each.is_lifted);

            let kept = if inherited.is_empty() || then.attached.contains(&policy) {
                self.now.set_policy(copy, &policy, true).await
            } else {
                self.now.inherit(&self.fs.cred, copy, inherited).await
            };
            if let Err(error) = kept {
                let why = format!("it would leave policy {policy}, which cannot be attached there: {error}");
                return Err(Refusal::Invalid { why }.into());
            }
        }
        Ok(())
    }

    /// Whether a directory of the snapshot has moved under a policy that its successor lacks.
    async fn has_moved_away(&self, source: &Attr, successor: Ino) -> crate::Result<bool> {
        if source.ino == successor {
            return Ok(false);
        }
        let lost = self.lost_policies(source.ino, successor).await?;
        if lost.is_empty() {
            return Ok(false);
        }
        let then = self.then.governing(&self.fs.cred, &[source.ino]).await?.pop().flatten().unwrap_or_default();
        Ok(lost.iter().any(|policy| then.attached.contains(policy)))
    }

    async fn lost_policies(&self, source: Ino, copy: Ino) -> crate::Result<Vec<String>> {
        if !self.fs.client.is_authenticated() {
            return Ok(Vec::new());
        }

        let cred = &self.fs.cred;
        let ask = VolumeAsk::InspectAt { epoch: self.then.epoch(), inos: vec![source] };
        let GovernAnswer::Inspections(then) = self.now.ask(cred, ask).await? else {
            return Err(crate::governance::unexpected());
        };

        let mut lost: Vec<String> = then.into_iter().flatten().flat_map(|found| found.policies).collect();
        if !lost.is_empty() {
            let now = self.now.inspect(cred, vec![copy]).await?;
            lost.retain(|policy| now.iter().flatten().all(|found| !found.policies.contains(policy)));
        }
        Ok(lost)
    }

    async fn make_file(&self, source: &Attr, entry: ResolvedParent, replace: bool, marks: &Marks) -> crate::Result<()> {
        let cred = &self.fs.cred;
        let ResolvedParent { parent, name, .. } = entry.clone();

        let first_name = self.links.lock().get(&source.ino).copied();
        if let Some(ino) = first_name {
            match self.fs.link_unnamed(ino, entry.clone(), replace).await {
                // In a guarded volume, all names of a file are in one directory.
                Err(error) if error.refusal() == Some(&Refusal::CrossVolume) => {}
                linked => return linked,
            }
        }

        if source.kind != Kind::File {
            if replace {
                self.now.unlink(cred, parent, name.clone()).await?;
            }
            let made = match source.kind {
                Kind::Symlink => {
                    self.now.symlink(cred, parent, name, self.then.readlink(cred, source.ino).await?).await?
                }
                kind => self.now.mknod(cred, parent, name, kind, source.mode, source.rdev).await?,
            };
            return self.set_attributes(source, made.ino).await;
        }

        // The servers check the right to read when a file is opened.
        self.then.open(cred, source.ino, true, false).await?.close().await?;

        let (file, made) = self.now.create_tmpfile(cred, parent, 0o600).await?;
        Box::pin(self.mark(made.ino, marks)).await?;
        Box::pin(self.note_restored(source, made.ino)).await?;
        self.share_chunks(source, made.ino, parent).await?;
        self.set_attributes(source, made.ino).await?;

        self.fs.link_unnamed(made.ino, entry, replace).await?;
        if is_linked(source) {
            self.links.lock().insert(source.ino, made.ino);
        }
        file.close().await
    }

    async fn share_chunks(&self, source: &Attr, target: Ino, parent: Ino) -> crate::Result<()> {
        let mut offset = 0;
        while offset < source.size {
            let len = source.size - offset;
            let op = Op::CopyFromSnapshot { epoch: self.then.epoch(), source: source.ino, offset, target, len };
            match self.now.apply(&self.fs.cred, op).await {
                Ok(Outcome::Copied { len: 1.., attr }) if attr.size > offset => offset = attr.size,
                Ok(_) => return Err(crate::Error::unexpected("a copy from a snapshot")),
                Err(error) if error.refusal() == Some(&Refusal::CrossVolume) => {
                    let lost = self.lost_policies(source.ino, parent).await?.join(", ");
                    let why = format!("it would leave policy {lost}: restore it into a directory under that policy");
                    return Err(Refusal::Invalid { why }.into());
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    async fn set_attributes(&self, source: &Attr, ino: Ino) -> crate::Result<()> {
        let xattrs = self.xattrs_to_copy(source).await?;
        self.set_attributes_with(source, ino, xattrs).await
    }

    async fn set_attributes_with(&self, source: &Attr, ino: Ino, xattrs: Vec<Bytes>) -> crate::Result<()> {
        let cred = &self.fs.client().effective_cred(&self.fs.cred)?;
        let is_root = cred.uid == 0;
        let owner = SetAttr {
            uid: is_root.then_some(source.uid),
            gid: Some(source.gid).filter(|gid| is_root || *gid == cred.gid || cred.gids.contains(gid)),
            ..SetAttr::default()
        };
        // First, because a new owner clears set-id bits and capabilities.
        let made = self.now.setattr(cred, ino, owner).await?;

        for name in xattrs {
            let name = XattrName::parse(name)?;
            let value = self.then.get_xattr(cred, source.ino, name.clone()).await?;
            self.now.set_xattr(cred, ino, name, value, XattrMode::Set).await?;
        }

        for (name, wanted, inherited) in [
            ("system.posix_acl_access", &source.acl, &made.acl),
            ("system.posix_acl_default", &source.default_acl, &made.default_acl),
        ] {
            let name = XattrName::parse(name)?;
            match wanted {
                Some(acl) => self.now.set_xattr(cred, ino, name, acl.to_value(), XattrMode::Set).await?,
                // The directory's default ACL would open the copy to users who cannot read the original.
                None if inherited.is_some() => self.now.remove_xattr(cred, ino, name).await?,
                None => {}
            }
        }

        let keeps_set_id = is_root || source.uid == cred.uid || source.kind == Kind::Directory;
        let rest = SetAttr {
            mode: (source.kind != Kind::Symlink).then_some(source.mode & if keeps_set_id { 0o7777 } else { 0o1777 }),
            atime: Some(SetTime::To(source.atime)),
            mtime: Some(SetTime::To(source.mtime)),
            ..SetAttr::default()
        };
        self.now.setattr(cred, ino, rest).await.map(drop)
    }
}

/// One error for all that was left out, by reason.
fn refusal_of(mut refused: Vec<(PathBuf, &str)>) -> Option<Error> {
    refused.sort_by(|(one, why), (other, other_why)| (why, one).cmp(&(other_why, other)));
    let (first, _) = refused.first()?;

    let mut text = String::new();
    for same in refused.chunk_by(|(_, why), (_, other_why)| why == other_why) {
        let (path, why) = &same[0];
        if path != first {
            text += &format!("{}: ", path.display());
        }
        text += &format!("{why}. ");

        let others: Vec<_> = same[1..].iter().take(MAX_NAMED).map(|(path, _)| path.to_string_lossy()).collect();
        match same.len() - 1 - others.len() {
            _ if others.is_empty() => {}
            0 => text += &format!("Likewise {}. ", others.join(", ")),
            more => text += &format!("Likewise {}, and {more} more. ", others.join(", ")),
        }
    }
    Some(Error::new(first.as_path(), Refusal::Invalid { why: text + "All other files were restored" }))
}

fn is_topic_settings(item: &Item) -> bool {
    item.source.kind == Kind::File && item.name.as_bytes() == topics::SETTINGS.as_bytes()
}

fn is_linked(source: &Attr) -> bool {
    source.kind == Kind::File && source.nlink > 1
}
