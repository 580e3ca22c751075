//! Sessions and exactly-once semantics.

use weft_core::entry::Command;
use weft_core::ids::{ClientId, Ino, PrincipalId, Seq};
use weft_core::limits::MAX_WINDOW;
use weft_core::machine;
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Query};
use weft_core::refusal::Refusal;
use weft_core::time::Timestamp;

use crate::machine::group::{CLIENT, Group, SPACE, VOLUME, chunk, commit, name, piece};

fn create(text: &str) -> Op {
    Op::Create { parent: Ino::ROOT, name: name(text), mode: 0o644, exclusive: true }
}

#[test]
fn retry_gets_the_cached_reply_even_if_it_is_an_error() {
    let mut group = Group::new();
    let first = group.request(group.caller(1), create("a"));
    let second = group.request(group.caller(2), create("a"));
    let made = group.apply(&first);
    let refused = group.apply(&second);
    assert!(made.reply.is_ok());
    assert!(matches!(refused.reply, Err(Refusal::Exists { .. })));
    let unlink = group.request(group.caller(3), Op::Unlink { parent: Ino::ROOT, name: name("a") });
    assert!(group.apply(&unlink).reply.is_ok());
    for (entry, reply) in [(&first, made.reply), (&second, refused.reply)] {
        let again = group.apply(entry);
        assert_eq!(again.reply, reply);
        assert!(again.changes.is_empty());
    }
}

#[test]
fn sequence_numbers_outside_the_window_are_rejected_without_effect() {
    let mut group = Group::new();
    let mut caller = group.caller(100);
    caller.acked_below = Seq(90);
    assert!(group.apply(&group.request(caller.clone(), create("a"))).reply.is_ok());
    for (seq, acked, refusal) in [
        (89, 0, Refusal::SeqTooLow { seq: Seq(89) }),
        (200, 201, Refusal::SeqTooLow { seq: Seq(200) }),
        (0, 0, Refusal::SeqTooLow { seq: Seq(0) }),
        (90 + MAX_WINDOW, 0, Refusal::WindowFull { seq: Seq(90 + MAX_WINDOW) }),
        (u64::MAX, 0, Refusal::WindowFull { seq: Seq(u64::MAX) }),
    ] {
        let late = crate::machine::group::Group::request(&group, caller_at(&group, seq, acked), create("b"));
        let applied = group.apply(&late);
        assert_eq!(applied.reply, Err(refusal));
        assert!(applied.changes.is_empty());
    }
    // The watermark of a rejected request is ignored.
    assert!(group.apply(&group.request(caller_at(&group, 90 + MAX_WINDOW - 1, 0), create("b"))).reply.is_ok());
}

fn caller_at(group: &Group, seq: u64, acked_below: u64) -> weft_core::entry::Caller {
    weft_core::entry::Caller { acked_below: Seq(acked_below), ..group.caller(seq) }
}

#[test]
fn reply_cache_is_bounded() {
    let mut group = Group::new();
    let before = group.records.len();
    for _ in 0..3 * MAX_WINDOW {
        assert!(group.ask(create("a")).is_ok() || group.seq > 1);
    }
    let replies = group.records.len() - before;
    assert!(replies as u64 <= MAX_WINDOW + 4, "{replies} additional records");
    let ended = group.own(Command::EndSession { client: CLIENT, space: SPACE });
    assert!(ended.reply.is_ok());
    assert!(group.records.len() <= before + 4, "ending a session removes its replies");
}

#[test]
fn requests_need_an_open_session_and_an_ended_one_cannot_reopen() {
    let mut group = Group::new();
    let unknown_caller = weft_core::entry::Caller { client: weft_core::ids::ClientId(5), ..group.caller(1) };
    let unknown = Refusal::NoSession { client: unknown_caller.client, space: SPACE };
    assert_eq!(group.apply(&group.request(unknown_caller.clone(), create("a"))).reply, Err(unknown.clone()));
    assert_eq!(machine::session(&group.records, unknown_caller.client, SPACE), Ok(Err(unknown)));

    let answered = group.request(group.caller(1), create("a"));
    assert!(group.apply(&answered).reply.is_ok());
    assert!(group.own(Command::EndSession { client: CLIENT, space: SPACE }).reply.is_ok());
    let ended = Err(Refusal::SessionEnded { client: CLIENT, space: SPACE });
    assert_eq!(group.apply(&answered).reply, ended);
    assert_eq!(group.own(Command::OpenSession { client: CLIENT, space: SPACE }).reply, ended);
    assert_eq!(machine::sessions(&group.records), Ok(vec![]));
    assert!(
        machine::session_list(&group.records).expect("in-memory store").iter().any(|s| s.client == CLIENT && s.ended)
    );
}

