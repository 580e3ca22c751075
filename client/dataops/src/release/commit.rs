//! Commits, as the Hugging Face Hub has them: the next version is the newest one plus changes, and shares its chunks.
//!
//! Commits to one path take turns. One that is overtaken by an ordinary publication starts again from that version.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use tokio::time::Instant;
use weft_client::Flags;

use super::content::sha256;
use super::erase::permitted;
use super::hashed_id::{ID_DIGITS, is_hashed_id, numbered_part};
use super::history::note;
use super::identity::Identities;
use super::ledger::{CONCURRENCY, Ledger, lost_race, user_name};
use super::private::{Visibility, make_private};
use super::publish::{Filled, Place};
use super::read_back::{self, Claim, unproven};
use super::reference::parse_version;
use super::staging::Staged;
use super::upload::{Blob, Previous, Upload};
use super::{Content, Entry, Info, Manifest, PublishOptions, Ref, Release, Releases, Source, manifest, tree};
use crate::RevisionCache;
use crate::catalog::Catalog;
use crate::dir::Dir;
use crate::error::{Error, Result, optional, visible};
use crate::governance::inputs::Origins;
use crate::iceberg::pointer::POINTER;
use crate::path::{self, join, split};
use crate::task::detached;

const LOCK: &str = "commit.lock";
/// A commit's id holds its version in this many hexadecimal digits.
const VERSION_DIGITS: usize = 8;
const CACHED_ID_BYTES: usize = 256;

/// The changes of one commit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Commit {
    /// It becomes the version's message.
    pub message: String,
    /// The id of the commit that must be the newest, or a start of it that is not ambiguous.
    pub parent: Option<String>,
    /// In order, each with its path in the version.
    pub changes: Vec<(String, Change)>,
}

/// What a commit does to a path.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Change {
    /// Puts a file with this content there.
    Write(Bytes),
    /// Puts the file with this SHA-256 there: an upload, or a file of any version.
    Link(String),
    /// Removes a file.
    Delete,
    /// Removes a directory with all that is in it.
    DeleteDirectory,
}

/// A version as a commit. A path without versions has an empty one, with the number 0.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Tree {
    /// 40 hexadecimal digits. They begin with a letter from feature level 12 on, and are otherwise [`Info::commit_id`].
    pub commit_id: String,
    /// Its directory in the cluster.
    pub directory: String,
    /// `None` for the empty commit.
    pub manifest: Option<Arc<Manifest>>,
}

impl Info {
    /// An id that names the commit at every gateway: 8 hexadecimal digits of its number, and 32 of its digest.
    pub fn commit_id(&self) -> String {
        commit_id(self.version, &self.digest)
    }
}

fn commit_id(version: u64, digest: &str) -> String {
    format!("{version:08x}{}", &digest.trim_start_matches("sha256:")[..32])
}

/// Whether a revision has the form of a commit's id, or of the start of one. No alias begins with 0, and clients shorten
/// an id to no fewer than 5 digits.
fn is_commit_id(revision: &str) -> bool {
    let is_short = revision.starts_with('0') && (5..40).contains(&revision.len());
    (is_short || revision.len() == 40) && revision.bytes().all(|digit| digit.is_ascii_hexdigit())
}

/// The lowest version whose commit's id may begin with these hexadecimal digits.
fn first_version_with(digits: &str) -> u64 {
    let padded = digits.chars().filter_map(|digit| digit.to_digit(16)).chain(std::iter::repeat(0));
    padded.take(VERSION_DIGITS).fold(0, |version, digit| version * 16 + u64::from(digit))
}

/// The version in a commit's id. `None` for a zero-padded number, and for too few digits to name one version.
pub(crate) fn version_of_commit(id: &str) -> Option<u64> {
    if !is_commit_id(id) || id.len() < VERSION_DIGITS {
        return None;
    }

    let version = first_version_with(numbered_part(id));
    let is_decimal = id.bytes().all(|digit| digit.is_ascii_digit());
    let is_number = is_decimal && (id.len() < Tree::MIN_ID_DIGITS || version == 0);
    (!is_number).then_some(version)
}

