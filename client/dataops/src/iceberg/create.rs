//! Creating and registering tables. The directories of two tables never overlap.

use futures::TryStreamExt;
use weft_client::fs::WalkOptions;
use weft_client::{Attr, Kind, XattrMode, XattrName};

use super::commit::check_files;
use super::error::{Error, Result, invalid};
use super::format::{Commit, Location, Metadata, NewTable};
use super::names::escape;
use super::namespaces::{NAMES_DIR, Namespace};
use super::pointer::{METADATA_DIR, POINTER, Pointer};
use super::references::References;
use super::rename::Locked;
use super::table::{Listing, Loaded, Next, is_in_place, now_ms, uuid};
use super::{TableName, Warehouse, releases, vacancy_mark};
use crate::dir::Dir;
use crate::error::At;
use crate::path::{components, is_within, join, split};
use crate::random;

/// The keys of a view hold a location twice, and have at most 1,024 bytes.
const MAX_LOCATION_BYTES: usize = 320;

/// On a directory that was empty when the table with this UUID was staged in it. Trino wants no file there.
pub(crate) const STAGED_XATTR: &str = "user.weft.staged-table";

/// A table that is about to get a name.
struct Candidate {
    dir: Dir,
    metadata: Metadata,
    /// The file that the metadata comes from, or empty.
    previous: String,
    owns_directory: bool,
}

impl Warehouse {
    /// Creates a table. With `stage-create` it only prepares a directory, and a commit creates the table later.
    pub async fn create(&self, namespace: &[String], request: NewTable) -> Result<Loaded> {
        let name = TableName::new(namespace, &request.name);
        let namespace = self.namespace_for(&name).await?;
        let uuid = uuid();

        let path = match &request.location {
            Some(location) => self.path_in(&namespace, location)?,
            None => self.default_path(&namespace, &name.name).await?,
        };
        let metadata = request.metadata(uuid.clone(), &self.url(&path), now_ms()).map_err(invalid)?;

        let dir = self.make_table_dir(&path).await?;
        let owns_directory = dir.attr.size == 0;
        if request.stage_create != Some(true) {
            let candidate = Candidate { dir, metadata, previous: String::new(), owns_directory };
            return Box::pin(self.add(&namespace, &name, candidate)).await;
        }

        self.check_free(&dir, owns_directory).await?;
        self.check_policies(&dir, None, &namespace, &name.name).await?;
        if owns_directory {
            let set = dir.volume.set_xattr(dir.fs.cred(), dir.attr.ino, staged_xattr(), uuid.into(), XattrMode::Set);
            set.await.at(self.cluster_path(&dir))?;
        }
        Loaded::new(None, metadata).await
    }

    pub(super) async fn commit_creation(&self, name: &TableName, commit: &Commit) -> Result<Loaded> {
        let create = async {
            let namespace = self.namespace_for(name).await?;
            let metadata = commit.apply(None, now_ms())?;
            let dir = self.make_table_dir(&self.path_in(&namespace, &metadata.location)?).await?;
            check_files(&self.files(&dir), commit).await?;

            let staged_for = dir.volume.get_xattr(dir.fs.cred(), dir.attr.ino, staged_xattr()).await;
            let owns_directory = dir.attr.size == 0 || staged_for.is_ok_and(|uuid| uuid == metadata.table_uuid);
            let candidate = Candidate { dir, metadata, previous: String::new(), owns_directory };
            Box::pin(self.add(&namespace, name, candidate)).await
        };
        match create.await {
            Err(Error::Exists(why)) => Err(Error::Conflict(why)),
            created => created,
        }
    }

