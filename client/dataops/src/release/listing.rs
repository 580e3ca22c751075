//! The entries of a source, and the check that it has not changed since they were listed.
//!
//! A source is listed before and after it is read. If both listings agree, it had that state as a whole in between.

use std::collections::HashSet;
use std::ffi::OsString;
use std::path::Path;

use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use weft_client::fs::Fs;
use weft_client::{Ino, Kind, VolumeId};

use super::content::{Reader, changed};
use super::exclude::{Exclusions, IGNORE_FILE, is_internal};
use super::ledger::CONCURRENCY;
use super::source::Stat;
use super::tables;
use super::tables::by_name::{NamedPaths, path_of_entry};
use super::tree::MAX_ENTRIES;
use super::{Content, Entry, MANIFEST, Packaging, Source};
use crate::error::{Error, Result};
use crate::mount;
use crate::path::{self, split};

const MAX_NAMED_PRIVATE: usize = 20;

/// Which entries below a root belong to a listing.
#[derive(Clone)]
pub(crate) enum Scope {
    /// All, as they are.
    Everything,
    /// Those that the options and the ignore files leave.
    Tree(Packaging),
    /// These files, and the directories on their way.
    Files(Vec<String>),
}

/// The entries of a source, sorted, without a manifest. Their hashes are empty.
pub(crate) struct Listing {
    /// The directory that the paths are relative to.
    pub(crate) root: Source,
    pub(crate) scope: Scope,
    pub(crate) entries: Vec<Entry>,
    /// In the cluster, the inodes whose policies govern the entries.
    pub(super) origins: Vec<(VolumeId, Ino)>,
    /// Their paths, also for a local source.
    pub(super) origin_paths: Vec<String>,
    pub(super) warnings: Vec<String>,
    /// The excluded commits, checkpoints and deletion vectors of Delta tables.
    pub(super) excluded_logs: Vec<String>,
    /// One for each entry.
    stats: Vec<Stat>,
}

impl Listing {
    /// Lists a directory by `scope`, or a single file.
    pub(super) async fn of(fs: &Fs, source: &Source, scope: Scope) -> Result<Listing> {
        let is_dir = source.stat(fs, "").await?.kind == Kind::Directory;
        let (root, scope) = match source {
            Source::Local(_) if is_dir => (source.clone(), scope),
            // An alias in the path may move while the files are copied.
            Source::Cluster(dir) if is_dir => (Source::Cluster(path::canonicalize(fs, dir).await?), scope),
            Source::Local(file) => {
                let name = text(file.file_name().unwrap_or_default().into(), || source.shown(""))?;
                (Source::Local(file.parent().unwrap_or(file).into()), Scope::Files(vec![name]))
            }
            Source::Cluster(file) => {
                let (dir, name) = split(file);
                (Source::Cluster(path::join(dir, "")), Scope::Files(vec![name.into()]))
            }
        };
        Listing::below(fs, root, scope).await
    }