impl Tree {
    /// So many digits of an id always name their commit. Fewer may be ambiguous.
    pub const MIN_ID_DIGITS: usize = 12;

    fn empty(ledger: &Ledger) -> Tree {
        Tree { commit_id: commit_id(0, &manifest::digest(&[])), directory: join(&ledger.path, 0), manifest: None }
    }

    /// The number of the version.
    pub fn version(&self) -> u64 {
        self.manifest.as_ref().map_or(0, |manifest| manifest.info.version)
    }

    /// In order of their paths.
    pub fn entries(&self) -> &[Entry] {
        self.manifest.as_ref().map_or(&[], |manifest| &manifest.files)
    }

    fn id_starts_with(&self, digits: &str) -> bool {
        let id = match &self.manifest {
            Some(manifest) if is_hashed_id(digits) => manifest.info.hashed_id(),
            Some(manifest) => manifest.info.commit_id(),
            None => self.commit_id.clone(),
        };
        id.starts_with(&digits.to_ascii_lowercase())
    }

    /// `None` unless the entry is a regular file.
    pub(super) fn claim(&self, entry: &Entry) -> Option<Claim> {
        let Content::File { size, sha256, .. } = &entry.content else { return None };
        Some(Claim { path: join(&self.directory, &entry.path), size: *size, sha256: sha256.clone() })
    }

    fn files_by_hash(&self) -> impl Iterator<Item = (&String, &Entry)> {
        self.entries().iter().filter_map(|entry| match &entry.content {
            Content::File { sha256, .. } => Some((sha256, entry)),
            _ => None,
        })
    }
}