    /// Makes the files of a table in this bucket a table of the catalog. They may have been written at another URL,
    /// such as that of a mount. Another catalog that has the table must not be used for it any more.
    pub async fn register(&self, name: &TableName, metadata_location: &str) -> Result<Loaded> {
        let namespace = self.namespace_for(name).await?;
        let example = format!("{}/PATH/{METADATA_DIR}/00001-ID.metadata.json", self.url(""));
        let misplaced =
            || invalid(format!("{metadata_location} is not a metadata file in this bucket, as {example} is"));

        let path = format!("/{}", Location::new(&self.url("")).path_to(metadata_location).ok_or_else(misplaced)?);
        let (table_path, _) = path.rsplit_once(&format!("/{METADATA_DIR}/")).ok_or_else(misplaced)?;
        self.check_path(table_path)?;
        self.directory(table_path).await?.ok_or_else(misplaced)?;
        let dir = self.make_table_dir(table_path).await?;
        self.check_free(&dir, false).await?;
        let is_outside = !is_within(&dir.path, &namespace.dir.path);
        if is_outside && !self.may_lie_outside(&dir, &namespace).await? {
            let [from, to] = [&dir, &namespace.dir].map(|dir| self.cluster_path(dir));
            return Err(invalid(format!(
                "the shares and policies of {to} would not hold for {from}: move that directory there with `weft mv`, \
                 and register its metadata file at the new URL"
            )));
        }

        let files = self.files(&dir);
        let previous = path[table_path.len() + 1..].to_string();
        let (mut metadata, share) = files.metadata(&previous).await?;
        metadata.check_contained().map_err(invalid)?;
        if let Some(snapshot) = metadata.current_snapshot() {
            let list = Location::new(&metadata.location).file(&snapshot.manifest_list).map_err(invalid)?;
            files.size(&list).await?.ok_or_else(|| invalid(format!("{} is missing", join(&files.shown, list))))?;
        }

        if is_in_place(&metadata, &files) {
            Box::pin(References::of(&files, &metadata)).await?;
        } else {
            self.relocate_files(&dir, &mut metadata).await?;
        }
        // The holder of a namespace's lock may wait for memory.
        drop(share);

        let candidate = Candidate { dir, metadata, previous, owns_directory: false };
        let added = Box::pin(self.add(&namespace, name, candidate)).await?;
        if !is_outside {
            return Ok(added);
        }

        let lock = namespace.lock(&name.namespace).await?;
        Box::pin(self.recheck_outlying(Locked { namespace: &namespace, name: &name.name, lock: &lock })).await?;
        drop(lock);
        Box::pin(self.load(name)).await
    }

    /// The namespace of a name that is free.
    pub(super) async fn namespace_for(&self, name: &TableName) -> Result<Namespace> {
        releases::check_writable(&name.namespace)?;
        if [".", ".."].contains(&name.name.as_str()) {
            return Err(invalid("a table cannot be called . or .., since no URL could name it"));
        }
        let namespace = self.namespace(&name.namespace).await?;
        self.check_name_free(&namespace, name).await?;
        Ok(namespace)
    }

    pub(super) async fn check_name_free(&self, namespace: &Namespace, name: &TableName) -> Result<()> {
        match self.find_in(namespace, &name.name).await? {
            Some(_) => Err(Error::Exists(format!("the table {name} already exists"))),
            None => Ok(()),
        }
    }

    async fn add(&self, namespace: &Namespace, name: &TableName, candidate: Candidate) -> Result<Loaded> {
        let Candidate { dir, metadata, previous, owns_directory } = candidate;
        self.check_policies(&dir, None, namespace, &name.name).await?;

        let lock = namespace.lock(&name.namespace).await?;
        self.check_name_free(namespace, name).await?;
        let revision = self.check_free(&dir, owns_directory).await?;
        namespace.put_entry(&name.name, &dir.path, None, &lock).await?;

        let mut pointer = Pointer::new(previous);
        pointer.name = Some(namespace.name_for(&dir.path, &name.name));
        pointer.owns_directory = owns_directory && revision.is_none();
        let stored = self.store(Next { dir: &dir, pointer, revision, listing: Listing::Add }, metadata, None).await?;
        stored.ok_or_else(|| self.taken(&dir.path))
    }

    /// The directory with the table's name, unless that has the files of a renamed or dropped one.
    pub(super) async fn default_path(&self, namespace: &Namespace, name: &str) -> Result<String> {
        let escaped = escape(name)?;
        let path = join(&namespace.dir.path, &escaped);
        let is_free = match namespace.dir.subdirectory(&escaped).await? {
            Some(dir) => Box::pin(clear(&dir)).await.unwrap_or(false),
            None => {
                crate::error::optional(self.root.fs.symlink_metadata(&path).await).is_ok_and(|it| it.is_none())
                    && !Box::pin(self.is_left_vacant(&path)).await?
            }
        };

        let path = if is_free { path } else { with_suffix(&path) };
        self.check_path(&path).map(|()| path)
    }

