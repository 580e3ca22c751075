//! Following the history of a path. Delivery is at least once: the cursor moves only when the caller is done.

mod cursor;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use serde::Serialize;
use weft_client::Flags;
use weft_client::fs::Fs;
use weft_core::namespace::flags::HISTORY;

use self::cursor::{Cursor, CursorFile, is_remembered};
use super::ledger::{CONCURRENCY, DEPENDENTS, Ledger, STAGING, read_record, record_path};
use super::reference::LATEST;
use super::{Action, Event, Kind, manifest};
use crate::error::{Error, Result, optional};
use crate::path::{self, join};

/// An event of a watched path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Notice {
    /// The same each time that this event is delivered, also from a mirror, and for no other event.
    pub id: String,
    /// The path.
    pub path: String,
    /// What it holds.
    pub kind: Kind,
    /// What happened. An alias that has moved with the path's whole volume is a rollback without a user.
    #[serde(flatten)]
    pub event: Event,
}

/// Follows whatever releases are at a path, which need not exist yet.
pub struct Watcher {
    fs: Fs,
    cursor: Cursor,
    file: Option<CursorFile>,
    /// The cursor after the event that was returned last.
    pending: Option<Cursor>,
}

impl Watcher {
    /// Goes on where `cursor_file` says. Without one, or with a new one, starts now or with the path's first event.
    pub async fn start(fs: Fs, path: &str, cursor_file: Option<&Path>, from_beginning: bool) -> Result<Watcher> {
        let path = path::normalize(path)?;
        check_watchable(&fs, &path).await?;

        let file = cursor_file.map(CursorFile::lock).transpose()?;
        let cursor = match file.as_ref().map(|file| file.load(&path)).transpose()?.flatten() {
            Some(stored) => stored,
            None if from_beginning => Cursor::new(&path),
            None => present(&fs, &path).await?,
        };

        // Stored at once, so that a kill before the first event loses none.
        file.iter().try_for_each(|file| file.save(&cursor))?;
        Ok(Watcher { fs, cursor, file, pending: None })
    }

    /// Whether releases are at the path now.
    pub async fn exists(&self) -> Result<bool> {
        Ok(History::open(&self.fs, &self.cursor.path).await?.is_some())
    }

    /// The next event, if there is one yet. It is returned again until [`Watcher::advance`] is called.
    pub fn peek(&mut self) -> BoxFuture<'_, Result<Option<Notice>>> {
        Box::pin(async move {
            // The path may be deleted at any step.
            let Some((notice, after)) = optional(self.find_next().await)?.flatten() else { return Ok(None) };
            self.pending = Some(after);
            Ok(Some(notice))
        })
    }

    /// Moves past the event that [`Watcher::peek`] has returned, and stores the cursor.
    pub fn advance(&mut self) -> Result<()> {
        let Some(after) = self.pending.take() else { return Ok(()) };
        self.file.iter().try_for_each(|file| file.save(&after))?;
        self.cursor = after;
        Ok(())
    }

    async fn find_next(&mut self) -> Result<Option<(Notice, Cursor)>> {
        let path = self.cursor.path.clone();
        let Some(history) = History::open(&self.fs, &path).await? else { return Ok(None) };
        while let Some((number, stamp)) = self.cursor.last()
            && (number > history.count || history.stamp(number).await? != stamp)
        {
            self.cursor.forget_last();
        }

        for number in self.cursor.last().map_or(0, |(number, _)| number) + 1..=history.count {
            let event = read_record(&history.dir, "/", number).await?.event(number);
            let stamp = history.stamp(number).await?;
            let mut after = self.cursor.clone();
            after.pass(number, stamp);

            if event.action != Action::Create && !event.is_of_latest() {
                after.note_alias(&event);
                return Ok(Some((self.notice(format!("{number}-{stamp:x}"), event).await?, after)));
            }
            self.cursor = after;
        }

        if self.cursor.has_diverged { self.find_moved_alias(&history).await } else { Ok(None) }
    }

    /// An alias that is not where the events so far have left it.
    async fn find_moved_alias(&mut self, history: &History) -> Result<Option<(Notice, Cursor)>> {
        let Some(actual) = history.aliases(&self.fs, &self.cursor.path).await? else { return Ok(None) };
        let told = &self.cursor.aliases;
        let names: BTreeSet<&String> = actual.keys().chain(told.keys()).collect();
        let Some(alias) = names.into_iter().find(|alias| actual.get(*alias) != told.get(*alias)) else {
            self.cursor.has_diverged = false;
            return Ok(None);
        };

        let event = Event {
            number: history.count,
            time: manifest::now(),
            user: String::new(),
            user_id: 0,
            uid: 0,
            action: Action::Rollback,
            alias: Some(alias.clone()),
            version: actual.get(alias).copied(),
            previous: told.get(alias).copied(),
        };

        let id = format!("{}-{:x}-{alias}", history.count, self.cursor.newest_stamp);
        let mut after = self.cursor.clone();
        after.note_alias(&event);
        Ok(Some((self.notice(id, event).await?, after)))
    }

    async fn notice(&self, id: String, event: Event) -> Result<Notice> {
        let kind = Ledger::open(&self.fs, &self.cursor.path).await?.kind;
        Ok(Notice { id, path: self.cursor.path.clone(), kind, event })
    }
}