impl Releases {
    /// Creates a path without versions, and returns whether it is new. A private one admits its owner and, unless
    /// its directory has the owner's name, the groups that the directory is shared with.
    pub fn create<'a>(&'a self, path: &'a str, is_private: bool) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            if optional(self.ledger(path).await)?.is_some() {
                return Ok(false);
            }

            let path = super::draft::check_path(path)?;
            let user = user_name(&self.fs).await?;
            let parent = self.make_team(split(&path).0, &user).await?;
            let is_new = parent.entry(split(&path).1).await?.is_none();
            if is_private {
                Box::pin(make_private(&parent, split(&path).1, &user)).await?;
            }

            let created = Ledger::create(&self.fs, &path, self.kind, &user).await;
            if created.is_err() && is_new {
                // It would keep other users from the name.
                let _ = self.fs.remove_dir(&path).await;
            }
            created.map(|_| true)
        })
    }

    /// Opens the directory for a new path. A missing one is shared, unless it has the user's name.
    async fn make_team(&self, path: &str, user: &str) -> Result<Dir> {
        let above = Dir::open_shared_parent(&self.fs, path).await?;
        let dir = match (optional(Dir::open(&self.fs, &join(path, "")).await)?, split(path).1) {
            (Some(dir), _) => dir,
            (None, team) if team == user => above.make(team).await?,
            (None, team) => above.make_shared(team, above.attr.mode).await?,
        };

        if dir.attr.flags().has(Flags::LEDGER) {
            return Err(Error::Invalid(format!(
                "{path} has versions of its own, and cannot be a team: use another name"
            )));
        }
        Ok(dir)
    }

    /// The version that a revision names: `main`, an alias, a number or the id of a commit. `None` if there is none.
    pub fn tree<'a>(
        &'a self,
        path: &'a str,
        revision: &'a str,
        cache: &'a RevisionCache,
    ) -> BoxFuture<'a, Result<Option<Tree>>> {
        Box::pin(async move {
            let ledger = self.ledger(path).await?;
            let by_commit = version_of_commit(revision);
            let version = match (by_commit, revision.parse()) {
                (Some(version), _) if ledger.is_erased(version).await? => None,
                (Some(version), _) => Some(version),
                _ if revision == "main" => Some(ledger.newest().await?),
                (None, Ok(Ref::Version(number))) if ledger.may_be_other_commit(revision, number, cache).await? => None,
                (None, Ok(at)) => optional(ledger.resolve_revision(&at).await)?,
                (None, Err(_)) => None,
            };

            let Some(version) = version else { return Ok(None) };
            let Some(mut tree) = optional(ledger.as_commit(version, cache).await)? else { return Ok(None) };
            if by_commit.is_some() && !tree.id_starts_with(revision) {
                return Ok(None);
            }
            if by_commit.is_some() && revision.len() == ID_DIGITS {
                // A client looks in its cache under the id that it has asked for.
                tree.commit_id = revision.to_ascii_lowercase();
            }
            Ok(Some(tree))
        })
    }

    /// As [`Releases::versions`], each with its [`Tree::commit_id`].
    pub fn commits<'a>(&'a self, path: &'a str) -> BoxFuture<'a, Result<Vec<(Release, String)>>> {
        Box::pin(async move {
            let ledger = self.ledger(path).await?;
            let names = ledger.names().await?;
            let reads = stream::iter(names.versions.clone()).map(|version: u64| ledger.read_commit(version));
            let mut reads = reads.buffered(CONCURRENCY);

            let mut commits = Vec::new();
            while let Some(read) = reads.next().await {
                let Some((info, id)) = permitted(optional(read))?.flatten() else { continue };
                let aliases = names.aliases_of(info.version);
                commits.push((Release { path: ledger.path.clone(), aliases, info }, id));
            }
            Ok(commits)
        })
    }

    /// Publishes the newest version with these changes, unless they change nothing, and returns the commit's id.
    /// `None` if the newest is not [`Commit::parent`].
    pub async fn commit(&self, path: &str, commit: Commit, cache: Arc<RevisionCache>) -> Result<Option<String>> {
        let deadline = read_back::deadline();
        let ledger = self.ledger(path).await?;
        let lock = Dir::open(&self.fs, &ledger.staging_path()).await?.lock(LOCK).await?.0;

        let releases = self.clone();
        let work = move || async move {
            let _lock = lock;
            loop {
                let committed = releases.try_commit(&ledger, &commit, &cache, deadline).await;
                if !lost_race(&committed) {
                    return committed;
                }
            }
        };
        detached(move || work().boxed_local()).await
    }

    /// `deadline` ends the reading back of files.
    async fn try_commit(
        &self,
        ledger: &Ledger,
        commit: &Commit,
        cache: &RevisionCache,
        deadline: Instant,
    ) -> Result<Option<String>> {
        let newest = ledger.names().await?.versions.pop_last().unwrap_or(0);
        let base = ledger.as_commit(newest, cache).await?;
        if let Some(parent) = &commit.parent
            && !Box::pin(ledger.is_parent(&base, parent)).await?
        {
            return Ok(None);
        }

        let blobs = Blobs::find(ledger, &base, commit, cache).await?;
        let (entries, sources) = apply(&base, commit, &blobs.by_hash)?;

        // The same content again is a change if it replaces a file that cannot be read.
        let is_same =
            entries == base.entries() && unproven(&self.fs, replaced(&base, commit, &blobs), deadline).await.is_empty();
        let id = if is_same {
            // The commit that this one repeats may have stopped before its last step.
            ledger.repair_latest(note("publish", &user_name(&self.fs).await?)).await?;
            base.commit_id
        } else {
            let info = self.publish_entries(ledger, &base, &commit.message, entries, sources).await?;
            match ledger.read_commit(info.version).await {
                Ok((_, id)) => id,
                // The commit is made, and this id names it too.
                Err(_) => info.commit_id(),
            }
        };

        for upload in blobs.uploads {
            // What stays expires.
            let _ = self.fs.remove_file(upload).await;
        }
        Ok(Some(id))
    }

    /// The new version keeps the environment, but not the metrics: it may have other weights.
    async fn publish_entries(
        &self,
        ledger: &Ledger,
        base: &Tree,
        message: &str,
        mut entries: Vec<Entry>,
        blobs: HashMap<String, Blob>,
    ) -> Result<Info> {
        let options = PublishOptions { message: message.into(), ..PublishOptions::default() };
        let (mut info, mut provenance) = self.describe(&options).await?;
        if let Some(env) = base.manifest.as_ref().and_then(|manifest| manifest.info.environment.as_ref()) {
            let (_, theirs) = Info::read_with_provenance(&self.fs, &base.directory).await?;
            info.environment = self.find_dependency(env, &theirs, &ledger.path).await?;
        }
        provenance.identities = Identities::of(&self.fs, &info).await?;

        let is_unlisted = base.version() > 0 && ledger.visibility(base.version()).await? == Some(Visibility::Unlisted);
        let visibility = if is_unlisted {
            Visibility::Unlisted
        } else if self.is_private(&ledger.path).await? {
            Visibility::Private
        } else {
            Visibility::Listed
        };

        let mut origins = Origins::default();
        for (version, dir) in carried_over(&ledger.path, &blobs) {
            origins.add_path(&self.fs, dir, &format!("{}@{version}", ledger.path)).await?;
        }
        provenance.resolved = origins.resolved(&self.fs).await?;

        let staged = Staged::begin(ledger, manifest::encode(&info, &provenance, &[]), &origins).await?;
        let fill = async {
            let mut warnings = ledger.empty_trash().await?;
            let root = &Source::Cluster(base.directory.clone());
            let previous = Previous::default();
            let upload =
                Upload { staged: &staged, root, live_root: None, previous, blobs, progress: &(), uploaded: 0.into() };
            let top = upload.run(&mut entries).await?;

            let filled = Filled { info, provenance, entries, top, visibility, place: Place::After(base.version()) };
            filled.conclude(&upload, None, &mut warnings).await
        };
        let filled = fill.await;
        let release = staged.abandon_if_failed(filled).await?;

        // It may have been made private meanwhile.
        let is_listed = visibility == Visibility::Listed && matches!(self.is_private(&ledger.path).await, Ok(false));
        if is_listed && let Err(error) = Catalog::new(self.fs.clone()).add(&ledger.path).await {
            tracing::warn!(%error, path = ledger.path, "the catalog entry is out of date");
        }
        Ok(release.info)
    }

    /// The path that a symlink in a version leads to, relative to the version.
    pub async fn follow(&self, tree: &Tree, path: &str) -> Result<Option<String>> {
        let target = optional(path::canonicalize(&self.fs, &join(&tree.directory, path)).await)?;
        Ok(target.and_then(|target| Some(target.strip_prefix(&join(&tree.directory, ""))?.to_string())))
    }
}

