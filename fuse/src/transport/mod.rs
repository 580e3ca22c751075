//! The FUSE transport, on the `fuser` crate.
//!
//! [`session`] mounts and negotiates, [`dispatch`] turns fuser's callbacks into owned [`crate::request`]s, and
//! [`replies`] and [`listing`] send the results. [`calls`] handles interrupts, and [`busy_poll`] busy-polls between
//! requests.

mod busy_poll;
mod calls;
mod dispatch;
mod listing;
mod replies;
pub(crate) mod reply_poll;
mod session;

pub(crate) use session::{Connection, MAX_REQUEST, Session, SessionOptions};
