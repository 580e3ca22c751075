//! Linux semantics, with one example per rule. The model could share a misunderstanding with the implementation, so
//! these are explicit.

use weft_core::entry::{Caller, Cred};
use weft_core::ids::Ino;
use weft_core::limits::{MAX_LINKS, MAX_XATTR_LIST, MAX_XATTR_NAME};
use weft_core::name::XattrName;
use weft_core::namespace::inode::{Attr, Kind};
use weft_core::namespace::op::{AllocateMode, Op, RenameMode, SetAttr, SetTime, XattrMode};
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Found, Query};
use weft_core::refusal::{Refusal, errno};
use weft_core::time::Timestamp;

use crate::machine::group::{Group, VOLUME, commit, inline, name};

const USER: u32 = 65534;
const OTHER: u32 = 65533;

impl Group {
    pub(crate) fn as_user(&mut self, uid: u32, gids: &[u32], op: Op) -> Result<Outcome, Refusal> {
        self.seq += 1;
        self.time += 1;
        let cred = Cred { uid, gid: gids[0], gids: gids[1..].to_vec(), ..Cred::default() };
        let caller = Caller { cred, ..self.caller(self.seq) };
        let entry = self.request(caller, op);
        self.apply(&entry).reply
    }

    fn mkdir(&mut self, text: &str, mode: u16, uid: u32, gid: u32) -> Attr {
        let made = self.ask(Op::Mkdir { parent: Ino::ROOT, name: name(text), mode: mode & 0o1777 });
        let Ok(Outcome::Created { attr, .. }) = made else { panic!("{made:?}") };
        self.own_as(attr.ino, mode, uid, gid)
    }

    fn own_as(&mut self, ino: Ino, mode: u16, uid: u32, gid: u32) -> Attr {
        let owned = SetAttr { uid: Some(uid), gid: Some(gid), mode: Some(mode), ..SetAttr::default() };
        let Ok(Outcome::Attr(attr)) = self.ask(Op::Setattr { ino, set: owned }) else { panic!("setattr failed") };
        attr
    }
}

fn chmod(ino: Ino, mode: u16) -> Op {
    Op::Setattr { ino, set: SetAttr { mode: Some(mode), ..SetAttr::default() } }
}

fn chown(ino: Ino, uid: Option<u32>, gid: Option<u32>) -> Op {
    Op::Setattr { ino, set: SetAttr { uid, gid, ..SetAttr::default() } }
}

fn create(parent: Ino, text: &str, mode: u16) -> Op {
    Op::Create { parent, name: name(text), mode, exclusive: true }
}

fn mode_of(reply: Result<Outcome, Refusal>) -> u16 {
    match reply {
        Ok(Outcome::Attr(attr) | Outcome::Created { attr, .. }) => attr.mode,
        other => panic!("{other:?}"),
    }
}

#[test]
fn only_owners_remove_entries_from_a_sticky_directory() {
    let mut group = Group::new();
    let dir = group.mkdir("d", 0o1777, 0, 0).ino;
    assert!(group.as_user(USER, &[USER], create(dir, "f", 0o644)).is_ok());
    let unlink = Op::Unlink { parent: dir, name: name("f") };
    let rename =
        Op::Rename { parent: dir, name: name("f"), new_parent: dir, new_name: name("g"), mode: RenameMode::Replace };
    for op in [unlink.clone(), rename] {
        assert_eq!(group.as_user(OTHER, &[OTHER], op).map_err(|refusal| refusal.errno()), Err(errno::EPERM));
    }
    assert!(group.as_user(USER, &[USER], unlink).is_ok());
}

#[test]
fn chown_needs_the_superuser_and_clears_set_id_bits() {
    let mut group = Group::new();
    let file = group.create("f").ino;
    group.own_as(file, 0o6755, USER, USER);
    assert_eq!(group.as_user(USER, &[USER], chown(file, Some(OTHER), None)), Err(Refusal::NotPermitted));
    assert_eq!(group.as_user(USER, &[USER], chown(file, None, Some(OTHER))), Err(Refusal::NotPermitted));
    assert_eq!(mode_of(group.as_user(USER, &[USER, OTHER], chown(file, None, Some(OTHER)))), 0o755);
    let dir = group.mkdir("d", 0o6755, USER, USER).ino;
    assert_eq!(mode_of(group.as_user(USER, &[USER, OTHER], chown(dir, Some(USER), Some(OTHER)))), 0o6755);
}

