//! The directory that holds the versions, aliases and history of one path.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{Stream, StreamExt, TryStreamExt, future, stream};
use weft_client::fs::{self, Fs};
use weft_client::{
    Attr, Expect, Flags, Found, Ino, Lock, Refusal, Revision, SetAttr, Source, Switch, Timestamp, Volume, Whoami,
    XattrMode, XattrName,
};
use weft_core::limits::MAX_INLINE;
use weft_core::namespace::flags::{HISTORY, record_name};

use super::history::{self, Action, Event, Record};
use super::private::Visibility;
use super::reference::{LATEST, parse_version};
use super::{Erasure, Info, Kind, Ref, Release};
use crate::error::{At, Error, Result, optional};
use crate::path::{self, join, name};
use crate::random;

/// Holds the trees that are being published or removed, and the files of annotations.
pub(super) const STAGING: &str = ".staging";
/// Holds a symlink for each release that depends on a version. Any user may add one.
pub(super) const DEPENDENTS: &str = ".dependents";
/// Requests in flight when many small files are read or written.
pub(super) const CONCURRENCY: usize = 16;
/// How often, and at which interval, the creation of a ledger checks whether a deletion at its path has finished.
const DELETION_POLLS: u32 = 40;
const DELETION_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// An open ledger.
#[derive(Clone)]
pub(crate) struct Ledger {
    pub(super) fs: Fs,
    /// Without symlinks.
    pub(crate) path: String,
    pub(super) volume: Volume,
    pub(super) ino: Ino,
    pub(crate) kind: Kind,
    /// Tells it from earlier ledgers at its path.
    pub(crate) created: Timestamp,
}

/// The names of a ledger.
#[derive(Default)]
pub(super) struct Names {
    pub(super) versions: BTreeSet<u64>,
    /// Not among `versions`. A snapshot, a clone or a rollback has kept their directories.
    pub(super) erased: BTreeSet<u64>,
    pub(super) aliases: BTreeMap<String, u64>,
}

impl Names {
    pub(super) fn with_erased(&self) -> BTreeSet<u64> {
        &self.versions | &self.erased
    }

    pub(super) fn aliases_of(&self, version: u64) -> Vec<String> {
        self.aliases.iter().filter(|(_, target)| **target == version).map(|(name, _)| name.clone()).collect()
    }
}

/// The number of the next version.
pub(super) struct Numbering {
    /// The highest version so far, even if it was retired or rolled back.
    pub(super) last: u64,
    pub(super) next: u64,
    /// The count of the cluster's latest skip, or 0. The next version records it in [`skip_xattr`].
    pub(super) skip: u64,
    /// Whether [`Ledger::record_skip`] must follow the publication.
    pub(super) is_skip_new: bool,
    /// The time of a mirror's promotion, if [`Ledger::record_promotion`] must follow the publication.
    pub(super) new_promotion: Option<Timestamp>,
}

impl Ledger {
    pub(crate) fn open<'a>(fs: &'a Fs, path: &'a str) -> BoxFuture<'a, Result<Ledger>> {
        Box::pin(async move {
            let given = path::normalize(path)?;
            let nothing = || Error::NotFound(format!("nothing is published at {given}"));
            let path = optional(path::canonicalize(fs, &given).await)?.ok_or_else(nothing)?;
            let dir = fs.locate_fenced(&path).await?;
            if !dir.found.flags().has(Flags::LEDGER) {
                return Err(nothing());
            }

            let mut file = match fs.open(record_path(&path, 1)).await {
                Err(error) if error.kind() == ErrorKind::PermissionDenied => return Err(error.cause).at(&path),
                opened => opened?,
            };
            let created = file.metadata().await?.btime;
            let first =
                parse_record(&path, 1, &file.handle().read_metadata_at(0, MAX_INLINE as usize).await.at(&path)?)?;
            let kind = Kind::parse(first.note().0).ok_or_else(nothing)?;

            Ok(Ledger { fs: fs.clone(), path, volume: dir.volume, ino: dir.found.ino, kind, created })
        })
    }

