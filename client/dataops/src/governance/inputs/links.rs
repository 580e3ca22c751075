//! Follows the symbolic links inside an input directory, such as a split that is made of links. The name of an
//! [`outlying`] table counts as one. A file with several hard links passes on the policies of all its directories.
//!
//! The search is exhaustive while it can find a further strict policy. Otherwise it only serves the record, and is bounded.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use futures::TryStreamExt;
use futures::future::BoxFuture;
use weft_client::fs::Fs;
use weft_client::{Attr, Flags, Ino, Kind, Resolved, Volume};
use weft_core::ids::VolumeId;

use super::{Origins, admits, batches};
use crate::error::{At, Error, Result, visible};
use crate::governance::governance;
use crate::governance::name_index::admitting;
use crate::governance::resolved::ResolvedOrigin;
use crate::iceberg::outlying;
use crate::path::canonicalize;

pub(super) const MAX_ENTRIES: usize = 100_000;
const MAX_LINKS: usize = 10_000;
/// Each takes room in the result's document.
const MAX_TARGETS: usize = 64;

#[derive(Default)]
struct Search {
    dirs: Vec<PathBuf>,
    links: Vec<PathBuf>,
    hard_links: Vec<(Volume, Ino)>,
    /// The files and directories that were seen.
    inodes: Vec<(VolumeId, Ino)>,
    /// Junctions can form a cycle.
    entered: HashSet<VolumeId>,
    entry_count: usize,
    link_count: usize,
    is_bounded: bool,
    is_partial: bool,
    /// A directory could be passed through, but not listed.
    has_unlisted: bool,
}

impl Origins {
    /// Adds what the links below `path` lead to.
    pub(super) fn add_links<'a>(&'a mut self, fs: &'a Fs, path: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            if !fs.client().is_authenticated() || !may_have_links(&fs.metadata(path).await?) {
                return Ok(());
            }

            let strict = admitting(fs).await?;
            let followed = Box::pin(self.follow_links(fs, path, &strict)).await;
            match followed {
                Err(error) if self.passes_on_all(&strict) => {
                    tracing::warn!("the links in {path} were not recorded: {error}");
                    self.record_partial(path);
                    Ok(())
                }
                followed => followed,
            }
        })
    }

    async fn follow_links(&mut self, fs: &Fs, path: &str, strict: &[String]) -> Result<()> {
        let known = governance(fs).await?;
        let mut search = Search { dirs: vec![path.into()], ..Search::default() };
        let mut covered = HashSet::from([PathBuf::from(canonicalize(fs, path).await?)]);
        let mut seen = HashSet::new();
        let mut unresolved = None;
        loop {
            search.is_bounded = self.passes_on_all(strict);
            let Some(link) = search.next_link(fs).await? else { break };
            let shown = link.display().to_string();
            let Some(Resolved { volume, found }) = visible(fs.locate(&link).await.map_err(Error::from))? else {
                unresolved = Some(shown);
                continue;
            };

            search.inodes.push((volume.id(), found.ino));

            // The files of one directory have the same policies, unless they are linked elsewhere.
            let is_own = found.kind == Kind::Directory || found.nlink > 1 || found.parent == Ino(0);
            if !seen.insert((volume.id(), volume.epoch().0, is_own, if is_own { found.ino } else { found.parent })) {
                continue;
            }

            let governing = volume.governing(fs.cred(), &[found.ino]).await.at(&shown)?.pop().flatten();
            let is_open = governing.is_some_and(|governing| admits(&known, &governing));
            let Some(target) = visible(canonicalize(fs, &shown).await)?.filter(|_| is_open) else {
                unresolved = Some(shown);
                continue;
            };
            if volume.is_live() && Path::new(&target).ancestors().any(|top| covered.contains(top)) {
                continue;
            }

            let recorded = self.to_record.len();
            self.add_directories(fs, &target, &target).await?;
            if covered.len() > MAX_TARGETS {
                self.to_record.truncate(recorded);
                self.record_partial(path);
                if search.is_bounded {
                    break;
                }
            }

            if may_have_links(&found) {
                search.dirs.push(PathBuf::from(&target));
            }
            covered.insert(PathBuf::from(target));
        }

        self.note_files(path, search.inodes);
        for batch in batches(search.hard_links, path) {
            let all = batch.volume.governing(fs.cred(), &batch.inos).await.at(path)?;
            for governing in all.into_iter().flatten().filter(|governing| admits(&known, governing)) {
                self.policies.add(fs, &governing, path).await?;
            }
        }

        if search.has_unlisted {
            self.add_unsearched(fs, path).await?;
        } else if search.is_partial {
            self.record_partial(path);
        }
        if let Some(link) = unresolved {
            if !self.passes_on_all(strict) {
                self.add_doubt(format!("the link {link} cannot be followed in the cluster, and passes on no policy"));
            }
            self.gaps.insert(ResolvedOrigin { path: link, dangling: true, ..ResolvedOrigin::default() });
        }
        Ok(())
    }
}

impl Search {
    async fn next_link(&mut self, fs: &Fs) -> Result<Option<PathBuf>> {
        while self.links.is_empty() && !self.is_partial {
            let Some(dir) = self.dirs.pop() else { break };
            if visible(self.list(fs, dir.clone()).await)?.is_none() {
                self.has_unlisted |= super::is_searchable(fs, &dir).await?;
            }
        }

        // These were listed before the bounds applied.
        if self.is_bounded && self.links.len() > MAX_LINKS {
            self.links.truncate(MAX_LINKS);
            self.is_partial = true;
        }
        Ok(self.links.pop())
    }

    async fn list(&mut self, fs: &Fs, dir: PathBuf) -> Result<()> {
        let Resolved { volume, found } = fs.locate(&dir).await?;
        let mut entries = fs.read_dir(dir).await?;
        self.inodes.push((volume.id(), found.ino));

        while let Some(entry) = entries.try_next().await? {
            self.entry_count += 1;
            self.link_count += usize::from(entry.kind() == Kind::Symlink);
            if self.is_bounded && (self.entry_count > MAX_ENTRIES || self.link_count > MAX_LINKS) {
                self.is_partial = true;
                break;
            }

            if entry.kind() == Kind::Symlink {
                self.links.push(entry.path().to_path_buf());
            } else if entry.kind() == Kind::File {
                let file = visible(entry.metadata().await.map_err(Error::from))?;
                self.inodes.extend(file.as_ref().map(|file| (volume.id(), file.ino)));
                if file.is_some_and(|file| file.nlink > 1) {
                    let file = visible(entry.locate().await.map_err(Error::from))?;
                    self.hard_links.extend(file.map(|file| (file.volume, file.found.ino)));
                }
                self.links.extend(outlying::target(fs, &entry.path().to_string_lossy()).await?.map(PathBuf::from));
            } else if entry.kind() == Kind::Directory
                && let Some(below) = visible(entry.locate().await.map_err(Error::from))?
                && may_have_links(&below.found)
                && (!entry.is_junction() || self.entered.insert(below.volume.id()))
            {
                self.dirs.push(entry.path().to_path_buf());
            }
        }
        Ok(())
    }
}

/// No link leads out of a path of releases.
fn may_have_links(dir: &Attr) -> bool {
    dir.kind == Kind::Directory && !dir.flags().has(Flags::SEALED) && !dir.flags().has(Flags::LEDGER)
}