#[test]
fn chmod_by_a_non_member_of_the_group_clears_setgid() {
    let mut group = Group::new();
    let file = group.create("f").ino;
    group.own_as(file, 0o755, USER, OTHER);
    assert_eq!(mode_of(group.as_user(USER, &[USER], chmod(file, 0o2755))), 0o755);
    assert_eq!(mode_of(group.as_user(USER, &[USER, OTHER], chmod(file, 0o2755))), 0o2755);
    assert_eq!(group.as_user(OTHER, &[OTHER], chmod(file, 0o777)), Err(Refusal::NotPermitted));
}

#[test]
fn new_inodes_inherit_the_group_of_a_setgid_directory() {
    let mut group = Group::new();
    let dir = group.mkdir("d", 0o2777, 0, OTHER).ino;
    let Ok(Outcome::Created { attr: file, .. }) = group.as_user(USER, &[USER], create(dir, "f", 0o2775)) else {
        panic!("no file")
    };
    assert_eq!((file.gid, file.mode), (OTHER, 0o775));
    let made = group.as_user(USER, &[USER], Op::Mkdir { parent: dir, name: name("s"), mode: 0o4755 });
    let Ok(Outcome::Created { attr: sub, .. }) = made else { panic!("no directory") };
    assert_eq!((sub.gid, sub.mode), (OTHER, 0o2755));
}

#[test]
fn unprivileged_write_clears_set_id_bits() {
    let mut group = Group::new();
    let file = group.create("f").ino;
    group.own_as(file, 0o6775, USER, USER);
    let Op::Commit(mut write) = commit(file, vec![inline(0, b"x")]) else { panic!("a commit") };
    assert_eq!(mode_of(group.as_user(USER, &[USER], Op::Commit(write.clone()))), 0o6775);
    write.clear_suid = true;
    assert_eq!(mode_of(group.as_user(USER, &[USER], Op::Commit(write))), 0o775);
    group.own_as(file, 0o6775, USER, USER);
    let truncate = Op::Truncate { ino: file, size: 0, set: SetAttr::default(), opened: false };
    assert_eq!(mode_of(group.ask(truncate.clone())), 0o6775);
    assert_eq!(mode_of(group.as_user(USER, &[USER], truncate)), 0o775);
}

#[test]
fn unprivileged_fallocate_and_copy_range_clear_set_id_bits() {
    let mut group = Group::new();
    let file = group.create("f").ino;
    let source = group.create("source").ino;
    assert!(group.ask(commit(source, vec![inline(0, b"more")])).is_ok());
    let changes = [
        Op::Allocate { ino: file, mode: AllocateMode::Reserve, offset: 0, len: 100 },
        Op::CopyRange { source_volume: VOLUME, source, source_offset: 0, target: file, target_offset: 0, len: 4 },
    ];
    for change in changes {
        group.own_as(file, 0o6775, USER, USER);
        assert!(group.ask(change.clone()).is_ok());
        assert_eq!(group.attr(file).mode, 0o6775, "the superuser's {change:?}");
        assert!(group.as_user(USER, &[USER], change.clone()).is_ok());
        assert_eq!(group.attr(file).mode, 0o775, "{change:?}");
    }
}

#[test]
fn ftruncate_does_not_recheck_permissions() {
    let mut group = Group::new();
    let file = group.create("f").ino;
    group.own_as(file, 0o400, USER, USER);
    let truncate = |opened| Op::Truncate { ino: file, size: 3, set: SetAttr::default(), opened };
    assert_eq!(group.as_user(USER, &[USER], truncate(false)), Err(Refusal::Denied));
    assert!(group.as_user(USER, &[USER], truncate(true)).is_ok());
    assert!(group.as_user(USER, &[USER], commit(file, vec![inline(0, b"x")])).is_ok());
}