    pub(super) fn of_kind(self, kind: Kind) -> Result<Ledger> {
        let path = &self.path;
        let actual = self.kind;
        if actual == kind {
            return Ok(self);
        }
        Err(Error::Invalid(format!(
            "{path} holds {actual} releases, not {kind} releases: use `weft {actual}`, or another path"
        )))
    }

    /// Opens a ledger, and creates it and its parents if necessary. Concurrent callers all succeed.
    pub(super) async fn create(fs: &Fs, path: &str, kind: Kind, user: &str) -> Result<Ledger> {
        if let Some(ledger) = optional(Ledger::open(fs, path).await)? {
            return ledger.of_kind(kind);
        }

        wait_for_deletion(fs, path, kind).await?;
        let created = begin(fs, path, history::note(kind.name(), user)).await;
        match optional(Ledger::open(fs, path).await)? {
            Some(ledger) => ledger.of_kind(kind),
            None => Err(created.err().unwrap_or_else(|| Error::Conflict(format!("{path} was deleted meanwhile")))),
        }
    }

    /// Changes whenever a name does. Read it first, to make a change depend on everything that is read afterwards.
    pub(super) async fn revision(&self) -> Result<Revision> {
        Ok((&self.volume.getattr(self.fs.cred(), self.ino).await.at(&self.path)?).into())
    }

    async fn lookup(&self, entry: &str) -> Result<Option<Attr>> {
        match optional(self.volume.lookup(self.fs.cred(), self.ino, name(entry)?).await.at(&self.path))? {
            Some(Found::Inode(attr)) => Ok(Some(attr)),
            Some(Found::Junction(_)) | None => Ok(None),
        }
    }

    pub(super) async fn names(&self) -> Result<Names> {
        let mut names = Names::default();
        let mut entries = self.fs.read_dir(&self.path).await?;
        while let Some(entry) = entries.try_next().await? {
            names.versions.extend(parse_version(entry.name().as_bytes()));
            if let Some(alias) = entry.name().to_string().strip_prefix('@')
                && let Some(version) = self.alias(alias).await?
            {
                names.aliases.insert(alias.into(), version);
            }
        }

        names.erased = self.erased().await?;
        names.versions = &names.versions - &names.erased;
        Ok(names)
    }

    pub(super) async fn erased(&self) -> Result<BTreeSet<u64>> {
        let erased = Box::pin(self.volume.erased_versions(self.fs.cred(), self.ino)).await;
        Ok(erased.at(&self.path)?.into_iter().collect())
    }

    /// False for a version whose directory is gone.
    pub(super) async fn is_erased(&self, version: u64) -> Result<bool> {
        if !self.volume.may_have_erasures() {
            return Ok(false);
        }
        let Some(dir) = self.lookup(&version.to_string()).await? else { return Ok(false) };
        Box::pin(self.volume.is_erased(self.fs.cred(), (&dir).into())).await.at(&self.path)
    }

    /// The version that an alias points to.
    pub(super) async fn alias(&self, alias: &str) -> Result<Option<u64>> {
        while let Some(link) = self.lookup(&format!("@{alias}")).await? {
            // A symlink that has been replaced may be reclaimed between the two requests.
            if let Some(target) = optional(self.volume.readlink(self.fs.cred(), link.ino).await.at(&self.path))? {
                return Ok(parse_version(&target));
            }
        }
        Ok(None)
    }

    /// The numbers of all versions, in order.
    pub(crate) async fn versions(&self) -> Result<Vec<u64>> {
        Ok(self.names().await?.versions.into_iter().collect())
    }

    /// The number of an existing version that is not erased. The servers let `latest` pass over those that are.
    pub(crate) fn resolve<'a>(&'a self, at: &'a Ref) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            let version = self.resolve_entry(at).await?;
            if !self.is_erased(version).await? {
                return Ok(version);
            }

