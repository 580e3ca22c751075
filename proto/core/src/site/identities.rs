//! Keeps ids from repeating after a cluster has started from an older copy of its disks.
//!
//! Such a start cannot always be detected, so every start moves the counters on. Ids move by a random amount, which
//! does not depend on a correct clock. Versions move to the clock, because they must exceed the lost ones.
//! `docs/decisions/0032-ids-after-a-restore.md` gives the odds of a repeat.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::records::{SiteHead, get};
use super::{SiteOutcome, trust};
use crate::broken::Bug;
use crate::ids::TenantId;
use crate::namespace::fail::Fail;
use crate::time::Timestamp;
use crate::view::{Overlay, View, ViewError};
use crate::{codec, governance, keys};

/// Client counters are allocated in blocks of this many. A block is claimed once, and needs one record.
const CLIENT_BLOCK: u64 = 1 << 12;
/// The blocks to choose from. Counters have 40 bits, and those below 2^32 are allocated in sequence before the first
/// restart.
const FIRST_BLOCK: u64 = (1 << 32) / CLIENT_BLOCK;
const END_BLOCK: u64 = (1 << 40) / CLIENT_BLOCK;
/// The longest skip of a 64-bit counter. Millions of starts keep it below 2^53, the limit of JSON's integers.
const MAX_SKIP: u64 = 1 << 32;
/// A narrow counter skips at most this fraction of what is left of it, and so never runs out.
const SKIP_DIVISOR: u64 = 1 << 14;

/// Moves all counters on, and raises the versions of the map, the trust state and the rules above `seen_version`.
pub(super) fn advance(
    out: &mut Overlay<'_>,
    head: &mut SiteHead,
    now: Timestamp,
    random: u64,
    seen_version: u64,
) -> Result<SiteOutcome, Fail> {
    let min_version = u64::try_from(now.millis()).unwrap_or(0).max(seen_version.saturating_add(1));
    head.version = min_version.max(head.version + 1);
    governance::raise_version(out, min_version)?;

    let draw = |name: &str| xxh3_64_with_seed(name.as_bytes(), random);
    let skip = |name: &str| if Bug::IdsRepeated.is_on() { 0 } else { 1 + draw(name) % MAX_SKIP };
    head.next_volume += skip("volume");
    head.next_space += skip("space");
    head.next_slot += skip("slot");
    governance::audit::advance(out, now, skip("audit"))?;
    if let Some(mut record) = trust::record(out)? {
        record.version = min_version.max(record.version + 1);
        record.next_user += skip("user");
        out.put(keys::site_trust(), codec::encode(&record));
    }

    let tenant = skipped(next_tenant(out)?.0.into(), u32::MAX.into(), draw("tenant"));
    out.put(keys::site_next_tenant(), codec::encode(&TenantId(tenant as u32)));

    if !Bug::IdsRepeated.is_on() {
        head.next_client = claim_block(out, FIRST_BLOCK + draw("client") % (END_BLOCK - FIRST_BLOCK))?;
    }
    Ok(SiteOutcome::Done)
}

/// A counter that ends at `end`, after a random skip.
pub(crate) fn skipped(next: u64, end: u64, random: u64) -> u64 {
    next + random % (end.saturating_sub(next) / SKIP_DIVISOR + 1)
}

/// The first of `count` unused client counters, from `next` on. Within claimed blocks it steps over the others.
pub(super) fn first_client(out: &mut Overlay<'_>, next: u64, count: u32) -> Result<u64, Fail> {
    let block = next / CLIENT_BLOCK;
    let fits = (next + u64::from(count)) / CLIENT_BLOCK == block;
    if fits || !is_claimed(out, block)? { Ok(next) } else { claim_block(out, block) }
}

/// Claims the first free block from `from` on, and returns its first counter.
fn claim_block(out: &mut Overlay<'_>, from: u64) -> Result<u64, Fail> {
    let mut block = from;
    while is_claimed(out, block)? {
        block = if block + 1 == END_BLOCK { FIRST_BLOCK } else { block + 1 };
    }

    out.put(keys::site_client_block(block), codec::encode(&true));
    Ok(block * CLIENT_BLOCK)
}

fn is_claimed(view: &dyn View, block: u64) -> Result<bool, ViewError> {
    Ok(view.get(&keys::site_client_block(block))?.is_some())
}

/// The lowest number that a new tenant may get.
pub(crate) fn next_tenant(view: &dyn View) -> Result<TenantId, ViewError> {
    Ok(get(view, &keys::site_next_tenant())?.unwrap_or(TenantId(1)))
}

/// Keeps the number of a deleted tenant from being given out again. Numbers in the upper half were chosen by an
/// administrator, and would exhaust the counter.
pub(crate) fn retire_tenant(out: &mut Overlay<'_>, id: TenantId) -> Result<(), ViewError> {
    if (next_tenant(out)?.0..u32::MAX / 2).contains(&id.0) {
        out.put(keys::site_next_tenant(), codec::encode(&TenantId(id.0 + 1)));
    }
    Ok(())
}
