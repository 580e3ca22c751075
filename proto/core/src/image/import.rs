//! The state of a cluster's import: the restore of a backup, or its life as a standby.
//!
//! The system group's leader drives it, and changes the record by compare-and-swap. A *round* receives one image:
//!
//! ```text
//! Receiving -> Freezing -> Applying -> Ending -> Done
//!     ^------- a standby ------'
//! ```
//!
//! Until the first round is applied the cluster is unchanged, and can be used. A source that
//! [hands over](super::handover) starts at `Fencing`, and goes from `Fenced` to `Receiving` or `Ending`.

use std::time::Duration;

use crate::governance;
use crate::ids::{GroupId, SiteId, SpaceId};
use crate::namespace::fail::Fail;
use crate::refusal::Refusal;
use crate::site::records::{self, get};
use crate::site::{access_keys, trust};
use crate::time::Timestamp;
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys};

/// How long an interrupted restore keeps what it has received.
pub const RESUMABLE_S: i64 = 24 * 3600;

/// Where images come from.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Supplier {
    /// A client sends the backup with this id.
    Backup(String),
    /// The cluster fetches them from this site.
    Site(SiteId),
}

/// What an import is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Phase {
    /// The groups stage an image.
    Receiving,
    /// All of it has arrived. The groups become read-only, if they are still empty.
    Freezing,
    /// The groups apply it. There is no way back.
    Applying,
    /// The groups discard what is left, and become writable.
    Ending,
    /// It is over. It succeeded if [`Import::current`] is set.
    Done,
    /// The groups of a source become read-only, for the site that takes over.
    Fencing,
    /// They are read-only, and have all that mounts had acknowledged.
    Fenced,
}

/// A cluster's import.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Import {
    /// Where its images come from.
    pub supplier: Supplier,
    /// Rises with each attempt to receive an image. Groups refuse the changes of earlier ones.
    pub round: u64,
    /// What it is doing.
    pub phase: Phase,
    /// The time of the image that is being applied.
    pub as_of: Timestamp,
    /// The time of the image that the cluster has.
    pub current: Option<Timestamp>,
    /// When a client last asked it to go on. A standby's next image then includes what mounts have not written back.
    /// `current` reaches it only by a round that began after that request, whatever the clock does.
    pub wanted: Timestamp,
    /// Whether a standby fails over once it has applied its image.
    pub ends: bool,
    /// Why the last attempt failed.
    pub trouble: Option<String>,
    /// Whether that lasts until an operator acts.
    pub is_stalled: bool,
    /// The groups of the spaces that are not in the map yet. They never change, or one group could free the chunks that
    /// another has received.
    pub groups: Vec<(SpaceId, GroupId)>,
}

impl Import {
    /// The import that follows `known` when a client asks for one. `round` must be higher than any so far.
    ///
    /// # Errors
    /// Another import is under way.
    pub fn start(known: Option<Import>, supplier: Supplier, round: u64, now: Timestamp) -> Result<Import, Refusal> {
        let fresh = Import::fresh(supplier, round, now);
        let Some(known) = known else { return Ok(fresh) };

        let is_same = known.supplier == fresh.supplier;
        match (known.phase, known.current) {
            (Phase::Done, Some(_)) if is_same && !known.is_standby() => Ok(known),
            (Phase::Done, _) => Ok(fresh),
            (Phase::Ending, None) => Err(Refusal::Busy { retry_after_ms: 200 }),
            (Phase::Fencing, _) => Err(invalid(
                "this cluster is still becoming read-only for its successor: `weft cluster status` says what it waits \
                 for. Afterwards, `weft site standby --from SUCCESSOR --accept-loss` discards its own changes",
            )),
            (Phase::Fenced, _) => Err(invalid(
                "this cluster was fenced, and may have changes that its successor lacks, also of shares and modes: \
                 `weft backup create` saves them, and `weft site standby --from SUCCESSOR --accept-loss` discards them",
            )),
            _ if is_same && known.is_standby() && !known.ends => Ok(known.asked(now)),
            (Phase::Receiving, None) => Ok(Import { groups: known.groups, ..fresh }),
            _ if is_same && !known.is_standby() => Ok(known),
            _ if known.is_standby() => Err(invalid(
                "the cluster is not empty: it is a standby. If another site has taken over from its source, `weft site \
                 standby --from SUCCESSOR --accept-loss` follows that one, and discards what it lacks",
            )),
            _ => Err(invalid("the cluster is not empty: another backup is being restored into it")),
        }
    }