/// The records that a path has at one moment.
struct History {
    /// Stays in one volume, even if the path passes to another.
    dir: Fs,
    count: u64,
}

impl History {
    async fn open(fs: &Fs, path: &str) -> Result<Option<History>> {
        let Some(dir) = optional(fs.confine(path).await)?.map(Fs::stay_in_volume) else { return Ok(None) };
        let records =
            optional(dir.metadata(HISTORY).await.map_err(|error| weft_client::fs::Error::new(path, error.cause)))?;
        Ok(records.filter(|it| !it.flags().has(Flags::DISCARDED)).map(|it| History { dir, count: it.size }))
    }

    /// When a record was written, in nanoseconds. Clones and mirrors keep that time, so it identifies the record.
    async fn stamp(&self, number: u64) -> Result<u64> {
        let time = self.dir.metadata(record_path("/", number)).await?.mtime;
        Ok((time.secs as u64).wrapping_mul(1_000_000_000).wrapping_add(time.nanos.into()))
    }

    /// The aliases after the last record; `None` if the path has changed since.
    async fn aliases(&self, fs: &Fs, path: &str) -> Result<Option<BTreeMap<String, u64>>> {
        let mut aliases = Ledger::open(fs, path).await?.names().await?.aliases;
        aliases.remove(LATEST);

        let Some(now) = History::open(fs, path).await?.filter(|now| now.count == self.count) else { return Ok(None) };
        Ok((now.stamp(now.count).await? == self.stamp(self.count).await?).then_some(aliases))
    }
}

/// The cursor after the last record.
async fn present(fs: &Fs, path: &str) -> Result<Cursor> {
    let mut cursor = Cursor::new(path);
    while let Some(history) = History::open(fs, path).await? {
        let Some(aliases) = history.aliases(fs, path).await? else { continue };
        cursor.aliases = aliases;

        let numbers: Vec<u64> = (1..=history.count).filter(|number| is_remembered(*number, history.count)).collect();
        let stamps = stream::iter(numbers.clone()).map(|number| history.stamp(number)).buffered(CONCURRENCY);
        for (number, stamp) in numbers.into_iter().zip(stamps.try_collect::<Vec<_>>().await?) {
            cursor.pass(number, stamp);
        }
        break;
    }
    Ok(cursor)
}

/// Fails for a path at which nothing can ever be published.
async fn check_watchable(fs: &Fs, path: &str) -> Result<()> {
    if path::split(path).1.contains('@') {
        return Err(Error::Invalid(format!("{path}: name the path without `@`, and choose an alias with --alias")));
    }
    if optional(Ledger::open(fs, path).await)?.is_some() {
        return Ok(());
    }

    let Some(mut entries) = optional(fs.read_dir(path).await)? else { return Ok(()) };
    while let Some(entry) = entries.try_next().await? {
        if ![STAGING, DEPENDENTS, HISTORY].contains(&entry.name().to_string().as_str()) {
            let example = join(path, entry.name());
            return Err(Error::Invalid(format!("{path} is not the path of a release: it holds {example}")));
        }
    }
    Ok(())
}