            let erasure = Erasure::find(&self.fs, &self.path, version, None).await?;
            let by = erasure.map(|Erasure { by, time }| format!(" by {by} at {time}")).unwrap_or_default();
            Err(Error::NotFound(format!("{}@{version} has been erased{by}", self.path)))
        })
    }

    /// The number of a version whose directory exists.
    pub(super) fn resolve_entry<'a>(&'a self, at: &'a Ref) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            let path = &self.path;
            let kind = self.kind;
            let missing = match at {
                Ref::Version(version) if self.lookup(&version.to_string()).await?.is_some() => return Ok(*version),
                Ref::Version(version) if self.was_published(*version).await? => {
                    let end =
                        self.erasure(*version).await?.map(|Erasure { by, time }| format!("erased by {by} at {time}"));
                    return Err(Error::NotFound(format!(
                        "{path}@{version} has been {}",
                        end.unwrap_or("retired".into())
                    )));
                }
                Ref::Version(version) => format!("version {version}"),
                Ref::Alias(alias) => match self.alias(alias).await? {
                    Some(version) => return Ok(version),
                    None => format!("alias {alias}"),
                },
            };
            Err(Error::NotFound(format!("{path} has no {missing}: `weft {kind} list {path}` shows what it has")))
        })
    }

    /// The directory of an existing version.
    pub(crate) async fn version_dir(&self, version: u64) -> Result<Attr> {
        let gone = || Error::NotFound(format!("{}@{version} has been retired", self.path));
        self.lookup(&version.to_string()).await?.ok_or_else(gone)
    }

    /// Whether the catalog may describe a version; `None` if its publisher did not record that.
    pub(crate) async fn is_listed(&self, version: u64) -> Result<Option<bool>> {
        Ok(self.visibility(version).await?.map(|visibility| visibility == Visibility::Listed))
    }

    pub(super) async fn visibility(&self, version: u64) -> Result<Option<Visibility>> {
        let dir = self.version_dir(version).await?;
        match self.volume.get_xattr(self.fs.cred(), dir.ino, listed_xattr()).await {
            Err(weft_client::Error::Refused(Refusal::NoXattr)) => Ok(None),
            value => Ok(Some(match &value.at(&self.path)?[..] {
                b"1" => Visibility::Listed,
                b"private" => Visibility::Private,
                _ => Visibility::Unlisted,
            })),
        }
    }

    pub(crate) async fn release(&self, at: &Ref) -> Result<Release> {
        let version = self.resolve(at).await?;
        self.read_release(version, self.names().await?.aliases_of(version)).await
    }

    pub(crate) async fn read_release(&self, version: u64, aliases: Vec<String>) -> Result<Release> {
        let info = Info::read(&self.fs, &join(&self.path, version)).await?;
        Ok(Release { path: self.path.clone(), aliases, info: Info { version, ..info } })
    }

    /// The history, newest first.
    pub(super) async fn events(&self) -> Result<impl Stream<Item = Result<Event>> + Unpin> {
        Ok(self.records().await?.map_ok(|(number, record)| record.event(number)))
    }

    async fn records(&self) -> Result<impl Stream<Item = Result<(u64, Record)>> + Unpin> {
        let count = self.fs.metadata(join(&self.path, HISTORY)).await?.size;
        let records = self.fs.confine(&self.path).await?.stay_in_volume();
        let read = move |number| {
            let fs = records.clone();
            async move { Ok((number, read_record(&fs, "/", number).await?)) }
        };
        Ok(stream::iter((1..=count).rev()).map(read).buffered(CONCURRENCY).boxed())
    }

    pub(super) async fn history(&self) -> Result<Vec<Event>> {
        let mut events: Vec<Event> = self.events().await?.try_collect().await?;
        events.retain(|event| !event.is_of_latest());
        events.reverse();
        Ok(events)
    }

    /// The newest publication of a version that is at most `version`, retired or not.
    async fn publication(&self, version: u64) -> Result<Option<Event>> {
        let is_it = |event: &Event| event.action == Action::Publish && event.version.is_some_and(|its| its <= version);
        self.events().await?.try_filter(|event| future::ready(is_it(event))).try_next().await
    }

    /// The newest record of a version's publication or removal.
    pub(super) async fn last_record_of(&self, version: u64) -> Result<Option<(Event, Record)>> {
        let mut records = self.records().await?;
        while let Some((number, record)) = records.try_next().await? {
            let event = record.event(number);
            if event.alias.is_none() && event.version == Some(version) {
                return Ok(Some((event, record)));
            }
        }
        Ok(None)
    }

    /// `None` unless the last thing that happened to a version is its erasure.
    pub(super) async fn erasure(&self, version: u64) -> Result<Option<Erasure>> {
        let erased = self.last_record_of(version).await?.filter(|(_, record)| record.note().0 == history::ERASE);
        Ok(erased.map(|(event, _)| Erasure { by: event.user, time: event.time }))
    }

    /// When a version was committed, by the cluster's clock.
    pub(super) async fn published_at(&self, version: u64) -> Result<Option<Timestamp>> {
        let event = self.publication(version).await?.filter(|event| event.version == Some(version));
        let Some(event) = event else { return Ok(None) };
        Ok(Some(self.fs.metadata(record_path(&self.path, event.number)).await?.btime))
    }

    pub(super) async fn was_published(&self, version: u64) -> Result<bool> {
        Ok(self.publication(version).await?.is_some_and(|event| event.version == Some(version)))
    }

    /// A caller that takes the next number holds the lock.
    pub(super) async fn numbering(&self) -> Result<Numbering> {
        let published = self.publication(u64::MAX).await?.and_then(|event| event.version);
        let listed = self.names().await?.with_erased().pop_last();
        let last = published.max(listed).unwrap_or(0);

        let (rolled_back, skip) = self.volume.numbering(self.ino).await.at(&self.path)?;
        let last = last.max(rolled_back);
        let skip = skip.map_or(0, |skip| skip.count);

        let is_skip_new = skip > 0 && self.skip_recorded_in(STAGING).await? != Some(skip);
        let is_due = is_skip_new && !self.has_skipped(skip, published).await?;
        let next = if is_due { last + skip + 1 } else { last + 1 };

        let (new_promotion, skipped) = Box::pin(self.new_promotion()).await?.unzip();
        Ok(Numbering { last, next: next + skipped.unwrap_or(0), skip, is_skip_new, new_promotion })
    }

    /// The time of a mirror's promotion that the numbers have not accounted for, and how many of them it skips.
    async fn new_promotion(&self) -> Result<Option<(Timestamp, u64)>> {
        let promotion = self.volume.mirror_promotion(self.fs.cred()).await.at(&self.path)?;
        let Some(promotion) = promotion else { return Ok(None) };

        let recorded = self.recorded_in(STAGING, promotion_xattr()).await?;
        let promoted = recorded.as_deref().and_then(parse_time);
        if promoted == Some(promotion.time) {
            return Ok(None);
        }

        let skip = self.skip_recorded_in(STAGING).await?.unwrap_or(0);
        Ok(Some((promotion.time, promotion.numbers_to_skip(promoted, skip))))
    }

    /// Whether the versions up to the one last `published` show that they have accounted for the skip with this count.
    /// No time can show that, since the clock may have been wrong.
    async fn has_skipped(&self, count: u64, published: Option<u64>) -> Result<bool> {
        let Some(version) = published else { return Ok(false) };
        if let Some(recorded) = self.skip_recorded_in(&version.to_string()).await? {
            return Ok(recorded == count);
        }

        let mut history = self.history().await?;
        history.retain(|event| event.action == Action::Publish);
        Ok(has_gap(history.iter().filter_map(|event| event.version), count))
    }

    async fn skip_recorded_in(&self, entry: &str) -> Result<Option<u64>> {
        Ok(self.recorded_in(entry, skip_xattr()).await?.and_then(|count| count.parse().ok()))
    }

    /// An attribute of an entry; `None` if that is gone or closed to this user, or did not record it.
    async fn recorded_in(&self, entry: &str, xattr: XattrName) -> Result<Option<String>> {
        let Some(dir) = self.lookup(entry).await? else { return Ok(None) };
        match self.volume.get_xattr(self.fs.cred(), dir.ino, xattr).await {
            Err(weft_client::Error::Refused(Refusal::NoXattr | Refusal::Denied)) => Ok(None),
            value => Ok(Some(String::from_utf8_lossy(&value.at(&self.path)?).into_owned())),
        }
    }

    /// Records that the numbers have accounted for a skip, in a place that outlasts the versions.
    pub(super) async fn record_skip(&self, count: u64) -> Result<()> {
        record(&self.fs, &self.path, skip_xattr(), count.to_string()).await
    }

    /// The same for a mirror's promotion.
    pub(super) async fn record_promotion(&self, time: Timestamp) -> Result<()> {
        record(&self.fs, &self.path, promotion_xattr(), format_time(time)).await
    }

    /// The switch that sets or removes an alias.
    pub(super) fn alias_switch(&self, alias: &str, to: Option<u64>, expect: Expect, note: String) -> Result<Switch> {
        let source = to.map_or(Source::Nothing, |version| Source::Symlink { target: version.to_string().into() });
        Ok(Switch { parent: self.ino, name: name(&format!("@{alias}"))?, expect, source, note })
    }

    /// Sets or removes an alias.
    pub(super) async fn set_alias(&self, alias: &str, to: Option<u64>, expect: Expect, note: String) -> Result<()> {
        let switch = self.alias_switch(alias, to, expect, note)?;
        self.volume.switch(self.fs.cred(), switch).await.at(&self.path).map(drop)
    }

    /// Points `@latest` to the newest version, if an interrupted command has left it behind: one of an earlier client,
    /// or below feature level 12.
    pub(super) async fn repair_latest(&self, note: String) -> Result<()> {
        if self.newest_unless_latest().await?.is_none() {
            return Ok(());
        }

        // That command may still be running.
        let _lock = self.lock().await?;
        loop {
            let expect = Expect::Directory(self.revision().await?);
            let Some(newest) = self.newest_unless_latest().await? else { return Ok(()) };
            let moved = self.set_alias(LATEST, Some(newest), expect, note.clone()).await;
            if !lost_race(&moved) {
                return moved;
            }
        }
    }

    async fn newest_unless_latest(&self) -> Result<Option<u64>> {
        let names = self.names().await?;
        let newest = names.versions.last();
        Ok(if newest == names.aliases.get(LATEST) { None } else { newest.copied() })
    }

    /// Serialises numbering, retiring, the start of staging, and MLflow's stage transitions. No reader can hold it up,
    /// and the lock of a client that died is freed within seconds.
    pub(crate) async fn lock(&self) -> Result<FileLock> {
        self.lock_with(Lock::WRITER).await
    }

    /// As [`Ledger::lock`], and also waits for the holders of [`Ledger::lock_shared`].
    pub(super) async fn lock_against_dependents(&self) -> Result<FileLock> {
        self.lock_with(Lock::PRESENCE).await
    }

    /// For the publisher of a dependent. It does not hold up [`Ledger::lock`].
    pub(super) async fn lock_shared(&self) -> Result<FileLock> {
        self.lock_with(Lock::PROBE).await
    }

    async fn lock_with(&self, lock: Lock) -> Result<FileLock> {
        let first = self.fs.open(record_path(&self.path, 1)).await?.handle().clone();
        let lock = FileLock::new(first, lock);
        lock.acquire(true).await.at(&self.path)?;
        Ok(lock)
    }
}

