//! A reference model of sessions: a map of cached replies.

use std::collections::BTreeMap;

use weft_core::entry::{Caller, Command, Entry};
use weft_core::ids::{ClientId, Seq, SpaceId};
use weft_core::limits::MAX_WINDOW;
use weft_core::namespace::outcome::Outcome;
use weft_core::refusal::Refusal;

pub(super) type Reply = Result<Outcome, Refusal>;

/// The expected handling of a request.
#[derive(Clone, Debug)]
pub(super) enum Expected {
    /// This reply, with no changes to the records.
    Exactly(Box<Reply>),
    /// The request is executed now.
    Done,
}

#[derive(Default)]
struct Session {
    ended: bool,
    acked_below: u64,
    /// Sequence number and reply, by position in the window.
    replies: BTreeMap<u64, (u64, Reply)>,
}

/// All sessions of the group.
#[derive(Default)]
pub(super) struct Sessions(BTreeMap<(SpaceId, ClientId), Session>);

impl Sessions {
    /// The expected handling of this caller's request.
    pub(super) fn expected(&self, caller: &Caller) -> Expected {
        let Caller { client, space, seq: Seq(seq), .. } = *caller;
        let Some(session) = self.0.get(&(space, client)) else {
            return Expected::Exactly(Box::new(Err(Refusal::NoSession { client, space })));
        };
        if session.ended {
            return Expected::Exactly(Box::new(Err(Refusal::SessionEnded { client, space })));
        }
        if let Some((_, reply)) = session.replies.get(&(seq % MAX_WINDOW)).filter(|(of, _)| *of == seq) {
            return Expected::Exactly(Box::new(reply.clone()));
        }
        let below = session.acked_below.max(caller.acked_below.0);
        if seq == 0 || seq < below {
            Expected::Exactly(Box::new(Err(Refusal::SeqTooLow { seq: Seq(seq) })))
        } else if seq - below.max(1) >= MAX_WINDOW {
            Expected::Exactly(Box::new(Err(Refusal::WindowFull { seq: Seq(seq) })))
        } else {
            Expected::Done
        }
    }

    /// Records the reply of an executed request.
    pub(super) fn done(&mut self, caller: &Caller, reply: &Reply) {
        if is_transient(reply) {
            return;
        }
        let session = self.0.get_mut(&(caller.space, caller.client)).expect("an executed request has a session");
        session.acked_below = session.acked_below.max(caller.acked_below.0);
        session.replies.insert(caller.seq.0 % MAX_WINDOW, (caller.seq.0, reply.clone()));
    }

    /// Tracks the opening and ending of sessions.
    pub(super) fn note(&mut self, entry: &Entry, reply: &Reply) {
        match &entry.command {
            Command::OpenSession { client, space } if reply.is_ok() => {
                self.0.entry((*space, *client)).or_default();
            }
            Command::EndSession { client, space } => {
                let session = self.0.entry((*space, *client)).or_default();
                session.ended = true;
                session.replies.clear();
            }
            _ => {}
        }
    }

    pub(super) fn has_ended(&self, client: ClientId, space: SpaceId) -> bool {
        self.0.get(&(space, client)).is_some_and(|session| session.ended)
    }
}

/// Whether the reply means that the request was not executed this time, and is not cached.
pub(super) fn is_transient(reply: &Reply) -> bool {
    use Refusal::{Busy, CutPending, NoSession, SeqTooLow, SessionEnded, WindowFull};
    matches!(
        reply,
        Err(CutPending { .. }
            | Busy { .. }
            | NoSession { .. }
            | SessionEnded { .. }
            | SeqTooLow { .. }
            | WindowFull { .. })
    )
}