#[test]
fn setting_times_needs_ownership_but_touch_needs_only_write_permission() {
    let mut group = Group::new();
    let file = group.create("f").ino;
    group.own_as(file, 0o666, USER, USER);
    let set = |atime, mtime| Op::Setattr { ino: file, set: SetAttr { atime, mtime, ..SetAttr::default() } };
    let then = Some(SetTime::To(Timestamp { secs: -5, nanos: 7 }));
    let now = Some(SetTime::Now);
    assert_eq!(group.as_user(OTHER, &[OTHER], set(then, then)), Err(Refusal::NotPermitted));
    assert_eq!(group.as_user(OTHER, &[OTHER], set(now, None)), Err(Refusal::NotPermitted));
    assert!(group.as_user(OTHER, &[OTHER], set(now, now)).is_ok());
    assert!(group.as_user(USER, &[USER], set(then, None)).is_ok());
    assert_eq!(group.attr(file).atime, Timestamp { secs: -5, nanos: 7 });
    group.own_as(file, 0o644, USER, USER);
    assert_eq!(group.as_user(OTHER, &[OTHER], set(now, now)), Err(Refusal::Denied));
    // A future ctime is capped, so the next change is still later.
    let ctime = Some(SetTime::To(Timestamp { secs: 1 << 40, nanos: 0 }));
    assert!(group.ask(Op::Setattr { ino: file, set: SetAttr { ctime, ..SetAttr::default() } }).is_ok());
    let changed = group.attr(file).ctime;
    assert!(group.own_as(file, 0o600, USER, USER).ctime > changed);
}

#[test]
fn rename_between_hard_links_is_a_no_op_and_directories_cannot_be_linked() {
    let mut group = Group::new();
    let file = group.create("a").ino;
    assert!(group.ask(Op::Link { ino: file, parent: Ino::ROOT, name: name("b") }).is_ok());
    let rename = Op::Rename {
        parent: Ino::ROOT,
        name: name("a"),
        new_parent: Ino::ROOT,
        new_name: name("b"),
        mode: RenameMode::Replace,
    };
    let attr = group.attr(file);
    assert_eq!(group.ask(rename), Ok(Outcome::Renamed { attr, replaced: None }));
    assert_eq!(group.attr(file).nlink, 2);
    let dir = group.mkdir("d", 0o755, 0, 0).ino;
    let link = group.ask(Op::Link { ino: dir, parent: Ino::ROOT, name: name("e") });
    assert_eq!(link.map_err(|refusal| refusal.errno()), Err(errno::EPERM));
    let unlink = group.ask(Op::Unlink { parent: Ino::ROOT, name: name("d") });
    assert_eq!(unlink.map_err(|refusal| refusal.errno()), Err(errno::EISDIR));
}

#[test]
fn create_in_a_removed_directory_fails() {
    let mut group = Group::new();
    let dir = group.mkdir("d", 0o777, 0, 0).ino;
    assert!(group.ask(Op::Rmdir { parent: Ino::ROOT, name: name("d") }).is_ok());
    assert_eq!(group.ask(create(dir, "f", 0o644)), Err(Refusal::NoEntry));
    let Ok(Answer::Entries { entries, end: true, dir }) =
        group.query(Query::Readdir { dir, after: None, limit: 10, with_attrs: false })
    else {
        panic!("no listing")
    };
    assert_eq!((entries.len(), dir.nlink, dir.kind, dir.volume), (0, 0, Kind::Directory, VOLUME));
}

#[test]
fn even_the_superuser_needs_an_execute_bit() {
    let mut group = Group::new();
    let file = group.create("f").ino;
    let access = |group: &Group, mask| group.query(Query::Access { ino: file, mask });
    assert_eq!(access(&group, 7), Err(Refusal::Denied));
    assert_eq!(access(&group, 6), Ok(Answer::Done));
    assert!(group.ask(chmod(file, 0o001)).is_ok());
    assert_eq!(access(&group, 7), Ok(Answer::Done));
}

#[test]
fn space_preallocated_past_the_end_is_invisible_and_freed_by_truncation() {
    let mut group = Group::new();
    let file = group.create("f").ino;
    let mode = AllocateMode::ReserveKeepSize;
    assert!(group.ask(Op::Allocate { ino: file, mode, offset: 0, len: 10_000 }).is_ok());
    assert_eq!((group.attr(file).size, group.attr(file).allocated), (0, 10_000));
    assert_eq!(group.map(file), vec![]);
    let truncate = Op::Truncate { ino: file, size: 100, set: SetAttr::default(), opened: true };
    assert!(group.ask(truncate).is_ok());
    assert_eq!((group.attr(file).size, group.attr(file).allocated), (100, 100));
    group.check();
}

#[test]
fn link_count_is_limited() {
    let mut group = Group::new();
    let ino = group.create("file").ino;
    let link = |n: u32| Op::Link { ino, parent: Ino::ROOT, name: name(&format!("link{n}")) };
    for n in 1..MAX_LINKS {
        assert!(group.ask(link(n)).is_ok());
    }
    assert_eq!(group.attr(ino).nlink, 65_000);
    assert_eq!(group.ask(link(0)).map_err(|refusal| refusal.errno()), Err(errno::EMLINK));
    assert!(group.ask(Op::Unlink { parent: Ino::ROOT, name: name("link1") }).is_ok());
    assert!(group.ask(link(0)).is_ok());
}

