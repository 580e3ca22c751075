//! Protected aliases: only a protection's approvers move its alias. Others make a [proposal](super::proposals).
//!
//! A protection belongs to a volume's slot and to a path in it. It therefore outlasts a rollback and the deletion of
//! the path, and does not hold in a clone until that is promoted.

use super::change::{Context, refused};
use super::{Expr, audit, governs};
use crate::access::principal::{Principal, check_name};
use crate::ids::{SlotId, TenantId, VolumeId};
use crate::namespace::fail::Fail;
use crate::refusal::Refusal;
use crate::site::{Volume, records};
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys};

/// The protections of a volume are one record, which travels with each offer to a mirror.
const MAX_BYTES: u64 = 256 << 10;
/// How many of them to send in one `MovedAliases` request, so that its duration does not grow with the volume.
pub const COMPARED_AT_ONCE: usize = 128;

/// Who may move an alias.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Protection {
    /// The directory of the releases, from the root of its volume.
    pub path: String,
    /// Without `@`.
    pub alias: String,
    /// The users that move it, and decide proposals.
    pub approvers: Expr,
}

/// A user's change of a protection, as the leader of the volume's group passes it on.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ProtectionUpdate {
    pub(crate) volume: VolumeId,
    pub(crate) path: String,
    pub(crate) alias: String,
    /// `None` ends the protection.
    pub(crate) approvers: Option<Expr>,
    /// Whether the user owns the directory.
    pub(crate) is_owner: bool,
}

impl ProtectionUpdate {
    /// Protects an alias or, without `approvers`, ends its protection. `is_owner` says whether the user owns `path`.
    pub fn new(volume: VolumeId, path: String, alias: String, approvers: Option<Expr>, is_owner: bool) -> Self {
        ProtectionUpdate { volume, path, alias, approvers, is_owner }
    }
}

impl Protection {
    /// Checks that a user may move or remove the alias.
    ///
    /// # Errors
    /// [`Refusal::NotTrusted`].
    #[deprecated(note = "use `check_move_in`, which confines a tenant's roles to that tenant")]
    pub fn check_move(&self, user: &Principal) -> Result<(), Refusal> {
        self.check_move_in(user, user.tenant)
    }

    /// Checks that a user may move or remove the alias, in a volume of `tenant`.
    ///
    /// # Errors
    /// [`Refusal::NotTrusted`].
    pub fn check_move_in(&self, user: &Principal, tenant: TenantId) -> Result<(), Refusal> {
        let Protection { alias, approvers, .. } = self;
        if approvers.admits(user, tenant) {
            return Ok(());
        }

        let remedy = "ask them with `weft model propose`";
        let mut why = format!("the alias {alias} is protected, and only its approvers ({approvers}) move it");
        if approvers.matches(user) {
            why = format!("{why}, and user {} {}", user.name, approvers.reason_in(user, tenant));
        }
        let why = format!("{why}: {remedy}");
        Err(Refusal::NotTrusted { why })
    }
}

/// The protections of the volume in a slot.
///
/// # Errors
/// The store failed, or the record does not decode.
pub fn list(view: &dyn View, slot: SlotId) -> Result<Vec<Protection>, ViewError> {
    Ok(records::get(view, &keys::site_protections(slot))?.unwrap_or_default())
}

pub(super) fn find(view: &dyn View, slot: SlotId, path: &str, alias: &str) -> Result<Option<Protection>, ViewError> {
    Ok(list(view, slot)?.into_iter().find(|each| each.path == path && each.alias == alias))
}

/// Whether a user matches the approvers of an alias only by a role that does not hold in the alias's volume.
pub(super) fn is_foreign(
    view: &dyn View,
    slot: SlotId,
    path: &str,
    alias: &str,
    user: &Principal,
) -> Result<bool, ViewError> {
    let Some(Protection { approvers, .. }) = find(view, slot, path, alias)? else { return Ok(false) };
    if !approvers.matches(user) || approvers.admits(user, TenantId(0)) {
        return Ok(false);
    }
    Ok(!records::volumes(view)?.iter().any(|volume| volume.slot == slot && volume.tenant == user.tenant))
}

