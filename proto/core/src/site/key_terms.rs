//! The terms of access keys: expiry, last use, and the sessions of the console, which are keys that no list shows.
//!
//! Invariants: a key without terms never expires. Nothing that was obtained with a key outlasts it.

use std::collections::BTreeMap;

use super::access_keys::{self, AccessKey, MAX_KEYS_PER_USER};
use super::job_bindings;
use super::records::{get, table};
use crate::level::FeatureLevel;
use crate::machine::has_level;
use crate::namespace::fail::Fail;
use crate::refusal::Refusal;
use crate::time::Timestamp;
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys};

/// The most sessions of one key, or of one user's sign-ins with an identity provider. A further one ends the oldest.
pub const MAX_SESSIONS: usize = 32;
/// The longest label of a key, in bytes.
pub const MAX_LABEL_BYTES: usize = 100;
/// The resolution of [`KeyTerms::last_used`], in seconds. Each update is a log entry.
pub const USE_RESOLUTION_S: i64 = 300;
/// The most expired keys that one command removes.
const MAX_REMOVED: usize = 256;

/// What is known of a key beside its [`AccessKey`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyTerms {
    /// The key's id.
    pub id: u64,
    /// What its owner made it for.
    pub label: String,
    /// When it stops working, in Unix seconds.
    pub expires: Option<i64>,
    /// When it was last used, in Unix seconds.
    pub last_used: Option<i64>,
    /// Whether it is a session of the console.
    pub is_session: bool,
    /// The key or the binding that opened this session, or that opened the session in which this key was made.
    pub parent: Option<u64>,
}

impl KeyTerms {
    /// The terms of a key that never expires.
    pub fn new(id: u64) -> KeyTerms {
        KeyTerms { id, ..KeyTerms::default() }
    }

    /// Whether the key has stopped working.
    pub fn has_expired(&self, now: i64) -> bool {
        self.expires.is_some_and(|expires| expires <= now)
    }

    /// Whether a use of the key now would be recorded.
    pub fn is_use_due(&self, now: i64) -> bool {
        !self.is_session && self.last_used.is_none_or(|used| now - used >= USE_RESOLUTION_S)
    }
}

/// The terms of the key with this id.
///
/// # Errors
/// The store failed, or the record does not decode.
pub fn of(view: &dyn View, id: u64) -> Result<KeyTerms, ViewError> {
    Ok(get(view, &keys::site_key_terms(id))?.unwrap_or_else(|| KeyTerms::new(id)))
}

/// Whether the key or the job's binding that this key was obtained with is gone.
///
/// # Errors
/// As [`of`].
pub fn is_orphan(view: &dyn View, terms: &KeyTerms) -> Result<bool, ViewError> {
    let Some(parent) = terms.parent else { return Ok(false) };
    Ok(access_keys::key(view, parent)?.is_none() && job_bindings::by_id(view, parent)?.is_none())
}

pub(super) fn all(view: &dyn View) -> Result<Vec<KeyTerms>, ViewError> {
    table(view, &keys::site_key_terms(0))
}

pub(super) fn issue(out: &mut Overlay<'_>, now: Timestamp, key: &AccessKey, terms: &KeyTerms) -> Result<(), Fail> {
    Refusal::check_size("the key's label", terms.label.len() as u64, MAX_LABEL_BYTES as u64)?;
    if is_orphan(out, terms)? {
        return Err(Refusal::NoEntry.into());
    }

    let known: BTreeMap<u64, KeyTerms> = all(out)?.into_iter().map(|terms| (terms.id, terms)).collect();
    let mut own = access_keys::all(out)?;
    own.retain(|other| other.user == key.user);

    // The clock may be wrong, so expired keys stay until their user needs the room. A session is easily replaced.
    let keeps_expired = has_level(out, FeatureLevel::HANDOVER)?;
    let may_go = |its: &&KeyTerms| its.has_expired(now.secs) && (its.is_session || !keeps_expired);
    for expired in known.values().filter(may_go).take(MAX_REMOVED) {
        remove(out, expired.id);
    }
    if keeps_expired && !terms.is_session {
        make_room(out, now, &own, &known);
    }

    // The keys or sessions that count against the same limit.
    let is_alike = |other: &AccessKey| match known.get(&other.id) {
        Some(its) if its.has_expired(now.secs) => false,
        Some(its) if its.is_session => terms.is_session && its.parent == terms.parent,
        _ => !terms.is_session,
    };
    let alike: Vec<AccessKey> = own.into_iter().filter(is_alike).collect();
    if !terms.is_session {
        access_keys::check_room(alike.len())?;
    } else if let Some(oldest) = alike.iter().min_by_key(|other| other.made).filter(|_| alike.len() >= MAX_SESSIONS) {
        remove(out, oldest.id);
    }

    out.put(keys::site_access_key(key.id), codec::encode(key));
    out.put(keys::site_key_terms(key.id), codec::encode(&KeyTerms { id: key.id, ..terms.clone() }));
    Ok(())
}

/// Removes as many of a user's keys as a further one needs, from those that expired first.
fn make_room(out: &mut Overlay<'_>, now: Timestamp, own: &[AccessKey], known: &BTreeMap<u64, KeyTerms>) {
    let terms = own.iter().filter_map(|key| known.get(&key.id));
    let sessions = terms.clone().filter(|its| its.is_session).count();
    let excess = (own.len() - sessions + 1).saturating_sub(MAX_KEYS_PER_USER);

    let mut expired: Vec<&KeyTerms> = terms.filter(|its| !its.is_session && its.has_expired(now.secs)).collect();
    expired.sort_by_key(|its| its.expires);
    for oldest in expired.into_iter().take(excess) {
        remove(out, oldest.id);
    }
}

pub(super) fn note_use(out: &mut Overlay<'_>, now: Timestamp, id: u64) -> Result<(), Fail> {
    if access_keys::key(out, id)?.is_some() {
        let terms = KeyTerms { last_used: Some(now.secs), ..of(out, id)? };
        out.put(keys::site_key_terms(id), codec::encode(&terms));
    }
    Ok(())
}

/// Removes the terms of a revoked key, its sessions, and the keys that descend from it.
///
/// The sessions of those keys could be too many for one command. They stay as orphans until they expire.
pub(super) fn forget(out: &mut Overlay<'_>, id: u64) -> Result<(), Fail> {
    let known = all(out)?;
    for terms in known.iter().filter(|terms| terms.id == id || terms.is_session && terms.parent == Some(id)) {
        remove(out, terms.id);
    }

    let mut revoked = vec![id];
    while let Some(parent) = revoked.pop() {
        for child in known.iter().filter(|terms| !terms.is_session && terms.parent == Some(parent)) {
            remove(out, child.id);
            revoked.push(child.id);
        }
    }
    Ok(())
}

fn remove(out: &mut Overlay<'_>, id: u64) {
    out.remove(keys::site_access_key(id));
    out.remove(keys::site_key_terms(id));
}