#[test]
fn freed_chunks_leave_the_list_only_after_their_session_ends() {
    let mut group = Group::new();
    let file = group.create("a").ino;
    let id = chunk(CLIENT, 1);
    assert!(group.ask(commit(file, vec![piece(0, id, 100)])).is_ok());
    assert!(group.ask(commit(file, vec![piece(0, chunk(CLIENT, 2), 100)])).is_ok());
    assert!(matches!(group.ask(commit(file, vec![piece(0, id, 100)])), Err(Refusal::ChunkNotYours { .. })));
    let forget = weft_core::namespace::step::Step::ForgetFreed { space: SPACE, chunks: vec![id] };
    assert!(group.own(Command::Step(forget.clone())).reply.is_ok());
    let freed = |group: &Group| machine::freed_chunks(&group.records, SPACE, None, 10).expect("in-memory store").len();
    assert_eq!(freed(&group), 1, "without the record, the uploader could reference it again");
    assert!(group.own(Command::EndSession { client: CLIENT, space: SPACE }).reply.is_ok());
    assert!(group.own(Command::Step(forget)).reply.is_ok());
    assert_eq!(freed(&group), 0);
    assert_eq!(machine::chunk_state(&group.records, SPACE, id), Ok(machine::ChunkState::Abandoned));
    group.check();
}

#[test]
fn group_clock_is_monotonic() {
    let mut group = Group::new();
    group.time = 5_000;
    assert_eq!(group.create("a").mtime, Timestamp::from_nanos(5_001));
    group.time = 10;
    assert_eq!(group.create("b").mtime, Timestamp::from_nanos(5_001));
    assert_eq!(machine::group_time(&group.records), Ok(Some(Timestamp::from_nanos(5_001))));
}

#[test]
fn common_operations_change_few_records() {
    let mut group = Group::new();
    let create = group.once(create("a"));
    // Clock, session, reply, volume header, parent, directory entry, inode.
    assert_eq!(create.changes.len(), 7);
    let Ok(Outcome::Created { attr, .. }) = create.reply else { panic!("no file") };
    let write = group.once(commit(attr.ino, vec![piece(0, chunk(CLIENT, 1), 4096)]));
    // Clock, session, reply, volume header, inode, extent, chunk reference count.
    assert_eq!(write.changes.len(), 7);
    let small = group.once(commit(attr.ino, vec![crate::machine::group::inline(4096, b"small")]));
    assert_eq!(small.changes.len(), 6);
    let Ok(Answer::Attr(attr)) = group.query(Query::Getattr { ino: attr.ino }) else { panic!("no attributes") };
    assert_eq!((attr.size, attr.volume), (4101, VOLUME));
}

#[test]
fn session_cannot_be_used_by_another_user() {
    let mut group = Group::new();
    let client = ClientId(99);
    let anna = PrincipalId(5);
    let bert = PrincipalId(6);
    let own = |owner| Command::OwnSession { client, space: SPACE, owner };
    assert_eq!(group.own(own(anna)).reply, Ok(Outcome::Done));
    assert_eq!(group.own(own(anna)).reply, Ok(Outcome::Done), "opening is idempotent");
    let refused = group.own(own(bert)).reply;
    assert!(matches!(refused, Err(Refusal::NotTrusted { .. })), "{refused:?}");
    let may = |group: &Group, user| machine::session_of(&group.records, client, SPACE, user).unwrap();
    assert_eq!(may(&group, anna), Ok(()));
    assert!(matches!(may(&group, bert), Err(Refusal::NotTrusted { .. })));
    group.own(Command::EndSession { client, space: SPACE }).reply.expect("ended");
    assert!(matches!(may(&group, anna), Err(Refusal::SessionEnded { .. })));
    // Leaders have sessions too. Using one would give a user access to the chunks of another tenant's space.
    let theirs = |user| machine::session_of(&group.records, CLIENT, SPACE, user).unwrap();
    assert_eq!(theirs(PrincipalId(0)), Ok(()));
    assert!(matches!(theirs(anna), Err(Refusal::NotTrusted { .. })));
}

#[test]
fn a_removed_session_stays_ended() {
    let mut group = Group::new();
    let remove = |sessions| Command::Step(weft_core::namespace::step::Step::RemoveSessions { sessions });
    assert!(group.own(remove(vec![(CLIENT, SPACE)])).reply.is_ok());
    assert_eq!(machine::session(&group.records, CLIENT, SPACE), Ok(Ok(())), "an open session is not removed");

    let before = group.records.len();
    let clients = (0..1000).map(|nth| weft_core::ids::ClientId(CLIENT.0 + nth));
    let sessions: Vec<_> = clients.map(|client| (client, SPACE)).collect();
    for &(client, space) in &sessions {
        assert!(group.own(Command::EndSession { client, space }).reply.is_ok());
    }
    assert!(group.own(remove(sessions)).reply.is_ok());
    assert_eq!(machine::session_list(&group.records), Ok(vec![]));
    assert!(group.records.len() <= before + 1, "{} records remain of {before}", group.records.len());

    let ended = Refusal::SessionEnded { client: CLIENT, space: SPACE };
    assert_eq!(group.own(Command::OpenSession { client: CLIENT, space: SPACE }).reply, Err(ended.clone()));
    assert_eq!(group.apply(&group.request(group.caller(1), create("a"))).reply, Err(ended.clone()));
    assert_eq!(machine::session_of(&group.records, CLIENT, SPACE, weft_core::ids::PrincipalId(7)), Ok(Err(ended)));
    assert_eq!(machine::chunk_state(&group.records, SPACE, chunk(CLIENT, 1)), Ok(machine::ChunkState::Abandoned));
    let next = weft_core::ids::ClientId(CLIENT.0 + 1000);
    assert!(group.own(Command::OpenSession { client: next, space: SPACE }).reply.is_ok());
}
