//! `weft cp SOURCE.. TARGET`.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use futures::StreamExt;
use tokio::task::JoinSet;
use weft_client::fs::{self, CopyMode, DirEntry, Fs};
use weft_client::{Attr, Kind, Resolved, SetAttr, SetTime};

use crate::args::{ConnectArgs, CpArgs};
use crate::connect::{close, connect_fs};
use crate::failure::{Doing, Failure};
use crate::interrupt::until_interrupted;
use crate::path::{ClusterPath, escape_path};
use crate::transfer::{Transfer, temporary};

/// The last argument of `cp` or `mv`.
pub(super) struct Target {
    verb: &'static str,
    path: ClusterPath,
    is_directory: bool,
    /// Names already given to sources in the directory.
    taken: BTreeSet<Vec<u8>>,
}

impl Target {
    pub(super) async fn find(
        fs: &Fs,
        verb: &'static str,
        path: &ClusterPath,
        sources: usize,
    ) -> Result<Target, Failure> {
        let is_directory = match fs.metadata(path).await {
            Err(error) if error.kind() == ErrorKind::NotFound => false,
            attr => attr.doing(format!("{verb} to"))?.kind == Kind::Directory,
        };
        let target = Target { verb, path: path.clone(), is_directory, taken: BTreeSet::new() };
        if is_directory || sources == 1 { Ok(target) } else { Err(target.not_a_directory()) }
    }

    fn not_a_directory(&self) -> Failure {
        Failure::new(format!("{} to {}: there is no such directory", self.verb, self.path))
            .hint(format!("create it first: weft mkdir -p {}", self.path))
    }

    /// Where a source goes. `dir/.` stands for the contents of `dir`.
    pub(super) fn path_for(&mut self, source: &ClusterPath, is_directory: bool) -> Result<ClusterPath, Failure> {
        let fail = |why: &str| Err(Failure::new(format!("{} {source}: {why}", self.verb)));
        match source.name().filter(|_| source.ends_in_name()) {
            _ if source.must_be_directory() && !is_directory => fail("it is not a directory"),
            Some(name) if self.is_directory && self.taken.insert(name.to_vec()) => Ok(self.path.join(name)),
            Some(_) if self.is_directory => fail("an earlier source has the same name, and would be overwritten"),
            _ if self.path.must_be_directory() && !is_directory => Err(self.not_a_directory()),
            _ => Ok(self.path.clone()),
        }
    }
}

/// Resolves a path for a safety check. `None` if the cluster says that it leads nowhere. Without a definite reply
/// the check fails, so that a timeout cannot pass it.
async fn probe(fs: &Fs, path: &Path, follow: bool) -> Result<Option<Resolved>, Failure> {
    let client = fs.client();
    let bytes = path.as_os_str().as_encoded_bytes();
    let found =
        if follow { client.resolve_follow(fs.cred(), bytes).await } else { client.resolve(fs.cred(), bytes).await };
    match found {
        Err(error)
            if matches!(
                error.errno(),
                libc::ENOENT | libc::ENOTDIR | libc::ELOOP | libc::EACCES | libc::ENAMETOOLONG
            ) =>
        {
            Ok(None)
        }
        found => found.map(Some).doing(format!("look up {}", escape_path(path))),
    }
}

fn is_same(a: &Resolved, b: &Resolved) -> bool {
    a.volume.is_same(&b.volume) && a.found.ino == b.found.ino
}

/// Fails if `link` leads to the file at `to`: replacing that file with the link would destroy it.
pub(super) async fn check_link_target(fs: &Fs, verb: &str, link: &Path, to: &Path) -> Result<(), Failure> {
    if let Some(existing) = probe(fs, to, false).await?
        && probe(fs, link, true).await?.is_some_and(|file| is_same(&file, &existing))
    {
        return Err(Failure::new(format!(
            "{verb} {} to {}: they are the same file",
            escape_path(link),
            escape_path(to)
        )));
    }
    Ok(())
}

/// Copies each source, continuing after failures.
pub(crate) async fn run(to: &ConnectArgs, args: CpArgs) -> Result<(), Failure> {
    let fs = until_interrupted(connect_fs(to)).await?;
    let transfer = Transfer::new(fs.cred().clone(), &args.how);

    let result = until_interrupted(async {
        let mut target = Target::find(&fs, "copy", &args.target, args.sources.len()).await?;
        let mut copy = Copier { fs: fs.clone(), transfer: transfer.clone(), files: JoinSet::new(), dirs: Vec::new() };
        for source in &args.sources {
            if let Err(failure) = copy.source(source, &mut target).await {
                transfer.report(&failure);
            }
            // The contents of several directories may go to one place. The last source wins, as with `cp`.
            if !source.ends_in_name() {
                while copy.files.join_next().await.is_some() {}
            }
        }

        while copy.files.join_next().await.is_some() {}
        for (dir, set) in copy.dirs.into_iter().rev() {
            if let Err(failure) = fs.set_metadata(dir, set).await.doing("set the mode and times of") {
                transfer.report(&failure);
            }
        }
        Ok(())
    });

    let result = transfer.finish(args.how.json, result.await).await;
    result.and(close(fs.client()).await)
}

struct Copier {
    fs: Fs,
    transfer: Transfer,
    files: JoinSet<()>,
    /// Directories that get their mode and times once they are filled.
    dirs: Vec<(PathBuf, SetAttr)>,
}

