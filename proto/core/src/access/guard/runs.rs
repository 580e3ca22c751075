//! Searches the artifacts of a run for a version's files, by their contents, in all volumes and snapshots of a space.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use super::copies::{ComparedFile, ContentId, State, UnreadFile, contents_of, states};
use super::erased::entries;
use super::ledger::descend;
use super::{seen, split};
use crate::governance::hints::Birth;
use crate::ids::{Ino, VolumeId};
use crate::keys;
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Dirent, Kind};
use crate::namespace::records;
use crate::namespace::restrictions::Restriction;
use crate::refusal::Refusal;
use crate::view::{View, ViewError};

/// The most entries of a tree that is searched.
const MAX_ENTRIES: u64 = 100_000;
/// The most files that one search returns to be hashed.
const MAX_UNHASHED: usize = 1024;
/// The most paths in each list of [`RunCopies`].
const MAX_LISTED: usize = 256;
const MODELS_PER_PAGE: usize = 256;
/// These do not depend on the data, and a run's other models need theirs.
const BOILERPLATE: [&str; 6] =
    ["requirements.txt", "constraints.txt", "conda.yaml", "python_env.yaml", "LICENSE", ".gitattributes"];

/// Whether a file with this name does not depend on a model's data.
pub fn is_boilerplate(name: &str) -> bool {
    BOILERPLATE.contains(&name)
}

/// Where to look for a version's files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CopySearch {
    /// A directory above the artifacts.
    pub dir: Ino,
    /// The rest of their path. It may lead to a single file.
    pub path: String,
    /// See [`super::VersionTrace::files`].
    pub files: Vec<(u64, u64)>,
    /// Whether the version was published from there. Elsewhere, boilerplate is spared.
    pub is_source: bool,
    /// What to leave out below `path`, with a leading slash.
    pub skip: Option<String>,
}

/// What a governor learns from a [`CopySearch`]. Each path continues that of the search, and long lists are cut.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RunCopies {
    /// The volumes, and their snapshots, that have files to erase.
    pub holders: Vec<(VolumeId, Option<Name>)>,
    /// Those files in the volume that was asked.
    pub removed: Vec<String>,
    /// Copies that stay as boilerplate.
    pub spared: Vec<String>,
    /// Copies that stay, because the same inode has other contents elsewhere in the space.
    pub rewritten: Vec<String>,
    /// Paths that lead into another volume, or through a symlink.
    pub unsearched: Vec<String>,
    /// Whether the volume that was asked has further files there.
    pub has_other_files: bool,
}

/// The result of [`find_copies`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct FoundCopies {
    /// For the governor.
    pub copies: RunCopies,
    /// The files that remain to be erased, once for each of their entries.
    pub files: Vec<ComparedFile>,
    /// If there are any, nothing is decided: hash them, and search again.
    pub unhashed: Vec<UnreadFile>,
}

/// Logged models by name, each with its `model.json`.
pub type ModelDocuments = BTreeMap<String, Option<UnreadFile>>;

#[derive(Default)]
struct Listing {
    files: Vec<File>,
    unsearched: Vec<String>,
}

/// A regular file that is not empty.
struct File {
    parent: Ino,
    name: Name,
    path: String,
    birth: Birth,
    size: u64,
}

/// Sizes only select the files to hash. A restriction holds for an inode in its whole space, so a file is erased only
/// if no volume or snapshot has other data in it.
///
/// # Errors
/// The store failed. The inner error: a tree is too large.
pub fn find_copies(
    view: &dyn View,
    volume: VolumeId,
    search: &CopySearch,
    hashes: &BTreeMap<ContentId, u64>,
) -> Result<Result<FoundCopies, Refusal>, ViewError> {
    split(compare(view, volume, search, hashes))
}

/// A page of the logged models of the experiment at `path` below `dir`, also deleted ones that a snapshot has. `after`
/// is empty at the start, and the page at the end.
///
/// # Errors
/// The store failed. The inner error: ENOENT if no volume or snapshot has the experiment.
pub fn model_documents(
    view: &dyn View,
    volume: VolumeId,
    dir: Ino,
    path: &str,
    after: &str,
) -> Result<Result<ModelDocuments, Refusal>, ViewError> {
    let find = || -> Result<ModelDocuments, Fail> {
        let space = records::head(view, volume)?.space;
        let top = birth_of(view, volume, dir)?;
        let names: Vec<&str> = path.split('/').filter(|name| !name.is_empty()).collect();
        let after = if after.is_empty() { None } else { Some(Name::parse(after.to_string())?) };

        let mut page = ModelDocuments::new();
        let mut exists = false;
        for state in states(view, volume)? {
            if !state.has(top)? {
                continue;
            }
            let Some(experiment) = descend(&state.layers, state.volume, dir, &names)? else { continue };
            exists = true;

            let models = match records::dirent(&state.layers, state.volume, experiment, &Name::parse("models")?)? {
                Some(Dirent::Inode { ino, kind: Kind::Directory }) => ino,
                Some(_) => return Err(Refusal::Invalid { why: "`models` is no directory of its volume".into() }.into()),
                None => continue,
            };
            for (name, ino) in entries(&state.layers, state.volume, models, after.as_ref(), MODELS_PER_PAGE)? {
                let document = page.entry(name).or_default();
                if document.is_none()
                    && let Some(file) = descend(&state.layers, state.volume, ino, &["model.json"])?
                {
                    *document = Some(state.unread(space, file)?);
                }
            }
            page = page.into_iter().take(MODELS_PER_PAGE).collect();
        }
        if exists { Ok(page) } else { Err(Refusal::NoEntry.into()) }
    };
    split(find())
}

