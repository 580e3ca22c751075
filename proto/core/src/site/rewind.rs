//! Moves the system group's stored times back after its clock was ahead and has been corrected.
//!
//! A right that was issued in the future keeps its length, but starts now. Tokens do not record when they were issued,
//! so only their remaining life is capped.
//!
//! Invariants: no right becomes longer, and a second call with the same time changes nothing that the first has moved.

use std::ops::ControlFlow;
use std::time::Duration;

use super::accounts::{self, Account};
use super::key_terms::{self, KeyTerms};
use super::numbers::{self, NumberSkip};
use super::records::{self, SiteHead, get, table};
use super::trust::{self, MAX_TOKEN_LIFETIME_S, Token, User};
use super::{Volume, access_keys};
use crate::governance::requests::AccessRequest;
use crate::governance::{self, audit};
use crate::ids::SlotId;
use crate::limits::MAX_CHANGES;
use crate::namespace::records::{damaged, scan};
use crate::storage::Invitation;
use crate::time::Timestamp;
use crate::view::{Overlay, ViewError};
use crate::{codec, keys};

/// The records from which a call leaves the rest of the large tables to the next one.
const MAX_MOVED: usize = MAX_CHANGES / 2;
/// Invitations have no maximum lifetime. One that lasts longer than this is taken to come from the future.
const LONGEST_INVITATION_S: i64 = 365 * 86_400;

/// Moves the times that are ahead of `now` back, the most important first. Needs feature level 11.
pub(crate) fn rewind(out: &mut Overlay<'_>, now: Timestamp) -> Result<(), ViewError> {
    capability_keys(out, now)?;
    number_skip(out, now)?;
    grants(out, now)?;
    tokens(out, now)?;
    invitations(out, now)?;
    sign_ins(out, now)?;
    users(out, now)?;
    keys_and_sessions(out, now)?;
    for volume in records::volumes(out)? {
        swaps(out, now, &volume)?;
    }

    super::trash::rewind(out, now)?;
    crate::image::import::rewind(out, now)
}

/// The seconds by which a time is ahead of `now`; `None` within the tolerated skew.
fn lead_s(secs: i64, now: Timestamp) -> Option<i64> {
    Timestamp { secs, nanos: 0 }.is_ahead_of(now).then(|| secs.saturating_sub(now.secs))
}

fn has_room(out: &Overlay<'_>) -> bool {
    out.changed() < MAX_MOVED
}

fn capability_keys(out: &mut Overlay<'_>, now: Timestamp) -> Result<(), ViewError> {
    let Some(mut record) = trust::record(out)? else { return Ok(()) };
    if !record.keys.iter().any(|key| key.made.is_ahead_of(now)) {
        return Ok(());
    }

    for key in &mut record.keys {
        key.made = key.made.min(now);
    }
    record.version += 1;
    out.put(keys::site_trust(), codec::encode(&record));
    Ok(())
}

fn number_skip(out: &mut Overlay<'_>, now: Timestamp) -> Result<(), ViewError> {
    if let Some(skip) = numbers::latest(out)?.filter(|skip| skip.time.is_ahead_of(now)) {
        out.put(keys::site_number_skip(), codec::encode(&NumberSkip::new(now, skip.count)));
    }
    Ok(())
}

fn grants(out: &mut Overlay<'_>, now: Timestamp) -> Result<(), ViewError> {
    let mut rules = governance::rules(out)?;
    let mut is_changed = false;
    for grant in &mut rules.grants {
        let key = keys::site_request(grant.request);
        let Some(request) = get::<AccessRequest>(out, &key)? else { continue };
        let Some(lead) = lead_s(grant.until - i64::from(request.seconds), now) else { continue };

        // The rules are one record, so every grant ends in time. The request only shows that end.
        grant.until -= lead;
        is_changed = true;
        if has_room(out) {
            out.put(key, codec::encode(&AccessRequest { until: grant.until, ..request }));
        }
    }

    if is_changed {
        out.put(keys::site_rules(), codec::encode(&rules));
        governance::raise_version(out, 0)?;
    }
    Ok(())
}

