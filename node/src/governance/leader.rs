//! `Site.Govern`, on the leader of the system group.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Instant;
use weft_core::access::principal::Principal;
use weft_core::access::{delegation, held_secrets};
use weft_core::governance::audit::{self, Event, action};
use weft_core::governance::{
    self, Change, GovernAnswer, GovernAsk, Rules, catalog, erasures, governs, holds, proposals, protection, releases,
    requests, service_account,
};
use weft_core::ids::{NodeId, PrincipalId, SlotId};
use weft_core::level::FeatureLevel;
use weft_core::limits::MAX_GIDS;
use weft_core::refusal::Refusal;
use weft_core::site::{SiteCommand, access_keys, trust};
use weft_core::view::{View, ViewError};
use weft_proto::convert::Envelope;
use weft_proto::pb;

use crate::meta::Group;
use crate::site::lead::ClusterLeader;
use crate::trust::admin::{failed, linear};

/// A change is acknowledged when the nodes have it, or after this long: two heartbeats.
const PROPAGATION_TIMEOUT: Duration = Duration::from_millis(1100);
const PROPAGATION_POLL: Duration = Duration::from_millis(10);

/// The version of the rules that each node was last sent, and when.
#[derive(Default)]
pub(crate) struct Distribution(Mutex<BTreeMap<NodeId, (u64, Instant)>>);

impl Distribution {
    /// The rules for a heartbeat's reply; empty if the node has them.
    pub(crate) fn for_node(&self, view: &dyn View, node: NodeId, have: u64) -> Result<Bytes, ViewError> {
        let version = Rules::stored_version(view)?;
        self.0.lock().insert(node, (version, Instant::now()));
        Ok(if version > have { governance::rules(view)?.encode() } else { Bytes::new() })
    }

    async fn wait_for(&self, version: u64) {
        let lags = || self.0.lock().values().any(|(sent, at)| *sent < version && at.elapsed() < PROPAGATION_TIMEOUT);
        loop {
            // The last pause lets the last reply arrive.
            let done = !lags();
            tokio::time::sleep(PROPAGATION_POLL).await;
            if done {
                return;
            }
        }
    }
}

pub(crate) fn govern<'a>(
    leader: &'a ClusterLeader,
    group: &'a Group,
    envelope: Envelope,
    request: pb::GovernRequest,
) -> BoxFuture<'a, Result<pb::GovernReply, Refusal>> {
    Box::pin(async move {
        group.level()?.require(FeatureLevel::GOVERNANCE)?;
        let by = envelope.cred.principal;
        let ask = GovernAsk::decode(&request.ask).map_err(malformed)?;
        let answer = match ask {
            GovernAsk::Change(change) => self::change(leader, group, by, change).await.map(|()| GovernAnswer::Done)?,
            ask => read(leader, group, by, ask).await?,
        };
        Ok(pb::GovernReply { answer: answer.encode() })
    })
}

async fn change(leader: &ClusterLeader, group: &Group, by: PrincipalId, change: Change) -> Result<(), Refusal> {
    check_request(group, by, &change)?;
    if matches!(change, Change::SetPolicy { .. } | Change::SetUser { .. }) || governance::decisions::is_checked(&change)
    {
        let view = linear(group).await?;
        governance::decisions::check(&*view, by, &change).map_err(failed)??;
        delegation::check_rule(&*view, by, &change).map_err(failed)??;
        held_secrets::check_change(&*view, leader.trust_admin.clock.now(), by, &change).map_err(failed)??;
    }

    match change.is_frequent() {
        true => leader.propose(group, SiteCommand::Govern { by, change }).await.map(drop),
        false => propose_and_distribute(leader, group, SiteCommand::Govern { by, change }).await,
    }
}

/// Below feature level 12, the state machine would change a pending request under its number.
fn check_request(group: &Group, by: PrincipalId, change: &Change) -> Result<(), Refusal> {
    let Change::Request { policy, path, reason, seconds } = change else { return Ok(()) };
    if group.level()? >= FeatureLevel::REFERENCES {
        return Ok(());
    }

    let mut pending = group.read_local(|view| requests::list(view, &Rules::default(), None))?;
    pending.retain(|old| old.user == by && old.policy == *policy && old.state == requests::RequestState::Pending);
    match pending.iter().find(|old| !old.has_terms(path, reason, *seconds)).map(|old| old.id) {
        Some(id) => {
            let why = format!("your request {id} is pending: withdraw it first, with `weft access revoke {id}`");
            Err(Refusal::InUse { why })
        }
        None => Ok(()),
    }
}

