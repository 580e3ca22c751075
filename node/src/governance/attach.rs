//! Attaches and detaches policies, on the leader of a volume's group.

use std::time::Duration;

use weft_core::access::guard::{Edit, Target, tables};
use weft_core::entry::{Command, Cred};
use weft_core::governance::audit::Event;
use weft_core::ids::{Ino, VolumeId};
use weft_core::level::FeatureLevel;
use weft_core::name::Name;
use weft_core::namespace::op::Op;
use weft_core::namespace::step::Step;
use weft_core::refusal::Refusal;
use weft_core::view::View;

use super::Request;
use crate::map::SharedMap;
use crate::meta::Group;

/// How long a request waits for this node's cluster map to be as new as its client's.
const MAP_WAIT: Duration = Duration::from_secs(2);
/// How long an attachment waits for the search of its tree for moved data.
const SEARCH_WAIT: Duration = Duration::from_secs(1);

/// Changes where the policies of a volume apply. Idempotent.
pub(crate) async fn rebind(group: &Group, map: &SharedMap, volume: VolumeId, edit: &Edit) -> Result<(), Refusal> {
    group.level()?.require(FeatureLevel::RECOVERY)?;
    loop {
        let map = map.get();
        let plan = |view: &dyn View| edit.plan(view, &map.volumes, volume);
        let planned = match edit {
            // These come with every request or poll, and nearly always change nothing.
            Edit::Keep(_) | Edit::Mirror(_) => group.read_local(plan)?,
            _ => group.read(plan).await?,
        };

        let Some(change) = planned? else { return Ok(()) };
        match group.propose(None, Command::Step(Step::Rebind { volume, change: Box::new(change) })).await {
            Err(Refusal::Changed) => {}
            proposed => return proposed.map(drop),
        }
    }
}

impl Request<'_> {
    /// Makes an edit that has been allowed.
    pub(super) async fn edit(&self, group: &Group, edit: &Edit) -> Result<(), Refusal> {
        self.await_map().await;
        rebind(group, &self.enforcer.map, self.volume, edit).await?;

        // The search of a larger tree goes on in the background.
        if matches!(edit, Edit::Label { attach: true, .. } | Edit::Cover { .. }) && !group.is_frozen() {
            self.enforcer.await_moves(group, self.volume, SEARCH_WAIT).await?;
        }
        Ok(())
    }

    /// After a rollback, a map that is older than the client's would take the kept volume for the main one.
    pub(super) async fn await_map(&self) {
        self.enforcer.map.watch_until(MAP_WAIT, |map| map.version >= self.map_version).await;
    }

    /// Carries out an allowed [`Op::Label`], which from feature level 6 on is not proposed as it is. Returns whether
    /// `op` was one.
    pub(crate) async fn label(&self, group: &Group, cred: &Cred, op: &Op) -> Result<bool, Refusal> {
        let Op::Label { dir, policy, attach } = op else { return Ok(false) };
        if group.level()? < FeatureLevel::RECOVERY {
            return Ok(false);
        }

        let event = self.change_event(group, cred, op);
        self.edit(group, &Edit::Label { dir: *dir, policy: policy.clone(), attach: *attach }).await?;
        if let Some(event) = event {
            self.record(event).await?;
        }

        if let Some(policy) = policy
            && *attach
            && self.strict.contains(policy)
        {
            Box::pin(self.cover(group, policy, false)).await?;
        }
        Ok(true)
    }

    pub(super) async fn attach_at(&self, group: &Group, path: String, policy: String) -> Result<(), Refusal> {
        group.cluster_level().require(FeatureLevel::REFERENCES)?;
        self.check_role(&Op::Label { dir: Ino::ROOT, policy: Some(policy.clone()), attach: true })?;
        let names = path.split('/').filter(|name| !name.is_empty()).map(|name| Name::parse(name.to_string()));
        let edit = Edit::Cover { path: names.collect::<Result<_, _>>()?, policy: policy.clone() };

        // The record comes first, because a caller who finds the policy there does not ask again.
        let root = Target { epoch: None, ino: Ino::ROOT, name: None };
        if let Some(event) = self.event(group, &root, "policy-attached", format!("policy {policy}")) {
            self.record(Event { path, ..event }).await?;
        }
        self.edit(group, &edit).await
    }

    pub(super) async fn attach_to_directory(
        &self,
        group: &Group,
        cred: &Cred,
        path: &str,
        policy: String,
    ) -> Result<(), Refusal> {
        group.cluster_level().require(FeatureLevel::REFERENCES)?;
        let label = |dir| Op::Label { dir, policy: Some(policy.clone()), attach: true };
        self.check_role(&label(Ino::ROOT))?;

        let dir = group.read(|view| tables::inode_at(view, self.volume, path)).await??;
        self.label(group, cred, &label(dir)).await.map(drop)
    }

    pub(super) async fn detach(&self, group: &Group, path: String, policy: String) -> Result<(), Refusal> {
        self.check_role(&Op::Label { dir: Ino::ROOT, policy: Some(policy.clone()), attach: false })?;
        let root = Target { epoch: None, ino: Ino::ROOT, name: None };
        let event = self.event(group, &root, "policy-detached", format!("policy {policy}"));

        self.edit(group, &Edit::Detach { path: path.clone(), policy }).await?;
        if let Some(event) = event {
            self.record(Event { path, ..event }).await?;
        }
        Ok(())
    }
}