/// Whether exactly `count` numbers are missing before one of these versions, which are in the order of publication.
fn has_gap(versions: impl IntoIterator<Item = u64>, count: u64) -> bool {
    let mut previous = 0;
    versions
        .into_iter()
        .any(|version| version.checked_sub(std::mem::replace(&mut previous, version)) == Some(count + 1))
}

fn format_time(time: Timestamp) -> String {
    format!("{}.{:09}", time.secs, time.nanos)
}

fn parse_time(text: &str) -> Option<Timestamp> {
    let (secs, nanos) = text.split_once('.')?;
    Some(Timestamp { secs: secs.parse().ok()?, nanos: nanos.parse().ok()? })
}

async fn record(fs: &Fs, ledger: &str, xattr: XattrName, value: String) -> Result<()> {
    let dir = fs.locate_symlink(join(ledger, STAGING)).await?;
    dir.volume.set_xattr(fs.cred(), dir.found.ino, xattr, value.into(), XattrMode::Set).await.at(ledger)
}

/// A discarded history marks a path that is being deleted, or whose deletion was interrupted.
async fn wait_for_deletion(fs: &Fs, path: &str, kind: Kind) -> Result<()> {
    for _ in 0..DELETION_POLLS {
        if !fs.metadata(join(path, HISTORY)).await.is_ok_and(|history| history.flags().has(Flags::DISCARDED)) {
            return Ok(());
        }
        tokio::time::sleep(DELETION_POLL_INTERVAL).await;
    }
    Err(Error::Conflict(format!("{path} is partly deleted: `weft {kind} delete {path}` removes the rest")))
}

