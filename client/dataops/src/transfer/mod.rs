//! Copies of files and trees into, out of and within a cluster, as by `weft put`, `get` and `cp`.
//!
//! Directories are created in order, and files are copied in parallel. Each file appears complete or not at all, and
//! keeps its holes. A symlink is copied as a link, unless the call names it. A failure does not stop the other copies.
//!
//! ```no_run
//! # async fn example(fs: weft_client::fs::Fs) -> weft_dataops::Result<()> {
//! use weft_dataops::transfer::{Options, Transfer};
//!
//! let mut transfer = Transfer::new(fs, Options::default());
//! transfer.put("photos".as_ref(), "/data/photos".as_ref()).await;
//! transfer.finish().await?;
//! # Ok(()) }
//! ```

mod data;
mod file;
mod local;
mod overlap;
mod source;
mod target;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::StreamExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::io::AsyncRead;
use tokio::task::JoinSet;
use weft_client::SetAttr;
use weft_client::fs::Fs;

use self::data::Reader;
pub use self::overlap::check_link_target;
use self::source::{FileType, Source};
use self::target::{Directory, Target};
use crate::error::{Error, Result, optional};

/// How a [`Transfer`] copies.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Options {
    /// Keeps times. In the cluster it also keeps the exact modes of directories, and of files copied within it.
    pub preserve: bool,
    /// The number of files that are copied at once.
    pub jobs: usize,
}

impl Default for Options {
    fn default() -> Options {
        Options { preserve: false, jobs: 8 }
    }
}

/// Follows a [`Transfer`]. `()` ignores it.
pub trait Observer: Send + Sync {
    /// The copy of a file of this size begins.
    fn begin(&self, _path: &Path, _bytes: u64) {}
    /// This many more bytes were copied, or skipped as holes.
    fn advance(&self, _bytes: u64) {}
    /// An action failed. The error names the file or the directory.
    fn failed(&self, _action: Action, _error: &Error) {}
}

impl Observer for () {}

/// What a [`Transfer`] was doing when it failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Action {
    /// Finding a source or a target, or copying a file or a symlink.
    Copy,
    /// Listing a directory of the source.
    List,
    /// Creating a directory. Its contents are skipped.
    CreateDirectory,
    /// Setting the mode and times of a directory.
    SetAttributes,
    /// Removing the partial file of a copy that did not complete.
    RemovePartialFile,
}

/// What a [`Transfer`] has copied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Totals {
    /// Regular files.
    pub files: u64,
    /// The sum of their sizes.
    pub bytes: u64,
    /// Directories, whether they were created or existed.
    pub directories: u64,
    /// Symbolic links.
    pub symlinks: u64,
}

/// Any number of copies, which run in the background until [`Transfer::finish`] or [`Transfer::abort`].
///
/// In each call, `to` is the path of the copy itself. An existing file is replaced, and an existing directory is filled.
pub struct Transfer {
    shared: Arc<Shared>,
    tasks: JoinSet<()>,
    /// Directories get their modes and times once they are filled.
    unfinished_dirs: Vec<(Directory, SetAttr)>,
}

/// The state that the tasks of a transfer share.
struct Shared {
    fs: Fs,
    options: Options,
    observer: Arc<dyn Observer>,
    totals: Mutex<Totals>,
    first_error: Mutex<Option<Error>>,
    /// Files under temporary names, by path.
    partial_files: Mutex<BTreeMap<PathBuf, Target>>,
}

impl Transfer {
    /// A transfer as the user of `fs`.
    pub fn new(fs: Fs, options: Options) -> Transfer {
        Transfer::with_observer(fs, options, Arc::new(()))
    }

    /// As [`Transfer::new`], with reports of progress and of every failure.
    pub fn with_observer(fs: Fs, options: Options, observer: Arc<dyn Observer>) -> Transfer {
        let shared = Shared {
            fs,
            options,
            observer,
            totals: Mutex::default(),
            first_error: Mutex::default(),
            partial_files: Mutex::default(),
        };
        Transfer { shared: Arc::new(shared), tasks: JoinSet::new(), unfinished_dirs: Vec::new() }
    }

