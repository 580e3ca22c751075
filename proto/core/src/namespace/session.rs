//! Sessions, and the reply cache that gives requests exactly-once semantics.
//!
//! A session's replies are stored in a ring of [`MAX_WINDOW`] entries, indexed by sequence number modulo the window. A
//! request is accepted only if the one a full window earlier is acknowledged, so it overwrites only a reply that is no
//! longer needed. The ring is therefore bounded and needs no garbage collection.
//!
//! # Error strings are part of the stored format
//! A cached reply includes the `why` or `what` string of any [`Refusal`] that applying a client operation returns.
//! Replicas that run different versions must store identical bytes, so these strings must never change, wherever they
//! are built (`ops/`, `tx.rs`, `map.rs`, `lease/` and so on). To reword one, translate it when it is displayed. The
//! strings of query errors, audit findings and corrupt-record errors are not stored, and may change.

use std::ops::ControlFlow;

use crate::broken::{self, Variant};
use crate::codec;
use crate::entry::Caller;
use crate::ids::{ClientId, PrincipalId, SpaceId};
use crate::keys;
use crate::limits::{MAX_WINDOW, STEP_RECORDS};
use crate::namespace::fail::Fail;
use crate::namespace::outcome::Outcome;
use crate::namespace::records;
use crate::namespace::{ended, lease, lock};
use crate::record::{Session, StoredReply};
use crate::refusal::Refusal;
use crate::view::{Overlay, View, ViewError};

/// The result of duplicate detection.
pub(crate) enum Dedup {
    /// A retry, with the cached reply.
    Answered(Result<Outcome, Refusal>),
    /// A new request, with the updated session.
    New(Session),
}

/// Checks that the session is open and the caller's, then looks for a cached reply, then checks the sequence number
/// against the window.
pub(crate) fn place(view: &dyn View, caller: &Caller) -> Result<Dedup, Fail> {
    let Caller { client, space, seq, acked_below, .. } = *caller;
    let Some(session) = find(view, client, space)? else {
        return Err(Refusal::NoSession { client, space }.into());
    };
    if session.ended {
        return Err(Refusal::SessionEnded { client, space }.into());
    }
    // Check ownership first, so that cached replies do not leak to another user.
    if !is_of(&session, caller.cred.principal) {
        return Err(another().into());
    }
    let key = reply_key(caller);
    if let Some(stored) = records::get::<StoredReply>(view, &key)?
        && stored.seq == seq
        && !broken::is(Variant::DoneAgain)
    {
        let reply = codec::decode_reply(&stored.reply).map_err(|err| records::damaged(&key, &err))?;
        return Ok(Dedup::Answered(reply));
    }
    let acked_below = acked_below.max(session.acked_below);
    // A request that acknowledges its own sequence number is invalid, and its watermark is not stored.
    if seq < acked_below || seq.0 == 0 {
        return Err(Refusal::SeqTooLow { seq }.into());
    }
    if seq.0 - acked_below.0.max(1) >= MAX_WINDOW {
        return Err(Refusal::WindowFull { seq }.into());
    }
    Ok(Dedup::New(Session { acked_below, ..session }))
}

/// Stores a reply and the session's acknowledgement watermark.
pub(crate) fn answer(out: &mut Overlay<'_>, caller: &Caller, session: &Session, reply: &Result<Outcome, Refusal>) {
    let stored = StoredReply { seq: caller.seq, reply: codec::encode_reply(reply) };
    out.put(reply_key(caller), codec::encode(&stored));
    out.put(keys::session(caller.space, caller.client), codec::encode(session));
}

/// Whether an error is transient. It is then not cached, so that a retry of the request can still succeed.
pub(crate) fn is_transient(refusal: &Refusal) -> bool {
    matches!(
        refusal,
        Refusal::CutPending { .. }
            | Refusal::Undoing { .. }
            | Refusal::Leased { .. }
            | Refusal::Locked { .. }
            | Refusal::Busy { .. }
            | Refusal::NoSession { .. }
            | Refusal::SessionEnded { .. }
            | Refusal::SeqTooLow { .. }
            | Refusal::WindowFull { .. }
    )
}

/// Whether a user owns a session. Principal 0 owns the sessions that leaders open for themselves, and all sessions of a
/// cluster without TLS.
pub(crate) fn is_of(session: &Session, user: PrincipalId) -> bool {
    session.owner == user
}

