//! `NAMESPACE/NAME` as the path of a table, whose directory may have another name. `PATH/.` is always the directory.

use weft_client::fs::Fs;

use super::files::Files;
use super::names::{escape, follow, unescape};
use super::namespaces::{Entry, NAMES_DIR};
use crate::error::{At, Error, Result, optional, visible};
use crate::path::{canonicalize, join, normalize, split};
use crate::release::Source;

/// A name in a directory that has the entries of a namespace.
pub(crate) struct NamePath {
    /// Canonical.
    namespace: Source,
    /// As it was typed, with or without escapes.
    given: String,
    name: String,
}

/// What such a path stands for.
pub(crate) enum Meaning {
    /// The directory at that path.
    Itself,
    /// The table with that name, which is in this directory.
    Elsewhere(Source),
    /// The directory at that path, which holds the table with this name.
    Renamed(String),
}

impl NamePath {
    /// `None` for any other path. If the caller may not look into the parent, the path itself is out of reach too.
    pub(crate) async fn of(fs: &Fs, path: &Source) -> Result<Option<NamePath>> {
        let (namespace, given) = match path {
            Source::Cluster(path) => {
                let (namespace, given) = split(path.trim_end_matches('/'));
                (Source::Cluster(join(namespace, "")), given)
            }
            Source::Local(path) => {
                let Some(path) = path.to_str().map(|path| path.trim_end_matches('/')) else { return Ok(None) };
                let (namespace, given) = path.split_at(path.rfind('/').map_or(0, |at| at + 1));
                (Source::Local(std::path::Path::new(".").join(namespace)), given)
            }
        };

        let name = unescape(given).unwrap_or_else(|| given.into());
        let is_name = !matches!(given, "." | "..") && escape(&name).is_ok();
        if !is_name || visible(namespace.find(fs, NAMES_DIR).await)?.flatten().is_none() {
            return Ok(None);
        }

        let namespace = match namespace {
            Source::Cluster(dir) => Source::Cluster(canonicalize(fs, &dir).await?),
            Source::Local(dir) => Source::Local(dir.canonicalize().at(&dir)?),
        };
        Ok(Some(NamePath { namespace, given: given.into(), name }))
    }

    /// Fails if that is unknown, since the directory at the path may be that of another table.
    pub(crate) async fn meaning(&self, fs: &Fs) -> Result<Meaning> {
        let own = visible(Files::new(fs, self.namespace.below(&self.given)).pointer().await)?.flatten();
        let own_name = own.and_then(|pointer| pointer.name);
        let has_this_name = own_name.as_ref().is_some_and(|it| it.namespace == ".." && it.table == self.name);

        match Box::pin(self.follow_entry(fs)).await {
            Ok(Some(dir)) => Ok(Meaning::Elsewhere(dir)),
            Err(error) if error.is_transient() => Err(error),
            _ if has_this_name => Ok(Meaning::Itself),
            Ok(None) => Ok(own_name.map_or(Meaning::Itself, |name| Meaning::Renamed(name.table))),
            Err(error) => {
                let path = self.namespace.shown(&self.given);
                let why = format!(
                    "{path} may name an Iceberg table in another directory ({error}): give that directory, or \
                     {path}/. for the one at this path"
                );
                Err(if error.is_denied() { Error::Denied(why) } else { Error::Invalid(why) })
            }
        }
    }

    /// The directory of the table with this name, unless that is at the path itself.
    async fn follow_entry(&self, fs: &Fs) -> Result<Option<Source>> {
        let escaped = escape(&self.name).unwrap_or_default();
        let Some(way) = optional(Entry::way(fs, &self.namespace, &escaped).await)? else { return Ok(None) };
        if way == self.given {
            return Ok(None);
        }

        let start = match &self.namespace {
            Source::Cluster(dir) => dir.clone(),
            Source::Local(dir) => dir.display().to_string(),
        };
        let missing = || Error::NotFound(format!("{} is missing", self.namespace.shown(&way)));
        let path = follow(&start, &way).ok_or_else(missing)?;
        let dir = match self.namespace {
            Source::Cluster(_) => Source::Cluster(path.clone()),
            Source::Local(_) => Source::Local(path.clone().into()),
        };
        dir.find(fs, "").await?.ok_or_else(missing)?;

        let link = Files::new(fs, dir.clone()).pointer().await?.and_then(|pointer| pointer.name);
        match link.filter(|link| link.table == self.name) {
            Some(link) if follow(&path, &link.namespace) == follow(&start, "") => Ok(Some(dir)),
            // This is a copy of the namespace, under another name.
            Some(_) => Err(Error::Invalid(format!("{} belongs to another namespace", dir.shown("")))),
            None => Ok(None),
        }
    }
}

/// For those who grant, restrict or check access: fails if the path may name a table that is in another directory.
pub(crate) async fn check_is_directory(fs: &Fs, given: &str) -> Result<()> {
    let path = normalize(given)?;
    let typed = Source::Cluster(given.trim_start_matches("weft:").into());
    let Some(name) = Box::pin(NamePath::of(fs, &typed)).await? else { return Ok(()) };
    let Meaning::Elsewhere(Source::Cluster(dir)) = Box::pin(name.meaning(fs)).await? else { return Ok(()) };
    Err(Error::Invalid(format!(
        "the Iceberg table {path} has its files in {dir}: give {dir}/. for the table, or {path}/. for a directory with its name"
    )))
}