    /// The jobs of a table that has moved away may still write there. With a policy, the name's next table needs the place.
    async fn is_left_vacant(&self, path: &str) -> Result<bool> {
        Ok(vacancy_mark(&self.root.fs, path).await?.is_some()
            && self.attached().await?.iter().all(|(at, _)| at != path))
    }

    fn path_in(&self, namespace: &Namespace, location: &str) -> Result<String> {
        let url = self.url(&namespace.dir.path);
        let below = Location::new(&url).file(location);
        let below =
            below.map_err(|_| invalid(format!("the location {location} is not below that of its namespace, {url}")))?;

        let path = join(&namespace.dir.path, below);
        self.check_path(&path).map(|()| path)
    }

    fn check_path(&self, path: &str) -> Result<()> {
        if path.is_empty() || components(path).any(|part| part.starts_with('.')) || path.contains(['?', '#']) {
            return Err(invalid(format!(
                "{} cannot be a table's directory: it is the bucket, hidden, or has ? or #",
                self.url(path)
            )));
        }
        if self.url(path).len() > MAX_LOCATION_BYTES {
            return Err(invalid(format!("a table's location has at most {MAX_LOCATION_BYTES} bytes")));
        }
        Ok(())
    }

    /// Creates what is missing of the path. Fails if that leads through a table.
    async fn make_table_dir(&self, path: &str) -> Result<Dir> {
        let mut dir = self.root.clone();
        for part in components(path) {
            if dir.entry(POINTER).await?.is_some() {
                return Err(self.taken(&dir.path));
            }
            dir = self.make(&dir, part).await?;
        }
        Ok(dir)
    }

    /// Fails if the directory is or holds a table or a namespace. Returns the revision of a pointer that belongs to no
    /// name, as in a copy of a table's directory.
    async fn check_free(&self, dir: &Dir, was_empty: bool) -> Result<Option<Attr>> {
        if dir.entry(NAMES_DIR).await?.is_some() && Namespace::of(dir.clone()).await?.is_some() {
            return Err(Error::Exists(format!("{} is the directory of a namespace", self.url(&dir.path))));
        }

        if !was_empty {
            let mut below = dir.fs.walk_with(&dir.path, WalkOptions::default().same_volume(true));
            while let Some(entry) = below.try_next().await? {
                let path = entry.path().to_string_lossy();
                let (parent, name) = split(&path);
                if entry.is_junction() || parent != dir.path && [POINTER, NAMES_DIR].contains(&name) {
                    return Err(Error::Exists(format!(
                        "{} holds a table, a namespace or a volume",
                        self.url(&dir.path)
                    )));
                }
            }
        }

        let Some((pointer, revision)) = dir.read_revision::<Pointer>(POINTER).await? else { return Ok(None) };
        match self.is_named(dir, &pointer.checked(&self.url(&dir.path))?).await? {
            true => Err(self.taken(&dir.path)),
            false => Ok(Some(revision)),
        }
    }

    fn taken(&self, path: &str) -> Error {
        Error::Exists(format!("{} is the directory of another table", self.url(path)))
    }
}

/// Removes the empty `data` and `metadata` that Spark's purge leaves. Returns whether the directory is empty then.
async fn clear(dir: &Dir) -> crate::Result<bool> {
    if dir.attr.size == 0 || dir.attr.size > 2 {
        return Ok(dir.attr.size == 0);
    }

    let mut below: Vec<_> = Vec::new();
    let mut walk = dir.fs.walk_with(&dir.path, WalkOptions::default().same_volume(true));
    while let Some(entry) = walk.try_next().await? {
        let path = entry.path().to_string_lossy().into_owned();
        let top = components(&path[dir.path.len()..]).next();
        if entry.kind() != Kind::Directory || entry.is_junction() || !matches!(top, None | Some("data" | METADATA_DIR))
        {
            return Ok(false);
        }
        below.extend(top.is_some().then(|| path.clone()));
    }

    below.sort_unstable();
    for path in below.iter().rev() {
        dir.fs.remove_dir(path).await?;
    }
    Ok(true)
}

pub(super) fn with_suffix(path: &str) -> String {
    format!("{path}-{:08x}", random::unique() as u32)
}

fn staged_xattr() -> XattrName {
    XattrName::parse(STAGED_XATTR).expect("it is a valid name")
}
