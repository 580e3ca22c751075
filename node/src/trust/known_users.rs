//! The users that the cluster has a record of. A valid certificate is not enough: after a restore from an older copy,
//! the CA has signed users and roles that the cluster has forgotten.

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::RwLock;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use weft_core::governance::{Rules, service_account};
use weft_core::ids::SiteId;
use weft_core::site::trust;
use weft_core::view::{View, ViewError};
use weft_proto::pb;
use weft_proto::trust::{Name, UserName};
use xxhash_rust::xxh3::xxh3_64;

/// How long a request waits for the leader's word on its user.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);

/// What a node knows of a user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    Known,
    /// Not in the list, which may be older than the user.
    Unsure,
    /// Not in a list that was confirmed after the user's first request.
    Unknown,
}

/// A node's copy of the list, which heartbeats keep up to date.
#[derive(Default)]
pub(crate) struct KnownUsers {
    /// `None` until a leader has sent one. Leaders of earlier releases never do.
    list: RwLock<Option<List>>,
    /// When the last answered heartbeat was sent.
    confirmed: watch::Sender<Option<Instant>>,
    pub(crate) heartbeat_wanted: Notify,
}

struct List {
    version: u64,
    known: BTreeSet<u64>,
    /// Remembered so that one forgotten user cannot cause a heartbeat with each request.
    unknown: BTreeSet<u64>,
}

impl KnownUsers {
    pub(crate) fn version(&self) -> u64 {
        self.list.read().as_ref().map_or(0, |list| list.version)
    }

    /// Takes the reply to a heartbeat that was sent at `sent`. `is_kept` is false if the leader keeps no list.
    pub(crate) fn update(&self, newer: Option<pb::KnownUsers>, is_kept: bool, sent: Instant) {
        if let Some(pb::KnownUsers { version, digests }) = newer {
            *self.list.write() = Some(List { version, known: digests.into_iter().collect(), unknown: BTreeSet::new() });
        } else if !is_kept {
            *self.list.write() = None;
        }
        self.confirmed.send_replace(Some(sent));
    }

    /// Looks up a user, with its present groups and roles.
    pub(crate) fn standing(&self, user: &Name) -> Standing {
        let list = self.list.read();
        let Some(list) = &*list else { return Standing::Known };
        match digest(user) {
            digest if list.known.contains(&digest) => Standing::Known,
            digest if list.unknown.contains(&digest) => Standing::Unknown,
            _ => Standing::Unsure,
        }
    }

    /// Waits for a list that is newer than this call. Returns whether one came.
    pub(crate) async fn refresh(&self) -> bool {
        let asked = Instant::now();
        let mut confirmed = self.confirmed.subscribe();
        self.heartbeat_wanted.notify_one();

        let newer = async { confirmed.wait_for(|sent| *sent >= Some(asked)).await.is_ok() };
        tokio::time::timeout(REFRESH_TIMEOUT, newer).await.unwrap_or(false)
    }

    /// Records that a user is missing from a refreshed list.
    pub(crate) fn note_unknown(&self, user: &Name) {
        if let Some(list) = &mut *self.list.write() {
            list.unknown.insert(digest(user));
        }
    }
}

/// The list for a heartbeat's reply; `None` if the node has it, or in a plaintext cluster.
pub(crate) fn for_node(
    view: &dyn View,
    site: SiteId,
    trust_version: u64,
    have: u64,
) -> Result<Option<pb::KnownUsers>, ViewError> {
    // A change of a user's groups or roles raises only the version of the rules.
    let version = trust_version + Rules::stored_version(view)?;
    if trust_version == 0 || version == have {
        return Ok(None);
    }

    let live = trust::users(view)?.into_iter().filter(|user| !user.revoked);
    let principals = live.map(|user| user.principal).chain([service_account::principal()]);
    let digests = principals.map(|principal| digest(&Name::User(UserName { site, principal })));
    Ok(Some(pb::KnownUsers { version, digests: digests.collect() }))
}

/// Only names that the CA has signed are looked up, so the hash need not resist chosen collisions.
fn digest(user: &Name) -> u64 {
    xxh3_64(user.to_string().as_bytes())
}