/// Proposes a command and, if it changes the rules, waits until the running nodes have them.
pub(crate) async fn propose_and_distribute(
    leader: &ClusterLeader,
    group: &Group,
    command: SiteCommand,
) -> Result<(), Refusal> {
    let origin = super::origin::current(group);
    let command = match command {
        SiteCommand::Govern { by, change } if !origin.is_empty() => {
            SiteCommand::GovernFrom { by, change: Box::new(change), origin }
        }
        other => other,
    };

    let before = group.read_local(Rules::stored_version)?;
    leader.propose(group, command).await?;
    let after = group.read_local(Rules::stored_version)?;
    if after > before {
        leader.distribution.wait_for(after).await;
    }
    Ok(())
}

/// Waits until the running nodes have the present rules.
pub(crate) async fn distribute(leader: &ClusterLeader, group: &Group) -> Result<(), Refusal> {
    leader.distribution.wait_for(group.read_local(Rules::stored_version)?).await;
    Ok(())
}

async fn read(leader: &ClusterLeader, group: &Group, by: PrincipalId, ask: GovernAsk) -> Result<GovernAnswer, Refusal> {
    let view = linear(group).await?;
    let view = &*view;
    let now = leader.trust_admin.clock.now();
    let caller = match by {
        PrincipalId(0) => None,
        id if id == service_account::ID => Some(service_account::principal()),
        id => Some(access_keys::user(view, id).map_err(failed)?.ok_or(Refusal::Denied)?.principal),
    };
    let answer = match ask {
        GovernAsk::Rules => visible_rules(view, caller, now.secs),
        GovernAsk::FindGrantee { name } => {
            group.level()?.require(FeatureLevel::REFERENCES)?;
            governance::grantees::find(view, caller.as_ref(), &name)
        }
        GovernAsk::NameGrantees { uids, gids } if uids.len() + gids.len() > MAX_GIDS => {
            return Err(malformed("too many ids"));
        }
        GovernAsk::NameGrantees { uids, gids } => governance::grantees::names(view, caller.as_ref(), &uids, &gids),
        GovernAsk::SearchProgress => search_progress(view, caller.as_ref()),
        GovernAsk::Arrivals { policy, after } => {
            let tenant = governance::rules(view).map_err(failed)?.policy(&policy).map(|known| known.tenant);
            if !caller.is_none_or(|user| tenant.is_some_and(|tenant| governs(&user, tenant))) {
                return Err(Refusal::Denied);
            }
            governance::uncovered::arrivals(view, &policy, after)
                .map(|(list, next)| GovernAnswer::Arrivals { list, next })
        }
        GovernAsk::Unindexed => {
            group.level()?.require(FeatureLevel::REFERENCES)?;
            governance::unindexed::count(view).map(GovernAnswer::Unindexed)
        }
        GovernAsk::StrictPolicies => visible_strict(view, caller.as_ref()).map(GovernAnswer::StrictPolicies),
        GovernAsk::Uncovered => visible_uncovered(view, caller.as_ref()).map(GovernAnswer::Uncovered),
        GovernAsk::Requests => {
            let list = governance::rules(view).and_then(|rules| requests::list(view, &rules, caller.as_ref()));
            list.map(GovernAnswer::Requests)
        }
        GovernAsk::Audit { changes, before, since_ms } => {
            let page = audit::page(view, caller.as_ref(), changes, before, since_ms);
            page.map(|(events, before)| GovernAnswer::Events { events, before })
        }
        GovernAsk::AuditRanked { changes, before, since_ms } => {
            let page = audit::ranked_page(view, caller.as_ref(), changes, before, since_ms);
            page.map(|(events, next)| GovernAnswer::NumberedEvents { events, next })
        }
        GovernAsk::Catalog { after, words } => {
            if let Some((user, detail)) = caller.clone().zip(words) {
                let event = Event {
                    time_ms: now.millis(),
                    user: user.name,
                    tenant: user.tenant,
                    action: action::SEARCH.into(),
                    detail,
                    ..Event::default()
                };
                change(leader, group, PrincipalId(0), Change::Record(vec![event.bounded()])).await?;
            }
            let mut page = catalog::page(view, &leader.map(), caller.as_ref(), after).map_err(failed)?;
            if let Some(user) = &caller {
                super::catalog::redact(leader, user, &mut page).await;
            }
            Ok(GovernAnswer::Entries(page))
        }
        GovernAsk::Standbys => audit::standby::summary(view, caller.as_ref()),
        GovernAsk::AuditDeferred { before } => audit::standby::page(view, caller.as_ref(), before),
        GovernAsk::AuditArchive => {
            group.level()?.require(FeatureLevel::REFERENCES)?;
            audit::AuditArchive::read(view).map(GovernAnswer::AuditArchive)
        }
        GovernAsk::AuditFrom { changes, from } => {
            let page = audit::page_from(view, caller.as_ref(), changes, from);
            page.map(|(events, next)| GovernAnswer::NumberedEvents { events, next })
        }
        GovernAsk::LiftRequests => {
            group.cluster_level().require(FeatureLevel::REFERENCES)?;
            let list = caller.map_or(Ok(Vec::new()), |caller| governance::lifts::list(view, &caller));
            list.map(GovernAnswer::LiftRequests)
        }
        GovernAsk::ServiceUsers => {
            let list = caller.map_or(Ok(Vec::new()), |caller| governance::service_users::list(view, &caller));
            list.map(GovernAnswer::ServiceUsers)
        }
        GovernAsk::Proposals => {
            caller.map_or(Ok(Vec::new()), |caller| proposals::list(view, &caller)).map(GovernAnswer::Proposals)
        }
        GovernAsk::Erasures { path, version } => {
            erasures::find(view, caller.as_ref(), &path, version).map(GovernAnswer::Erasures)
        }
        GovernAsk::Dependents(_) | GovernAsk::Proposed { .. } if caller.is_some() => return Err(Refusal::Denied),
        GovernAsk::PinHolder { .. } | GovernAsk::RemoteDependents { .. } if caller.is_some() => {
            return Err(Refusal::Denied);
        }
        GovernAsk::PinHolder { space, pin } => holds::pin_holder(view, space, pin).map(GovernAnswer::PinHolder),
        GovernAsk::RemoteDependents { volume, dir } => {
            holds::remote_dependents(view, volume, dir).map(GovernAnswer::RemoteDependents)
        }
        GovernAsk::ReceivedProtections { .. } if caller.is_some() => return Err(Refusal::Denied),
        GovernAsk::ReceivedProtections { slot, token } => {
            protection::received(view, slot, token).map(GovernAnswer::Protections)
        }
        GovernAsk::Protections { slot, .. }
            if caller.as_ref().is_some_and(|user| !governs_slot(leader, user, slot)) =>
        {
            return Err(Refusal::Denied);
        }
        GovernAsk::Dependents(of) => releases::dependents(view, &leader.map(), of).map(GovernAnswer::Dependents),
        GovernAsk::Protections { slot, path } => protection::list(view, slot).map(|mut all| {
            all.retain(|each| path.as_ref().is_none_or(|path| each.path == *path));
            GovernAnswer::Protections(all)
        }),
        GovernAsk::Proposed { slot, path } => proposals::pending(view, slot, &path).map(GovernAnswer::Proposed),
        GovernAsk::Change(_) => unreachable!("handled by the caller"),
    };
    answer.map_err(failed)
}

