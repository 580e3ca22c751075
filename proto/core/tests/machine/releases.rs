//! Conditional switches, seals, ledgers and pins.

use bytes::Bytes;
use weft_core::entry::{Caller, Command, Cred};
use weft_core::ids::Ino;
use weft_core::level::FeatureLevel;
use weft_core::limits::{MAX_PUT_FILES, MAX_SEAL_ENTRIES};
use weft_core::name::XattrName;
use weft_core::namespace::comments::Comment;
use weft_core::namespace::inode::{Attr, Digest, ExtentBody, Kind};
use weft_core::namespace::op::{AllocateMode, Op, RenameMode, SetAttr, XattrMode};
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Found, Query};
use weft_core::namespace::snapshot::{pin_name, pin_usage};
use weft_core::namespace::step::Step;
use weft_core::namespace::switch::{Expect, FileMetadata, Revision, Source, Switch};
use weft_core::refusal::Refusal;

use crate::machine::group::{Group, VOLUME, commit, inline, name};

const ROOT: Ino = Ino::ROOT;

fn attr(reply: Result<Outcome, Refusal>) -> Attr {
    match reply {
        Ok(Outcome::Created { attr, .. } | Outcome::Attr(attr) | Outcome::Renamed { attr, .. }) => attr,
        other => panic!("{other:?}"),
    }
}

fn switch(parent: Ino, entry: &str, expect: Expect, source: Source) -> Op {
    Op::Switch(Box::new(Switch { parent, name: name(entry), expect, source, note: "a \"note\"\n".into() }))
}

fn batch(switches: &[Op], unchanged: Option<Revision>) -> Op {
    Op::Switches { switches: switches.iter().flat_map(Op::switches).cloned().collect(), unchanged }
}

fn content(data: &'static str) -> Source {
    Source::Inline { data: data.into(), mode: 0o644, metadata: FileMetadata::default() }
}

fn link(target: &'static str) -> Source {
    Source::Symlink { target: target.into() }
}

fn moved(parent: Ino, entry: &str) -> Source {
    Source::Entry { parent, name: name(entry) }
}

fn rename(parent: Ino, from: &str, new_parent: Ino, to: &str, mode: RenameMode) -> Op {
    Op::Rename { parent, name: name(from), new_parent, new_name: name(to), mode }
}

fn seal(dir: Ino, entries: &[(&str, &Attr)]) -> Op {
    Op::Seal { dir, entries: entries.iter().map(|(entry, attr)| (name(entry), (*attr).into())).collect() }
}

impl Group {
    fn directory(&mut self, parent: Ino, entry: &str) -> Ino {
        attr(self.ask(Op::Mkdir { parent, name: name(entry), mode: 0o755 })).ino
    }

    fn put(&mut self, parent: Ino, entry: &str, data: &'static str) -> Attr {
        attr(self.ask(switch(parent, entry, Expect::Any, content(data))))
    }

    fn find(&self, parent: Ino, entry: &str) -> Attr {
        match self.query(Query::Lookup { parent, name: name(entry) }) {
            Ok(Answer::Found(Found::Inode(attr))) => attr,
            other => panic!("{entry}: {other:?}"),
        }
    }

    fn text(&self, parent: Ino, entry: &str) -> String {
        let ExtentBody::Inline(bytes) = &self.map(self.find(parent, entry).ino)[0].body else { panic!("not inline") };
        String::from_utf8(bytes.to_vec()).unwrap()
    }

    pub(crate) fn ask_as(&mut self, uid: u32, op: Op) -> Result<Outcome, Refusal> {
        self.seq += 1;
        let caller = Caller { cred: Cred { uid, gid: uid, ..Cred::default() }, ..self.caller(self.seq) };
        self.apply(&self.request(caller, op)).reply
    }
}

/// `/models/m/1/sub/file`, published.
struct Published {
    group: Group,
    models: Ino,
    ledger: Ino,
    version: Ino,
    sub: Ino,
    file: Ino,
}

