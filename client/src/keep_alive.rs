//! A session's periodic keep-alives. Each carries the chunk watermark, and tells the leader which unlinked inodes it may reap.

use std::sync::{Arc, Weak};
use std::time::Duration;

use weft_core::ids::{Ino, VolumeId};

use crate::client::Shared;
use crate::meta::Failed;
use crate::retry::Retry;
use crate::servers::KeepAlive;
use crate::session::Session;

/// A client with more open files has the leader list the unlinked ones instead.
const MAX_LISTED_FILES: usize = 8192;

/// The leader's last question.
#[derive(Default)]
struct Question {
    inodes: Vec<(VolumeId, Ino)>,
    round: u64,
    /// The creates and opens that had begun when it arrived. They may yet open an unlinked inode.
    creations: u64,
}

pub(crate) async fn run(shared: Weak<Shared>, session: Arc<Session>, every: Duration) {
    let every = every.clamp(Duration::from_millis(50), Duration::from_secs(30));
    let mut question = Question::default();
    let mut soon = false;

    loop {
        tokio::time::sleep(if soon { Duration::from_millis(1) } else { every }).await;
        let Some(shared) = shared.upgrade() else { return };
        if session.ended() || shared.open().is_err() {
            return;
        }

        let state = answer(&shared, &session, &question);
        let mut retry = Retry::within(&shared.options, every.max(shared.options.attempt));
        let replied = shared.in_session(&session, &mut retry, |addr, wait| {
            let call = shared.session_call(&session, wait);
            let state = state.clone();
            let servers = shared.servers.clone();
            let group = session.group;
            async move { servers.keep_alive(&addr, call, group, state).await }
        });

        match replied.await {
            Ok(reply) => {
                session.set_capability(reply.capability);

                // Answer a new question immediately, but never twice in a row.
                let is_new_round = ![0, question.round].contains(&reply.round);
                let has_closed = reply.asked.iter().any(|(volume, ino)| !shared.files.is_open(*volume, *ino));
                soon = !soon && (is_new_round || has_closed);
                question = Question { inodes: reply.asked, round: reply.round, creations: session.creations_begun() };
            }
            Err(Failed { error, .. }) => {
                soon = false;
                tracing::debug!(space = %session.space, %error, "session keep-alive failed");
            }
        }
    }
}

fn answer(shared: &Shared, session: &Session, question: &Question) -> KeepAlive {
    let mut state = KeepAlive::default();
    if shared.files.len() <= MAX_LISTED_FILES {
        state.open = Some((0, Vec::new()));
    }

    if session.creations_done_up_to(question.creations) {
        state.not_open.extend(question.inodes.iter().filter(|(volume, ino)| !shared.files.is_open(*volume, *ino)));
        if question.round != 0 && state.open.is_some() {
            state.open = Some((question.round, shared.files.open_inodes()));
        }
    }

    state.named_below = shared.named_below(session);
    state
}
