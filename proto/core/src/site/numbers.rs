//! Keeps the numbers that people type from repeating after changes were lost: versions of releases, and access
//! requests.
//!
//! Unlike [ids](super::identities) they stay consecutive across ordinary starts, and skip only after a restore or an
//! accepted loss.

use super::SiteOutcome;
use super::records::get;
use crate::governance::Counters;
use crate::namespace::fail::Fail;
use crate::time::Timestamp;
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys};

const MIN_SKIP: u64 = 1_000;
const MAX_SKIP: u64 = 900_000;

/// The latest occasion on which the cluster may have forgotten numbers that it had given out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NumberSkip {
    /// When the cluster went on.
    pub time: Timestamp,
    /// How many numbers each sequence leaves out. It is random, so that two restores of one copy differ, and so it also
    /// identifies the skip.
    pub count: u64,
}

impl NumberSkip {
    /// A skip of `count` numbers.
    pub fn new(time: Timestamp, count: u64) -> NumberSkip {
        NumberSkip { time, count }
    }

    /// How many numbers a sequence leaves out now, if it last moved at `moved`.
    pub fn due(self, moved: Timestamp) -> u64 {
        if moved <= self.time { self.count } else { 0 }
    }
}

/// The latest skip, if there was any.
///
/// # Errors
/// The store failed, or the record does not decode.
pub fn latest(view: &dyn View) -> Result<Option<NumberSkip>, ViewError> {
    get(view, &keys::site_number_skip())
}

/// How many numbers a skip leaves out.
pub(crate) fn count(random: u64) -> u64 {
    MIN_SKIP + random % (MAX_SKIP - MIN_SKIP)
}

/// Skips the numbers of requests, and records the skip for publishers, who choose the numbers of versions.
pub(super) fn skip(out: &mut Overlay<'_>, now: Timestamp, random: u64) -> Result<SiteOutcome, Fail> {
    let time = latest(out)?.map_or(now, |before| before.time.max(now));
    let skip = NumberSkip { time, count: count(random) };
    out.put(keys::site_number_skip(), codec::encode(&skip));

    let mut counters = Counters::read(out)?;
    counters.last_request += skip.count;
    out.put(keys::site_counters(), codec::encode(&counters));
    Ok(SiteOutcome::Done)
}