    fn fresh(supplier: Supplier, round: u64, now: Timestamp) -> Import {
        Import {
            supplier,
            round,
            phase: Phase::Receiving,
            as_of: now,
            current: None,
            wanted: now,
            ends: false,
            trouble: None,
            is_stalled: false,
            groups: Vec::new(),
        }
    }

    /// The state of a source that stops writing for `site`. Its own records are its image.
    pub(super) fn fencing(site: SiteId, round: u64, now: Timestamp) -> Import {
        Import { phase: Phase::Fencing, current: Some(now), ..Import::fresh(Supplier::Site(site), round, now) }
    }

    /// A fenced source becomes the standby of its successor.
    pub(super) fn following(self) -> Import {
        Import { phase: Phase::Receiving, ..self }
    }

    /// A fenced source becomes writable again, as if nothing had happened.
    pub(super) fn resuming(self) -> Import {
        Import { phase: Phase::Ending, current: None, trouble: None, ..self }
    }

    /// A client asks a standby to catch up.
    pub(super) fn asked(self, now: Timestamp) -> Import {
        let wanted = if now == self.wanted { now.after(Duration::from_nanos(1)) } else { now };
        let current = self.current.map(|current| current.min(just_before(wanted)));
        Import { wanted, current, as_of: self.as_of.min(just_before(wanted)), trouble: None, ..self }
    }

    /// The time of the copy from a round that began at `began`, when [`Import::wanted`] was `wanted`.
    pub fn date_round(&mut self, wanted: Timestamp, began: Timestamp) -> Timestamp {
        if self.wanted != wanted {
            return began.min(just_before(self.wanted));
        }
        self.wanted = wanted.min(began);
        began
    }

    /// Such a round has found that the source has nothing new.
    #[must_use]
    pub fn confirm(mut self, wanted: Timestamp, began: Timestamp) -> Import {
        let current = Some(self.date_round(wanted, began));
        Import { current, trouble: None, ..self }
    }

    /// Whether a standby has all that its source had at the last request.
    pub fn is_caught_up(&self) -> bool {
        self.current >= Some(self.wanted)
    }

    /// Whether it is a source that has stopped writing.
    pub fn is_fenced(&self) -> bool {
        matches!(self.phase, Phase::Fencing | Phase::Fenced)
    }

    /// Whether it is a standby that receives or applies images.
    pub fn is_following(&self) -> bool {
        self.is_standby() && matches!(self.phase, Phase::Receiving | Phase::Freezing | Phase::Applying)
    }

    /// Whether it follows another site.
    pub fn is_standby(&self) -> bool {
        matches!(self.supplier, Supplier::Site(_))
    }

    /// Whether it has not ended.
    pub fn is_active(&self) -> bool {
        self.phase != Phase::Done
    }

    /// Checks that `round` is the one being received.
    ///
    /// # Errors
    /// It has been given up.
    pub fn require_receiving(&self, round: u64) -> Result<(), Refusal> {
        match &self.trouble {
            _ if self.round == round && self.phase == Phase::Receiving => Ok(()),
            Some(why) if self.round == round => Err(invalid(why)),
            _ => Err(superseded()),
        }
    }

    /// All of the image of `round`, which is of the time `as_of`, has arrived. Idempotent.
    ///
    /// # Errors
    /// As [`Import::require_receiving`].
    pub fn commit(self, round: u64, as_of: Timestamp) -> Result<Import, Refusal> {
        if self.round == round && self.phase != Phase::Receiving && self.trouble.is_none() && !self.ends {
            return Ok(self);
        }
        self.require_receiving(round)?;
        Ok(Import { phase: Phase::Freezing, as_of, trouble: None, ..self })
    }

    /// As [`Import::commit`], for a standby that may lack chunks of earlier images. Its copy keeps its time, so it has
    /// not caught up.
    ///
    /// # Errors
    /// As that.
    pub fn commit_with_gaps(self, round: u64, why: &str) -> Result<Import, Refusal> {
        let as_of = self.current.unwrap_or(self.as_of);
        Ok(Import { trouble: Some(why.into()), is_stalled: false, ..self.commit(round, as_of)? })
    }

    /// All groups have applied the image.
    #[must_use]
    pub fn applied(self) -> Import {
        let phase = if self.is_standby() && !self.ends { Phase::Receiving } else { Phase::Ending };
        Import { phase, current: Some(self.as_of), groups: Vec::new(), ..self }
    }

