//! Protected aliases, on the leader of a volume's group. The system group has the protections, and is asked each time.

use weft_core::access::guard::{self, LedgerFacts, Target};
use weft_core::access::teams;
use weft_core::entry::Cred;
use weft_core::governance::audit::action;
use weft_core::governance::holds::PinId;
use weft_core::governance::protection::{Protection, ProtectionUpdate};
use weft_core::governance::{Change, Expr, GovernAnswer, GovernAsk, governs};
use weft_core::ids::{Ino, SlotId, VolumeId};
use weft_core::level::FeatureLevel;
use weft_core::name::Name;
use weft_core::namespace::op::Op;
use weft_core::namespace::switch::{Source, Switch};
use weft_core::refusal::Refusal;

use super::leader::malformed;
use super::{Request, ask_as_node};
use crate::meta::Group;
use crate::site::service::SiteService;

/// Every publication moves this alias.
pub(super) const LATEST: &str = "@latest";

/// The protections of the volume in a slot, or of one path in it.
pub(crate) async fn protections(
    site: &SiteService,
    slot: SlotId,
    path: Option<String>,
) -> Result<Vec<Protection>, Refusal> {
    match ask_as_node(site, GovernAsk::Protections { slot, path }).await? {
        GovernAnswer::Protections(all) => Ok(all),
        _ => Err(malformed("the system group sent no list of protections")),
    }
}

impl Request<'_> {
    /// Refuses to move a protected alias for other users than its approvers, and to take its version away for anyone.
    /// Also keeps the pins of releases, the versions that other sites need, and the tombstones of retired ones.
    pub(crate) async fn check_protection(&self, group: &Group, cred: &mut Cred, op: &Op) -> Result<(), Refusal> {
        if let Op::Unpin { uid, id } = *op {
            return Box::pin(self.check_unpin(group, cred, PinId { uid, id })).await;
        }
        for switch in op.switches() {
            Box::pin(self.check_other_sites(group, switch)).await?;
            Box::pin(self.prepare_retirement(group, cred, switch)).await?;
        }

        if let Op::Switch(switch) = op {
            return self.check_switch(group, cred, switch).await;
        }

        // An approver acts as the owner only for the alias, never for the version that a batch moves with it.
        for switch in op.switches() {
            self.check_switch(group, &mut cred.clone(), switch).await?;
        }
        Ok(())
    }

    async fn check_switch(&self, group: &Group, cred: &mut Cred, switch: &Switch) -> Result<(), Refusal> {
        if self.enforcer.key_store.is_none() || group.level()? < FeatureLevel::RECOVERY {
            return Ok(());
        }

        if let Source::Entry { parent, name } = &switch.source
            && name.as_bytes().iter().all(u8::is_ascii_digit)
        {
            self.check_retirement(group, cred, *parent, name).await?;
        }
        if switch.name.as_bytes().starts_with(b"@") && switch.name.as_bytes() != LATEST.as_bytes() {
            self.check_move(group, cred, switch.parent, &switch.name).await?;
        }
        Ok(())
    }

    /// The protection takes the place of the directory's permissions, so an approver who lacks them acts as its owner.
    async fn check_move(&self, group: &Group, cred: &mut Cred, dir: Ino, link: &Name) -> Result<(), Refusal> {
        let Some(ledger) = self.ledger(group, cred, dir).await? else { return self.check_shares(group, cred, dir) };
        let all = self.protections_of(&ledger).await?;
        let Some(protection) = all.iter().find(|each| each.alias.as_bytes() == &link.as_bytes()[1..]) else {
            return self.check_shares(group, cred, dir);
        };

        if let Err(refusal) = protection.check_move_in(self.user, self.tenant()) {
            let target = Target { epoch: None, ino: dir, name: Some(link.clone()) };
            let event = self.event(group, &target, action::DENIED, "write, by the alias's protection".into());
            event.into_iter().for_each(|event| self.enforcer.reporter.push(event));
            return Err(refusal);
        }
        if !ledger.is_writable {
            cred.uid = ledger.owner;
        }
        Ok(())
    }

    /// The check that `teams::check_op` leaves out for an alias.
    fn check_shares(&self, group: &Group, cred: &Cred, dir: Ino) -> Result<(), Refusal> {
        let is_allowed = group.read_local(|view| teams::allows_writing(view, self.volume, cred, dir))?;
        if is_allowed { Ok(()) } else { Err(Refusal::Denied) }
    }

    /// Otherwise a client could put other files in the place of the approved ones.
    async fn check_retirement(&self, group: &Group, cred: &Cred, dir: Ino, version: &Name) -> Result<(), Refusal> {
        let Some(ledger) = self.ledger(group, cred, dir).await? else { return Ok(()) };
        for Protection { alias, .. } in self.protections_of(&ledger).await? {
            let link = Name::parse(format!("@{alias}"))?;
            if group.read_local(|view| guard::links_to(view, self.volume, dir, &link, version))? {
                return Err(Refusal::InUse { why: format!("the protected alias {alias} points to version {version}") });
            }
        }
        Ok(())
    }

    pub(super) async fn protect(
        &self,
        group: &Group,
        cred: &Cred,
        dir: Ino,
        alias: String,
        approvers: Option<Expr>,
    ) -> Result<(), Refusal> {
        let invalid = |why: &str| Err(Refusal::Invalid { why: why.into() });
        if self.enforcer.key_store.is_none() {
            return invalid("approvers are users, and a cluster without TLS has none");
        }
        if alias == LATEST[1..] {
            return invalid("`latest` moves with every publication, and cannot be protected");
        }

        let ledger = self.changeable_ledger(group, cred, dir).await?;
        let update = ProtectionUpdate::new(self.volume, ledger.path, alias, approvers, ledger.is_owner);
        self.enforcer.reporter.change_from(&self.origin, Change::Protect { by: self.user.id, update }).await
    }

    pub(super) async fn moved_aliases(
        &self,
        group: &Group,
        former: VolumeId,
        protections: &[Protection],
    ) -> Result<GovernAnswer, Refusal> {
        self.await_map().await;
        if !governs(self.user, self.tenant()) || !governs(self.user, self.for_volume(former).tenant()) {
            return Err(Refusal::Denied);
        }

        let moved = group.read(|view| guard::moved_aliases(view, self.volume, former, protections)).await?;
        Ok(GovernAnswer::MovedAliases(moved))
    }

    pub(super) async fn protections_of(&self, ledger: &LedgerFacts) -> Result<Vec<Protection>, Refusal> {
        let (slot, _) = self.entry_id(Ino::ROOT).await?;
        protections(self.enforcer.reporter.site(), slot, Some(ledger.path.clone())).await
    }

    pub(super) async fn ledger(&self, group: &Group, cred: &Cred, dir: Ino) -> Result<Option<LedgerFacts>, Refusal> {
        group.read(|view| guard::ledger_facts(view, self.volume, dir, cred)).await
    }

    pub(super) async fn changeable_ledger(&self, group: &Group, cred: &Cred, dir: Ino) -> Result<LedgerFacts, Refusal> {
        group.level()?.require(FeatureLevel::RECOVERY)?;
        match self.ledger(group, cred, dir).await? {
            Some(ledger) if ledger.is_mirrored => Err(Refusal::Mirrored),
            Some(ledger) => Ok(ledger),
            None => Err(Refusal::Invalid { why: "the directory holds no releases".into() }),
        }
    }
}