fn published() -> Published {
    let mut group = Group::new();
    let models = group.directory(ROOT, "models");
    let ledger = group.directory(models, "m");
    group.directory(ledger, ".staging");
    attr(group.ask(Op::BeginLedger { dir: ledger, note: "begin".into() }));
    let version = group.directory(ROOT, "staged");
    let sub = group.directory(version, "sub");
    let file = group.put(sub, "file", "weights");
    let sealed = attr(group.ask(seal(sub, &[("file", &file)])));
    attr(group.ask(seal(version, &[("sub", &sealed)])));
    attr(group.ask(switch(ledger, "1", Expect::Absent, moved(ROOT, "staged"))));
    Published { group, models, ledger, version, sub, file: file.ino }
}

#[test]
fn comments_are_bounded_for_each_author_and_closed_to_clients() {
    let Published { mut group, models, version, .. } = published();
    group.own(Command::RaiseFeatureLevel(FeatureLevel::REFERENCES.0)).reply.unwrap();
    let mut add = |dir: Ino, author: &str, id: u64| {
        let mut comment = Comment::default();
        comment.author = author.into();
        comment.id = id;
        group.own(Command::Step(Step::Comment { volume: VOLUME, dir, comment: Box::new(comment) })).reply
    };

    // The second round consists of retries.
    for id in (0..64).chain(0..64) {
        add(version, "ada", id).unwrap();
    }
    assert!(matches!(add(version, "ada", 64), Err(Refusal::TooLarge { .. })));
    add(version, "ben", 0).unwrap();
    assert_eq!(add(models, "ben", 0), Err(Refusal::NoEntry));

    let name = XattrName::parse("weft.comment.0000").unwrap();
    assert!(group.query(Query::GetXattr { ino: version, name: name.clone() }).is_err());
    assert!(group.ask(Op::SetXattr { ino: models, name, value: Bytes::new(), mode: XattrMode::Set }).is_err());
    group.check();
}

#[test]
fn a_switch_happens_only_if_its_condition_holds() {
    let mut group = Group::new();
    let first = attr(group.ask(switch(ROOT, "a", Expect::Absent, content("1"))));
    let entry = Expect::Entry((&first).into());
    let dir = Expect::Directory((&group.attr(ROOT)).into());
    assert_eq!(group.ask(switch(ROOT, "a", Expect::Absent, content("x"))), Err(Refusal::Exists { ino: first.ino }));
    let second = attr(group.ask(switch(ROOT, "a", entry, content("2"))));
    for stale in [entry, dir] {
        assert_eq!(group.ask(switch(ROOT, "a", stale, Source::Nothing)), Err(Refusal::Changed));
    }
    assert_eq!(group.text(ROOT, "a"), "2");
    // A write in place makes a new revision too.
    let written = attr(group.ask(commit(second.ino, vec![inline(0, b"3")])));
    assert_eq!(group.ask(switch(ROOT, "a", Expect::Entry((&second).into()), content("x"))), Err(Refusal::Changed));
    let removed = group.ask(switch(ROOT, "a", Expect::Entry((&written).into()), Source::Nothing));
    assert!(matches!(removed, Ok(Outcome::Removed { attr }) if attr.nlink == 0));
    assert_eq!(group.ask(switch(ROOT, "a", Expect::Any, Source::Nothing)), Err(Refusal::NoEntry));
    group.check();
}

#[test]
fn a_switch_names_an_unnamed_file_with_metadata_and_a_write_drops_the_digest() {
    let mut group = Group::new();
    group.put(ROOT, "a", "old");
    let ino = attr(group.ask(Op::Tmpfile { parent: ROOT, mode: 0o644 })).ino;
    let key = XattrName::parse("user.type").unwrap();
    let metadata = FileMetadata { digest: Some(Digest::Sha256([1; 32])), xattrs: vec![(key.clone(), "csv".into())] };
    let source = Source::Unnamed { ino, metadata: metadata.clone() };
    let named = attr(group.ask(switch(ROOT, "a", Expect::Any, source.clone())));
    assert_eq!((named.ino, named.nlink, named.extension.unwrap().digest), (ino, 1, metadata.digest));
    assert_eq!(group.query(Query::GetXattr { ino, name: key }), Ok(Answer::Bytes("csv".into())));
    assert_eq!(group.ask(switch(ROOT, "b", Expect::Any, source)), Err(Refusal::NoEntry));
    assert_eq!(attr(group.ask(commit(ino, vec![inline(0, b"x")]))).extension, None);
    group.check();
}