impl Ledger {
    /// The version of `@latest`, or 0.
    async fn newest(&self) -> Result<u64> {
        match optional(self.resolve(&Ref::latest()).await)? {
            Some(version) => Ok(version),
            None => Ok(self.names().await?.versions.pop_last().unwrap_or(0)),
        }
    }

    /// A version's description, and the id that the Hub shows for it.
    fn read_commit(&self, version: u64) -> BoxFuture<'_, Result<(Info, String)>> {
        Box::pin(async move {
            let (info, provenance) = Info::read_with_provenance(&self.fs, &join(&self.path, version)).await?;
            let info = Info { version, ..info };
            let id = if provenance.hashed_id { info.hashed_id() } else { info.commit_id() };
            Ok((info, id))
        })
    }

    /// Whether `parent` names `base`. Fails if it may also name another commit.
    async fn is_parent(&self, base: &Tree, parent: &str) -> Result<bool> {
        if !base.id_starts_with(parent) {
            return Ok(false);
        }
        // The empty commit has no work that could be overwritten.
        if base.version() == 0 || !(1..Tree::MIN_ID_DIGITS).contains(&parent.len()) {
            return Ok(true);
        }
        if is_hashed_id(parent) {
            return Ok(self.find_commit(parent).await? == Some(base.version()));
        }

        // These digits hold little but the number, which a deleted repository of the same name has also used.
        if is_hashed_id(&base.commit_id) {
            return Ok(false);
        }
        let least = Tree::MIN_ID_DIGITS;
        Err(Error::Invalid(format!("the parent commit {parent} is ambiguous: give at least {least} digits of its id")))
    }

    /// Includes versions that are retired or rolled back, whose ids clients may still hold.
    async fn last_number(&self) -> Result<u64> {
        Ok(Box::pin(self.numbering()).await?.last)
    }

    /// Whether the digits of a zero-padded `number` may also begin the id of another version's commit.
    async fn may_be_other_commit(&self, digits: &str, number: u64, cache: &RevisionCache) -> Result<bool> {
        let other = first_version_with(digits);
        if !is_commit_id(digits) || other == number || other > self.last_number().await? {
            return Ok(false);
        }
        if digits.len() <= VERSION_DIGITS {
            return Ok(true);
        }

        let tree = visible(Box::pin(self.as_commit(other, cache)).await)?;
        Ok(tree.is_none_or(|tree| tree.id_starts_with(digits)))
    }

    pub(super) async fn as_commit(&self, version: u64, cache: &RevisionCache) -> Result<Tree> {
        if version == 0 {
            return Ok(Tree::empty(self));
        }
        let directory = join(&self.path, version);
        // Opening it checks the caller's access.
        let attr = self.fs.open(join(&directory, super::MANIFEST)).await?.metadata().await?;

        let manifest = match cache.get(&attr, "") {
            Some(manifest) => manifest,
            None => {
                let mut manifest = Manifest::read(&self.fs, &directory).await?;
                manifest.info.version = version;
                let manifest = Arc::new(manifest);
                cache.put(&attr, "", manifest.clone(), 2 * attr.size as usize);
                manifest
            }
        };
        let id = match cache.get::<String>(&attr, "id") {
            Some(id) => id,
            None => {
                let id = Arc::new(self.read_commit(version).await?.1);
                cache.put(&attr, "id", id.clone(), CACHED_ID_BYTES);
                id
            }
        };
        Ok(Tree { commit_id: String::clone(&id), directory, manifest: Some(manifest) })
    }
}