    /// Copies a local file or tree into the cluster. A symlink at `to` is followed only if `to` ends in a slash.
    pub fn put<'a>(&'a mut self, from: &'a Path, to: &'a Path) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let started = async { self.start_in_cluster(Source::local(from)?, to).await }.await;
            self.shared.report(Action::Copy, started);
        })
    }

    /// Writes a stream to a file in the cluster. The umask applies to `mode`.
    pub fn put_stream<'a>(
        &'a self,
        from: Box<dyn AsyncRead + Send + Unpin>,
        to: &'a Path,
        mode: u16,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let shared = &self.shared;
            let written = async {
                let target = Target::cluster(&shared.fs, to).await?;
                let replaces = optional(shared.fs.symlink_metadata(to).await)?.is_some();
                shared.write_file(Reader::Stream(from), Path::new("-"), &target, mode, replaces, None).await
            };
            shared.report(Action::Copy, written.await);
        })
    }

    /// Copies a file or tree from the cluster to this machine. A tree is copied through a symlink at `to`, but through
    /// none below it.
    pub fn get<'a>(&'a mut self, from: &'a Path, to: &'a Path) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            match Source::cluster(&self.shared.fs, from).await {
                Ok(source) if source.file_type == FileType::Directory && to.is_symlink() => {
                    self.start(source, Target::Local(to.join(""))).await;
                }
                Ok(source) => self.start(source, Target::Local(to.into())).await,
                Err(error) => self.shared.fail(Action::Copy, error),
            }
        })
    }

    /// Copies a file or tree within the cluster, and shares chunks as [`Fs::copy`] does. A tree is copied through a
    /// symlink at `to` only if `to` ends in a slash.
    pub fn copy<'a>(&'a mut self, from: &'a Path, to: &'a Path) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let started = async {
                let source = Source::cluster(&self.shared.fs, from).await?;
                overlap::check_outside(&self.shared.fs, from, to).await?;
                self.start_in_cluster(source, to).await
            };
            let started = started.await;
            self.shared.report(Action::Copy, started);
        })
    }

    /// Waits for the files so far, so that later copies to the same paths replace them.
    pub async fn wait(&mut self) {
        while let Some(ended) = self.tasks.join_next().await {
            propagate_panic(ended);
        }
    }

    /// Waits for all copies, and sets the modes and times of directories.
    ///
    /// # Errors
    /// The first failure of the transfer. The observer has seen it, and the others.
    pub fn finish(&mut self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.wait().await;
            self.shared.remove_partial_files().await;

            while let Some((dir, attributes)) = self.unfinished_dirs.pop() {
                self.shared.report(Action::SetAttributes, dir.set_attributes(&self.shared.fs, attributes).await);
            }
            self.shared.first_error.lock().take().map_or(Ok(()), Err)
        })
    }

    /// Stops the copies, and removes their partial files. Dropping a transfer leaves those behind.
    pub fn abort(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.tasks.shutdown().await;
            self.shared.remove_partial_files().await;
        })
    }

    /// What has been copied so far.
    pub fn totals(&self) -> Totals {
        *self.shared.totals.lock()
    }

    async fn start_in_cluster(&mut self, source: Source, to: &Path) -> Result<()> {
        if source.file_type == FileType::Directory
            && let Some(dir) = Directory::named_with_slash(&self.shared.fs, to).await?
        {
            let attributes = self.shared.options.preserve.then(|| source.mode_and_times());
            self.opened_directory(&dir, attributes);
            self.fill(&source, dir).await;
            return Ok(());
        }

        let target = Target::cluster(&self.shared.fs, to).await?;
        self.start(source, target).await;
        Ok(())
    }

    async fn start(&mut self, source: Source, target: Target) {
        if source.file_type != FileType::Directory {
            self.spawn(source, target).await;
        } else if let Some(dir) = self.create_directory(&source, &target).await {
            self.fill(&source, dir).await;
        }
    }

    /// Copies everything below `top`, depth first.
    async fn fill(&mut self, top: &Source, into: Directory) {
        // The directories on the way to the current entry, and their copies.
        let mut ancestors = vec![(top.path.clone(), into)];

        let mut entries = top.walk(&self.shared.fs);
        while let Some(entry) = entries.next().await {
            match entry {
                Ok(source) => self.copy_entry(source, &mut ancestors).await,
                Err(error) => self.shared.fail(Action::List, error),
            }
        }
    }

    async fn copy_entry(&mut self, source: Source, ancestors: &mut Vec<(PathBuf, Directory)>) {
        while ancestors.pop_if(|(path, _)| !source.path.starts_with(path)).is_some() {}
        let Some((_, parent)) = ancestors.last().filter(|(path, _)| source.path.parent() == Some(path)) else {
            // Its directory could not be created, which has been reported.
            return;
        };
        let target = match parent.entry(source.path.file_name().unwrap_or_default()) {
            Ok(target) => target,
            Err(error) => return self.shared.fail(Action::Copy, error),
        };

        if source.file_type != FileType::Directory {
            self.spawn(source, target).await;
        } else if let Some(dir) = self.create_directory(&source, &target).await {
            ancestors.push((source.path, dir));
        }
    }

    async fn create_directory(&mut self, source: &Source, target: &Target) -> Option<Directory> {
        let created = target.create_directory(&self.shared.fs, source, self.shared.options.preserve).await;
        let (dir, attributes) = created.map_err(|error| self.shared.fail(Action::CreateDirectory, error)).ok()?;

        self.opened_directory(&dir, attributes);
        Some(dir)
    }

    fn opened_directory(&mut self, dir: &Directory, attributes: Option<SetAttr>) {
        self.shared.totals.lock().directories += 1;
        if let Some(attributes) = attributes {
            self.unfinished_dirs.push((dir.clone(), attributes));
        }
    }

    /// Waits until fewer than `jobs` copies run, and starts that of anything but a directory.
    async fn spawn(&mut self, source: Source, target: Target) {
        while self.tasks.len() >= self.shared.options.jobs
            && let Some(ended) = self.tasks.join_next().await
        {
            propagate_panic(ended);
        }

        let shared = self.shared.clone();
        self.tasks.spawn(async move { shared.report(Action::Copy, shared.copy_file(&source, &target).await) });
    }
}

impl Shared {
    fn report(&self, action: Action, result: Result<()>) {
        if let Err(error) = result {
            self.fail(action, error);
        }
    }

    fn fail(&self, action: Action, error: Error) {
        self.observer.failed(action, &error);
        self.first_error.lock().get_or_insert(error);
    }
}

fn propagate_panic(ended: Result<(), tokio::task::JoinError>) {
    if let Err(error) = ended
        && error.is_panic()
    {
        std::panic::resume_unwind(error.into_panic());
    }
}