#[test]
fn a_switch_checks_permissions_and_never_replaces_a_directory() {
    let mut group = Group::new();
    let dir = group.directory(ROOT, "dir");
    assert_eq!(group.ask_as(7, switch(ROOT, "a", Expect::Any, content("x"))), Err(Refusal::Denied));
    assert_eq!(group.ask(switch(ROOT, "dir", Expect::Any, content("x"))), Err(Refusal::IsDirectory { ino: dir }));
    assert_eq!(group.ask(switch(dir, "a", Expect::Any, moved(ROOT, "dir"))), Err(Refusal::Loop { ino: dir }));
    let large = Source::Inline { data: vec![0; 4097].into(), mode: 0, metadata: FileMetadata::default() };
    assert!(matches!(group.ask(switch(ROOT, "a", Expect::Any, large)), Err(Refusal::TooLarge { .. })));
}

#[test]
fn a_batch_of_files_is_written_whole_or_not_at_all() {
    let mut group = Group::new();
    let batch = |data: &'static str, count| {
        let files = (0..count).map(|n: usize| (name(&n.to_string()), Bytes::from(data))).collect();
        Op::PutFiles { dir: ROOT, mode: 0o644, files }
    };
    for data in ["old", "new"] {
        assert_eq!(group.ask(batch(data, MAX_PUT_FILES)), Ok(Outcome::Done));
    }
    assert!(matches!(group.ask(batch("x", MAX_PUT_FILES + 1)), Err(Refusal::TooLarge { .. })));
    assert!(group.ask(Op::Unlink { parent: ROOT, name: name("9") }).is_ok());
    let ino = group.directory(ROOT, "9");
    assert_eq!(group.ask(batch("x", 10)), Err(Refusal::IsDirectory { ino }));
    assert_eq!([group.text(ROOT, "0"), group.text(ROOT, "255")], ["new", "new"]);
    group.check();
}

#[test]
fn root_cannot_change_a_version_its_history_or_the_path_to_them() {
    let Published { mut group, models, ledger, version, sub, file } = published();
    let other = group.create("other").ino;
    group.directory(ROOT, "empty");
    attr(group.ask(switch(ledger, "@a", Expect::Any, link("1"))));
    let history = group.find(ledger, ".history").ino;
    let record = group.find(history, "0000000001").ino;
    let mut ops = vec![
        rename(ROOT, "models", ROOT, "x", RenameMode::Replace),
        rename(ROOT, "empty", ROOT, "models", RenameMode::Exchange),
        rename(models, "m", models, "x", RenameMode::Replace),
        switch(ROOT, "x", Expect::Any, moved(ROOT, "models")),
        switch(ROOT, "x", Expect::Any, moved(ledger, ".history")),
        switch(ROOT, "x", Expect::Any, moved(ledger, "@a")),
        switch(ledger, ".x", Expect::Any, link("1")),
        Op::Rmdir { parent: ledger, name: name(".staging") },
    ];
    for ino in [file, record] {
        ops.extend([
            commit(ino, vec![inline(0, b"x")]),
            Op::Truncate { ino, size: 0, set: SetAttr::default(), opened: true },
            Op::Allocate { ino, mode: AllocateMode::PunchHole, offset: 0, len: 1 },
            Op::CopyRange {
                source_volume: VOLUME,
                source: other,
                source_offset: 0,
                target: ino,
                target_offset: 0,
                len: 1,
            },
            Op::Link { ino, parent: ROOT, name: name("x") },
        ]);
        assert_eq!(group.query(Query::Open { ino, read: true, write: true }), Err(Refusal::Sealed));
    }
    for ino in [file, record, sub, version, history] {
        let name = XattrName::parse("user.a").unwrap();
        let value = Bytes::new();
        ops.push(Op::Setattr { ino, set: SetAttr { mode: Some(0), ..SetAttr::default() } });
        ops.push(Op::SetXattr { ino, name, value, mode: XattrMode::Set });
    }
    for (parent, entry) in [(sub, "file"), (version, "sub"), (history, "0000000001"), (ledger, "1"), (ledger, "@a")] {
        ops.extend([
            Op::Unlink { parent, name: name(entry) },
            Op::Rmdir { parent, name: name(entry) },
            Op::Create { parent, name: name("new"), mode: 0o644, exclusive: true },
            Op::Tmpfile { parent, mode: 0o644 },
            rename(parent, entry, ROOT, "x", RenameMode::Replace),
            rename(ROOT, "other", parent, entry, RenameMode::Replace),
        ]);
    }
    for dir in [sub, version, history] {
        ops.extend([Op::Discard { dir }, switch(dir, "new", Expect::Any, content("x"))]);
        assert!(matches!(group.ask(Op::Lease { dir, numbers: 1 }), Err(Refusal::Unsupported { .. })));
    }
    for op in ops {
        assert_eq!(group.ask(op.clone()), Err(Refusal::Sealed), "{op:?}");
    }
    assert_eq!(group.text(sub, "file"), "weights");
    group.check();
}

