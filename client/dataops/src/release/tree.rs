//! Checks that a list of files is a self-contained tree. Pure.

use std::collections::HashMap;

use weft_core::path_walk::PathWalk;

use super::{Content, Entry, MANIFEST};
use crate::path;

/// The most entries of a version.
pub(super) const MAX_ENTRIES: usize = 1_000_000;

/// Entries must be sorted, lie in listed directories, and have no symlink that leads out of the tree.
pub(super) fn check(entries: &[Entry]) -> Result<(), String> {
    if let Some(pair) = entries.windows(2).find(|pair| pair[0].path >= pair[1].path) {
        return Err(format!("{:?} is repeated or out of order", pair[1].path));
    }

    let others = entries.iter().filter(|entry| !matches!(entry.content, Content::File { .. }));
    let known: HashMap<&str, &Content> = others.map(|entry| (entry.path.as_str(), &entry.content)).collect();
    for Entry { path, content } in entries {
        let (dir, name) = path::split(path);
        let in_tree = !path.contains('/') || known.get(dir) == Some(&&Content::Directory);
        if !in_tree || matches!(name, "" | "." | "..") || path == MANIFEST {
            return Err(format!("{path:?} is not a path in the release"));
        }
        if let Content::Symlink { target } = content {
            follow(&known, path).map_err(|why| format!("the symlink {path} -> {target} {why}"))?;
        }
    }
    Ok(())
}

/// Resolves a path as the kernel would. Counting `..` is not enough, since it may follow another symlink.
fn follow(known: &HashMap<&str, &Content>, start: &str) -> Result<(), &'static str> {
    let mut walk = PathWalk::<String>::new(start.as_bytes());
    while let Some(name) = walk.next_name()
        && !walk.has_escaped()
    {
        let name = String::from_utf8_lossy(&name);
        let next = walk.here().map_or_else(|| name.to_string(), |dir| path::join(dir, &name));
        match known.get(next.as_str()) {
            Some(Content::Symlink { target }) => walk.follow(target.as_bytes()).map_err(|_| "is part of a loop")?,
            _ => walk.enter(next),
        }
    }

    if walk.has_escaped() {
        return Err("leads out of the tree: --follow-symlinks publishes what it leads to");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::manifest::tests::file;
    use super::*;

    fn with_links(links: &[(&str, &str)]) -> Result<(), String> {
        let mut entries = vec![Entry { path: "d".into(), content: Content::Directory }, file("d/f", "")];
        entries.extend(
            links
                .iter()
                .map(|(path, to)| Entry { path: (*path).into(), content: Content::Symlink { target: (*to).into() } }),
        );
        entries.sort_by(|a, b| a.path.cmp(&b.path));
        check(&entries)
    }

    #[test]
    fn symlinks_must_stay_inside() {
        assert_eq!(with_links(&[("a", "d/f"), ("d/up", "../a"), ("here", "."), ("dangling", "x")]), Ok(()));
        for links in [&[("a", "..")][..], &[("a", "/d")], &[("d/a", "../../d")], &[("d/up", ".."), ("z", "d/up/..")]] {
            assert!(with_links(links).unwrap_err().contains("leads out"), "{links:?}");
        }
        assert!(with_links(&[("a", "b"), ("b", "a")]).unwrap_err().contains("loop"));
    }

    #[test]
    fn entries_must_lie_in_listed_directories() {
        for path in ["/etc/passwd", "/a", "../a", "..", "", "x/a", MANIFEST] {
            assert!(check(&[file(path, "")]).is_err(), "{path}");
        }
        assert!(with_links(&[("a", "d"), ("a/b", "f")]).is_err(), "below a symlink");
        assert!(check(&[file("a", ""), file("a", "")]).is_err());
    }
}