/// The files that a commit names by their hashes.
struct Blobs {
    /// The path in the cluster, and the size.
    by_hash: HashMap<String, (String, u64)>,
    uploads: Vec<String>,
}

impl Blobs {
    async fn find(ledger: &Ledger, base: &Tree, commit: &Commit, cache: &RevisionCache) -> Result<Blobs> {
        let mut blobs = Blobs { by_hash: HashMap::new(), uploads: Vec::new() };
        blobs.add(base);

        let mut older = ledger.names().await?.versions;
        for (path, change) in &commit.changes {
            let Change::Link(hash) = change else { continue };
            let upload = ledger.upload_path(hash)?;
            if let Some(found) = optional(ledger.fs.metadata(&upload).await)? {
                blobs.by_hash.insert(hash.clone(), (upload.clone(), found.size));
                blobs.uploads.push(upload);
            }

            while !blobs.by_hash.contains_key(hash) {
                let missing = || Error::Invalid(format!("the content of {path} was not uploaded, or has expired"));
                let version = older.pop_last().ok_or_else(missing)?;
                permitted(optional(ledger.as_commit(version, cache).await))?
                    .flatten()
                    .iter()
                    .for_each(|tree| blobs.add(tree));
            }
        }
        Ok(blobs)
    }

    fn add(&mut self, tree: &Tree) {
        for (hash, entry) in tree.files_by_hash() {
            self.by_hash.entry(hash.clone()).or_insert_with(|| (join(&tree.directory, &entry.path), entry.size()));
        }
    }
}

/// The directories of earlier versions from which a commit takes files, each with its version. Pure.
fn carried_over<'a>(ledger: &str, blobs: &'a HashMap<String, Blob>) -> BTreeSet<(u64, &'a str)> {
    let of_version = |blob: &'a Blob| {
        let Blob::Stored(path) = blob else { return None };
        let version = path::components(path.strip_prefix(ledger)?).next()?;
        Some((parse_version(version.as_bytes())?, split(path).0))
    };
    blobs.values().filter_map(of_version).collect()
}

