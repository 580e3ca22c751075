//! Property test: applying the diff of two snapshots to the first one yields the second.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::prelude::*;

use super::files::name;
use super::model::run;
use crate::fake::Fake;
use crate::{Attr, ChangeKind, Cred, Difference, Ino, Kind, Name, RenameMode, SetAttr, Volume};

/// A random mutation of the current tree. Invalid ones have no effect.
#[derive(Clone, Debug)]
enum Step {
    /// Creates a directory in an existing directory.
    Make(u8, u8),
    /// Writes a few bytes to a new or existing file.
    Write(u8, u8, u8),
    Remove(u8),
    Move(u8, u8, u8),
    /// Exchanges two entries.
    Swap(u8, u8),
    Set(u8, u8),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        3 => any::<(u8, u8)>().prop_map(|(dir, called)| Step::Make(dir, called)),
        5 => any::<(u8, u8, u8)>().prop_map(|(dir, called, fill)| Step::Write(dir, called, fill)),
        3 => any::<u8>().prop_map(Step::Remove),
        5 => any::<(u8, u8, u8)>().prop_map(|(at, dir, called)| Step::Move(at, dir, called)),
        2 => any::<(u8, u8)>().prop_map(|(at, other)| Step::Swap(at, other)),
        1 => any::<(u8, u8)>().prop_map(|(at, mode)| Step::Set(at, mode)),
    ]
}

/// A file or directory below the volume's root.
struct Entry {
    path: Vec<u8>,
    dir: Ino,
    name: Name,
    attr: Attr,
}

/// All entries, each directory before its contents.
async fn entries(volume: &Volume) -> Vec<Entry> {
    let mut all = Vec::new();
    let mut dirs = vec![(Ino::ROOT, Vec::new())];
    while let Some((dir, above)) = dirs.pop() {
        let listing = volume.readdir(&Cred::root(), dir, None, 1000, true).await.expect("listed");
        assert!(listing.end, "the listing fits in one page");
        for entry in listing.entries {
            let attr = entry.attr.expect("attributes were requested");
            let path = [&above[..], entry.name.as_bytes()].concat();
            if attr.kind == Kind::Directory {
                dirs.push((attr.ino, [&path[..], b"/"].concat()));
            }
            all.push(Entry { path, dir, name: entry.name, attr });
        }
    }
    all
}

async fn change(volume: &Volume, step: &Step) -> crate::Result<()> {
    let cred = Cred::root();
    let all = entries(volume).await;
    let dirs: Vec<Ino> = std::iter::once(Ino::ROOT)
        .chain(all.iter().filter(|entry| entry.attr.kind == Kind::Directory).map(|entry| entry.attr.ino))
        .collect();
    let dir = |choice: u8| dirs[usize::from(choice) % dirs.len()];
    // Use few names, so that entries often replace each other.
    let called = |choice: u8| name(["a", "b", "c", "d"][usize::from(choice) % 4]);
    let entry = |choice: u8| all.get(usize::from(choice) % all.len().max(1));
    match *step {
        Step::Make(at, as_what) => volume.mkdir(&cred, dir(at), called(as_what), 0o755).await.map(drop),
        Step::Write(at, as_what, fill) => {
            let (file, ..) = volume.create_file(&cred, dir(at), called(as_what), 0o644, false).await?;
            file.write_at(0, Bytes::from(vec![fill; 10])).await?;
            file.close().await
        }
        Step::Remove(at) => match entry(at) {
            Some(Entry { dir, name, attr, .. }) if attr.kind == Kind::Directory => {
                volume.rmdir(&cred, *dir, name.clone()).await.map(drop)
            }
            Some(Entry { dir, name, .. }) => volume.unlink(&cred, *dir, name.clone()).await.map(drop),
            None => Ok(()),
        },
        Step::Move(at, to, as_what) => {
            let Some(from) = entry(at) else { return Ok(()) };
            let to = dir(to);
            let as_what = called(as_what);
            volume.rename(&cred, from.dir, from.name.clone(), to, as_what, RenameMode::Replace).await.map(drop)
        }
        Step::Swap(at, with) => {
            let Some(one) = entry(at) else { return Ok(()) };
            let Some(other) = entry(with) else { return Ok(()) };
            let from = one.name.clone();
            let to = other.name.clone();
            volume.rename(&cred, one.dir, from, other.dir, to, RenameMode::Exchange).await.map(drop)
        }
        Step::Set(at, mode) => {
            let Some(entry) = entry(at) else { return Ok(()) };
            let set = SetAttr { mode: Some(0o700 | u16::from(mode % 8)), ..SetAttr::default() };
            volume.setattr(&cred, entry.attr.ino, set).await.map(drop)
        }
    }
}

