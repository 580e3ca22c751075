//! Reverse lookup from chunks to paths.

use std::collections::BTreeSet;

use weft_core::ids::Ino;
use weft_core::namespace::op::{Op, RenameMode};
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::search::{FoundFile, Search};

use crate::machine::group::{CLIENT, Group, SPACE, VOLUME, chunk, commit, name, piece};

fn search(group: &Group, counters: &[u64], limit: usize) -> (Vec<FoundFile>, bool) {
    let wanted: BTreeSet<_> = counters.iter().map(|counter| chunk(CLIENT, *counter)).collect();
    let mut search = Search::new(&group.records, SPACE, wanted).expect("in-memory store");
    for _ in 0..10_000 {
        if !search.step(&group.records, limit).expect("in-memory store") {
            return search.into_found();
        }
    }
    panic!("did not finish within the step limit")
}

#[test]
fn search_finds_every_path_of_every_file_that_references_a_chunk() {
    let mut group = Group::new();
    let mut dir = Ino::ROOT;
    for part in ["a", "b", "c"] {
        let op = Op::Mkdir { parent: dir, name: name(part), mode: 0o755 };
        let Ok(Outcome::Created { attr, .. }) = group.ask(op) else { panic!("no directory") };
        dir = attr.ino;
    }
    let deep = Op::Create { parent: dir, name: name("deep"), mode: 0o644, exclusive: true };
    let Ok(Outcome::Created { attr: deep, .. }) = group.ask(deep) else { panic!("no file") };
    let top = group.create("top").ino;
    let gone = group.create("gone").ino;
    let other = group.create("other").ino;
    assert!(group.ask(Op::Link { ino: deep.ino, parent: Ino::ROOT, name: name("second") }).is_ok());
    for (ino, counter) in [(deep.ino, 1), (top, 2), (gone, 3), (other, 4)] {
        assert!(group.ask(commit(ino, vec![piece(0, chunk(CLIENT, counter), 100)])).is_ok());
    }
    assert!(group.ask(commit(top, vec![piece(200, chunk(CLIENT, 1), 100)])).is_ok(), "chunk 1 is in two files");
    assert!(group.ask(Op::Unlink { parent: Ino::ROOT, name: name("gone") }).is_ok());

    let file = |ino, counters: &[u64], paths: &[&str]| FoundFile {
        volume: VOLUME,
        ino,
        chunks: counters.iter().map(|counter| chunk(CLIENT, *counter)).collect(),
        paths: paths.iter().map(|path| path.as_bytes().to_vec()).collect(),
    };
    let expected =
        vec![file(deep.ino, &[1], &["/second", "/a/b/c/deep"]), file(top, &[1, 2], &["/top"]), file(gone, &[3], &[])];
    for limit in [1, 3, 1000] {
        assert_eq!(search(&group, &[1, 2, 3, 9], limit), (expected.clone(), false), "{limit} records per step");
    }
    assert_eq!(search(&group, &[9], 10), (Vec::new(), false));
}

#[test]
fn search_names_the_snapshots_that_have_a_chunk_by_the_paths_of_their_time() {
    let mut group = Group::new();
    let mkdir = Op::Mkdir { parent: Ino::ROOT, name: name("old"), mode: 0o755 };
    let Ok(Outcome::Created { attr: dir, .. }) = group.ask(mkdir) else { panic!("no directory") };
    let create = Op::Create { parent: dir.ino, name: name("file"), mode: 0o644, exclusive: true };
    let Ok(Outcome::Created { attr: file, .. }) = group.ask(create) else { panic!("no file") };

    let take = |text: &str| Op::TakeSnapshot { name: name(text), id: text.len() as u64, also: Vec::new() };
    let write = |counter| commit(file.ino, vec![piece(0, chunk(CLIENT, counter), 100)]);
    let rename = Op::Rename {
        parent: Ino::ROOT,
        name: name("old"),
        new_parent: Ino::ROOT,
        new_name: name("new"),
        mode: RenameMode::Replace,
    };
    for op in [take("empty"), write(1), take("one"), rename, take("moved!"), write(2), take("overwritten")] {
        assert!(group.ask_on(op).0.is_ok());
    }

    let paths = |counter| search(&group, &[counter], 2).0.into_iter().flat_map(|found| found.paths).collect::<Vec<_>>();
    assert_eq!(paths(1), [&b"/.snapshot/one/old/file"[..], b"/.snapshot/moved!/new/file"]);
    assert_eq!(paths(2), [&b"/new/file"[..], b"/.snapshot/overwritten/new/file"]);
}
