//! Decides when a mirror has caught up, without comparing the clocks of two machines.
//!
//! A mirror works in rounds, one at a time: it polls its source, transfers what is new, and then changes
//! [`DestinationState::current`]. It has caught up once a round has ended that began after the wait did.

use std::time::Duration;

use tokio::time::Instant;
use weft_core::entry::Cred;
use weft_core::mirror::DestinationState;
use weft_core::time::Timestamp;

use crate::error::Result;
use crate::volume::Volume;

/// How much longer than two of its intervals a mirror may take to record a poll.
const POLL_MARGIN: Duration = Duration::from_secs(120);

/// The state of a wait for a mirror. The default is for a mirror that does not exist yet.
#[derive(Clone, Debug, Default)]
pub struct MirrorWait {
    /// The mirror's token, and its last `current`.
    seen: Option<(u64, Timestamp)>,
    old_round: OldRound,
    has_new_round: bool,
    /// For how long the mirror has shown neither work nor an error since its last round.
    idle: Duration,
    noted_at: Option<Instant>,
}

/// A round that began before the wait.
#[derive(Clone, Copy, Debug, Default)]
enum OldRound {
    #[default]
    Over,
    /// A transfer that is known by its start.
    Transfer(Timestamp),
    /// A poll may be under way. If the leader has told its time, a round that it dates from then on is not that one.
    Poll(Option<Timestamp>),
}

impl Volume {
    /// Begins a wait for all that the mirror's source has now. Call it before creating or resuming the mirror, and pass
    /// the result to [`Volume::wait_until_caught_up`].
    ///
    /// # Errors
    /// As [`Volume::mirror_state`].
    pub async fn begin_mirror_wait(&self, cred: &Cred) -> Result<MirrorWait> {
        let Some(mirror) = self.mirror_state(cred).await?.target else { return Ok(MirrorWait::default()) };

        // The time only saves a round, so the wait does without it if the leader has changed or does not answer.
        let now = match self.client.shared.topology.leader(self.info.group) {
            Some(leader) => self.client.time_at(leader).await.unwrap_or(None),
            None => None,
        };
        Ok(MirrorWait::new(&mirror, now))
    }
}

impl MirrorWait {
    /// `now` is by the clock of the mirror's leader, and was read after `mirror`.
    fn new(mirror: &DestinationState, now: Option<Timestamp>) -> MirrorWait {
        let old_round = match &mirror.transfer {
            Some(transfer) => OldRound::Transfer(transfer.began),
            // A clock that has gone back orders nothing.
            None => OldRound::Poll(now.filter(|now| mirror.current < *now)),
        };
        MirrorWait { seen: Some((mirror.token, mirror.current)), old_round, ..MirrorWait::default() }
    }

    /// Takes the mirror's present state, and returns whether it has caught up.
    pub fn note(&mut self, mirror: &DestinationState) -> bool {
        let now = Instant::now();
        let is_idle = mirror.transfer.is_none()
            && mirror.trouble.is_none()
            && mirror.check.as_ref().is_none_or(|check| check.done.is_some());
        if let Some(before) = self.noted_at.replace(now)
            && is_idle
        {
            self.idle += now.saturating_duration_since(before);
        }

        let last = match self.seen.replace((mirror.token, mirror.current)) {
            Some((token, last)) if token == mirror.token => last,
            // All rounds of a new mirror are new.
            _ => {
                self.old_round = OldRound::Over;
                self.has_new_round = false;
                Timestamp::default()
            }
        };
        if mirror.current != last {
            self.idle = Duration::ZERO;
            self.has_new_round |= match std::mem::take(&mut self.old_round) {
                OldRound::Over => true,
                OldRound::Transfer(began) => mirror.current != began,
                OldRound::Poll(asked) => asked.is_some_and(|asked| mirror.current >= asked),
            };
        }
        self.has_new_round && mirror.base.id != 0 && mirror.transfer.is_none()
    }

    /// Whether the mirror has recorded no poll, although one was due more than `patience` ago. It records none outside
    /// its window, or while it fetches kept paths. Nodes of an earlier release also stop after their clock was ahead.
    pub fn is_silent(&self, mirror: &DestinationState, patience: Duration) -> bool {
        let interval = Duration::from_secs(mirror.terms.every_s.into());
        self.idle > (2 * interval + POLL_MARGIN).saturating_add(patience)
    }
}

#[cfg(test)]
mod tests {
    use weft_core::ids::{Epoch, SiteId, VolumeId};
    use weft_core::mirror::{CommonSnapshot, DeltaCursor, MirrorPolicy, State, Transfer, TransferStats};

    use super::*;

    fn at(secs: i64) -> Timestamp {
        Timestamp { secs, nanos: 0 }
    }

    fn mirror(current: i64) -> DestinationState {
        DestinationState {
            token: 1,
            site: SiteId(2),
            site_name: "edge".into(),
            volume: "data".into(),
            terms: MirrorPolicy::default(),
            state: State::Running,
            known: Vec::new(),
            base: CommonSnapshot { id: 1, ..CommonSnapshot::default() },
            transfer: None,
            current: at(current),
            trouble: None,
            history: Vec::new(),
            check: None,
        }
    }

    /// How many of these states pass before the wait ends.
    fn passed(mut wait: MirrorWait, currents: &[i64]) -> Option<usize> {
        currents.iter().position(|current| wait.note(&mirror(*current)))
    }

    #[test]
    fn the_second_round_is_new_whatever_the_clocks_show() {
        for now in [None, Some(at(10)), Some(at(99_000))] {
            for last in [9010, 20] {
                assert_eq!(passed(MirrorWait::new(&mirror(9000), now), &[9000, 9005, 9005, last]), Some(3));
            }
        }
    }

    #[test]
    fn the_first_round_is_new_if_none_was_under_way() {
        assert_eq!(passed(MirrorWait::new(&mirror(100), Some(at(103))), &[100, 105]), Some(1));
        assert_eq!(passed(MirrorWait::default(), &[0, 7]), Some(1));

        let replaced = DestinationState { token: 2, ..mirror(9000) };
        assert_eq!(passed(MirrorWait::new(&replaced, None), &[0, 7]), Some(1));
    }

    #[test]
    fn a_transfer_that_was_under_way_does_not_end_the_wait() {
        let transfer = Transfer {
            to: CommonSnapshot::default(),
            name: None,
            from: Epoch(0),
            volume: VolumeId(1),
            place: DeltaCursor::default(),
            complete: false,
            undo: false,
            began: at(9000),
            bytes: 0,
            tally: TransferStats::default(),
        };
        let busy = DestinationState { transfer: Some(transfer), ..mirror(100) };
        assert_eq!(passed(MirrorWait::new(&busy, Some(at(200))), &[9000, 205]), Some(1));
    }

    #[tokio::test(start_paused = true)]
    async fn a_mirror_that_records_no_poll_is_noticed() {
        let stuck = mirror(9000);
        let mut wait = MirrorWait::new(&stuck, None);
        for is_silent in [false, false, true] {
            assert!(!wait.note(&stuck));
            assert_eq!(wait.is_silent(&stuck, Duration::ZERO), is_silent);
            tokio::time::advance(POLL_MARGIN * 3 / 4).await;
        }
    }
}
