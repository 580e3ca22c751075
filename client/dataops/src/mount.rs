//! From a path on a mount to the same file's path in the cluster.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use weft_client::fs::Fs;
use weft_client::mount::{IDENTITY_XATTR, STRICT_XATTR, identity};
use weft_client::{Dirent, Ino, Volume, VolumeId};

use crate::error::{At, Error, Result, blocking, optional};
use crate::governance::junctions;
use crate::path;

const PAGE: u32 = 1024;
const MOUNT_TABLE: &str = "/proc/self/mounts";

/// What a mount says about one of its files.
struct Mounted {
    identity: String,
    /// That of the mount's top directory.
    top: String,
    /// The path from there.
    below: String,
}

/// `None` if the file is not on a Weft mount.
pub(crate) async fn cluster_path(fs: &Fs, local: &Path) -> Result<Option<String>> {
    let given = local.to_path_buf();
    let Some(mounted) = blocking(move || ask_mount(&given)).await? else { return Ok(None) };
    let unusable = |why: &str| Error::Invalid(format!("{} is on a mount of {why}", local.display()));

    let Some([site, volume, top]) = numbers(&mounted.top) else { return Ok(None) };
    if site != u64::from(fs.client().cluster_map().site.0) {
        return Err(unusable("another cluster"));
    }

    let volume = fs.client().volume_by_id(VolumeId(volume)).await?;
    let prefix = junctions::prefixes(fs, [volume.id()].into()).await?.into_values().next().unwrap_or_default();
    if prefix.is_empty() || prefix.starts_with('/') {
        let path = path::normalize(&format!("{prefix}/{}/{}", path_in(fs, &volume, Ino(top)).await?, mounted.below))?;
        let resolved = optional(fs.locate(&path).await)?;
        if resolved.is_some_and(|resolved| identity(&resolved.volume, resolved.found.ino) == mounted.identity) {
            return Ok(Some(path));
        }
    }
    Err(unusable(&format!("volume {}, but was not found in the cluster: give its path there", volume.info().name)))
}

/// The inodes of those of the files that are on a mount of this cluster. The servers may not know a new one yet, so
/// the directories above it in its volume are included. Returns none without TLS, and refuses a file under a strict
/// policy of another cluster.
pub(crate) async fn inodes(fs: &Fs, files: Vec<PathBuf>) -> Result<Vec<(Volume, Ino)>> {
    let mut found = Vec::new();
    for (local, identity) in blocking(move || identities(&files)).await? {
        let Some([site, volume, ino]) = numbers(&identity) else { continue };
        if site != u64::from(fs.client().cluster_map().site.0) {
            blocking(move || check_not_strict(&local)).await?;
            continue;
        }
        if !fs.client().is_authenticated() {
            continue;
        }

        if is_live(&identity) {
            found.push((fs.client().volume_by_id(VolumeId(volume)).await?, Ino(ino)));
        } else if let Some(path) = cluster_path(fs, &local).await? {
            found.push((fs.locate(&path).await?.volume, Ino(ino)));
        }
    }
    Ok(found)
}

/// As [`inodes`], without the directories above them, and without checks.
pub(crate) async fn own_inodes(fs: &Fs, files: Vec<PathBuf>) -> Result<Vec<(VolumeId, Ino)>> {
    let own_site = u64::from(fs.client().cluster_map().site.0);
    let identify = move |file: PathBuf| {
        let [site, volume, ino] = numbers(&identity_of(&file)?)?;
        (site == own_site).then_some((VolumeId(volume), Ino(ino)))
    };
    blocking(move || Ok(files.into_iter().filter_map(identify).collect())).await
}

/// The Weft mount points of this machine. It blocks.
pub(crate) fn points() -> Result<Vec<PathBuf>> {
    match std::fs::read(MOUNT_TABLE) {
        Ok(table) => Ok(parse_points(&table)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        Err(source) => Err(Error::Local { path: MOUNT_TABLE.into(), source }),
    }
}

/// Whether a file is on a mount of another cluster than `site`. It blocks.
pub(crate) fn is_foreign(path: &Path, site: u64) -> bool {
    identity_of(path).as_deref().and_then(numbers).is_some_and(|[other, ..]| other != site)
}

/// Each line is `SOURCE POINT TYPE ...`, with octal escapes.
fn parse_points(table: &[u8]) -> Vec<PathBuf> {
    // Latin-1 preserves the bytes of a name that is not UTF-8.
    let table: String = table.iter().copied().map(char::from).collect();

    let mut found = Vec::new();
    for line in table.lines() {
        let fields: Vec<&str> = line.split(' ').collect();
        let [_, point, "fuse.weft", ..] = fields[..] else { continue };
        let point = point.replace(r"\040", " ").replace(r"\011", "\t").replace(r"\012", "\n").replace(r"\134", "\\");
        found.push(PathBuf::from(OsString::from_vec(point.chars().map(|byte| byte as u8).collect())));
    }
    found
}

/// What can be read in a local input.
#[derive(Default)]
pub(crate) struct InputPaths {
    /// What has policies of its own: the input itself, its directories, and its files with several links.
    pub(crate) governed: Vec<PathBuf>,
    /// Its other files.
    pub(crate) files: Vec<PathBuf>,
}

pub(crate) async fn input_paths(top: &Path) -> Result<InputPaths> {
    let top = top.to_path_buf();
    blocking(move || {
        let mut found = InputPaths { governed: vec![top.clone()], files: Vec::new() };
        let mut left = vec![top.clone()];
        while let Some(dir) = left.pop() {
            let skipped = [ErrorKind::PermissionDenied, ErrorKind::NotFound, ErrorKind::NotADirectory];
            match found.add_files(&dir) {
                Err(error) if skipped.contains(&error.kind()) => continue,
                Err(source) => return Err(Error::Local { path: dir, source }),
                Ok(dirs) => left.extend(dirs),
            }

            if dir != top {
                found.governed.push(dir);
            }
        }
        Ok(found)
    })
    .await
}

impl InputPaths {
    /// Adds the files of a directory, and returns its subdirectories.
    fn add_files(&mut self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let mut dirs = Vec::new();
        for entry in dir.read_dir()? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                dirs.push(entry.path());
            } else if let Ok(file) = entry.metadata()
                && file.is_file()
            {
                let list = if file.nlink() > 1 { &mut self.governed } else { &mut self.files };
                list.push(entry.path());
            }
        }
        Ok(dirs)
    }
}

