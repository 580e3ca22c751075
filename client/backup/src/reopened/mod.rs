//! Finds the shares of a backup that may have ended later.
//!
//! Invariants:
//! - The list uses the backup's own volumes and paths, and `weft share --remove` for each line ends them all.
//! - Once a user or a group has lost any share in a space, only those count as kept that the later backup still has, on
//!   the same inode. So nothing depends on how entries were moved, replaced or deleted.

mod suspects;
mod trail;

use std::collections::{BTreeMap, BTreeSet};

use weft_core::access::ended_shares::{EndedShares, shared_rights};
use weft_core::access::{EXECUTE, READ, WRITE, Who};
use weft_core::governance::hints::Birth;
use weft_core::ids::{Ino, SpaceId};
use weft_core::image::browse::Tree;
use weft_core::name::Name;
use weft_core::namespace::inode::{Dirent, Inode, Kind};
use weft_core::site::Volume;

use self::suspects::{Suspects, is_named};
pub(crate) use self::trail::by_audit_trail;
use crate::error::Result;
use crate::get::image::Image;

/// Beyond so many paths for one user or group, the root is listed instead.
const MAX_PATHS: usize = 100;

/// The shares of `image` that `ended` may have removed. `later` is `None` if that backup cannot be read.
pub(crate) fn by_records(
    image: &Image,
    space: SpaceId,
    ended: &EndedShares,
    later: Option<&Image>,
) -> Result<Vec<String>> {
    if ended.is_empty() {
        return Ok(Vec::new());
    }

    let mut suspects = Suspects::default();
    for (who, ino, path) in ended.since(&image.ask(space, |view| EndedShares::read(view, space))?) {
        suspects.add(who, ino, &path);
    }

    let mut found = Vec::new();
    for volume in image.volumes().iter().filter(|volume| volume.space == space) {
        found.extend(search(image, volume, &suspects, later)?);
    }
    Ok(found)
}

/// Describes an attachment that the backup lacks. The path has no leading slash.
pub(crate) fn attached(policy: &str, path: &str, volume: &Volume) -> String {
    format!("policy {policy} was attached to /{path} in {}", place(volume))
}

struct Search<'a> {
    image: &'a Image,
    volume: &'a Volume,
    tree: Tree,
    suspects: &'a Suspects,
    /// The gids of the groups of each user among the suspects.
    groups: BTreeMap<Who, Vec<u32>>,
    /// `None` once it has proved unreadable.
    later: Option<&'a Image>,
    /// The paths for each entry, and what has happened there.
    found: BTreeMap<Who, Vec<(String, &'static str)>>,
}

fn search(image: &Image, volume: &Volume, suspects: &Suspects, later: Option<&Image>) -> Result<Vec<String>> {
    if suspects.is_empty() {
        return Ok(Vec::new());
    }
    let Some(tree) = image.ask(volume.space, |view| Tree::of(view, volume.id))? else { return Ok(Vec::new()) };
    let groups = suspects.groups(image)?;
    let mut search = Search { image, volume, tree, suspects, groups, later, found: BTreeMap::new() };

    // Records are stored in the order of their inodes, and few pages are cached.
    let mut queue = BTreeMap::from([(Ino::ROOT, (String::new(), search.visit(Ino::ROOT, "/", &BTreeSet::new())?))]);
    while let Some((dir, (above, listed))) = queue.pop_first() {
        for (ino, name, kind) in search.children(dir)? {
            let path = format!("{above}/{}", String::from_utf8_lossy(name.as_bytes()));
            let listed = search.visit(ino, &path, &listed)?;
            if kind == Kind::Directory {
                queue.insert(ino, (path, listed));
            }
        }
    }

    let mut lines = Vec::new();
    for (who, mut paths) in search.found {
        if is_named(who) && paths.len() > MAX_PATHS {
            paths = vec![("/".to_string(), IN_DOUBT)];
        }
        for (path, _) in paths.iter_mut().filter(|_| is_named(who)) {
            // No command takes a name that is not UTF-8.
            if let Some(end) = path.find(char::REPLACEMENT_CHARACTER).and_then(|at| path[..at].rfind('/')) {
                path.truncate(end.max(1));
            }
        }
        let line = |(path, what)| format!("a share of {path} {what} in {} for {}", place(volume), holder(who));
        lines.extend(paths.into_iter().map(line));
    }
    Ok(lines)
}

const IN_DOUBT: &str = "may have ended";

