//! ACLs, the umask and `O_TMPFILE`, with one test per rule.

use bytes::{BufMut, Bytes, BytesMut};
use weft_core::access::ended_shares::EndedShares;
use weft_core::access::{Acl, Who};
use weft_core::entry::{Caller, Cred};
use weft_core::ids::{ClientId, Ino};
use weft_core::machine;
use weft_core::name::XattrName;
use weft_core::namespace::inode::Attr;
use weft_core::namespace::op::{Op, SetAttr, XattrMode};
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Query};
use weft_core::namespace::step::Step;
use weft_core::refusal::{Refusal, errno};

use crate::machine::group::{Group, SPACE, VOLUME, name};

const ACCESS: &str = "system.posix_acl_access";
const DEFAULT: &str = "system.posix_acl_default";
const OWNER: u32 = 1000;
const FRIEND: u32 = 1001;
const STRANGER: u32 = 1002;

fn cred(uid: u32, umask: u16) -> Cred {
    Cred { uid, gid: uid, umask, ..Cred::default() }
}

fn xattr(text: &str) -> XattrName {
    XattrName::parse(text.as_bytes().to_vec()).expect("a valid name")
}

/// An ACL with an entry for `FRIEND`, encoded as setfacl does.
fn list(owner: u16, friend: u16, group: u16, mask: u16, others: u16) -> Bytes {
    let mut out = BytesMut::new();
    out.put_u32_le(2);
    for (tag, rights, id) in
        [(1, owner, u32::MAX), (2, friend, FRIEND), (4, group, u32::MAX), (16, mask, u32::MAX), (32, others, u32::MAX)]
    {
        out.put_u16_le(tag);
        out.put_u16_le(rights);
        out.put_u32_le(id);
    }
    out.freeze()
}

impl Group {
    fn on_behalf(&mut self, cred: Cred, op: Op) -> Result<Outcome, Refusal> {
        self.seq += 1;
        self.time += 1;
        let caller = Caller { cred, ..self.caller(self.seq) };
        let entry = self.request(caller, op);
        let reply = self.apply(&entry).reply;
        self.check();
        reply
    }

    fn made(&mut self, cred: Cred, op: Op) -> Attr {
        match self.on_behalf(cred, op) {
            Ok(Outcome::Created { attr, .. }) => attr,
            other => panic!("{other:?}"),
        }
    }

    fn set(&mut self, uid: u32, ino: Ino, text: &str, value: Bytes) -> Result<Outcome, Refusal> {
        self.on_behalf(cred(uid, 0), Op::SetXattr { ino, name: xattr(text), value, mode: XattrMode::Set })
    }

    fn may(&self, uid: u32, ino: Ino, mask: u8) -> bool {
        let query = Query::Access { ino, mask };
        machine::query(&self.records, VOLUME, ClientId(0), &cred(uid, 0), &query).expect("in-memory store").is_ok()
    }

    fn value(&self, ino: Ino, text: &str) -> Option<Bytes> {
        match self.query(Query::GetXattr { ino, name: xattr(text) }) {
            Ok(Answer::Bytes(value)) => Some(value),
            Err(Refusal::NoXattr) => None,
            other => panic!("{other:?}"),
        }
    }

    fn names(&self, ino: Ino) -> Vec<Bytes> {
        match self.query(Query::ListXattr { ino }) {
            Ok(Answer::Names(names)) => names,
            other => panic!("{other:?}"),
        }
    }

    fn dir_of(&mut self, uid: u32) -> Ino {
        let dir = self.made(cred(0, 0), Op::Mkdir { parent: Ino::ROOT, name: name("dir"), mode: 0o755 }).ino;
        let set = SetAttr { uid: Some(uid), gid: Some(uid), ..SetAttr::default() };
        assert!(self.ask(Op::Setattr { ino: dir, set }).is_ok());
        dir
    }
}

fn create(parent: Ino, text: &str, mode: u16) -> Op {
    Op::Create { parent, name: name(text), mode, exclusive: true }
}

