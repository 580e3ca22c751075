//! Tells a request that has waited in vain which session has not answered a recall.
//!
//! A live holder's write lease is never revoked, because that would lose acknowledged writes. An administrator decides.

use tokio::time::Instant;
use weft_core::ids::{GroupId, VolumeId};
use weft_core::level::FeatureLevel;
use weft_core::namespace::{lease, lock};
use weft_core::refusal::{Reason, Refusal};
use weft_proto::{convert, pb};

use super::group::Group;
use super::groups::Groups;
use super::sessions::SessionKey;

/// A request to a volume, which may have to wait for a recall.
pub(super) struct Waiter {
    level: FeatureLevel,
    group: GroupId,
    volume: VolumeId,
}

impl Waiter {
    pub(super) fn new(envelope: Option<&pb::Envelope>, group: u32, volume: u64) -> Waiter {
        Waiter { level: convert::sender_level(envelope), group: GroupId(group), volume: VolumeId(volume) }
    }

    /// Replaces `Busy` with [`Reason::Unreturned`] if that applies. An older client would take this node for failed.
    pub(super) fn explain(&self, groups: &Groups, refusal: Refusal) -> Refusal {
        if !matches!(refusal, Refusal::Busy { .. }) || self.level < FeatureLevel::REFERENCES {
            return refusal;
        }
        groups.group(self.group).and_then(|group| group.unreturned(self.volume)).unwrap_or(refusal)
    }
}

impl Group {
    /// An error that names the session with the oldest unanswered recall in a volume.
    pub(super) fn unreturned(&self, volume: VolumeId) -> Option<Refusal> {
        let (client, space) = self.slowest_holder(volume)?;
        let detail = format!(
            "session {client}-{space} keeps a lease or lock in this volume; `weft session list` shows its process: \
             stop that, or run `weft session end {client}-{space}`, which discards its unsynced writes"
        );
        Some(Refusal::new(Reason::Unreturned, detail))
    }

    /// A recall can outlast its lease or lock, so each is checked against the records.
    fn slowest_holder(&self, volume: VolumeId) -> Option<SessionKey> {
        let now = Instant::now();
        let mut leases = self.leases().lock().unanswered(volume, now);
        leases.retain(|(_, key, dir)| self.read_local(|view| lease::has(view, volume, *dir, key.0)) == Ok(true));

        let mut locks = self.lockers().lock().unanswered(volume, now);
        locks.retain(|(_, key, ino)| self.read_local(|view| lock::yields(view, volume, *ino, key.0)) == Ok(true));

        leases.into_iter().chain(locks).min().map(|(_, key, _)| key)
    }
}