/// The files of `base` at whose paths a commit puts bytes that it has brought. Pure.
fn replaced(base: &Tree, commit: &Commit, blobs: &Blobs) -> Vec<Claim> {
    let uploads: HashSet<&String> = blobs.uploads.iter().collect();
    let has_bytes = |change: &Change| match change {
        Change::Write(_) => true,
        Change::Link(hash) => uploads.contains(&blobs.by_hash[hash].0),
        Change::Delete | Change::DeleteDirectory => false,
    };

    let brought = commit.changes.iter().filter(|(_, change)| has_bytes(change));
    let paths: HashSet<&str> = brought.map(|(path, _)| path.trim_end_matches('/')).collect();
    let entries = base.entries().iter().filter(|entry| paths.contains(entry.path.as_str()));
    entries.filter_map(|entry| base.claim(entry)).collect()
}

/// The entries after a commit, and the content of each file by its path. Pure.
fn apply(
    base: &Tree,
    commit: &Commit,
    by_hash: &HashMap<String, (String, u64)>,
) -> Result<(Vec<Entry>, HashMap<String, Blob>)> {
    let mut all: BTreeMap<_, _> = base.entries().iter().map(|each| (each.path.clone(), each.content.clone())).collect();
    // As in git, a directory goes with its last file.
    for entry in base.entries() {
        all.remove(split(&entry.path).0);
    }

    let mut written = HashMap::new();
    for (path, change) in &commit.changes {
        let path = path.trim_end_matches('/');
        let executable = matches!(all.get(path), Some(Content::File { executable: true, .. }));
        match change {
            Change::Write(bytes) => {
                let hash = sha256(bytes);
                written.insert(hash.clone(), bytes.clone());
                all.insert(path.into(), Content::File { size: bytes.len() as u64, sha256: hash, executable });
            }
            Change::Link(hash) => {
                all.insert(path.into(), Content::File { size: by_hash[hash].1, sha256: hash.clone(), executable });
            }
            Change::Delete | Change::DeleteDirectory => remove(&mut all, path, *change == Change::DeleteDirectory)?,
        }
    }

    for path in all.keys().cloned().collect::<Vec<_>>() {
        for dir in path.match_indices('/').map(|(end, _)| &path[..end]) {
            if *all.entry(dir.into()).or_insert(Content::Directory) != Content::Directory {
                return Err(Error::Invalid(format!("{dir:?} cannot be both a file and the directory of {path:?}")));
            }
        }
    }

    let entries: Vec<Entry> = all.into_iter().map(|(path, content)| Entry { path, content }).collect();
    if entries.len() > tree::MAX_ENTRIES {
        return Err(Error::Invalid(format!("a version has at most {} entries", tree::MAX_ENTRIES)));
    }
    tree::check(&entries).map_err(Error::Invalid)?;
    if let Some(pointer) = entries.iter().find(|entry| split(&entry.path).1 == POINTER) {
        let why = "belongs to an Iceberg table, which only `weft dataset publish` can put into a version";
        return Err(Error::Invalid(format!("{} {why}", pointer.path)));
    }

    // An unchanged file keeps its own chunks, since another with the same hash may have lost them.
    let changed: HashSet<&str> = commit.changes.iter().map(|(path, _)| path.trim_end_matches('/')).collect();
    let blob = |entry: &Entry| {
        let Content::File { sha256, .. } = &entry.content else { return None };
        let stored = || match changed.contains(entry.path.as_str()) {
            true => Blob::Stored(by_hash[sha256].0.clone()),
            false => Blob::Stored(join(&base.directory, &entry.path)),
        };
        Some((entry.path.clone(), written.get(sha256).cloned().map_or_else(stored, Blob::Bytes)))
    };
    let blobs = entries.iter().filter_map(blob).collect();
    Ok((entries, blobs))
}