/// The type, mode and contents of each path.
type Tree = BTreeMap<Vec<u8>, (Kind, u16, Bytes)>;

async fn tree(volume: &Volume) -> Tree {
    let mut tree = Tree::new();
    for Entry { path, attr, .. } in entries(volume).await {
        let bytes = match attr.kind {
            Kind::Directory => Bytes::new(),
            _ => {
                let file = volume.open(&Cred::root(), attr.ino, true, false).await.expect("opened");
                file.read_at(0, 100).await.expect("read")
            }
        };
        tree.insert(path, (attr.kind, attr.mode, bytes));
    }
    tree
}

/// Applies a diff to a tree. Added and changed entries are copied from `to`.
fn apply_diff(mut tree: Tree, diff: &[Difference], to: &Tree) -> Tree {
    for gone in diff.iter().filter(|one| one.how == ChangeKind::Removed) {
        assert!(tree.remove(&gone.path).is_some(), "{gone:?} did not exist");
    }
    // Apply all renames at once, because two entries may be swapped. Go deepest first, because an entry may have moved
    // out of a directory that also moved.
    let moved = |one: &Difference| match &one.how {
        ChangeKind::Renamed { from } => Some((from.clone(), one.path.clone())),
        _ => None,
    };
    let mut moves: Vec<(Vec<u8>, Vec<u8>)> = diff.iter().filter_map(moved).collect();
    moves.sort_by_key(|(from, _)| Reverse(from.len()));
    let mut taken = Vec::new();
    for (from, path) in moves {
        let is_within = |other: &Vec<u8>| {
            other.strip_prefix(&from[..]).is_some_and(|rest| [None, Some(&b'/')].contains(&rest.first()))
        };
        let within: Vec<Vec<u8>> = tree.keys().filter(|other| is_within(other)).cloned().collect();
        assert!(!within.is_empty(), "{} did not exist", String::from_utf8_lossy(&from));
        for old in within {
            let what = tree.remove(&old).expect("the path exists");
            taken.push(([&path[..], &old[from.len()..]].concat(), what));
        }
    }
    tree.extend(taken);
    for new in diff.iter().filter(|one| matches!(one.how, ChangeKind::Added | ChangeKind::Changed) && one.path != b".")
    {
        let what = to.get(&new.path).unwrap_or_else(|| panic!("{new:?} does not exist"));
        tree.insert(new.path.clone(), what.clone());
    }
    tree
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, ..ProptestConfig::default() })]

    #[test]
    fn applying_a_diff_reproduces_the_later_snapshot(
        first in prop::collection::vec(step(), 0..30),
        then in prop::collection::vec(step(), 0..30),
    ) {
        run(async {
            let client = Fake::new(7).client().await;
            let volume = client.volume("root").await.expect("exists");
            let cred = Cred::root();
            let mut states = Vec::new();
            // Take an extra snapshot in the middle of the second sequence.
            let (early, late) = then.split_at(then.len() / 2);
            for (steps, called) in [(&first[..], "first"), (early, "middle"), (late, "then")] {
                for step in steps {
                    // Some steps fail, such as removing a non-empty directory or moving one into itself.
                    let _ = change(&volume, step).await;
                }
                states.push(volume.take_snapshot(&cred, name(called), &[]).await.expect("taken"));
            }
            let is = tree(&volume.at(&states[2])).await;
            for from in &states[..2] {
                let diff = volume.diff(&cred, from, Some(&states[2])).all().await.expect("compared");
                assert_eq!(apply_diff(tree(&volume.at(from)).await, &diff, &is), is, "{diff:?}");
            }
            client.close().await.expect("closed");
        });
    }
}