    fn below(fs: &Fs, root: Source, scope: Scope) -> BoxFuture<'_, Result<Listing>> {
        Box::pin(async move {
            let mut walk = Walk {
                fs,
                root: &root,
                found: Vec::new(),
                origins: Vec::new(),
                warnings: Vec::new(),
                excluded_logs: Vec::new(),
            };
            match &scope {
                Scope::Everything => walk.add_tree(None).await?,
                Scope::Tree(packaging) => walk.add_tree(Some(packaging)).await?,
                Scope::Files(files) => walk.add_files(files).await?,
            }

            let Walk { mut found, origins, mut warnings, excluded_logs, .. } = walk;
            let (origin_paths, mut origins): (Vec<_>, Vec<_>) = origins.into_iter().unzip();
            if matches!(root, Source::Local(_)) {
                origins.clear();
            }

            found.retain(|(entry, _)| entry.path != MANIFEST);
            found.sort_by(|a, b| a.0.path.cmp(&b.0.path));
            found.dedup_by(|a, b| a.0.path == b.0.path);
            warnings.extend(private(&found));

            let (entries, stats) = found.into_iter().unzip();
            Ok(Listing { root, scope, entries, origins, origin_paths, warnings, excluded_logs, stats })
        })
    }

    /// The inodes of the entries. Those of a local directory are known only if it is on a mount.
    pub(super) async fn inodes(&self, fs: &Fs) -> Result<Vec<(VolumeId, Ino)>> {
        match &self.root {
            Source::Cluster(_) => Ok(self.stats.iter().map(|stat| (VolumeId(stat.id.0), Ino(stat.id.1))).collect()),
            Source::Local(root) => {
                mount::own_inodes(fs, self.entries.iter().map(|entry| root.join(&entry.path)).collect()).await
            }
        }
    }

    /// Whether an entry is listed. A listing of single files first takes it in, if it is a file.
    pub(crate) async fn include(&mut self, fs: &Fs, path: &str) -> Result<bool> {
        if self.entries.binary_search_by(|entry| entry.path.as_str().cmp(path)).is_ok() {
            return Ok(true);
        }
        let Scope::Files(files) = &self.scope else { return Ok(path.is_empty()) };
        if self.root.find(fs, path).await?.is_none_or(|found| found.kind != Kind::File) {
            return Ok(false);
        }

        let files = [files.clone(), vec![path.into()]].concat();
        *self = Listing::below(fs, self.root.clone(), Scope::Files(files)).await?;
        Ok(true)
    }

    /// Fails if an entry has been added, removed or written to.
    pub(super) async fn check_unchanged(&self, fs: &Fs) -> Result<()> {
        let again = match Listing::below(fs, self.root.clone(), self.scope.clone()).await {
            Err(error) if error.errno() == rustix::io::Errno::NOENT.raw_os_error() => {
                return Err(changed(self.root.shown("").as_ref()));
            }
            again => again?,
        };

        let differs = |nth: &usize| self.state(*nth) != again.state(*nth);
        let Some(nth) = (0..self.entries.len().max(again.entries.len())).find(differs) else { return Ok(()) };
        let first = [self, &again].into_iter().filter_map(|listing| Some(&listing.entries.get(nth)?.path)).min();
        Err(changed(self.root.shown(first.map_or("", String::as_str)).as_ref()))
    }

    /// Reads again those of the `uploaded` local files whose times may not show a write, and fails if one has another
    /// hash.
    pub(super) async fn check_recent_files(&self, uploaded: impl Iterator<Item = &Entry>) -> Result<()> {
        let Source::Local(root) = &self.root else { return Ok(()) };
        let check = async |entry: &Entry| {
            let Content::File { size, sha256, .. } = &entry.content else { return Ok(()) };
            let path = root.join(&entry.path);
            if Reader::local(&path, *size).finish_source().await? == *sha256 { Ok(()) } else { Err(changed(&path)) }
        };

        let is_recent = |entry: &&Entry| {
            let listed = self.entries.binary_search_by(|each| each.path.cmp(&entry.path));
            listed.is_ok_and(|nth| self.stats[nth].is_recent)
        };
        stream::iter(uploaded.filter(is_recent)).map(check).buffer_unordered(CONCURRENCY).try_collect().await
    }

    /// A directory's own times also change with entries that are excluded.
    fn state(&self, nth: usize) -> Option<(&str, u64, [i64; 2])> {
        let stat = self.stats.get(nth)?;
        let path = &self.entries[nth].path;
        Some(if stat.kind == Kind::Directory { (path, 0, [0; 2]) } else { (path, stat.size, stat.revision) })
    }
}

struct Walk<'a> {
    fs: &'a Fs,
    root: &'a Source,
    found: Vec<(Entry, Stat)>,
    origins: Vec<(String, (VolumeId, Ino))>,
    warnings: Vec<String>,
    excluded_logs: Vec<String>,
}