#[test]
fn acl_grants_named_users_access_and_tracks_the_mode() {
    let mut group = Group::new();
    let dir = group.dir_of(OWNER);
    let file = group.made(cred(OWNER, 0o077), create(dir, "file", 0o666)).ino;
    assert_eq!(group.attr(file).mode, 0o600, "the umask applies");
    assert!(!group.may(FRIEND, file, 4));
    assert_eq!(group.set(FRIEND, file, ACCESS, list(6, 6, 0, 6, 0)), Err(Refusal::NotPermitted));
    assert!(group.set(OWNER, file, ACCESS, list(6, 6, 0, 6, 0)).is_ok());
    assert_eq!(group.attr(file).mode, 0o660, "the group bits show the mask");
    assert!(group.may(FRIEND, file, 6) && !group.may(STRANGER, file, 4));
    assert_eq!(group.value(file, ACCESS), Some(list(6, 6, 0, 6, 0)));
    assert_eq!(group.names(file), [ACCESS.as_bytes()]);
    // chmod changes the mask, not the entries.
    let chmod = Op::Setattr { ino: file, set: SetAttr { mode: Some(0o640), ..SetAttr::default() } };
    assert!(group.on_behalf(cred(OWNER, 0), chmod).is_ok());
    assert!(group.may(FRIEND, file, 4) && !group.may(FRIEND, file, 2));
    assert_eq!(group.value(file, ACCESS), Some(list(6, 6, 0, 4, 0)));
    // An ACL that the mode bits can express is not stored.
    let mut plain = BytesMut::from(&list(7, 0, 5, 0, 1)[..]);
    let base: Bytes = [&plain.split_to(12)[..], &plain[8..16], &plain[24..32]].concat().into();
    assert!(group.set(OWNER, file, ACCESS, base).is_ok());
    assert_eq!((group.attr(file).mode, group.value(file, ACCESS)), (0o751, None));
    assert!(group.names(file).is_empty());
}

#[test]
fn new_inodes_inherit_the_default_acl() {
    let mut group = Group::new();
    let dir = group.dir_of(OWNER);
    assert!(group.set(OWNER, dir, DEFAULT, list(7, 7, 5, 7, 0)).is_ok());
    assert_eq!(group.attr(dir).mode, 0o755, "a default ACL does not change the directory's own mode");
    // A default ACL overrides the umask.
    let file = group.made(cred(OWNER, 0o077), create(dir, "file", 0o666));
    assert_eq!((file.mode, group.value(file.ino, ACCESS)), (0o660, Some(list(6, 7, 5, 6, 0))));
    assert!(group.may(FRIEND, file.ino, 6) && !group.may(FRIEND, file.ino, 1));
    assert_eq!(group.value(file.ino, DEFAULT), None);
    let below = group.made(cred(OWNER, 0o077), Op::Mkdir { parent: dir, name: name("below"), mode: 0o777 });
    assert_eq!((below.mode, group.value(below.ino, DEFAULT)), (0o770, Some(list(7, 7, 5, 7, 0))));
    let link = Op::Symlink { parent: dir, name: name("link"), target: "x".into() };
    let link = group.made(cred(OWNER, 0o077), link);
    assert_eq!((link.mode, group.value(link.ino, ACCESS)), (0o777, None));
    assert_eq!(group.set(OWNER, file.ino, DEFAULT, list(7, 7, 5, 7, 0)), Err(Refusal::Denied));
    for _ in 0..2 {
        let remove = Op::RemoveXattr { ino: dir, name: xattr(DEFAULT) };
        assert!(group.on_behalf(cred(OWNER, 0), remove).is_ok(), "removing an ACL is idempotent");
    }
    assert_eq!(group.made(cred(OWNER, 0o027), create(dir, "plain", 0o666)).mode, 0o640);
}

#[test]
fn invalid_acl_is_rejected() {
    let mut group = Group::new();
    let file = group.create("file").ino;
    for bad in [&list(7, 7, 7, 7, 9)[..], &list(7, 7, 7, 7, 7)[..20], b"\x01\0\0\0garbage "] {
        let refused = group.set(0, file, ACCESS, Bytes::copy_from_slice(bad));
        assert_eq!(refused.map_err(|refusal| refusal.errno()), Err(errno::EINVAL));
    }
    let link = Op::Symlink { parent: Ino::ROOT, name: name("link"), target: "x".into() };
    let link = group.made(cred(0, 0), link).ino;
    let refused = group.set(0, link, ACCESS, list(7, 7, 7, 7, 7));
    assert_eq!(refused.map_err(|refusal| refusal.errno()), Err(errno::EOPNOTSUPP));
}