fn check_not_strict(path: &Path) -> Result<()> {
    let mut value = [0; 1024];
    match rustix::fs::getxattr(path, STRICT_XATTR, &mut value) {
        // An older mount lacks the attribute, and no strict policy admits it.
        Ok(0) | Err(Errno::NODATA | Errno::OPNOTSUPP) => Ok(()),
        Ok(len) => Err(Error::Conflict(format!(
            "{} is under policy {} of another cluster, which cannot be inherited from a mount: publish in that \
             cluster, or use a mirror or /sites in this one",
            path.display(),
            String::from_utf8_lossy(&value[..len])
        ))),
        Err(errno) => Err(Error::Local { path: path.into(), source: errno.into() }),
    }
}

fn identities(files: &[PathBuf]) -> Result<BTreeMap<PathBuf, String>> {
    let mut found = BTreeMap::new();
    for file in files {
        let file = file.canonicalize().at(file)?;
        for path in file.ancestors() {
            let Some(identity) = identity_of(path) else { break };
            let is_last = !is_live(&identity) || numbers(&identity).is_none_or(|[.., ino]| Ino(ino) == Ino::ROOT);
            if found.insert(path.to_path_buf(), identity).is_some() || is_last {
                break;
            }
        }
    }
    Ok(found)
}

/// The site, the volume and the inode.
fn numbers(identity: &str) -> Option<[u64; 3]> {
    let all: Vec<u64> = identity.split(' ').map_while(|id| id.parse().ok()).collect();
    all.try_into().ok()
}

fn is_live(identity: &str) -> bool {
    identity.ends_with(" live")
}

fn ask_mount(local: &Path) -> Result<Option<Mounted>> {
    let path = local.canonicalize().at(local)?;
    let Some(identity) = identity_of(&path) else { return Ok(None) };

    let device = path.metadata().at(local)?.dev();
    let on_mount = |dir: &&Path| dir.metadata().is_ok_and(|found| found.dev() == device);
    let top = path.ancestors().take_while(on_mount).last().unwrap_or(&path);
    let below = path.strip_prefix(top).unwrap_or(&path).to_string_lossy().into_owned();
    Ok(identity_of(top).map(|top| Mounted { identity, top, below }))
}

fn identity_of(path: &Path) -> Option<String> {
    let mut value = [0; 128];
    let len = rustix::fs::getxattr(path, IDENTITY_XATTR, &mut value).ok()?;
    String::from_utf8(value[..len].to_vec()).ok()
}

/// The path of a directory from the root of its volume.
async fn path_in(fs: &Fs, volume: &Volume, mut dir: Ino) -> Result<String> {
    let mut path = String::new();
    while dir != Ino::ROOT {
        let parent = volume.getattr(fs.cred(), dir).await?.parent;
        path = format!("/{}{path}", name_in(fs, volume, parent, dir).await?);
        dir = parent;
    }
    Ok(path)
}

async fn name_in(fs: &Fs, volume: &Volume, parent: Ino, child: Ino) -> Result<String> {
    let mut after = None;
    loop {
        let page = volume.readdir(fs.cred(), parent, after, PAGE, false).await?;
        let is_child = |dirent: Dirent| matches!(dirent, Dirent::Inode { ino, .. } if ino == child);
        if let Some(entry) = page.entries.iter().find(|entry| is_child(entry.dirent)) {
            return Ok(entry.name.to_string());
        }
        if page.end {
            return Err(Error::NotFound("the mounted directory has been removed".into()));
        }
        after = page.entries.last().map(|last| last.name.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_weft_mounts_count() {
        let table = b"w /a/b\\040\xff fuse.weft rw\nt /a/d tmpfs rw\n";
        assert_eq!(parse_points(table), [PathBuf::from(OsString::from_vec(b"/a/b \xff".to_vec()))]);
    }
}