#[test]
fn a_ledger_takes_only_trees_that_are_sealed_throughout() {
    let Published { mut group, ledger, .. } = published();
    let tree = group.directory(ROOT, "tree");
    let a = group.put(tree, "a", "a");
    let b = group.put(tree, "b", "b");
    let publish = switch(ledger, "2", Expect::Absent, moved(ROOT, "tree"));
    // Sealing one entry twice must not count for the other.
    for _ in 0..2 {
        assert!(matches!(group.ask(publish.clone()), Err(Refusal::Invalid { .. })));
        attr(group.ask(seal(tree, &[("a", &a), ("a", &a)])));
    }
    assert!(matches!(group.ask(publish.clone()), Err(Refusal::Invalid { .. })));
    let written = attr(group.ask(commit(b.ino, vec![inline(0, b"x")])));
    assert_eq!(group.ask(seal(tree, &[("b", &b)])), Err(Refusal::Changed));
    attr(group.ask(seal(tree, &[("b", &written)])));
    attr(group.ask(publish));
    assert!(matches!(group.ask(switch(ledger, "3", Expect::Any, content("x"))), Err(Refusal::Invalid { .. })));
    group.check();
}

#[test]
fn sealing_refuses_what_could_change_through_another_way() {
    let Published { mut group, models, ledger, .. } = published();
    let tree = group.directory(ROOT, "tree");
    let linked = group.put(tree, "linked", "x");
    attr(group.ask(Op::Link { ino: linked.ino, parent: ROOT, name: name("outside") }));
    let pipe = attr(group.ask(Op::Mknod { parent: tree, name: name("pipe"), kind: Kind::Fifo, mode: 0, rdev: 0 }));
    let open = group.directory(tree, "open");
    for entry in [("linked", &linked), ("pipe", &pipe), ("open", &group.attr(open))] {
        assert!(matches!(group.ask(seal(tree, &[entry])), Err(Refusal::Invalid { .. })), "{}", entry.0);
    }
    assert_eq!(group.ask_as(7, seal(tree, &[])), Err(Refusal::NotPermitted));
    for dir in [ROOT, models, ledger, group.find(ledger, ".staging").ino] {
        assert_eq!(group.ask(seal(dir, &[])), Err(Refusal::NotPermitted));
    }
    let many = vec![("linked", &linked); MAX_SEAL_ENTRIES + 1];
    assert!(matches!(group.ask(seal(tree, &many)), Err(Refusal::TooLarge { .. })));
}