async fn begin(fs: &Fs, path: &str, note: String) -> Result<()> {
    fs.create_dir_all(path).await?;
    let mut entries = fs.read_dir(path).await?;
    while let Some(entry) = entries.try_next().await? {
        if ![STAGING, DEPENDENTS].contains(&entry.name().to_string().as_str()) {
            let why = format!("{path} already holds other files, such as {}: publish to a new path", entry.name());
            return Err(Error::Invalid(why));
        }
    }

    let begun = initialize(fs, path, note).await;
    if begun.is_err() && !fs.metadata(path).await?.flags().has(Flags::LEDGER) {
        for hidden in [STAGING, DEPENDENTS] {
            // The first error is the cause, and may have kept these from being created.
            let _ = fs.remove_dir(join(path, hidden)).await;
        }
    }
    begun
}

async fn initialize(fs: &Fs, path: &str, note: String) -> Result<()> {
    for hidden in [STAGING, DEPENDENTS] {
        fs.create_dir_all(join(path, hidden)).await?;
    }
    match fs.set_metadata(join(path, DEPENDENTS), SetAttr { mode: Some(0o1777), ..SetAttr::default() }).await {
        // A colleague has begun the same path.
        Err(error) if error.cause.refusal() == Some(&Refusal::NotPermitted) => {}
        opened => _ = opened?,
    }

    // A new path starts at 1, whatever was skipped before.
    let dir = fs.locate_fenced(path).await?;
    if let (_, Some(skip)) = dir.volume.numbering(dir.found.ino).await.at(path)? {
        record(fs, path, skip_xattr(), skip.count.to_string()).await?;
    }
    if let Some(promotion) = Box::pin(dir.volume.mirror_promotion(fs.cred())).await.at(path)? {
        record(fs, path, promotion_xattr(), format_time(promotion.time)).await?;
    }

    if dir.found.default_acl.is_some() {
        Box::pin(open_dependents(fs, path)).await?;
    }
    dir.volume.begin_ledger(fs.cred(), dir.found.ino, note).await.at(path).map(drop)
}