fn remove(all: &mut BTreeMap<String, Content>, path: &str, is_directory: bool) -> Result<()> {
    // `0` follows `/`.
    let below = all.range(format!("{path}/")..format!("{path}0")).filter(|_| is_directory);
    let below: Vec<String> = below.map(|(path, _)| path.clone()).collect();
    if all.remove(path).is_none() && below.is_empty() {
        return Err(Error::NotFound(format!("A file with this name doesn't exist: {path}")));
    }

    below.iter().for_each(|path| drop(all.remove(path)));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::manifest::tests::{file, manifest};
    use super::*;

    fn after(changes: &[(&str, Change)]) -> Result<Vec<String>> {
        let dir = |path: &str| Entry { path: path.into(), content: Content::Directory };
        let manifest = manifest(vec![dir("d"), file("d.txt", "01"), file("d/f", "00"), dir("empty")]);
        let base = Tree { commit_id: String::new(), directory: "/m/1".into(), manifest: Some(Arc::new(manifest)) };
        let mut blobs = Blobs { by_hash: HashMap::new(), uploads: Vec::new() };
        blobs.add(&base);

        let changes = changes.iter().map(|(path, change)| (path.to_string(), change.clone())).collect();
        let entries = apply(&base, &Commit { changes, ..Commit::default() }, &blobs.by_hash)?.0;
        Ok(entries.into_iter().map(|entry| entry.path).collect())
    }

    #[test]
    fn short_ids_differ_from_padded_numbers() {
        for (id, version) in [("000000101111", 16), ("00000010a", 16), ("0000000A", 10), ("00000000e", 0)] {
            assert_eq!(version_of_commit(id), Some(version), "{id}");
        }
        for other in ["16", "00007", "00000010", "000000000016", "000000a", "deadbeefcafe"] {
            assert_eq!(version_of_commit(other), None, "{other}");
        }
        assert_eq!(["00000", "00001", "0000001", "000000012"].map(first_version_with), [0, 4096, 16, 1]);
    }

    #[test]
    fn directories_come_and_go_with_their_files() {
        assert_eq!(after(&[]).unwrap(), ["d", "d.txt", "d/f", "empty"]);
        assert_eq!(after(&[("d/", Change::DeleteDirectory)]).unwrap(), ["d.txt", "empty"]);

        let moved = [("a/b/c", Change::Link("00".into())), ("d/f", Change::Delete)];
        assert_eq!(after(&moved).unwrap(), ["a", "a/b", "a/b/c", "d.txt", "empty"]);
    }

    /// A version with two equal files, and a commit that names their hash at the first.
    fn twins() -> (Tree, Commit, Blobs) {
        let manifest = manifest(vec![file("a", "00"), file("b", "00")]);
        let base = Tree { commit_id: String::new(), directory: "/m/1".into(), manifest: Some(Arc::new(manifest)) };
        let mut blobs = Blobs { by_hash: HashMap::new(), uploads: Vec::new() };
        blobs.add(&base);

        (base, Commit { changes: vec![("a".into(), Change::Link("00".into()))], ..Commit::default() }, blobs)
    }

    #[test]
    fn an_unchanged_file_keeps_its_own_chunks() {
        let (base, commit, blobs) = twins();
        let sources = apply(&base, &commit, &blobs.by_hash).unwrap().1;
        assert!(matches!(&sources["b"], Blob::Stored(path) if path == "/m/1/b"));
    }

    #[test]
    fn an_upload_is_dropped_only_if_the_file_that_it_repeats_is_read_back() {
        let (base, commit, mut blobs) = twins();
        assert!(replaced(&base, &commit, &blobs).is_empty());

        blobs.by_hash.insert("00".into(), ("upload".into(), 1));
        blobs.uploads.push("upload".into());
        let paths: Vec<String> = replaced(&base, &commit, &blobs).into_iter().map(|claim| claim.path).collect();
        assert_eq!(paths, ["/m/1/a"]);
    }

    #[test]
    fn a_commit_inherits_only_from_the_versions_whose_files_it_takes() {
        let paths = ["/m/1/a", "/m/1/b", "/m/3/d/c", "/m/.staging/upload-00"];
        let blobs = HashMap::from(paths.map(|path| (path.to_string(), Blob::Stored(path.into()))));
        assert_eq!(carried_over("/m", &blobs), BTreeSet::from([(1, "/m/1"), (3, "/m/3/d")]));
    }

    #[test]
    fn a_path_must_be_a_place_in_the_tree() {
        for path in ["../a", "/a", "a//b", "", "d", "d.txt/a", super::super::MANIFEST] {
            assert!(matches!(after(&[(path, Change::Write("x".into()))]), Err(Error::Invalid(_))), "{path}");
        }
        assert!(matches!(after(&[("d", Change::Delete)]), Err(Error::NotFound(_))));
    }
}