/// A path's owner hands an alias over. From then on, its approvers decide who moves it. Governors may do both.
pub(super) fn update(cx: &mut Context<'_, '_>, update: &ProtectionUpdate) -> Result<(), Fail> {
    let ProtectionUpdate { path, alias, approvers, is_owner, .. } = update;
    let volume = volume(cx.out, update.volume)?;
    check_name(alias)?;

    let old = find(cx.out, volume.slot, path, alias)?.map(|old| old.approvers);
    let user = cx.user()?;
    match &old {
        _ if old == *approvers => return Ok(()),
        _ if governs(user, volume.tenant) => {}
        Some(old) if !old.matches(user) => {
            let who = format!("its approvers ({old}) and the governors of its volume");
            return Err(refused(format!("the alias {alias} is protected: only {who} change that")));
        }
        None if !is_owner => {
            return Err(refused("only the path's owner and the governors of its volume protect an alias".into()));
        }
        Some(_) | None => {}
    }

    let mut all = list(cx.out, volume.slot)?;
    all.retain(|each| each.path != *path || each.alias != *alias);
    all.extend(approvers.clone().map(|approvers| Protection { path: path.clone(), alias: alias.clone(), approvers }));
    store(cx.out, volume.slot, all)?;

    let event = match approvers {
        Some(approvers) => cx.event(volume.tenant, "alias-protected", format!("approvers `{approvers}`")),
        None => cx.event(volume.tenant, "alias-unprotected", String::new()),
    };
    audit::append(cx, audit::Event { volume: volume.id, path: format!("{path}/@{alias}"), ..event })
}

/// The protections that the source of the mirror with this token last sent.
///
/// # Errors
/// The store failed, or the record does not decode.
pub fn received(view: &dyn View, slot: SlotId, token: u64) -> Result<Vec<Protection>, ViewError> {
    match records::get::<(u64, Vec<Protection>)>(view, &keys::site_received_protections(slot))? {
        Some((by, all)) if by == token => Ok(all),
        _ => Ok(Vec::new()),
    }
}

/// A three-way merge of a source's protections into its mirror's. The source ends only those that it has sent: it may
/// never have had the others. Its approvers win a conflict, which is audited.
pub(super) fn merge(cx: &mut Context<'_, '_>, id: VolumeId, token: u64, theirs: &[Protection]) -> Result<(), Fail> {
    let volume = volume(cx.out, id)?;
    let base = received(cx.out, volume.slot, token)?;

    let mut merged = theirs.to_vec();
    for own in list(cx.out, volume.slot)?.into_iter().filter(|each| !base.contains(each)) {
        match theirs.iter().find(|each| each.path == own.path && each.alias == own.alias) {
            None => merged.push(own),
            Some(same) if *same == own => {}
            Some(Protection { path, alias, approvers }) => {
                let detail =
                    format!("approvers `{approvers}` as at the mirror's source, in place of `{}`", own.approvers);
                let event = cx.event(volume.tenant, "alias-protected", detail);
                audit::append(cx, audit::Event { volume: id, path: format!("{path}/@{alias}"), ..event }.bounded())?;
            }
        }
    }

    cx.out.put(keys::site_received_protections(volume.slot), codec::encode(&(token, theirs.to_vec())));
    store(cx.out, volume.slot, merged)
}

/// Replaces a mirror's protections with those of its source, below feature level 12.
pub(super) fn mirror(out: &mut Overlay<'_>, id: VolumeId, protections: &[Protection]) -> Result<(), Fail> {
    let slot = volume(out, id)?.slot;
    store(out, slot, protections.to_vec())
}

pub(super) fn volume(view: &dyn View, id: VolumeId) -> Result<Volume, Fail> {
    Ok(records::volume(view, id)?.ok_or_else(|| Refusal::NoVolume { what: id.to_string() })?)
}

fn store(out: &mut Overlay<'_>, slot: SlotId, all: Vec<Protection>) -> Result<(), Fail> {
    let encoded = codec::encode(&all);
    Refusal::check_size("the list of a volume's protected aliases", encoded.len() as u64, MAX_BYTES)?;
    out.put(keys::site_protections(slot), encoded);
    Ok(())
}