/// The error for using another user's session.
pub(crate) fn another() -> Refusal {
    Refusal::NotTrusted { why: "the session is another user's".into() }
}

/// Opens a session. Idempotent. An ended session cannot be reopened.
pub(crate) fn open(
    out: &mut Overlay<'_>,
    client: ClientId,
    space: SpaceId,
    owner: PrincipalId,
) -> Result<Outcome, Fail> {
    match find(out, client, space)? {
        Some(session) if session.ended => return Err(Refusal::SessionEnded { client, space }.into()),
        Some(session) if !is_of(&session, owner) => return Err(another().into()),
        Some(_) => return Ok(Outcome::Done),
        None => {}
    }
    if crate::image::intake::Imported::read(out)?.includes(client) {
        return Err(Refusal::SessionEnded { client, space }.into());
    }
    if records::get::<bool>(out, &keys::space(space))?.is_none() {
        return Err(Refusal::NotServed { what: format!("space {space}") }.into());
    }
    out.put(keys::session(space, client), codec::encode(&Session { owner, ..Session::default() }));
    Ok(Outcome::Done)
}

/// Ends a session, replacing its replies with a tombstone. A session that was never opened gets one too, so that a
/// delayed open fails.
pub(crate) fn end(out: &mut Overlay<'_>, client: ClientId, space: SpaceId) -> Result<Outcome, Fail> {
    let session = find(out, client, space)?.unwrap_or_default();
    if session.ended {
        return Ok(Outcome::Done);
    }
    let mut places = Vec::new();
    records::scan(out, keys::replies(space, client), |key, _| {
        places.push(bytes::Bytes::copy_from_slice(key));
        Ok(ControlFlow::Continue(()))
    })?;
    lease::end_of(out, client, space)?;
    lock::end_of(out, client, space)?;
    for key in places {
        out.remove(key);
    }
    out.put(keys::session(space, client), codec::encode(&Session { ended: true, ..session }));
    Ok(Outcome::Done)
}

/// Raises a session's low watermark: the client will not make a first reference to any chunk below `counter`. It never
/// decreases.
pub(crate) fn raise_reference_watermark(
    out: &mut Overlay<'_>,
    client: ClientId,
    space: SpaceId,
    counter: u64,
) -> Result<Outcome, Fail> {
    let Some(session) = find(out, client, space)? else {
        return Err(Refusal::NoSession { client, space }.into());
    };
    if counter > session.named_below {
        out.put(keys::session(space, client), codec::encode(&Session { named_below: counter, ..session }));
    }
    Ok(Outcome::Done)
}

/// The lowest chunk counter to which a session may still make a first reference; `u64::MAX` once it has ended. `None`
/// if the session is unknown.
pub(crate) fn reference_watermark(view: &dyn View, client: ClientId, space: SpaceId) -> Result<Option<u64>, ViewError> {
    Ok(find(view, client, space)?.map(|session| if session.ended { u64::MAX } else { session.named_below }))
}

/// Whether a session is known and has not ended.
pub(crate) fn is_open(view: &dyn View, client: ClientId, space: SpaceId) -> Result<bool, ViewError> {
    Ok(find(view, client, space)?.is_some_and(|session| !session.ended))
}

/// Removes the tombstones of ended sessions, and keeps only their clients' ids.
pub(crate) fn remove(out: &mut Overlay<'_>, sessions: &[(ClientId, SpaceId)]) -> Result<Outcome, Fail> {
    for &(client, space) in sessions.iter().take(STEP_RECORDS) {
        let key = keys::session(space, client);
        if records::get::<Session>(out, &key)?.is_some_and(|session| session.ended) {
            out.remove(key);
            ended::insert(out, client, space)?;
        }
    }
    Ok(Outcome::Stepped { more: sessions.len() > STEP_RECORDS })
}

/// A session's record. One that was removed reads as a tombstone.
pub(crate) fn find(view: &dyn View, client: ClientId, space: SpaceId) -> Result<Option<Session>, ViewError> {
    if let Some(session) = records::get(view, &keys::session(space, client))? {
        return Ok(Some(session));
    }
    let removed = Session { ended: true, named_below: u64::MAX, ..Session::default() };
    Ok(ended::contains(view, client, space)?.then_some(removed))
}

fn reply_key(caller: &Caller) -> bytes::Bytes {
    keys::reply(caller.space, caller.client, (caller.seq.0 % MAX_WINDOW) as u16)
}
