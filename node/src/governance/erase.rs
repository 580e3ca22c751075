//! Erases a version for a governor, who may have no right to change it: the leader makes each change as root.
//!
//! A restriction first withholds the version in its whole space. It then becomes trash, as when it is retired, and its
//! files are removed in rounds. Every step can be repeated.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use tokio::time::Instant;
use weft_core::access::guard::{self, ComparedFile, CopySearch, Target, VersionPath, VersionSearch};
use weft_core::entry::{Command, Cred};
use weft_core::governance::audit::MAX_TEXT;
use weft_core::governance::erasures::Erasure;
use weft_core::governance::{Change, GovernAnswer, governs};
use weft_core::ids::{ClientId, Ino, VolumeId};
use weft_core::level::FeatureLevel;
use weft_core::machine;
use weft_core::name::Name;
use weft_core::namespace::inode::{Dirent, Kind};
use weft_core::namespace::lease::Requester;
use weft_core::namespace::op::Op;
use weft_core::namespace::query::{Answer, ListedEntry, Query};
use weft_core::namespace::restrictions::Restriction;
use weft_core::namespace::step::Step;
use weft_core::namespace::switch::{Expect, Revision, Source, Switch};
use weft_core::refusal::Refusal;

use super::aliases::LATEST;
use super::{Request, restrict};
use crate::meta::Group;

/// How long one request removes files.
const ROUND: Duration = Duration::from_millis(500);
const RECALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Each is looked up in all snapshots while the step is applied.
const FILES_PER_STEP: usize = 16;
const PAGE_ENTRIES: u32 = 256;
const CONCURRENCY: usize = 32;
const ERASED: &str = "release-erased";

