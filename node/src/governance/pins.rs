//! Keeps a pin for as long as its release exists, on the leader of the pinned volume's group.
//!
//! The system group records which release a pin was taken for. Nothing has to end that record: each attempt to delete
//! the pin looks for the release. So `retire` works in every client, since it removes the version first.
//!
//! The volume's owner can still unprotect a pin, which is audited. Clients of Weft 0.2.1 or earlier have no other way.

use std::collections::BTreeSet;

use weft_core::access::guard::Target;
use weft_core::entry::Cred;
use weft_core::governance::Change;
use weft_core::governance::hints::ReleaseIdentity;
use weft_core::governance::holds::PinId;
use weft_core::ids::{ClientId, Ino};
use weft_core::level::FeatureLevel;
use weft_core::machine;
use weft_core::name::Name;
use weft_core::namespace::query::{Answer, Query};
use weft_core::namespace::snapshot::{self, pin_name};
use weft_core::refusal::Refusal;
use weft_core::site::Volume;

use super::{Liveness, Request};
use crate::meta::Group;

const REMEDY: &str = "`weft snapshot delete --force` deletes it all the same, and that is audited";

impl Request<'_> {
    pub(super) async fn hold_pin(&self, group: &Group, pin: PinId, holder: ReleaseIdentity) -> Result<(), Refusal> {
        group.cluster_level().require(FeatureLevel::REFERENCES)?;
        self.require_pin(group, pin).await?;

        let space = self.volume_in_map().await?.space;
        self.enforcer.reporter.change(Change::HoldPin { space, pin, holder: Some(holder) }).await
    }

    /// Ends a pin's protection. The audit record comes first, so that none ends without one.
    pub(super) async fn discard_pin(&self, group: &Group, cred: &Cred, pin: PinId) -> Result<(), Refusal> {
        group.cluster_level().require(FeatureLevel::REFERENCES)?;
        self.require_pin(group, pin).await?;
        let volumes = BTreeSet::from([self.volume]);
        if cred.uid != pin.uid && !group.read(|view| snapshot::may_take(view, cred, &volumes)).await? {
            return Err(Refusal::NotPermitted);
        }

        let root = Target { epoch: None, ino: Ino::ROOT, name: None };
        let detail = format!("snapshot {}, whatever release needs it", pin_name(pin.uid, pin.id));
        let event = self.event(group, &root, "pin-discarded", detail);
        let mut event = event.ok_or(Refusal::Busy { retry_after_ms: 100 })?;
        if event.user.is_empty() {
            event.user = cred.uid.to_string();
        }
        self.enforcer.reporter.change(Change::Record(vec![event.bounded()])).await?;

        let space = self.volume_in_map().await?.space;
        self.enforcer.reporter.change(Change::HoldPin { space, pin, holder: None }).await
    }

    /// Fails if the pin's release exists, and otherwise forgets it. If the release cannot come back, a writer of its
    /// ledger acts as the pin's owner, since it may have retired a colleague's version.
    pub(super) async fn check_unpin(&self, group: &Group, cred: &mut Cred, pin: PinId) -> Result<(), Refusal> {
        if group.level()? < FeatureLevel::REFERENCES {
            return Ok(());
        }

        let reporter = &self.enforcer.reporter;
        let space = self.volume_in_map().await?.space;
        let Some(holder) = self.enforcer.pin_holder(space, pin).await? else { return Ok(()) };

        let liveness = Liveness::new(reporter.site(), &self.enforcer.storage).await?;
        let Some(volume) = liveness.volume_with(&holder).await? else {
            if cred.uid != pin.uid
                && self.user.sees(holder.tenant)
                && liveness.may_retire(cred, &holder).await?
                && liveness.is_gone_for_good(&holder).await?
            {
                cred.uid = pin.uid;
            }
            return reporter.change(Change::HoldPin { space, pin, holder: None }).await;
        };

        let name = pin_name(pin.uid, pin.id);
        let place = if self.user.sees(holder.tenant) { format!("volume {volume}") } else { "another tenant".into() };
        Err(Refusal::InUse { why: format!("snapshot {name} keeps the input of a release in {place}: {REMEDY}") })
    }

    async fn require_pin(&self, group: &Group, pin: PinId) -> Result<(), Refusal> {
        let name = pin_name(pin.uid, pin.id);
        if self.has_pin(group, &name).await? { Ok(()) } else { Err(Refusal::NoSnapshot { name: name.to_string() }) }
    }

    /// A pin that a clone has inherited is its origin's, and not for the clone's owner to end.
    async fn has_pin(&self, group: &Group, name: &Name) -> Result<bool, Refusal> {
        let volume = self.volume_in_map().await?;
        let query = Query::Snapshot { name: name.clone() };
        match group.read(|view| machine::query(view, self.volume, ClientId(0), &Cred::root(), &query)).await? {
            Ok(Answer::Snapshots { snapshots, .. }) => {
                Ok(snapshots.iter().any(|it| it.is_pin() && it.was_taken_in(&volume)))
            }
            Ok(_) | Err(Refusal::NoSnapshot { .. }) => Ok(false),
            Err(refusal) => Err(refusal),
        }
    }

    pub(super) async fn volume_in_map(&self) -> Result<Volume, Refusal> {
        self.await_map().await;
        let volume = self.enforcer.map.get().volume(self.volume).cloned();
        // A new volume may not be in this node's map yet.
        volume.ok_or(Refusal::Busy { retry_after_ms: 100 })
    }
}