/// Removes the inherited ACLs: a reader's entry would keep it from registering its releases.
async fn open_dependents(fs: &Fs, path: &str) -> Result<()> {
    let dir = fs.locate_fenced(join(path, DEPENDENTS)).await?;
    for acl in ["system.posix_acl_access", "system.posix_acl_default"] {
        let acl = XattrName::parse(acl).expect("a valid name");
        match dir.volume.remove_xattr(fs.cred(), dir.found.ino, acl).await {
            // A colleague has created it, and does this too.
            Err(weft_client::Error::Refused(Refusal::NotPermitted)) => {}
            removed => removed.at(path)?,
        }
    }
    Ok(())
}

/// On the directory of a version: `1`, `0` if it was published with `--unlisted`, or `private` if its path was.
pub(super) fn listed_xattr() -> XattrName {
    XattrName::parse("user.weft.listed").expect("a valid name")
}

/// On the directory of a version: [`Numbering::skip`] at its publication, in decimal. On [`STAGING`]: that of the last
/// publication, or of the ledger's creation.
pub(super) fn skip_xattr() -> XattrName {
    XattrName::parse("user.weft.skip").expect("a valid name")
}

/// On [`STAGING`]: the time of the latest promotion of a mirror at the last publication, or at the ledger's creation.
fn promotion_xattr() -> XattrName {
    XattrName::parse("user.weft.promoted").expect("a valid name")
}

