//! Diffs are correct: applying the diff between two states of a volume to the first gives the second.

use std::collections::BTreeMap;

use bytes::Bytes;
use weft_client::{Ino, Kind, Name};
use weft_core::ids::{Epoch, VolumeId};
use weft_core::namespace::inode::{Attr, Dirent};
use weft_core::namespace::query::{Answer, Query};
use weft_core::namespace::snapshot::{ChangedInode, ChangedName, Changes, Target};
use weft_core::view::View;

use super::snapshots::ask;

/// The invariant's name in violation reports.
pub const INVARIANT: &str = "a diff transforms the old state into the new one";
/// Page size for listing directories and snapshots.
const PAGE: u32 = 1000;

/// All directory entries and reachable inodes of a volume.
#[derive(Clone, Default)]
struct State {
    names: BTreeMap<(Ino, Name), Dirent>,
    inodes: BTreeMap<Ino, Attr>,
}

/// Checks the diffs between a volume's first and last snapshot, and between each of them and the live volume. A clone
/// inherits the snapshots from before its creation. Returns the number of changes checked.
///
/// # Errors
/// A diff omits a change or reports a false one.
pub fn check(view: &dyn View, volume: VolumeId) -> Result<usize, String> {
    let answer = ask(view, volume, None, Query::Snapshots { after: None, limit: PAGE })?;
    let Answer::Snapshots { snapshots, .. } = answer else {
        return Err(format!("unexpected answer to a snapshot listing: {answer:?}"));
    };
    let epochs = || snapshots.iter().map(|snapshot| snapshot.epoch);
    let Some(first) = epochs().min() else { return Ok(0) };
    let Some(last) = epochs().max() else { return Ok(0) };

    let was = State::of(view, volume, Some(first))?;
    let then = State::of(view, volume, Some(last))?;
    let is = State::of(view, volume, None)?;
    let mut reported = 0;
    for (from, was, to, is) in [(first, &was, last, &then), (first, &was, Epoch(0), &is), (last, &then, Epoch(0), &is)]
    {
        reported +=
            check_diff(view, volume, from, was, to, is).map_err(|what| format!("{volume}, {from} to {to}: {what}"))?;
    }
    Ok(reported)
}

/// Applies the reported diff to one state and compares the result with the other.
fn check_diff(
    view: &dyn View,
    volume: VolumeId,
    from: Epoch,
    was: &State,
    to: Epoch,
    is: &State,
) -> Result<usize, String> {
    let mut now = was.clone();
    let mut start = Bytes::new();
    let mut reported = 0;
    loop {
        let answer = ask(view, volume, None, Query::Changes { from, to, start })?;
        let Answer::Changes { changes, next } = answer else {
            return Err(format!("unexpected answer to a diff query: {answer:?}"));
        };
        reported += changes.names.len() + changes.inodes.len();
        now.change(changes, was, is)?;
        if next.is_empty() {
            break;
        }
        start = next;
    }
    equal(&now.names, &is.names)?;
    equal(&now.inodes, &is.inodes)?;
    Ok(reported)
}

impl State {
    fn of(view: &dyn View, volume: VolumeId, at: Option<Epoch>) -> Result<State, String> {
        let mut state = State::default();
        let mut dirs = vec![Ino::ROOT];
        while let Some(ino) = dirs.pop() {
            let mut after = None;
            loop {
                let answer = ask(view, volume, at, Query::Readdir { dir: ino, after, limit: PAGE, with_attrs: true })?;
                let Answer::Entries { entries, end, dir } = answer else {
                    return Err(format!("unexpected answer to a listing of {ino}: {answer:?}"));
                };
                state.inodes.insert(ino, dir);
                after = entries.last().map(|last| last.name.clone());
                for entry in entries {
                    state.names.insert((ino, entry.name), entry.dirent);
                    if let Some(attr) = entry.attr {
                        if attr.kind == Kind::Directory {
                            dirs.push(attr.ino);
                        }
                        state.inodes.insert(attr.ino, attr);
                    }
                }
                if end {
                    break;
                }
            }
        }
        Ok(state)
    }

