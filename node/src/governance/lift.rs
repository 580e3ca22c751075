//! Lifts an inherited policy, or passes a request for that on to the system group.

use weft_core::access::guard::{LiftAsk, Target};
use weft_core::entry::Cred;
use weft_core::governance::{Change, GovernAnswer};
use weft_core::level::FeatureLevel;
use weft_core::namespace::restrictions::{Inherited, Restriction};
use weft_core::refusal::Refusal;

use super::{Request, restrict};
use crate::meta::Group;

impl Request<'_> {
    pub(super) async fn lift(&self, group: &Group, cred: &Cred, ask: LiftAsk) -> Result<GovernAnswer, Refusal> {
        group.level()?.require(FeatureLevel::REFERENCES)?;
        let (lift, is_lifted) = group.read(|view| self.judging(view, cred, |judge| judge.may_lift(&ask))).await??;
        let reporter = &self.enforcer.reporter;
        let by = self.user.id;
        let dir = lift.dir;

        // The approver has seen only the clone, whose path and contents may differ from the original's.
        if !is_lifted {
            self.await_map().await;
            let map = self.enforcer.map.get();
            group.read_local(|view| self.judging(view, cred, |judge| judge.check_unshared(&map.volumes, dir)))??;
        }

        if ask.is_request {
            reporter.change_from(&self.origin, Change::RequestLift { by, lift: Box::new(lift) }).await?;
        } else {
            // The record comes first, so that no protection ends without one.
            if !is_lifted {
                let target = Target { epoch: None, ino: dir.ino, name: None };
                let detail = format!("policy {}: {}", lift.policy, lift.reason);
                let event = self.event(group, &target, "policy-lifted", detail);
                let event = event.ok_or(Refusal::Busy { retry_after_ms: 100 })?;
                reporter.change(Change::Record(vec![event.bounded()])).await?;
            }

            let lifted = Restriction::inheriting(vec![Inherited::new(&lift.policy, &lift.input).lifted()]);
            restrict(group, self.volume, vec![(dir, lifted)]).await?;
            reporter.change_from(&self.origin, Change::Lifted { by, lift: Box::new(lift) }).await?;
        }

        let left = group.read(|view| self.judging(view, cred, |judge| judge.governing(None, dir.ino))).await?;
        Ok(GovernAnswer::Governing(vec![left]))
    }
}