pub(super) fn record_path(ledger: &str, number: u64) -> String {
    join(&join(ledger, HISTORY), record_name(number))
}

pub(super) async fn read_record(fs: &Fs, ledger: &str, number: u64) -> Result<Record> {
    parse_record(ledger, number, &read_bookkeeping(fs, &record_path(ledger, number), MAX_INLINE as usize).await?)
}

/// The audit trail gets no read, which it would take for one of data once the file is removed.
pub(super) async fn read_bookkeeping(fs: &Fs, path: &str, len: usize) -> Result<Bytes> {
    fs.open(path).await?.handle().read_metadata_at(0, len).await.at(path)
}

fn parse_record(ledger: &str, number: u64, json: &[u8]) -> Result<Record> {
    serde_json::from_slice(json).map_err(|error| Error::Corrupt(format!("{}: {error}", record_path(ledger, number))))
}

/// The name that the history and manifests show for this user.
pub(crate) async fn user_name(fs: &Fs) -> Result<String> {
    Ok(match fs.client().whoami().await.map_err(|cause| fs::Error::new("/", cause))? {
        Whoami::User(user) => user.name,
        Whoami::Plain => std::env::var("USER").unwrap_or_else(|_| format!("uid {}", fs.cred().uid)),
    })
}

/// Whether a conditional change lost a race, and can be decided again.
pub(super) fn lost_race<T>(result: &Result<T>) -> bool {
    result.as_ref().is_err_and(|error| error.refusal() == Some(&Refusal::Changed))
}

/// One of the locks that are reserved for Weft, such as [`Lock::WRITER`]. It is released when dropped.
pub(crate) struct FileLock {
    pub(super) file: weft_client::File,
    lock: Lock,
}

impl FileLock {
    /// Not acquired yet.
    pub(crate) fn new(file: weft_client::File, lock: Lock) -> FileLock {
        FileLock { file, lock: Lock { owner: random::unique(), pid: std::process::id(), ..lock } }
    }

    /// Without `wait`, fails with EAGAIN if it is held.
    pub(crate) async fn acquire(&self, wait: bool) -> weft_client::Result<()> {
        self.file.lock(self.lock, wait).await.map(drop)
    }
}

impl Drop for FileLock {
    fn drop(&mut self) {
        let file = self.file.clone();
        let Lock { kind, owner, span, .. } = self.lock;
        // Unlocking fails only if the session has ended, which releases the lock too.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move { file.unlock(kind, owner, span).await });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_gap_of_its_own_size_shows_a_skip() {
        assert!(has_gap([1, 2, 1237, 1238], 1234));
        assert!(has_gap([1235], 1234));
        assert!(!has_gap([1, 2, 3], 1234));
        assert!(!has_gap([1, 4323, 4324], 1234));
    }
}