fn compare(
    view: &dyn View,
    volume: VolumeId,
    search: &CopySearch,
    hashes: &BTreeMap<ContentId, u64>,
) -> Result<FoundCopies, Fail> {
    let space = records::head(view, volume)?.space;
    let top = birth_of(view, volume, search.dir)?;
    let all = states(view, volume)?;
    let wanted: BTreeSet<(u64, u64)> = search.files.iter().copied().collect();
    let sizes: BTreeSet<u64> = wanted.iter().map(|(size, _)| *size).collect();

    // An inode is spared only if all its names are.
    let is_spared = |file: &File| !search.is_source && is_boilerplate(&file.name.to_string());
    let mut candidates: BTreeMap<Birth, File> = BTreeMap::new();
    for state in &all {
        for file in list(state, top, search)?.files {
            if sizes.contains(&file.size) && candidates.get(&file.birth).is_none_or(is_spared) {
                candidates.insert(file.birth, file);
            }
        }
    }

    let mut found = FoundCopies::default();
    let mut equal = BTreeMap::new();
    for (birth, file) in candidates {
        let contents = contents_of(&all, birth)?;
        let mut matching = 0;
        for (id, state) in &contents {
            let size = state.inode(birth.ino)?.size;
            if let Some(hash) = hashes.get(id) {
                matching += usize::from(wanted.contains(&(size, *hash)));
            } else if sizes.contains(&size) && found.unhashed.len() < MAX_UNHASHED {
                found
                    .unhashed
                    .push(UnreadFile { other_contents: contents.len() - 1, ..state.unread(space, birth.ino)? });
            }
        }
        if matching == 0 {
            continue;
        }

        let is_readable = !Restriction::of(view, space, birth)?.is_erased;
        if is_readable && is_spared(&file) {
            note(&mut found.copies.spared, file.path);
        } else if is_readable && matching < contents.len() {
            note(&mut found.copies.rewritten, file.path);
        } else {
            let contents = contents.keys().map(|(volume, _, version)| (*volume, *version)).collect();
            equal.insert(birth, ComparedFile { birth, contents, entry: None });
        }
    }
    if !found.unhashed.is_empty() {
        return Ok(found);
    }

    for state in &all {
        let Listing { files, unsearched } = list(state, top, search)?;
        if files.iter().any(|file| equal.contains_key(&file.birth)) {
            found.copies.holders.push((state.volume, state.snapshot.clone()));
        }
        if state.volume != volume || state.snapshot.is_some() {
            continue;
        }

        found.copies.unsearched = unsearched;
        for file in files {
            if let Some(compared) = equal.get(&file.birth) {
                found.files.push(ComparedFile { entry: Some((file.parent, file.name)), ..compared.clone() });
                note(&mut found.copies.removed, file.path);
            } else {
                found.copies.has_other_files = true;
            }
        }
    }

    for named in &found.files {
        equal.remove(&named.birth);
    }
    for file in equal.into_values() {
        if !Restriction::of(view, space, file.birth)?.is_erased {
            found.files.push(file);
        }
    }
    Ok(found)
}

fn list(state: &State<'_>, top: Birth, search: &CopySearch) -> Result<Listing, Fail> {
    let mut listing = Listing::default();
    if !state.has(top)? {
        return Ok(listing);
    }

    let mut pending = Vec::new();
    let mut at = top.ino;
    for name in search.path.split('/').filter(|name| !name.is_empty()) {
        let name = Name::parse(name.to_string())?;
        match records::dirent(&state.layers, state.volume, at, &name)? {
            None => return Ok(listing),
            Some(Dirent::Junction(_) | Dirent::Inode { kind: Kind::Symlink, .. }) => {
                listing.unsearched.push(String::new());
                return Ok(listing);
            }
            Some(Dirent::Inode { ino, .. }) => {
                pending = vec![(at, name, ino, String::new())];
                at = ino;
            }
        }
    }

    let mut count = 0;
    while let Some((parent, name, ino, path)) = pending.pop() {
        if search.skip.as_ref() == Some(&path) {
            continue;
        }

        let inode = state.inode(ino)?;
        if inode.kind == Kind::File && inode.size > 0 {
            listing.files.push(File { parent, name, path, birth: Birth { ino, time: inode.btime }, size: inode.size });
        } else if inode.kind == Kind::Directory {
            count += inode.size;
            Refusal::check_size("the list of files to compare", count, MAX_ENTRIES)?;

            for (name, dirent) in children(state, ino)? {
                let name = Name::parse(name)?;
                let below = format!("{path}/{name}");
                match dirent {
                    Dirent::Inode { ino: child, .. } => pending.push((ino, name, child, below)),
                    Dirent::Junction(_) => note(&mut listing.unsearched, below),
                }
            }
        }
    }
    Ok(listing)
}

/// Unlike [`entries`], leaves nothing out.
fn children(state: &State<'_>, dir: Ino) -> Result<Vec<(Vec<u8>, Dirent)>, ViewError> {
    let mut found: Vec<(Vec<u8>, Dirent)> = Vec::new();
    records::scan(&state.layers, keys::dirents(state.volume, dir, None), |key, value| {
        let name = keys::ino_and_rest(key).and_then(|(_, rest)| keys::name_rest(rest));
        let name = name.map_err(|err| records::damaged(key, &err))?.to_vec();
        found.push((name, records::born(key, value)?));
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

fn birth_of(view: &dyn View, volume: VolumeId, ino: Ino) -> Result<Birth, Fail> {
    Ok(Birth { ino, time: records::inode(&seen(view, volume, None)?, volume, ino)?.btime })
}

fn note(paths: &mut Vec<String>, path: String) {
    if paths.len() < MAX_LISTED {
        paths.push(path);
    }
}