    /// Gives up, unless an image has been applied or is being applied.
    ///
    /// # Errors
    /// It is too late.
    pub fn cancel(self, why: &str) -> Result<Import, Refusal> {
        match (self.phase, self.current) {
            (Phase::Receiving | Phase::Freezing, None) => {
                Ok(Import { phase: Phase::Ending, trouble: Some(why.into()), is_stalled: true, ..self })
            }
            (Phase::Ending | Phase::Done, None) => Ok(self),
            _ => Err(invalid("the cluster has a complete copy already: `weft site failover` makes it writable")),
        }
    }

    /// Makes a standby writable, with the last image that has arrived whole. Idempotent.
    ///
    /// # Errors
    /// It is no standby, or has no image.
    pub fn fail_over(self, site: SiteId) -> Result<Import, Refusal> {
        match (self.phase, self.current) {
            _ if self.supplier != Supplier::Site(site) => Err(invalid("the cluster is not a standby of that site")),
            (Phase::Freezing | Phase::Applying, _) => Ok(Import { ends: true, ..self }),
            (_, None) => Err(invalid(
                "no complete copy has arrived yet, so there is nothing to fail over to; `weft site standby --cancel` \
                 leaves the cluster empty",
            )),
            (Phase::Receiving | Phase::Fencing | Phase::Fenced, Some(_)) => {
                Ok(Import { phase: Phase::Ending, ends: true, trouble: None, ..self })
            }
            (Phase::Ending | Phase::Done, Some(_)) => Ok(self),
        }
    }
}

fn just_before(time: Timestamp) -> Timestamp {
    match time.nanos.checked_sub(1) {
        Some(nanos) => Timestamp { nanos, ..time },
        None => Timestamp { secs: time.secs.saturating_sub(1), nanos: 999_999_999 },
    }
}

fn invalid(why: &str) -> Refusal {
    Refusal::Invalid { why: why.into() }
}

pub(super) fn superseded() -> Refusal {
    invalid("another restore has taken the place of this one")
}

pub(super) fn not_empty(what: &str) -> Refusal {
    invalid(&format!("the cluster is not empty: it has {what}. Use a new cluster, from `weft cluster init`"))
}

/// The cluster's import, which may have ended.
///
/// # Errors
/// The store failed.
pub fn state(view: &dyn View) -> Result<Option<Import>, ViewError> {
    get(view, &keys::site_import())
}

/// When the cluster's last complete backup began.
///
/// # Errors
/// The store failed.
pub fn last_backup(view: &dyn View) -> Result<Option<Timestamp>, ViewError> {
    get(view, &keys::site_last_backup())
}

/// [`last_backup`], if it is among these records of an image.
pub fn find_last_backup(records: &[super::Record]) -> Option<Timestamp> {
    let key = keys::site_last_backup();
    records.iter().find(|(found, _)| *found == key).and_then(|(_, value)| codec::decode(value).ok())
}

/// Counts the age of a backup that was made while the clock was ahead from `now`.
pub(crate) fn rewind(out: &mut Overlay<'_>, now: Timestamp) -> Result<(), ViewError> {
    if last_backup(out)? > Some(now) {
        out.put(keys::site_last_backup(), codec::encode(&now));
    }
    Ok(())
}

/// The sites that may be this cluster's standby.
///
/// # Errors
/// The store failed.
pub fn standbys(view: &dyn View) -> Result<Vec<SiteId>, ViewError> {
    records::table(view, &keys::site_standby(SiteId(0)))
}

/// Checks that the system group has nothing that an image would replace, apart from its audit trail.
pub(super) fn require_empty(view: &dyn View) -> Result<(), Fail> {
    let volumes = records::volumes(view)?;
    let rules = governance::rules(view)?;
    let what = if let Some(volume) = volumes.get(1) {
        format!("the {}volume {}", if volume.deleting { "deleted " } else { "" }, volume.name)
    } else if let Some(user) = trust::users(view)?.get(1) {
        format!("the user {}", user.principal.name)
    } else if let Some(policy) = rules.policies.first() {
        format!("the policy {}", policy.name)
    } else if let Some(tenant) = rules.tenants.first() {
        format!("the tenant {}", tenant.name)
    } else if !access_keys::all(view)?.is_empty() {
        "an access key".into()
    } else {
        return Ok(());
    };
    Err(not_empty(&what).into())
}

/// Replaces the record if it is `expected`.
pub(super) fn swap(out: &mut Overlay<'_>, expected: Option<&Import>, new: Option<&Import>) -> Result<(), Fail> {
    if state(out)?.as_ref() != expected {
        return Err(Refusal::Changed.into());
    }
    out.absorb([(keys::site_import(), new.map(codec::encode))].into());
    Ok(())
}