/// These bytes are part of format 8.
#[test]
fn each_switch_in_a_ledger_appends_one_record() {
    let Published { mut group, ledger, version, .. } = published();
    for source in [link("1"), link("2"), Source::Nothing] {
        assert!(group.ask(switch(ledger, "@a", Expect::Any, source)).is_ok());
    }
    attr(group.ask(switch(ROOT, "trash", Expect::Absent, moved(ledger, "1"))));
    let history = group.find(ledger, ".history");
    let records: Vec<String> =
        (1..=history.size).map(|number| group.text(history.ino, &format!("{number:010}"))).collect();
    let change = |change: String| format!("{{\"time\":\"1970-01-01T00:00:00Z\",\"uid\":0,\"user\":0,{change}}}\n");
    let named = |name: &str, old: &str, new: &str| {
        change(format!(r#""name":"{name}","old":{old},"new":{new},"note":"a \"note\"\u000a""#))
    };
    let tree = format!(r#"{{"directory":{}}}"#, version.0);
    let one = r#"{"symlink":"1"}"#;
    let two = r#"{"symlink":"2"}"#;
    let expected = [
        change(r#""note":"begin""#.into()),
        named("1", "null", &tree),
        named("@a", "null", one),
        named("@a", one, two),
        named("@a", two, "null"),
        named("1", &tree, "null"),
    ];
    assert_eq!(records, expected);
    group.check();
}

#[test]
fn a_version_and_its_aliases_move_together_with_the_history_of_separate_switches() {
    let histories = [false, true].map(|is_batch| {
        let Published { mut group, ledger, .. } = published();
        let tree = group.directory(ROOT, "tree");
        attr(group.ask(seal(tree, &[])));
        let publish = switch(ledger, "2", Expect::Absent, moved(ROOT, "tree"));
        let latest = switch(ledger, "@latest", Expect::Any, link("2"));

        if is_batch {
            let failing = switch(ledger, "@none", Expect::Any, Source::Nothing);
            assert_eq!(group.ask(batch(&[publish.clone(), latest.clone(), failing], None)), Err(Refusal::NoEntry));
            assert_eq!(group.find(ROOT, "tree").ino, tree);
            assert_eq!(group.ask(batch(&[publish, latest], None)), Ok(Outcome::Done));
        } else {
            attr(group.ask(publish));
            attr(group.ask(latest));
        }

        group.check();
        let history = group.find(ledger, ".history");
        (1..=history.size).map(|number| group.text(history.ino, &format!("{number:010}"))).collect::<Vec<_>>()
    });
    assert_eq!(histories[0], histories[1]);
}

#[test]
fn a_batch_has_one_move_and_only_changes_links_of_its_ledger() {
    let Published { mut group, ledger, .. } = published();
    let retire = switch(ROOT, "trash", Expect::Absent, moved(ledger, "1"));
    let alias = switch(ledger, "@a", Expect::Any, link("1"));
    for switches in [
        vec![],
        vec![alias],
        vec![retire.clone(), switch(ROOT, "further", Expect::Absent, moved(ROOT, "trash"))],
        vec![retire.clone(), switch(ROOT, "outside", Expect::Any, link("1"))],
        vec![retire, switch(ledger, "file", Expect::Any, content("x"))],
    ] {
        assert!(matches!(group.ask(batch(&switches, None)), Err(Refusal::Invalid { .. })), "{switches:?}");
    }
}

#[test]
fn a_full_volume_moves_latest_with_a_retirement_unless_a_directory_was_revised() {
    let Published { mut group, ledger, .. } = published();
    let dependents = group.directory(ROOT, "dependents");
    attr(group.ask(switch(ledger, "@a", Expect::Any, link("1"))));
    assert_eq!(group.own(Command::SetQuota { volume: VOLUME, max_bytes: 1, max_inodes: 1 }).reply, Ok(Outcome::Done));

    let latest = switch(ledger, "@latest", Expect::Any, link("0"));
    let retire = [latest, switch(ROOT, "trash", Expect::Absent, moved(ledger, "1"))];
    let stale = Revision::from(&group.attr(dependents));
    assert_eq!(group.ask_as(7, Op::Revise { dir: dependents }), Err(Refusal::Denied));
    assert_eq!(group.ask(Op::Revise { dir: dependents }), Ok(Outcome::Done));
    assert_eq!(group.ask(batch(&retire, Some(stale))), Err(Refusal::Changed));
    let current = Revision::from(&group.attr(dependents));
    assert_eq!(group.ask(batch(&retire, Some(current))), Ok(Outcome::Done));

    let back = switch(ledger, "1", Expect::Absent, moved(ROOT, "trash"));
    let removal = switch(ledger, "@a", Expect::Any, Source::Nothing);
    assert_eq!(group.ask(batch(&[back, removal], None)), Err(Refusal::QuotaExceeded));
    group.check();
}

#[test]
fn a_full_volume_can_retire_a_version_and_end_its_ledger() {
    let Published { mut group, models, ledger, version, sub, file } = published();
    assert_eq!(group.own(Command::SetQuota { volume: VOLUME, max_bytes: 1, max_inodes: 1 }).reply, Ok(Outcome::Done));
    assert_eq!(group.ask(switch(ledger, "@a", Expect::Any, link("1"))), Err(Refusal::QuotaExceeded));
    assert_eq!(group.ask(Op::EndLedger { dir: ledger }), Err(Refusal::NotEmpty { ino: ledger }));
    attr(group.ask(switch(ROOT, "trash", Expect::Absent, moved(ledger, "1"))));
    assert_eq!(group.ask(Op::Discard { dir: sub }), Err(Refusal::Sealed), "top down");
    assert_eq!(group.ask_as(7, Op::Discard { dir: version }), Err(Refusal::Denied));
    for dir in [version, sub] {
        attr(group.ask(Op::Discard { dir }));
    }
    assert_eq!(group.ask(commit(file, vec![inline(0, b"x")])), Err(Refusal::Sealed));
    assert!(group.ask(switch(ledger, "2", Expect::Absent, moved(ROOT, "trash"))).is_err());
    assert!(group.ask(Op::Unlink { parent: sub, name: name("file") }).is_ok());
    for (parent, entry) in [(version, "sub"), (ROOT, "trash")] {
        assert!(group.ask(Op::Rmdir { parent, name: name(entry) }).is_ok());
    }
    assert!(group.attr(ROOT).flags().holds_ledger());
    attr(group.ask(Op::EndLedger { dir: ledger }));
    assert_eq!([ROOT, models, ledger].map(|dir| group.attr(dir).extension), [None, None, None]);
    attr(group.ask(rename(ROOT, "models", ROOT, "x", RenameMode::Replace)));
    group.check();
}

#[test]
fn any_reader_can_pin_a_volume_and_only_that_user_or_the_owner_unpins() {
    let mut group = Group::new();
    for id in [1, 2] {
        let Ok(Outcome::Snapshot(taken)) = group.ask_as(7, Op::Pin { id }) else { panic!("no snapshot") };
        assert_eq!((taken.name, taken.protected), (pin_name(7, id), true));
    }
    assert!(matches!(group.ask(Op::DropSnapshot { name: pin_name(7, 1) }), Err(Refusal::InUse { .. })));
    assert_eq!(group.ask_as(8, Op::Unpin { uid: 7, id: 1 }), Err(Refusal::NotPermitted));
    assert_eq!(group.ask_as(7, Op::Unpin { uid: 7, id: 1 }), Ok(Outcome::Done));
    assert_eq!(group.ask(Op::Unpin { uid: 7, id: 2 }), Ok(Outcome::Done));
    attr(group.ask(Op::Setattr { ino: ROOT, set: SetAttr { mode: Some(0o711), ..SetAttr::default() } }));
    assert_eq!(group.ask_as(7, Op::Pin { id: 3 }), Err(Refusal::Denied));
}

#[test]
fn the_owner_of_a_directory_can_pin_a_volume_without_listing_its_root() {
    let mut group = Group::new();
    let chmod = |mode| Op::Setattr { ino: ROOT, set: SetAttr { mode: Some(mode), ..SetAttr::default() } };
    attr(group.ask(chmod(0o733)));
    let dir = attr(group.ask_as(7, Op::Mkdir { parent: ROOT, name: name("own"), mode: 0o777 })).ino;

    assert_eq!(group.ask_as(8, Op::PinFor { id: 1, dir }), Err(Refusal::Denied));
    group.ask_as(7, Op::PinFor { id: 1, dir }).unwrap();
    assert_eq!(group.ask_as(7, Op::Unpin { uid: 7, id: 1 }), Ok(Outcome::Done));

    attr(group.ask(chmod(0o700)));
    assert_eq!(group.ask_as(7, Op::PinFor { id: 2, dir }), Err(Refusal::Denied));
}

#[test]
fn a_late_conditional_rmdir_spares_a_directory_that_was_marked_or_made_again() {
    let mut group = Group::new();
    let xattr = XattrName::parse("user.mark").unwrap();
    let mkdir = || Op::Mkdir { parent: ROOT, name: name("d"), mode: 0o755 };
    let dir = attr(group.ask(mkdir())).ino;
    let mark =
        |value: &'static str| Op::SetXattr { ino: dir, name: xattr.clone(), value: value.into(), mode: XattrMode::Set };
    let rmdir = || Op::RmdirUnless { parent: ROOT, name: name("d"), dir, xattr: xattr.clone(), value: "keep".into() };

    group.ask(mark("keep")).unwrap();
    assert_eq!(group.ask(rmdir()), Err(Refusal::Changed));
    group.ask(mark("other")).unwrap();
    assert!(matches!(group.ask(rmdir()), Ok(Outcome::Removed { .. })));

    attr(group.ask(mkdir()));
    assert_eq!(group.ask(rmdir()), Err(Refusal::Changed));
    group.check();
}

#[test]
fn pins_hold_the_overwritten_data_that_they_show() {
    let mut group = Group::new();
    let file = group.create("file").ino;
    let write = |group: &mut Group, data: &'static [u8]| group.ask(commit(file, vec![inline(0, data)])).unwrap();

    write(&mut group, b"aaaa");
    group.ask_as(7, Op::Pin { id: 1 }).unwrap();
    group.ask_as(7, Op::Pin { id: 2 }).unwrap();
    group.ask_as(8, Op::Pin { id: 3 }).unwrap();
    write(&mut group, b"bbbbbb");
    group.ask_as(8, Op::Pin { id: 4 }).unwrap();
    write(&mut group, b"cccccccc");
    group.ask(Op::TakeSnapshot { name: name("pin-of-mine"), id: 5, also: Vec::new() }).unwrap();
    write(&mut group, b"dddddddd");

    let (users, next) = pin_usage(&group.records, VOLUME, &Bytes::new()).unwrap();
    let held: Vec<_> = users.iter().map(|user| (user.uid, user.pins, user.held_bytes)).collect();
    assert_eq!((held, next), (vec![(7, 2, 4), (8, 2, 10)], Bytes::new()));
}

#[test]
fn the_leaders_own_operations_conflict_with_leases_from_level_12() {
    let Published { mut group, ledger, .. } = published();
    assert!(matches!(group.ask(Op::Share { dirs: vec![ledger] }), Ok(Outcome::Shared { dirs, .. }) if dirs.len() == 1));
    let alias = |entry| Command::Op { volume: VOLUME, op: switch(ledger, entry, Expect::Any, link("1")) };
    assert!(group.own(alias("@earlier")).reply.is_ok(), "earlier entries are replayed as they were applied");

    group.own(Command::RaiseFeatureLevel(FeatureLevel::REFERENCES.0)).reply.unwrap();
    assert_eq!(group.own(alias("@later")).reply, Err(Refusal::Leased { volume: VOLUME, dir: ledger }));
}