fn tokens(out: &mut Overlay<'_>, now: Timestamp) -> Result<(), ViewError> {
    let until = now.secs + i64::from(MAX_TOKEN_LIFETIME_S);
    for token in trust::tokens(out)? {
        if token.until > until && has_room(out) {
            out.put(keys::site_token(token.id), codec::encode(&Token { until, ..token }));
        }
    }
    Ok(())
}

fn invitations(out: &mut Overlay<'_>, now: Timestamp) -> Result<(), ViewError> {
    let until = now.secs + LONGEST_INVITATION_S;
    let mut is_changed = false;
    for invitation in table::<Invitation>(out, &keys::site_invitation(0))? {
        if invitation.until > until && has_room(out) {
            out.put(keys::site_invitation(invitation.id), codec::encode(&Invitation { until, ..invitation }));
            is_changed = true;
        }
    }

    // Nodes fetch the invitations when the map has changed.
    if is_changed && let Some(head) = records::head(out)? {
        out.put(keys::site(), codec::encode(&SiteHead { version: head.version + 1, ..head }));
    }
    Ok(())
}

fn sign_ins(out: &mut Overlay<'_>, now: Timestamp) -> Result<(), ViewError> {
    for account in accounts::all(out)? {
        let Some(lead) = lead_s(account.signed_in, now).filter(|_| has_room(out)) else { continue };
        if let Some(user) = access_keys::user(out, account.user)? {
            shorten(out, user, lead);
        }
        accounts::store(out, &Account { signed_in: now.secs, ..account });
    }
    Ok(())
}

/// The time at which a user was added, where it also decides which events of the audit trail are that user's.
fn users(out: &mut Overlay<'_>, now: Timestamp) -> Result<(), ViewError> {
    for user in trust::users(out)? {
        let key = keys::site_user_since(user.principal.id);
        let Some(added) = get::<Timestamp>(out, &key)? else { continue };
        if added.is_ahead_of(now) && has_room(out) {
            out.put(key, codec::encode(&now));
        }
    }
    Ok(())
}

/// A revoked user keeps its term, which is how long it must stay on the revocation list.
fn shorten(out: &mut Overlay<'_>, user: User, by_s: i64) {
    if !user.revoked {
        let until = user.until.saturating_sub(by_s);
        out.put(keys::site_user(user.principal.id), codec::encode(&User { until, ..user }));
    }
}

fn keys_and_sessions(out: &mut Overlay<'_>, now: Timestamp) -> Result<(), ViewError> {
    for mut key in access_keys::all(out)? {
        let Some(lead) = lead_s(key.made.secs, now).filter(|_| has_room(out)) else { continue };
        key.made = now;
        out.put(keys::site_access_key(key.id), codec::encode(&key));

        let mut terms = key_terms::of(out, key.id)?;
        if let Some(expires) = terms.expires {
            terms.expires = Some(expires.saturating_sub(lead));
            out.put(keys::site_key_terms(key.id), codec::encode(&terms));
        }
    }

    for terms in key_terms::all(out)? {
        if terms.last_used.and_then(|used| lead_s(used, now)).is_some() && has_room(out) {
            out.put(keys::site_key_terms(terms.id), codec::encode(&KeyTerms { last_used: Some(now.secs), ..terms }));
        }
    }
    Ok(())
}

/// The times at which a volume left a slot below feature level 11. The audit trail would show its events under a former
/// name until then.
fn swaps(out: &mut Overlay<'_>, now: Timestamp, volume: &Volume) -> Result<(), ViewError> {
    let mut ahead: Vec<(Timestamp, SlotId)> = Vec::new();
    scan(out, keys::site_former_slots(volume.id), |key, value| {
        let (left, slot) = codec::decode::<(Timestamp, SlotId)>(value).map_err(|err| damaged(key, &err))?;
        if left.is_ahead_of(now) {
            ahead.push((left, slot));
        }
        Ok(ControlFlow::Continue(()))
    })?;

    // The time is part of the key, so each gets its own millisecond.
    let mut time = now;
    for (left, slot) in ahead {
        if has_room(out) {
            out.remove(keys::site_former_slot(volume.id, left.millis() as u64));
            audit::date_swap(out, time, volume.id, slot);
            time = time.after(Duration::from_millis(1));
        }
    }
    Ok(())
}