impl Copier {
    async fn source(&mut self, source: &ClusterPath, target: &mut Target) -> Result<(), Failure> {
        let resolved = self.fs.client().resolve_follow(self.fs.cred(), source.as_bytes()).await;
        let resolved = resolved.doing(format!("copy {source}"))?;
        let attr = resolved.found.clone();
        if attr.kind == Kind::Directory && !self.transfer.recursive {
            return Err(Failure::new(format!("copy {source}: it is a directory")).hint("-r copies it recursively"));
        }

        let to = target.path_for(source, attr.kind == Kind::Directory)?;
        if self.is_within(&to, &resolved).await? {
            return Err(Failure::new(format!("copy {source} to {to}: the target is the source, or inside it")));
        }

        if !source.ends_in_name() {
            while self.files.join_next().await.is_some() {}
        }

        let is_named_target = to == target.path;
        let (from, to): (&Path, &Path) = (source.as_ref(), to.as_ref());
        if attr.kind != Kind::Directory {
            return self.file(from.into(), to.into(), attr).await;
        }

        self.dir(to, &attr, is_named_target).await?;
        let mut entries = self.fs.walk(from);
        // A directory that could not be created. Its contents are skipped.
        let mut failed: Option<PathBuf> = None;
        while let Some(entry) = entries.next().await {
            let copied = match entry {
                Ok(entry) if failed.as_ref().is_some_and(|failed| entry.path().starts_with(failed)) => continue,
                Ok(entry) => {
                    let below = entry.path().strip_prefix(from).expect("a walk stays below its start");
                    self.entry(&entry, to.join(below)).await.inspect_err(|_| failed = Some(entry.path().into()))
                }
                Err(error) => Err(error).doing("list"),
            };
            if let Err(failure) = copied {
                self.transfer.report(&failure);
            }
        }
        Ok(())
    }

    /// Whether `path` is the source, or lies below it. It need not exist.
    async fn is_within(&self, path: &ClusterPath, source: &Resolved) -> Result<bool, Failure> {
        let mut path = path.as_ref().to_path_buf();
        let mut at = probe(&self.fs, &path, true).await?;
        if at.is_none() && path.pop() {
            at = probe(&self.fs, &path, true).await?;
        }

        while let Some(here) = at {
            if is_same(&here, source) {
                return Ok(true);
            }
            path.push("..");
            at = probe(&self.fs, &path, true).await?.filter(|parent| !is_same(parent, &here));
        }
        Ok(false)
    }

    async fn entry(&mut self, entry: &DirEntry, to: PathBuf) -> Result<(), Failure> {
        let attr = entry.metadata().await.doing("copy")?;
        match attr.kind {
            Kind::Directory => self.dir(&to, &attr, false).await,
            Kind::Symlink => {
                let target = entry.read_link().await.doing("copy")?;
                check_link_target(&self.fs, "copy", entry.path(), &to).await?;
                replace_with_symlink(&self.fs, &target, &to).await.doing("create link")?;
                if self.transfer.preserve {
                    self.fs.set_symlink_metadata(&to, times(&attr)).await.doing("set the times of")?;
                }

                self.transfer.progress.count(|totals| totals.symlinks += 1);
                Ok(())
            }
            _ => self.file(entry.path().into(), to, attr).await,
        }
    }

    /// Creates a directory, or accepts an existing one. A symlink to one counts only with `follow`, because copying
    /// through it would write outside the target.
    async fn dir(&mut self, to: &Path, attr: &Attr, follow: bool) -> Result<(), Failure> {
        // The owner can write to it until it is filled.
        let created = self.fs.create_dir_with(to, attr.mode | 0o700).await;
        let is_new = created.is_ok();
        if !is_new {
            let existing = if follow { self.fs.metadata(to).await } else { self.fs.symlink_metadata(to).await };
            if !existing.is_ok_and(|existing| existing.kind == Kind::Directory) {
                return created.doing("create directory");
            }
        }

        if self.transfer.preserve {
            self.dirs.push((to.into(), SetAttr { mode: Some(attr.mode), ..times(attr) }));
        } else if is_new && attr.mode & 0o700 != 0o700 {
            self.dirs
                .push((to.into(), SetAttr { mode: Some(attr.mode & !self.fs.cred().umask), ..SetAttr::default() }));
        }

        self.transfer.progress.count(|totals| totals.directories += 1);
        Ok(())
    }

    async fn file(&mut self, from: PathBuf, to: PathBuf, attr: Attr) -> Result<(), Failure> {
        let shown = escape_path(&from);
        if attr.kind != Kind::File {
            return Err(Failure::new(format!("copy {shown}: only files, directories and symlinks are copied")));
        }

        let fs = self.fs.clone();
        let Transfer { progress, preserve, .. } = self.transfer.clone();
        let copy = async move {
            progress.begin(&shown, attr.size);
            let mut before = 0;
            let mut advance = |done: u64| progress.advance(done - std::mem::replace(&mut before, done));
            let mode = if preserve { CopyMode::Source } else { CopyMode::Target };
            let size = fs.copy_with(&from, &to, mode, &mut advance).await.doing("copy")?;
            if preserve {
                fs.set_metadata(&to, times(&attr)).await.doing("set the times of")?;
            }

            progress.count(|totals| {
                totals.files += 1;
                totals.bytes += size;
            });
            Ok(())
        };

        self.transfer.spawn(&mut self.files, copy).await;
        Ok(())
    }
}

async fn replace_with_symlink(fs: &Fs, target: &Path, path: &Path) -> fs::Result<()> {
    match fs.symlink(target, path).await {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
        created => return created,
    }

    let temporary = path.with_file_name(temporary("cp"));
    fs.symlink(target, &temporary).await?;
    let Err(mut error) = fs.rename(&temporary, path).await else { return Ok(()) };
    fs.remove_file(&temporary).await?;
    error.path = path.into();
    Err(error)
}

fn times(attr: &Attr) -> SetAttr {
    SetAttr { mtime: Some(SetTime::To(attr.mtime)), atime: Some(SetTime::To(attr.atime)), ..SetAttr::default() }
}