#[test]
fn rename_whiteout_leaves_a_whiteout() {
    let mut group = Group::new();
    let dir = group.mkdir("d", 0o777, 0, 0).ino;
    assert!(group.as_user(USER, &[USER], create(dir, "f", 0o644)).is_ok());
    let rename =
        Op::Rename { parent: dir, name: name("f"), new_parent: dir, new_name: name("g"), mode: RenameMode::Whiteout };
    let Ok(Outcome::Renamed { attr: moved, replaced: None }) = group.as_user(USER, &[USER], rename) else {
        panic!("not moved")
    };
    let found = |group: &Group, text| match group.query(Query::Lookup { parent: dir, name: name(text) }) {
        Ok(Answer::Found(Found::Inode(attr))) => attr,
        other => panic!("{other:?}"),
    };
    assert_eq!(found(&group, "g"), moved);
    let left = found(&group, "f");
    assert_eq!((left.kind, left.rdev, left.mode, left.uid), (Kind::CharDevice, 0, 0, USER));
    assert_eq!(group.attr(dir).size, 2);
    // Any user may mknod a whiteout; other devices need the superuser.
    let device = |rdev| Op::Mknod { parent: dir, name: name("h"), kind: Kind::CharDevice, mode: 0, rdev };
    assert_eq!(group.as_user(USER, &[USER], device(0x103)), Err(Refusal::NotPermitted));
    assert!(group.as_user(USER, &[USER], device(0)).is_ok());
    group.check();
}

#[test]
fn changing_content_or_owner_drops_file_capabilities() {
    let mut group = Group::new();
    let file = group.create("f").ino;
    let set = |name: XattrName| Op::SetXattr { ino: file, name, value: "x".into(), mode: XattrMode::Set };
    let kept = XattrName::parse("user.kept").expect("a name");
    assert!(group.ask(set(kept.clone())).is_ok());
    let reserve = AllocateMode::ReserveKeepSize;
    let source = group.create("source").ino;
    assert!(group.ask(commit(source, vec![inline(0, b"more")])).is_ok());
    let ends = [
        commit(file, vec![inline(0, b"x")]),
        Op::Truncate { ino: file, size: 3, set: SetAttr::default(), opened: true },
        Op::Allocate { ino: file, mode: reserve, offset: 0, len: 100 },
        Op::CopyRange { source_volume: VOLUME, source, source_offset: 0, target: file, target_offset: 0, len: 4 },
        chown(file, Some(USER), None),
    ];
    for end in ends {
        assert!(group.ask(set(XattrName::capability())).is_ok());
        assert!(group.ask(chmod(file, 0o755)).is_ok());
        assert_eq!(group.query(Query::ListXattr { ino: file }).map(names), Ok(2), "chmod keeps the capability");
        assert!(group.ask(end.clone()).is_ok());
        assert_eq!(group.query(Query::ListXattr { ino: file }).map(names), Ok(1), "{end:?}");
        assert_eq!(group.attr(file).xattr_list, kept.as_bytes().len() as u32 + 1);
    }
    group.check();
}

#[test]
fn xattr_names_are_limited_to_the_size_of_a_listing() {
    let mut group = Group::new();
    let ino = group.create("f").ino;
    // Each name has the maximum length, plus a NUL in the list.
    let max = MAX_XATTR_LIST / (MAX_XATTR_NAME + 1);
    let set = |n: usize| {
        let name = XattrName::parse(format!("user.{n:0>250}")).expect("a name");
        assert_eq!(name.as_bytes().len(), MAX_XATTR_NAME);
        Op::SetXattr { ino, name, value: "x".into(), mode: XattrMode::Set }
    };
    for n in 0..max {
        assert!(group.ask(set(n)).is_ok());
    }
    assert_eq!(group.ask(set(max)).map_err(|refusal| refusal.errno()), Err(errno::ENOSPC));
    assert!(group.ask(set(0)).is_ok(), "an existing xattr can still be replaced");
    assert_eq!(group.query(Query::ListXattr { ino }).map(names), Ok(max));
    group.check();
}

fn names(answer: Answer) -> usize {
    if let Answer::Names(names) = answer { names.len() } else { panic!("{answer:?}") }
}