impl Request<'_> {
    /// Returns whether files are left.
    pub(super) async fn erase(
        &self,
        group: &Arc<Group>,
        cred: &Cred,
        dir: Ino,
        erasure: Erasure,
        reason: String,
    ) -> Result<bool, Refusal> {
        let version = Name::parse(erasure.version.to_string())?;
        let at = VersionPath::new(dir, erasure.version);
        self.check_erases()?;
        self.changeable_ledger(group, cred, dir).await?;
        let is_present = Box::pin(self.withhold(group, cred, &at, erasure, reason, ERASED)).await?;

        let root = AsRoot { group, volume: self.volume };
        let trash = Name::parse(format!("trash-erased-{version}"))?;
        let staging = root.child(dir, &Name::parse(".staging")?).await?.ok_or(Refusal::NoEntry)?;
        if is_present {
            Box::pin(self.keep_tombstone(group, &at)).await?;
            let note = format!("erase by {}", self.eraser(cred));
            let source = Source::Entry { parent: dir, name: version.clone() };
            let to_trash = Switch { parent: staging, name: trash.clone(), expect: Expect::Any, source, note };
            root.retire(dir, &version, to_trash).await?;
            tokio::spawn(finish(group.clone(), self.volume, staging, trash.clone()));
        }
        root.remove_tree(staging, trash, Instant::now() + ROUND).await
    }

    /// Records the erasure, and restricts the version. Returns whether its ledger still has it; if so, `action` is
    /// audited. Otherwise this completes the erasure.
    pub(super) async fn withhold(
        &self,
        group: &Arc<Group>,
        cred: &Cred,
        at: &VersionPath,
        mut erasure: Erasure,
        reason: String,
        action: &'static str,
    ) -> Result<bool, Refusal> {
        self.check_erases()?;
        check_reason(&reason)?;

        let root = AsRoot { group, volume: self.volume };
        let version = Name::parse(at.version.to_string())?;
        let (path, trace, ledger) = if group.level()? >= FeatureLevel::REFERENCES {
            let VersionSearch { found, path, is_mirrored, .. } = self.search_erasable(group, at).await?;
            if is_mirrored {
                return Err(Refusal::Mirrored);
            }
            (path, Some(found.trace), (!found.is_deleted).then_some(found.ledger))
        } else {
            (self.changeable_ledger(group, cred, at.dir).await?.path, None, Some(at.dir))
        };
        let is_present = match ledger {
            Some(dir) => root.child(dir, &version).await?.is_some(),
            None => false,
        };

        erasure.tenant = self.tenant();
        erasure.time = self.enforcer.clock.now().secs;
        erasure.user = self.eraser(cred);
        if is_present || trace.as_ref().is_some_and(|trace| !trace.is_erased) {
            // The records come first, because a repeated request may find nothing left to do.
            self.enforcer.reporter.change(Change::Erased(erasure)).await?;
            let action = if is_present { action } else { ERASED };
            self.record_erasure(group, cred, format!("{path}/{version}"), action, reason).await?;
        }
        if let Some(tree) = trace.and_then(|trace| trace.tree) {
            Box::pin(restrict(group, self.volume, vec![(tree, Restriction::erased())])).await?;
        }
        Ok(is_present)
    }

    fn eraser(&self, cred: &Cred) -> String {
        if self.user.name.is_empty() { format!("uid {}", cred.uid) } else { self.user.name.clone() }
    }

    async fn record_erasure(
        &self,
        group: &Group,
        cred: &Cred,
        path: String,
        action: &str,
        detail: String,
    ) -> Result<(), Refusal> {
        if let Some(mut event) = self.event(group, &Target { epoch: None, ino: Ino::ROOT, name: None }, action, detail)
        {
            event.path = path;
            event.user = self.eraser(cred);
            self.record(event).await?;
        }
        Ok(())
    }

    pub(super) async fn note_incomplete(
        &self,
        group: &Group,
        cred: &Cred,
        at: &VersionPath,
        detail: &str,
    ) -> Result<GovernAnswer, Refusal> {
        let path = format!("{}/{}", self.search_erasable(group, at).await?.path, at.version);
        let detail = detail[..detail.floor_char_boundary(MAX_TEXT)].to_string();
        self.record_erasure(group, cred, path, "erasure-incomplete", detail).await?;
        Ok(GovernAnswer::Done)
    }

    pub(super) async fn find_version(
        &self,
        group: &Group,
        at: &VersionPath,
        skips_unreadable: bool,
    ) -> Result<GovernAnswer, Refusal> {
        let mut search = self.search_erasable(group, at).await?;
        if !self.add_manifest(&mut search, skips_unreadable).await? {
            return Ok(GovernAnswer::Erasing { more: true });
        }
        Ok(GovernAnswer::FoundVersion(Box::new(search.found)))
    }

    /// An erasure holds in the whole space, so it must not reach the original by way of a copy.
    async fn search_erasable(&self, group: &Group, at: &VersionPath) -> Result<VersionSearch, Refusal> {
        self.check_erases()?;
        let search = self.search_version(group, at).await?;
        if let Some(original) = &search.original
            && !search.found.trace.is_erased
        {
            let why = format!(
                "this would also erase its original in volume {original}: erase it there, or retire it in this clone"
            );
            return Err(Refusal::InUse { why });
        }
        if at.epoch.is_some() && !search.found.is_deleted {
            let why = "the path still exists outside the snapshot: erase the version there".into();
            return Err(Refusal::InUse { why });
        }
        Ok(search)
    }

    pub(super) async fn logged_models(
        &self,
        group: &Group,
        dir: Ino,
        path: &str,
        mut after: String,
    ) -> Result<GovernAnswer, Refusal> {
        self.check_erases()?;
        group.level()?.require(FeatureLevel::REFERENCES)?;
        let page = group.read(|view| guard::model_documents(view, self.volume, dir, path, &after)).await??;
        let has_more = !page.is_empty();

        let deadline = Instant::now() + ROUND;
        let mut runs = Vec::new();
        for (model, document) in page {
            if let Some(document) = document {
                let Some(run) = self.enforcer.read_run_id(&document, deadline).await? else { break };
                runs.push((model.clone(), run));
            }
            after = model;
        }
        Ok(GovernAnswer::LoggedModels { runs, next: has_more.then_some(after) })
    }

    /// Without a reason, only finds the files.
    pub(super) async fn erase_copies(
        &self,
        group: &Group,
        search: &CopySearch,
        reason: Option<String>,
    ) -> Result<GovernAnswer, Refusal> {
        self.check_erases()?;
        group.level()?.require(FeatureLevel::REFERENCES)?;
        let path = &search.path;
        if !path.split('/').any(|name| name == "artifacts") {
            return Err(Refusal::Invalid { why: "they are no artifacts".into() });
        }

        let hashes = &self.enforcer.hashes;
        let found = group.read(|view| guard::find_copies(view, self.volume, search, &hashes.done.lock())).await??;
        if !found.unhashed.is_empty() {
            self.enforcer.hash_files(&found.unhashed, Instant::now() + ROUND).await?;
            return Ok(GovernAnswer::Erasing { more: true });
        }

        let Some(reason) = reason else {
            hashes.trim();
            return Ok(GovernAnswer::RunCopies(Box::new(found.copies)));
        };
        check_reason(&reason)?;

        let target = Target { epoch: None, ino: search.dir, name: None };
        if !found.files.is_empty()
            && let Some(mut event) = self.event(group, &target, "artifacts-erased", reason)
        {
            event.path = format!("{}{path}", event.path.trim_end_matches('/'));
            self.record(event).await?;
        }

        let root = AsRoot { group, volume: self.volume };
        let mut unlinked = Ok(());
        for some in found.files.chunks(FILES_PER_STEP) {
            let mut files = some.to_vec();
            let mut erased = root.erase_files(files.clone()).await;
            // Files that cannot be unlinked still become unreadable.
            if matches!(erased, Err(Refusal::Mirrored | Refusal::Sealed)) {
                unlinked = erased;
                files.iter_mut().for_each(|file| file.entry = None);
                erased = root.erase_files(files).await;
            }

            match erased {
                Err(Refusal::Changed) => return Ok(GovernAnswer::Erasing { more: true }),
                erased => erased?,
            }
        }

        hashes.trim();
        unlinked.map(|()| GovernAnswer::RunCopies(Box::new(found.copies)))
    }

    fn check_erases(&self) -> Result<(), Refusal> {
        if self.enforcer.key_store.is_some() && !governs(self.user, self.tenant()) {
            let why = "only the roles admin and governance erase a version, each in its own tenant";
            return Err(Refusal::NotTrusted { why: why.into() });
        }
        Ok(())
    }
}