fn governs_slot(leader: &ClusterLeader, user: &Principal, slot: SlotId) -> bool {
    leader.map().volumes.iter().any(|volume| volume.slot == slot && governs(user, volume.tenant))
}

fn visible_uncovered(view: &dyn View, caller: Option<&Principal>) -> Result<Vec<(String, u64)>, ViewError> {
    let rules = governance::rules(view)?;
    let mut list = governance::uncovered::list(view)?;
    list.retain(|(name, _)| rules.policy(name).zip(caller).is_some_and(|(policy, user)| user.sees(policy.tenant)));
    Ok(list)
}

fn search_progress(view: &dyn View, caller: Option<&Principal>) -> Result<GovernAnswer, ViewError> {
    let mut all = Vec::new();
    for policy in visible_strict(view, caller)? {
        let progress = governance::uncovered::progress(view, &policy)?;
        all.push((policy, progress));
    }
    Ok(GovernAnswer::SearchProgress(all))
}

fn visible_strict(view: &dyn View, caller: Option<&Principal>) -> Result<Vec<String>, ViewError> {
    let rules = governance::rules(view)?;
    let mut names = governance::strict::names(view)?;
    names.retain(|name| rules.policy(name).is_some_and(|policy| caller.is_none_or(|user| user.sees(policy.tenant))));
    Ok(names)
}

/// A user sees the policies and the tenant that concern it, and its own grants. A governor also sees its users.
fn visible_rules(view: &dyn View, caller: Option<Principal>, now: i64) -> Result<GovernAnswer, ViewError> {
    let mut rules = governance::rules(view)?;
    let mut users = Vec::new();
    if let Some(caller) = &caller {
        // A user of an identity provider can sign in again at any time.
        let is_live = |user: &trust::User| !user.revoked && (now < user.until || user.principal.is_federated());
        let live = trust::users(view)?.into_iter().filter(is_live).map(|user| user.principal);
        users.extend(
            live.filter(|user| user.id == caller.id || governs(caller, caller.tenant) && caller.sees(user.tenant)),
        );
        rules.policies.retain(|policy| caller.sees(policy.tenant));
        rules.grants.retain(|grant| users.binary_search_by_key(&grant.user, |user| user.id).is_ok());
        rules.tenants.retain(|tenant| caller.sees(tenant.id));
        rules.users.clear();
    }
    Ok(GovernAnswer::Rules { rules, caller: caller.map(Box::new), users })
}

pub(super) fn malformed(error: impl std::fmt::Display) -> Refusal {
    Refusal::Invalid { why: format!("malformed request: {error}") }
}