    /// Applies one page of a diff. New inodes are taken from `to`.
    fn change(&mut self, changes: Changes, from: &State, to: &State) -> Result<(), String> {
        for ChangedName { dir, name, was, is } in changes.names {
            let place = (dir, name);
            let before = from.names.get(&place).copied();
            if before != was.map(|was| was.dirent) {
                return Err(format!("{place:?} was {before:?}, but the diff reports {was:?}"));
            }
            match is.map(|is| is.dirent) {
                Some(dirent) => self.names.insert(place, dirent),
                None => self.names.remove(&place),
            };
            if let Some(Target { dirent: Dirent::Inode { ino, .. }, in_both: false, .. }) = was {
                self.inodes.remove(&ino);
            }
            if let Some(Target { dirent: Dirent::Inode { ino, .. }, in_both: false, .. }) = is {
                let new =
                    to.inodes.get(&ino).ok_or_else(|| format!("the diff reports inode {ino}, which does not exist"))?;
                self.inodes.insert(ino, new.clone());
            }
        }
        for ChangedInode { was, is, .. } in changes.inodes {
            if from.inodes.get(&is.ino) != Some(&was) {
                return Err(format!("the inode was {:?}, but the diff reports {was:?}", from.inodes.get(&is.ino)));
            }
            self.inodes.insert(is.ino, is);
        }
        Ok(())
    }
}

fn equal<K: Ord + std::fmt::Debug, V: PartialEq + std::fmt::Debug>(
    led: &BTreeMap<K, V>,
    to: &BTreeMap<K, V>,
) -> Result<(), String> {
    match led.keys().chain(to.keys()).find(|key| led.get(*key) != to.get(*key)) {
        Some(key) => Err(format!("{key:?} is {:?}, but the diff gives {:?}", to.get(key), led.get(key))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use weft_core::entry::{Command, Entry};
    use weft_core::ids::{GroupId, SpaceId};
    use weft_core::machine;
    use weft_core::namespace::op::{Op, RenameMode};
    use weft_core::namespace::volume::AttachVolume;
    use weft_core::time::Timestamp;

    use super::*;

    #[test]
    fn incomplete_diff_is_detected() {
        let volume = VolumeId(1);
        let parent = Ino::ROOT;
        let mut records = BTreeMap::<Bytes, Bytes>::new();
        let mut now = 1_000;
        let mut apply = |command: Command| {
            now += 1;
            let entry = Entry { time: Timestamp::from_nanos(now), caller: None, command };
            let applied = machine::apply(&records, GroupId(1), &entry).expect("in-memory records cannot fail");
            assert!(applied.reply.is_ok(), "{:?}", applied.reply);
            for (key, value) in applied.changes {
                match value {
                    Some(value) => drop(records.insert(key, value)),
                    None => drop(records.remove(&key)),
                }
            }
        };
        let name = |text: &'static str| Name::parse(text).expect("a valid name");
        apply(Command::AttachVolume(AttachVolume { volume, space: SpaceId(1), mode: 0o755, uid: 0, gid: 0 }));
        let create = |text| Op::Create { parent, name: name(text), mode: 0o644, exclusive: true };
        let mode = RenameMode::Replace;
        for op in [
            create("a"),
            create("b"),
            Op::TakeSnapshot { name: name("s"), id: 1, also: Vec::new() },
            create("c"),
            Op::Rename { parent, name: name("a"), new_parent: parent, new_name: name("d"), mode },
            Op::Unlink { parent, name: name("b") },
        ] {
            apply(Command::Op { volume, op });
        }
        // At least four entries each since the first and since the last snapshot, which are the same one.
        assert!(check(&records, volume).expect("the diff is complete") >= 2 * 4);
        // Drop the change markers, which have their own table.
        records.retain(|key, _| (key[0], key.get(9)) != (0x10, Some(&0x79)));
        assert!(check(&records, volume).is_err());
    }
}