impl Search<'_> {
    fn children(&self, dir: Ino) -> Result<Vec<(Ino, Name, Kind)>> {
        let mut children = Vec::new();
        let mut after = None;
        loop {
            let entries = self.image.ask(self.volume.space, |view| self.tree.entries(view, dir, after.as_ref()))?;
            let Some((last, _)) = entries.last() else { break };
            after = Some(last.clone());
            children.extend(entries.into_iter().filter_map(|(name, dirent)| match dirent {
                Dirent::Inode { ino, kind } if kind != Kind::Symlink => Some((ino, name, kind)),
                _ => None,
            }));
        }
        children.sort_by_key(|(ino, ..)| *ino);
        Ok(children)
    }

    /// Lists an inode's losses, except for the entries that are `listed` above. Returns those for its children.
    fn visit(&mut self, ino: Ino, path: &str, listed: &BTreeSet<Who>) -> Result<BTreeSet<Who>> {
        let mut listed = listed.clone();
        let suspects = self.suspects.at(ino, path);
        if suspects.is_empty() {
            return Ok(listed);
        }

        let inode = self.image.ask(self.volume.space, |view| self.tree.inode(view, ino))?;
        let mut states = None;
        for who in suspects {
            let mut checks = vec![(who, held(&inode, who))];
            while let Some((entry, had)) = checks.pop() {
                if had != 0 && !listed.contains(&entry) {
                    let states = states.get_or_insert_with(|| self.later_states(Birth { ino, time: inode.btime }));
                    if let Some(what) = states.iter().find_map(|later| loss(who, entry, had, later.as_ref())) {
                        self.found.entry(entry).or_default().push((path.to_string(), what));
                        // Only these are removed from a whole tree.
                        listed.extend(Some(entry).filter(|entry| is_named(*entry)));
                    }
                }
                if entry == who && is_named(who) {
                    let gids = self.groups.get(&who).map_or(&[][..], Vec::as_slice);
                    checks = fallbacks(&inode, who, gids, listed.contains(&who));
                }
            }
        }
        Ok(listed)
    }

    /// Those in the volume itself, and in a clone that has taken its place. `None` is deleted or unknown.
    fn later_states(&mut self, birth: Birth) -> Vec<Option<Inode>> {
        let Some(later) = self.later else { return vec![None] };
        let Volume { id, space, slot, .. } = self.volume;
        let heirs = later.volumes().iter().filter(|it| it.space == *space && (it.id == *id || it.slot == *slot));
        let state = |heir: &Volume| {
            later.ask(*space, |view| Tree::of(view, heir.id)?.map_or(Ok(None), |tree| tree.find(view, birth)))
        };

        match heirs.map(state).collect::<Result<Vec<_>>>() {
            Ok(states) if !states.is_empty() => states,
            _ => {
                self.later = None;
                vec![None]
            }
        }
    }
}

/// The entries by which a suspect has rights if it lacks one of its own, or once that `is_removed`. An entry of its own
/// takes these rights away, so they count as lost where the later backup has one.
fn fallbacks(inode: &Inode, who: Who, gids: &[u32], is_removed: bool) -> Vec<(Who, u8)> {
    let mut entries = Vec::from_iter(gids.iter().map(|gid| Who::Group(*gid)));
    let mut rights = WRITE;
    match has_entry(inode, who) {
        true if !is_removed => return Vec::new(),
        true => {
            entries.push(Who::Others);
            rights |= READ & !held(inode, who);
        }
        false => {}
    }
    entries.into_iter().map(|entry| (entry, held(inode, entry) & rights)).collect()
}

/// The rights of an entry, and above those the ones that it passes on. A reader of a directory that everyone may write
/// to has only these.
fn held(inode: &Inode, who: Who) -> u8 {
    let passed_on = inode.default_acl.as_ref().filter(|_| is_named(who)).and_then(|acl| acl.effective(who));
    shared_rights(inode, who) | (passed_on.unwrap_or(0) & (READ | WRITE)) << 3
}

/// What has become of the rights that a suspect `had` by an entry, unless it has kept them.
fn loss(who: Who, entry: Who, had: u8, later: Option<&Inode>) -> Option<&'static str> {
    let Some(later) = later else { return Some(IN_DOUBT) };
    match held(later, if has_entry(later, who) { who } else { entry }) {
        kept if had & !kept == 0 => None,
        _ if who != entry => Some("was reduced for some"),
        0 => Some("was ended"),
        _ => Some("was reduced"),
    }
}

/// A passage hides no rights of groups.
fn has_entry(inode: &Inode, who: Who) -> bool {
    inode.acl.as_ref().is_some_and(|acl| acl.effective(who).is_some_and(|rights| rights != EXECUTE))
}

fn place(volume: &Volume) -> String {
    format!("{}volume {}", if volume.deleting { "the deleted " } else { "" }, volume.name)
}

/// As `weft share --with` takes it.
fn holder(who: Who) -> String {
    match who {
        Who::User(uid) => format!("u:#{uid}"),
        Who::Group(gid) => format!("g:#{gid}"),
        Who::Others | Who::OwningGroup => "others".to_string(),
        Who::Owner | Who::Mask => "all but the owner".to_string(),
    }
}