fn check_reason(reason: &str) -> Result<(), Refusal> {
    if reason.trim().is_empty() || reason.len() > MAX_TEXT {
        return Err(Refusal::Invalid { why: format!("an erasure needs a reason of at most {MAX_TEXT} bytes") });
    }
    Ok(())
}

/// Removes the files also if the client is killed. After a change of leader, only another request does.
async fn finish(group: Arc<Group>, volume: VolumeId, staging: Ino, trash: Name) {
    let root = AsRoot { group: &group, volume };
    loop {
        match root.remove_tree(staging, trash.clone(), Instant::now() + ROUND).await {
            Ok(true) => {}
            Ok(false) => return,
            Err(Refusal::Busy { .. } | Refusal::Unknown { .. }) if group.leading() => tokio::time::sleep(ROUND).await,
            Err(refusal) => {
                return tracing::warn!(%volume, %refusal, "files of an erased version are left: erase it again");
            }
        }
    }
}

/// A volume, for requests that no permission or policy stops.
struct AsRoot<'a> {
    group: &'a Group,
    volume: VolumeId,
}

impl AsRoot<'_> {
    /// Removes the aliases of a version, and then moves `latest` back and makes the switch that takes the version away.
    async fn retire(&self, dir: Ino, version: &Name, to_trash: Switch) -> Result<(), Refusal> {
        loop {
            let (revision, names) = self.names(dir).await?;
            let mut aliases = Vec::new();
            for name in names.iter().filter(|name| name.as_bytes().starts_with(b"@")) {
                if self.group.read_local(|view| guard::links_to(view, self.volume, dir, name, version))? {
                    aliases.push(name.clone());
                }
            }

            aliases.sort_by_key(|name| name.as_bytes() != LATEST.as_bytes());

            let expect = Expect::Directory(revision);
            let Some(name) = aliases.pop() else {
                match self.apply(Op::Switch(Box::new(Switch { expect, ..to_trash.clone() }))).await {
                    Err(Refusal::Changed) => continue,
                    switched => return switched,
                }
            };

            let others = names.iter().filter(|other| *other != version);
            let newest = others.filter_map(|other| other.to_string().parse::<u64>().ok()).max();
            let source = match newest.filter(|_| name.as_bytes() == LATEST.as_bytes()) {
                Some(newest) => Source::Symlink { target: newest.to_string().into() },
                None => Source::Nothing,
            };
            let switch = Switch { parent: dir, name, expect, source, note: to_trash.note.clone() };
            if aliases.is_empty() && self.group.level()? >= FeatureLevel::REFERENCES {
                match self.apply(Op::Switches { switches: vec![switch, to_trash.clone()], unchanged: None }).await {
                    Err(Refusal::Changed) => continue,
                    switched => return switched,
                }
            }

            let moved = match self.apply(Op::Switch(Box::new(switch.clone()))).await {
                // Only removals are exempt from the quota.
                Err(Refusal::QuotaExceeded) => {
                    self.apply(Op::Switch(Box::new(Switch { source: Source::Nothing, ..switch }))).await
                }
                moved => moved,
            };
            match moved {
                Err(Refusal::Changed) => {}
                moved => moved?,
            }
        }
    }

    /// Removes a sealed tree, depth first. Returns whether a part is left at the deadline.
    async fn remove_tree(&self, parent: Ino, name: Name, deadline: Instant) -> Result<bool, Refusal> {
        let Some(top) = self.child(parent, &name).await? else { return Ok(false) };
        let mut path = vec![Level { parent, name, ino: top }];
        let mut has_removed = false;
        while let Some(dir) = path.last() {
            if has_removed && Instant::now() >= deadline {
                return Ok(true);
            }

            match self.remove_some(dir).await {
                Ok(Progress::Descend(below)) => path.push(below),
                Ok(Progress::Files) => has_removed = true,
                // The path's next publisher empties the trash too.
                Ok(Progress::Gone) | Err(Refusal::NoEntry | Refusal::NoInode { .. }) => {
                    has_removed = true;
                    path.pop();
                }
                Err(refusal) => return Err(refusal),
            }
        }
        Ok(false)
    }

    async fn remove_some(&self, dir: &Level) -> Result<Progress, Refusal> {
        self.apply(Op::Discard { dir: dir.ino }).await?;
        let (_, entries) = self.page(dir.ino, None).await?;
        let directory = |entry: &ListedEntry| match entry.dirent {
            Dirent::Inode { ino, kind: Kind::Directory } => Some(ino),
            _ => None,
        };

        let files: Vec<Name> =
            entries.iter().filter(|entry| directory(entry).is_none()).map(|entry| entry.name.clone()).collect();
        if !files.is_empty() {
            let unlink = |name| async move {
                match self.apply(Op::Unlink { parent: dir.ino, name }).await {
                    Err(Refusal::NoEntry) => Ok(()),
                    unlinked => unlinked,
                }
            };
            stream::iter(files).map(Ok).try_for_each_concurrent(CONCURRENCY, unlink).await?;
            return Ok(Progress::Files);
        }

        match entries.first().and_then(|entry| Some((directory(entry)?, entry.name.clone()))) {
            Some((ino, name)) => Ok(Progress::Descend(Level { parent: dir.ino, name, ino })),
            None => self.apply(Op::Rmdir { parent: dir.parent, name: dir.name.clone() }).await.map(|()| Progress::Gone),
        }
    }

    async fn child(&self, parent: Ino, name: &Name) -> Result<Option<Ino>, Refusal> {
        match self.query(&Query::Lookup { parent, name: name.clone() }).await {
            Ok(Answer::Found(weft_core::namespace::query::Found::Inode(attr))) => Ok(Some(attr.ino)),
            Ok(_) | Err(Refusal::NoEntry) => Ok(None),
            Err(refusal) => Err(refusal),
        }
    }

    /// All names of a directory, and its revision before they were read.
    async fn names(&self, dir: Ino) -> Result<(Revision, Vec<Name>), Refusal> {
        let (revision, mut entries) = self.page(dir, None).await?;
        let mut names = Vec::new();
        while !entries.is_empty() {
            names.extend(entries.into_iter().map(|entry| entry.name));
            entries = self.page(dir, names.last().cloned()).await?.1;
        }
        Ok((revision, names))
    }

    async fn page(&self, dir: Ino, after: Option<Name>) -> Result<(Revision, Vec<ListedEntry>), Refusal> {
        match self.query(&Query::Readdir { dir, after, limit: PAGE_ENTRIES, with_attrs: false }).await? {
            Answer::Entries { entries, dir, .. } => Ok(((&dir).into(), entries)),
            _ => Err(Refusal::Unknown { why: "a listing had no entries".into() }),
        }
    }

    async fn query(&self, query: &Query) -> Result<Answer, Refusal> {
        loop {
            match self.group.read(|view| machine::query(view, self.volume, ClientId(0), &Cred::root(), query)).await? {
                Err(Refusal::Leased { volume, dir }) => {
                    let requester = Requester { client: None, changes: false };
                    self.group.recall_dir(volume, dir, requester, Instant::now() + RECALL_TIMEOUT).await?;
                }
                answer => return answer,
            }
        }
    }

    async fn erase_files(&self, files: Vec<ComparedFile>) -> Result<(), Refusal> {
        let step = Step::EraseFiles { volume: self.volume, files };
        Box::pin(self.group.propose(None, Command::Step(step))).await.map(drop)
    }

    async fn apply(&self, op: Op) -> Result<(), Refusal> {
        self.group.propose(None, Command::Op { volume: self.volume, op }).await.map(drop)
    }
}

/// A directory on the way down.
struct Level {
    parent: Ino,
    name: Name,
    ino: Ino,
}

/// What one step in a directory came to.
enum Progress {
    /// Some of its files were removed.
    Files,
    /// This subdirectory must go first.
    Descend(Level),
    /// It was empty, and has been removed.
    Gone,
}