impl Walk<'_> {
    async fn add_files(&mut self, files: &[String]) -> Result<()> {
        for file in files {
            let dirs = file.match_indices('/').map(|(end, _)| &file[..end]);
            for path in dirs.chain([file.as_str()]) {
                let stat = self.root.stat(self.fs, path).await?;
                self.note_origin(path, &stat);
                self.add(path.into(), stat).await?;
            }
        }
        Ok(())
    }

    /// Depth first. `above` has the directories on the way to the one that is being listed.
    async fn add_tree(&mut self, packaging: Option<&Packaging>) -> Result<()> {
        let mut rules = Exclusions::new(packaging.map_or(&[], |it| &it.exclude)).map_err(Error::Invalid)?;
        let follows = packaging.is_some_and(|packaging| packaging.follow_symlinks);
        let mut dirs = vec![(String::new(), self.root.stat(self.fs, "").await?, 0)];
        let mut above = Vec::new();

        while let Some((dir, stat, depth)) = dirs.pop() {
            above.truncate(depth);
            if above.contains(&stat.id) {
                return Err(self.invalid(&dir, "leads to a directory above it: leave it out with --exclude"));
            }
            above.push(stat.id);
            self.note_origin(&dir, &stat);

            let entries = self.root.read_dir(self.fs, &dir, MAX_ENTRIES + 2).await?;
            self.check_count(entries.len())?;
            if packaging.is_some() && entries.iter().any(|(name, _)| name == IGNORE_FILE) {
                let file = child(&dir, IGNORE_FILE);
                let added = rules.add(&dir, &self.root.read_text(self.fs, &file).await?);
                added.map_err(|why| self.invalid(&file, &format!("has a bad pattern in {why}")))?;
            }

            for (name, mut stat) in entries {
                let path = child(&dir, &name.to_string_lossy());
                if rules.excludes(&path, stat.kind == Kind::Directory) || packaging.is_some() && is_internal(&name) {
                    self.excluded_logs.extend(tables::is_of_delta(&path).then_some(path));
                    continue;
                }
                if path_of_entry(&path).is_some_and(|table| rules.excludes(&table, true)) {
                    continue;
                }
                text(name, || self.root.shown(&path))?;

                if follows && stat.kind == Kind::Symlink {
                    stat = self.follow(&path).await?;
                    if stat.kind == Kind::Directory && rules.excludes(&path, true) {
                        continue;
                    }
                }
                if stat.kind == Kind::Directory {
                    dirs.push((path.clone(), stat, depth + 1));
                }
                self.add(path, stat).await?;
            }
        }

        if !rules.is_empty() {
            Box::pin(self.exclude_by_name(&mut rules)).await?;
        }
        let root = self.root.shown("");
        self.warnings.extend(rules.unused().map(|pattern| format!("the pattern {pattern} excludes nothing in {root}")));
        Ok(())
    }

    /// Patterns also hold for the path that an entry has by its table's name. All ignore files must have been read.
    async fn exclude_by_name(&mut self, rules: &mut Exclusions) -> Result<()> {
        let paths = self.found.iter().map(|(entry, _)| entry.path.as_str()).collect();
        let named = NamedPaths::read(self.fs, self.root, paths).await?;

        // A directory was found before its entries.
        let mut excluded = HashSet::new();
        for (Entry { path, .. }, stat) in &self.found {
            if excluded.contains(split(path).0) {
                excluded.insert(path.clone());
            } else if named.of(path).iter().any(|other| rules.excludes(other, stat.kind == Kind::Directory)) {
                excluded.insert(path.clone());
                self.excluded_logs.extend(tables::is_of_delta(path).then(|| path.clone()));
            }
        }

        self.found.retain(|(entry, _)| !excluded.contains(&entry.path));
        self.origins.retain(|(path, _)| !excluded.contains(path));
        Ok(())
    }

    async fn follow(&mut self, link: &str) -> Result<Stat> {
        let dangling = "is a symlink to nothing: remove it, or leave it out with --exclude";
        let target = self.root.find(self.fs, link).await?.ok_or_else(|| self.invalid(link, dangling))?;
        self.note_origin(link, &target);
        Ok(target)
    }

    async fn add(&mut self, path: String, stat: Stat) -> Result<()> {
        let special = |kind: &str| {
            self.invalid(&path, &format!("is a {kind}: a release holds only files, directories and symlinks"))
        };
        let content = match stat.kind {
            Kind::File => Content::File { size: stat.size, sha256: String::new(), executable: stat.mode & 0o100 != 0 },
            Kind::Directory => Content::Directory,
            Kind::Symlink => {
                let target = self.root.read_link(self.fs, &path).await?;
                Content::Symlink { target: text(target.into(), || self.root.shown(&path))? }
            }
            Kind::Socket => return Err(special("socket")),
            Kind::Fifo => return Err(special("named pipe")),
            Kind::CharDevice | Kind::BlockDevice => return Err(special("device")),
        };

        // It also has the policies of its other directories.
        if stat.kind == Kind::File && stat.nlink > 1 {
            self.note_origin(&path, &stat);
        }

        self.found.push((Entry { path, content }, stat));
        self.check_count(self.found.len())
    }

    fn check_count(&self, count: usize) -> Result<()> {
        // One more may be a manifest.
        if count > MAX_ENTRIES + 1 {
            return Err(self.invalid("", &format!("has more than {MAX_ENTRIES} entries: pack them into archives")));
        }
        Ok(())
    }

    fn note_origin(&mut self, path: &str, stat: &Stat) {
        self.origins.push((path.into(), (VolumeId(stat.id.0), Ino(stat.id.1))));
    }

    fn invalid(&self, path: &str, why: &str) -> Error {
        Error::Invalid(format!("{} {why}", self.root.shown(path)))
    }
}

fn child(dir: &str, name: &str) -> String {
    if dir.is_empty() { name.into() } else { path::join(dir, name) }
}

fn text(name: OsString, shown: impl Fn() -> String) -> Result<String> {
    name.into_string().map_err(|_| Error::Invalid(format!("{}: names in a release must be UTF-8: rename it", shown())))
}

/// Warnings about entries that are rarely meant to be published.
fn private(sorted: &[(Entry, Stat)]) -> Vec<String> {
    let remedy = "if that is a mistake, publish with --exclude or a .weftignore, and retire this version";
    let mut named: Vec<&str> = Vec::new();
    let mut warnings = Vec::new();
    let mut unnamed = 0;

    for (Entry { path, .. }, stat) in sorted {
        let what = match split(path).1 {
            ".git" => "a git repository with its whole history",
            _ if stat.kind != Kind::Symlink && stat.mode & 0o044 == 0 => "which only its owner may read",
            _ => continue,
        };
        if named.iter().any(|dir| Path::new(path).starts_with(dir)) {
            continue;
        }

        if named.len() < MAX_NAMED_PRIVATE {
            named.push(path);
            warnings.push(format!("the version holds {path}, {what}: {remedy}"));
        } else {
            unnamed += 1;
        }
    }

    if unnamed > 0 {
        warnings.push(format!("the version holds {unnamed} more such entries"));
    }
    warnings
}