#[test]
fn tmpfile_is_either_linked_or_reclaimed() {
    let mut group = Group::new();
    let dir = group.dir_of(OWNER);
    let nameless = Op::Tmpfile { parent: dir, mode: 0o600 };
    assert_eq!(group.on_behalf(cred(FRIEND, 0), nameless.clone()), Err(Refusal::Denied));
    let first = group.made(cred(OWNER, 0), nameless.clone());
    assert_eq!((first.nlink, first.uid), (0, OWNER));
    let second = group.made(cred(OWNER, 0), nameless).ino;
    let link = |ino, text| Op::Link { ino, parent: dir, name: name(text) };
    assert!(group.on_behalf(cred(OWNER, 0), link(first.ino, "first")).is_ok());
    assert_eq!(group.attr(first.ino).nlink, 1);
    // A stale reap step skips the file that has been linked since.
    for ino in [first.ino, second] {
        group.own(weft_core::entry::Command::Step(Step::ReapOrphans { volume: VOLUME, inos: vec![ino] }));
        group.check();
    }
    assert_eq!(group.attr(first.ino).nlink, 1);
    assert!(group.query(Query::Getattr { ino: second }).is_err());
    // An unlinked file cannot be linked again.
    assert!(group.on_behalf(cred(OWNER, 0), Op::Unlink { parent: dir, name: name("first") }).is_ok());
    assert_eq!(group.on_behalf(cred(OWNER, 0), link(first.ino, "again")), Err(Refusal::NoEntry));
}

#[test]
fn the_owner_of_a_tree_swaps_a_colleagues_acl_within_its_own_rights() {
    let mut group = Group::new();
    let created = |reply: Result<Outcome, Refusal>| match reply {
        Ok(Outcome::Created { attr, .. }) => attr.ino,
        other => panic!("{other:?}"),
    };
    let open = |ino| Op::Setattr { ino, set: SetAttr { mode: Some(0o777), ..SetAttr::default() } };
    group.ask(open(Ino::ROOT)).unwrap();
    let parent = created(group.ask_as(OWNER, Op::Mkdir { parent: Ino::ROOT, name: name("d"), mode: 0o777 }));
    group.ask(open(parent)).unwrap();
    let ino = created(group.ask_as(FRIEND, Op::Create { parent, name: name("f"), mode: 0o600, exclusive: true }));

    let swap = |old: &Acl, new: &Acl| Op::SwapAcl {
        ino,
        entry: "f".into(),
        is_default: false,
        old: old.to_value(),
        new: new.to_value(),
    };
    let private = Acl::from_mode(0o600);
    let shared = private.clone().with_entry(Who::User(OWNER), Some(4));
    assert_eq!(group.ask_as(OWNER, swap(&private, &shared)), Err(Refusal::NotPermitted));
    group.ask_as(FRIEND, swap(&private, &shared)).unwrap();

    let grant = |who, rights| swap(&shared, &shared.clone().with_entry(who, Some(rights)));
    assert_eq!(group.ask_as(STRANGER, swap(&shared, &private)), Err(Refusal::NotPermitted));
    assert_eq!(group.ask_as(OWNER, grant(Who::Group(9), 6)), Err(Refusal::NotPermitted));
    assert_eq!(group.ask_as(OWNER, grant(Who::Others, 4)), Err(Refusal::NotPermitted));
    group.ask_as(OWNER, grant(Who::Group(9), 4)).unwrap();
    assert_eq!(group.ask_as(FRIEND, grant(Who::Group(8), 4)), Err(Refusal::Changed));
}

#[test]
fn a_later_image_tells_who_has_lost_rights() {
    let mut group = Group::new();
    let Ok(Outcome::Created { attr, .. }) = group.ask(Op::Mkdir { parent: Ino::ROOT, name: name("d"), mode: 0o755 })
    else {
        panic!("no directory");
    };
    let dir = attr.ino;
    let Ok(Outcome::Created { attr, .. }) =
        group.ask(Op::Create { parent: dir, name: name("f"), mode: 0o644, exclusive: true })
    else {
        panic!("no file");
    };
    let tree = [(Ino::ROOT, ""), (dir, "d"), (attr.ino, "f")];

    let mut share = |nth: usize, who: Who, rights: Option<u8>| {
        let earlier = EndedShares::read(&group.records, SPACE).unwrap();
        let (ino, entry) = tree[nth];
        let attr = group.attr(ino);
        let old = attr.acl.unwrap_or_else(|| Acl::from_mode(attr.mode));
        let new = old.clone().with_entry(who, rights).to_value();
        let entry = Bytes::copy_from_slice(entry.as_bytes());
        group.ask(Op::SwapAcl { ino, entry, is_default: false, old: old.to_value(), new }).unwrap();
        Vec::from_iter(EndedShares::read(&group.records, SPACE).unwrap().since(&earlier))
    };

    for (nth, path) in ["/", "/d", "/d/f"].into_iter().enumerate() {
        let anywhere = [(Who::Group(9), Ino::ROOT, "/".to_string())];
        assert!(share(nth, Who::Group(9), Some(7)).is_empty());
        assert_eq!(share(nth, Who::Group(9), Some(5)), anywhere);
        assert_eq!(share(nth, Who::Group(9), None), anywhere);
        assert_eq!(share(nth, Who::Others, Some(0)), [(Who::Others, tree[nth].0, path.to_string())]);
    }
}
