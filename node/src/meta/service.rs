//! The gRPC metadata service: client requests to a group's leader.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::OptionFuture;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::{Request, Response, Status};
use weft_core::access::guard;
use weft_core::entry::Command;
use weft_core::governance::audit::Origin;
use weft_core::ids::{ClientId, GroupId, Ino, PrincipalId, VolumeId};
use weft_core::level::FeatureLevel;
use weft_core::limits::{LEASE_MS, MAX_WRITE_LEASES};
use weft_core::machine;
use weft_core::mirror::MirrorOp;
use weft_core::namespace::fence;
use weft_core::namespace::labels;
use weft_core::namespace::lease::{self, Requester};
use weft_core::namespace::lock::{self, LockRequest};
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Query};
use weft_core::refusal::Refusal;
use weft_core::site::{MapIndex, ROOT_VOLUME, Volume, tenant};
use weft_core::storage::{Directory, junctions};
use weft_core::view::{View, ViewError};
use weft_proto::convert::{self, Envelope};
use weft_proto::link::MESSAGE_LIMIT;
use weft_proto::pb::meta_server::{Meta, MetaServer};
use weft_proto::trust::{Peer, Who};
use weft_proto::{pb, status};

use super::deadlocks::DeadlockDetector;
use super::disk_space;
use super::group::Group;
use super::groups::Groups;
use super::leases::{LeaseTable, POLL_TIMEOUT, PendingRecalls};
use super::orphans;
use super::session_admin::Identity;
use super::sessions::{InodeKey, SessionKey};
use super::waiter::Waiter;
use super::write_back::{admit_held, with_denied};
use crate::cancel::shield;
use crate::governance::{self, Enforcer};
use crate::map::SharedMap;
use crate::site::{findings, trash};
use crate::storage::Storage;
use crate::trust::{Audit, KeyStore, auth};
use weft_core::namespace::snapshot;

/// Default and maximum timeout of a request.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_TIMEOUT: Duration = Duration::from_secs(60);

/// How long creating a junction waits for the cluster map to list its target, and thus the target's tenant. Usually it
/// already does.
const MAP_WAIT: Duration = Duration::from_secs(2);

/// About one heartbeat.
const UNDELETE_WAIT: Duration = Duration::from_millis(600);

/// A client id that is never allocated.
const NO_CLIENT: ClientId = ClientId(u64::MAX);

/// Serves clients of the groups that this node leads.
#[derive(Clone)]
pub struct MetaService {
    groups: Arc<Groups>,
    /// `None` in a plaintext cluster.
    guard: Option<Guard>,
    /// `None` only where a test assembles the service alone.
    enforcer: Option<Arc<Enforcer>>,
    /// Likewise.
    storage: Option<Arc<Storage>>,
    deadlocks: Arc<DeadlockDetector>,
}

/// The state needed to authorise users.
#[derive(Clone)]
struct Guard {
    key_store: Arc<KeyStore>,
    /// Maps volumes to tenants.
    map: SharedMap,
    audit: Audit,
}

impl MetaService {
    /// Serves all groups of a node.
    pub fn new(groups: Arc<Groups>) -> MetaService {
        MetaService { groups, guard: None, enforcer: None, storage: None, deadlocks: Arc::default() }
    }

    /// Enables authorisation in a cluster with TLS: users see only their tenant's volumes, and get capabilities for
    /// their chunks.
    #[must_use]
    pub fn guarded(self, key_store: Option<Arc<KeyStore>>, map: SharedMap, audit: Audit) -> MetaService {
        MetaService { guard: key_store.map(|key_store| Guard { key_store, map, audit }), ..self }
    }

    /// Enables guarded volumes, fair shares and the audit trail.
    #[must_use]
    pub(crate) fn governed(self, enforcer: Arc<Enforcer>) -> MetaService {
        MetaService { enforcer: Some(enforcer), ..self }
    }

    /// Lets the service read the cluster's retention period.
    #[must_use]
    pub(crate) fn with_storage(self, storage: Arc<Storage>) -> MetaService {
        MetaService { storage: Some(storage), ..self }
    }

    fn request<'a>(
        &'a self,
        who: &'a Who,
        envelope: &Option<pb::Envelope>,
        volume: u64,
    ) -> Option<governance::Request<'a>> {
        self.enforcer.as_ref()?.request(who, envelope.as_ref(), volume)
    }

    /// Rejects access to another tenant's volume as if the volume did not exist, and to a mirror if gids collide.
    fn check_visible(&self, who: &Who, volume: VolumeId) -> Result<(), Refusal> {
        self.check_tenant(who, |map| map.volume(volume), volume)?;

        let Some(Guard { key_store, map, .. }) = &self.guard else { return Ok(()) };
        let Some(user) = who.user().filter(|user| !user.principal.groups.is_empty()) else { return Ok(()) };
        let index = map.index();
        let Some(volume) = index.volume(volume) else { return Ok(()) };
        key_store.rules.reserved().check(&key_store.rules.get(), &user.principal, volume.space, volume.tenant)
    }

    /// A deleted volume that is kept still has its records. This node may not know yet that it was brought back.
    async fn check_not_deleted(&self, volume: VolumeId) -> Result<(), Refusal> {
        let map = self.groups.map();
        let is_kept = || map.index().volume(volume).is_some_and(Volume::is_retained);
        if is_kept() && !Box::pin(map.watch_until(UNDELETE_WAIT, |_| !is_kept())).await {
            return Err(Refusal::NoVolume { what: volume.to_string() });
        }
        Ok(())
    }

    fn check_tenant(
        &self,
        who: &Who,
        find: impl Fn(&MapIndex) -> Option<&Volume>,
        what: impl Display,
    ) -> Result<(), Refusal> {
        let Some(Guard { map, .. }) = &self.guard else { return Ok(()) };
        let Some(user) = who.user() else { return Ok(()) };

        match find(&map.index()) {
            Some(volume) if !user.principal.sees(volume.tenant) => Err(Refusal::NoVolume { what: what.to_string() }),
            // For a volume that is not in the map yet, only users without a tenant restriction are passed on to the
            // group.
            None if user.principal.tenant.0 != 0 => Err(Refusal::NoVolume { what: what.to_string() }),
            _ => Ok(()),
        }
    }

    /// Filters junctions to other tenants' volumes out of an answer. `None` means that `query` was modified and must be
    /// run again.
    fn shown(
        &self,
        who: &Who,
        group: &Group,
        volume: VolumeId,
        query: &mut Query,
        answer: Answer,
    ) -> Result<Option<Answer>, Refusal> {
        match (&self.guard, who.user()) {
            (Some(Guard { map, .. }), Some(user)) if user.principal.tenant.0 != 0 => {
                let map = map.index();
                group.read_local(|view| {
                    Ok(tenant::shown_with_links(view, volume, &map, &user.principal, query, answer))
                })?
            }
            _ => Ok(Some(answer)),
        }
    }

    /// The directory of a standby that has lazy mirrors, if `volume` is the root volume, which lacks their junctions.
    fn unattached_mirrors(&self, group: &Group, volume: VolumeId) -> Option<Arc<Directory>> {
        if !group.is_frozen() || self.groups.map().index().volume_named(ROOT_VOLUME)?.id != volume {
            return None;
        }

        let directory = self.storage.as_ref()?.directory();
        (!directory.lazy_mirrors.is_empty()).then_some(directory)
    }

    /// Writes a change of a volume's configuration to the audit log.
    fn note(&self, event: &'static str, by: PrincipalId, volume: VolumeId, what: &str) {
        let Some(Guard { map, audit, .. }) = &self.guard else { return };
        let map = map.get();
        let name = map.volume(volume).map_or("?", |known| known.name.as_str());
        audit.changed(event, by, format!("volume {name} ({volume}): {what}"));
    }

    fn capability(
        &self,
        who: &Who,
        group: &Group,
        &Envelope { client, space, .. }: &Envelope,
    ) -> Result<Bytes, Refusal> {
        let Some(Guard { key_store, .. }) = &self.guard else { return Ok(Bytes::new()) };
        let Some(user) = who.user() else { return Ok(Bytes::new()) };

        Ok(match group.read_local(|view| labels::Guard::exists(view, space))? {
            true => key_store.guarded_capability(&user.principal, client, space),
            false => key_store.capability(&user.principal, client, space),
        })
    }

    /// The gRPC server, with Weft's message size limits.
    pub fn server(self) -> MetaServer<MetaService> {
        MetaServer::new(self).max_decoding_message_size(MESSAGE_LIMIT).max_encoding_message_size(MESSAGE_LIMIT)
    }

    fn group(&self, id: GroupId) -> Result<Arc<Group>, Refusal> {
        self.groups.group(id).ok_or_else(|| Refusal::NotServed { what: format!("group {id}") })
    }

    async fn change(&self, who: Who, wire: pb::ApplyRequest) -> Result<pb::ApplyReply, Refusal> {
        let client_level = convert::sender_level(wire.envelope.as_ref());
        let fence_version = fence_version_of(&wire.envelope);
        let request = self.request(&who, &wire.envelope, wire.volume);
        let mut parsed = convert::parse_apply(wire)?;
        require_session(&parsed.envelope)?;
        let mut taken_out = admit_held(&who, &mut parsed.op);
        self.check_visible(&who, parsed.volume)?;
        // Its clients still have to write back and return their leases.
        if !matches!(parsed.op, Op::Held { .. }) {
            self.check_not_deleted(parsed.volume).await?;
        }
        if let Op::Mirror(MirrorOp::Follow { .. }) = &parsed.op
            && let Some(user) = who.user()
            && !user.principal.is_cluster_admin()
        {
            // The source site trusts this site as a whole, regardless of the requesting user.
            let why = "only a cluster administrator may mirror a volume from another site";
            return Err(Refusal::NotTrusted { why: why.into() });
        }
        if let Op::TakeSnapshot { also, .. } = &parsed.op {
            also.iter().try_for_each(|id| self.check_visible(&who, *id))?;
        }
        if let Op::MakeJunction { slot, .. } = &parsed.op
            && let Some(Guard { map, .. }) = &self.guard
        {
            // This node must know the target's tenant before the junction exists.
            map.watch_until(MAP_WAIT, |_| map.index().volumes_of(slot.space).next().is_some()).await;
        }
        if parsed.envelope.seq.0 == 0 {
            return Err(Refusal::Invalid { why: "a mutation needs a sequence number".into() });
        }
        let group = self.group(parsed.group)?;
        let limit = limit(&parsed.envelope);
        if let Some(request) = &request {
            with_timeout(limit, request.confine_op(&group, &mut parsed.envelope.cred, &mut parsed.op)).await?;
        }
        let mut caller = parsed.envelope.caller();
        let key = (caller.client, caller.space);
        // A request by another user does not keep the session alive.
        let note = |answer: &Result<Outcome, Refusal>| {
            if !matches!(answer, Err(Refusal::NotTrusted { .. })) {
                group.sessions().lock().seen(key, Instant::now());
            }
        };
        let mut notes = Vec::new();
        let mut events = Vec::new();
        let mut moved = Vec::new();
        let mut is_guarded_batch = false;
        let mut removals = guard::Removals::default();
        let mut _turn = None;
        let lease_request = request.as_ref().filter(|_| parsed.op.asks_for_leases());
        let basis = lease_request.map(|request| Box::new(request.basis(Some(&caller.cred))));
        if let Some(request) = &request {
            _turn = request.turn_for(&parsed.op).await?;
            let decided = with_timeout(limit, request.check_held(&group, &caller, &parsed.op)).await?;
            is_guarded_batch = !decided.is_empty();
            taken_out.take_more(&mut parsed.op, decided);
            let reply;
            (notes, reply) = with_timeout(limit, request.check(&group, &caller, &mut parsed.op)).await?;
            if let Some(reply) = reply {
                note(&reply);
                request.audit(&group, &notes, guard::target_of(Err(&parsed.op)), reply.as_ref().err());
                if reply.is_ok() {
                    Box::pin(request.record_applied(&group, &caller.cred, &parsed.op)).await?;
                }
                return Ok(convert::apply_reply(&reply?.for_level(client_level)));
            }
            if with_timeout(limit, Box::pin(request.label(&group, &caller.cred, &parsed.op))).await? {
                return Ok(convert::apply_reply(&Outcome::Done));
            }
            with_timeout(limit, Box::pin(request.check_protection(&group, &mut caller.cred, &parsed.op))).await?;
            with_timeout(limit, Box::pin(request.screen_locks(&group, &caller.cred, &mut parsed.op))).await?;
            with_timeout(limit, Box::pin(request.keep_covered(&group, &caller.cred, &parsed.op))).await?;
            moved = request.moved_under_policies(&group, &caller.cred, &parsed.op)?;
            with_timeout(limit, Box::pin(request.admit_older_result(&group, &parsed.op))).await?;
            removals = request.removals(&group, &caller.cred, &parsed.op)?;
            events = request.change_events(&group, &caller.cred, &parsed.op);
        }
        if let Some(refusal) = disk_space::shortage(&self.groups, &group, &parsed.op) {
            // A retry of a request that was already applied gets its original reply.
            let answered = with_timeout(limit, group.read(|view| machine::answered(view, &caller))).await?;
            let reply = answered.unwrap_or(Err(refusal));
            note(&reply);
            if let Some(request) = &request
                && reply.is_ok()
            {
                Box::pin(request.record_applied(&group, &caller.cred, &parsed.op)).await?;
            }
            return Ok(convert::apply_reply(&reply?.for_level(client_level)));
        }
        // Renew before proposing, so that a new lease or lock does not look expired.
        match parsed.op {
            Op::Lease { .. } | Op::Reserve { .. } | Op::Share { .. } | Op::LeaseForRemoval { .. } => {
                Box::pin(group.expire_overdue(key, Instant::now() + limit)).await?;
                renew_session(&group, group.leases(), key, caller.cred.principal)?;
                if let Some(basis) = &basis {
                    with_timeout(limit, Box::pin(group.begin_basis(key, basis))).await?;
                }
                group.before_leases(key, parsed.volume, &mut parsed.op, Instant::now() + limit).await?;
            }
            Op::Lock { .. } => renew_session(&group, group.lockers(), key, caller.cred.principal)?,
            Op::DropSnapshot { ref name } => {
                let volumes = [parsed.volume].into();
                if group.read_local(|view| snapshot::may_take(view, &caller.cred, &volumes))? {
                    Box::pin(trash::release_snapshot(&group, &self.groups.map().get(), parsed.volume, name)).await?;
                }
            }
            _ => {}
        }
        let by = caller.cred.principal;
        let follows = followed(&parsed.op);
        let target = guard::target_of(Err(&parsed.op));
        let copied = governance::CopySource::of(parsed.volume, &parsed.op);
        let published = events.iter().find_map(|event| governance::published(event, &parsed.op));
        group.activity().note_mutation(&parsed.op);
        let leasing = parsed.op.asks_for_leases().then(|| Box::new((caller.clone(), parsed.op.clone())));
        // A new leader may not have applied the creation of the ledger yet.
        let may_lack_events = events.is_empty() && !parsed.op.switches().is_empty();
        let switching = may_lack_events.then(|| Box::new((caller.cred.clone(), parsed.op.clone())));
        let command = Command::Op { volume: parsed.volume, op: parsed.op };
        // Below that level there are no fences.
        let is_fenced = fence_version > 0 && group.level()? >= FeatureLevel::REFERENCES;
        let fence_version = if is_fenced { fence_version } else { 0 };
        let mut outcome = group.propose_fenced(Some(caller), command, fence_version, limit).await;
        note(&outcome);
        if let Some(basis) = basis {
            group.join_basis(key, *basis);
        }
        if let Some(request) = &request {
            request.note_removed(&group, removals);
            request.recall_moved(&group, moved);
            if let Some(leasing) = leasing {
                let (caller, op) = *leasing;
                outcome = outcome.and_then(|granted| request.confirm_leases(&group, &caller, op, granted));
            }
            request.audit(&group, &notes, target, outcome.as_ref().err());
            if let Some(copied) = copied.filter(|_| outcome.is_ok()) {
                Box::pin(request.record_copy(&group, copied)).await?;
            }
            if let Some((ledger, version)) = published.filter(|_| outcome.is_ok()) {
                Box::pin(request.note_version(&group, ledger, version)).await;
            }
            if outcome.is_ok() {
                if let Some(switching) = switching {
                    let (cred, op) = *switching;
                    events = request.change_events(&group, &cred, &op);
                }
                for event in events {
                    request.record(event).await?;
                }
                if is_guarded_batch || !notes.is_empty() {
                    request.flush_accesses().await?;
                }
            }
        }
        if outcome.is_ok()
            && let Some(what) = follows
        {
            self.note("volume follows", by, parsed.volume, &what);
        }
        match &outcome {
            Ok(Outcome::Leased { .. } | Outcome::Reserved { .. }) => group.lease_counts().given(1),
            Ok(Outcome::Shared { dirs, .. } | Outcome::LeasedForRemoval { dirs, .. }) => {
                group.lease_counts().given(dirs.len())
            }
            _ => {}
        }
        Ok(convert::apply_reply(&with_denied(outcome?, taken_out).for_level(client_level)))
    }

    async fn ask(&self, who: Who, wire: pb::QueryRequest) -> Result<pb::QueryReply, Refusal> {
        let request = self.request(&who, &wire.envelope, wire.volume);
        let fence_version = fence_version_of(&wire.envelope);
        let mut parsed = convert::parse_query(wire)?;
        self.check_visible(&who, parsed.volume)?;
        self.check_not_deleted(parsed.volume).await?;
        request.iter().for_each(|request| request.confine(&mut parsed.envelope.cred));
        let group = self.group(parsed.group)?;
        group.activity().note_query();
        // A caller without a session holds no leases.
        let client = if parsed.envelope.client.0 == 0 { NO_CLIENT } else { parsed.envelope.client };
        let volume = parsed.volume;
        let cred = parsed.envelope.cred();
        let deadline = Instant::now() + limit(&parsed.envelope);
        let run_in = |view: &dyn View, query: &Query| match &request {
            Some(request) => request.query(view, client, cred, query),
            None => Ok((machine::query(view, volume, client, cred, query)?, None)),
        };
        let unattached = self.unattached_mirrors(&group, volume);
        let run = |view: &dyn View, query: &Query| match &unattached {
            Some(directory) => {
                run_in(&junctions::with_own_mirrors(view, volume, &self.groups.map().get(), directory, query)?, query)
            }
            None => run_in(view, query),
        };
        let reply = |query: &Query, answer: Result<Answer, Refusal>, verdict| match &request {
            Some(request) => request.reply(&group, client, query, answer, verdict),
            None => Ok(convert::query_reply(&answer?)),
        };
        if let Query::Obstacle { ino, lock, wait: true } = &parsed.query {
            require_session(&parsed.envelope)?;
            if let (Err(Refusal::Denied), _) = group.read_local(|view| run(view, &parsed.query))? {
                return Err(Refusal::Denied);
            }
            let reserves = match &request {
                Some(request) => {
                    with_timeout(limit(&parsed.envelope), Box::pin(request.may_reserve(&group, cred, *ino, *lock)))
                        .await?
                }
                None => true,
            };
            let until = Instant::now() + POLL_TIMEOUT.min(limit(&parsed.envelope) / 2);
            let wait = LockRequest { volume, ino: *ino, client, lock: *lock };
            let found = tokio::select! {
                biased;
                found = group.until_free(wait, reserves, until) => found?,
                () = Box::pin(self.deadlocks.chosen_as_victim(&self.groups, &group, wait)) => return Err(Refusal::Deadlock),
            };
            return Ok(convert::query_reply(&Answer::Obstacle(found)));
        }
        let _turn = OptionFuture::from(request.as_ref().map(|request| request.turn())).await.transpose()?;
        // A snapshot is immutable, so any replica that knows it can answer without a read barrier. An error may only
        // mean that this replica does not know the snapshot yet, so errors fall through to the linearizable path.
        if matches!(parsed.query, Query::At { .. })
            && group.leading()
            && let Ok((Ok(answer), verdict)) = group.query_local(|view| run(view, &parsed.query))
            && let Some(answer) = self.shown(&who, &group, volume, &mut parsed.query, answer)?
        {
            return reply(&parsed.query, Ok(answer), verdict);
        }
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let (found, verdict) = with_timeout(left, group.query(|view| run(view, &parsed.query))).await?;
            group.read_local(|view| fence::check(view, volume, fence_version))??;
            match found {
                Ok(answer) => {
                    if let Some(answer) = self.shown(&who, &group, volume, &mut parsed.query, answer)? {
                        return reply(&parsed.query, Ok(answer), verdict);
                    }
                }
                Err(Refusal::Leased { volume, dir }) => {
                    let asker = Requester { client: Some(client), changes: false };
                    group.recall_dir(volume, dir, asker, deadline).await?;
                }
                Err(Refusal::Locked { ino, client, space, yields: true }) => {
                    group.resolve_lock_conflict((volume, ino), (client, space), true, deadline).await?;
                }
                Err(refusal) => return reply(&parsed.query, Err(refusal), verdict),
            }
        }
    }

    async fn inspect(&self, who: Who, wire: pb::GuardRequest) -> Result<pb::GovernReply, Refusal> {
        let request = self.request(&who, &wire.envelope, wire.volume);
        let enforcer = self.enforcer.as_ref().ok_or_else(|| Refusal::NotServed { what: "governance".into() })?;
        let envelope = convert::parse_envelope(wire.envelope)?;
        self.check_visible(&who, VolumeId(wire.volume))?;
        let group = self.group(GroupId(wire.group))?;
        let Some(request) = request else {
            let answer = enforcer.answer_node(&group, VolumeId(wire.volume), &wire.ask);
            return Ok(pb::GovernReply { answer: with_timeout(limit(&envelope), answer).await?.encode() });
        };

        let _turn = request.turn().await?;
        let answer = with_timeout(limit(&envelope), request.answer(&group, &envelope.cred, &wire.ask)).await?;
        Ok(pb::GovernReply { answer: answer.encode() })
    }

    /// The long poll that renews a session's leases. Replies with the leases that it has lost and those that are
    /// recalled, as soon as there are any.
    async fn listen(&self, who: Who, wire: pb::RecallsRequest) -> Result<pb::RecallsReply, Refusal> {
        let came = Instant::now();
        let request = self.request(&who, &wire.envelope, 0);
        let envelope = convert::parse_envelope(wire.envelope)?;
        require_session(&envelope)?;
        let group = self.group(GroupId(wire.group))?;
        let key = (envelope.client, envelope.space);
        let held: Vec<_> = wire.held.into_iter().map(convert::parse_inode_ref).collect::<Result<_, _>>()?;
        if held.len() > MAX_WRITE_LEASES {
            let size = held.len() as u64;
            let limit = MAX_WRITE_LEASES as u64;
            return Err(Refusal::TooLarge { what: "the list of leases".into(), size, limit });
        }
        let limit = limit(&envelope);
        if wire.locks {
            return listen_for_locks(&group, key, envelope.cred.principal, limit).await;
        }
        Box::pin(group.expire_overdue(key, came + limit)).await?;
        // Renew before reading the records: from here on nothing expires, and the reply reports any earlier revocation.
        renew_session(&group, group.leases(), key, envelope.cred.principal)?;
        let watching = convert::parse_watching(wire.watching.unwrap_or_default())?;
        let acked: Vec<_> = watching.open.iter().filter(|(_, acked)| *acked).map(|(id, _)| *id).collect();
        group.notices().acknowledge(key.0, &acked);
        let failed = group.notices().failed();
        let still = |view: &dyn View, list: &[InodeKey]| -> Result<Vec<InodeKey>, ViewError> {
            let mut own = Vec::new();
            for (volume, dir) in list {
                if lease::has(view, *volume, *dir, key.0)? {
                    own.push((*volume, *dir));
                }
            }
            Ok(own)
        };
        let ask = group.read(|view| {
            let open = machine::session_of(view, key.0, key.1, envelope.cred.principal)?;
            let own = still(view, &held)?;
            let times_lost = lease::revocation_count(view, key.0, key.1)?;
            Ok(open.map(|()| (own, times_lost)))
        });
        let (own, times_lost) = with_timeout(limit, ask).await??;
        failed.into_iter().for_each(|id| group.notices().end(id));
        // Keep no state for sessions or volumes that do not exist.
        if watching.dirs.is_empty() || group.read_local(|view| lease::may_watch(view, watching.volume, key.1))? {
            group.leases().lock().watch(key, watching.volume, watching.dirs);
        }
        if let Some(request) = request {
            request.review_leases(&group, key, &envelope.cred)?;
        }
        // A new leader does not know the recalls of a fence.
        for &(volume, dir) in &own {
            if group.read_local(|view| fence::is_lease_outdated(view, volume, dir, envelope.map_version))? {
                group.leases().lock().ask_back(key, (volume, dir), Instant::now());
            }
        }
        let mut lost: Vec<_> = held.iter().filter(|dir| !own.contains(dir)).copied().collect();
        let until = came + POLL_TIMEOUT.min(limit / 2);
        loop {
            let notify = group.leases().lock().wanted(key).notify;
            let rings = notify.notified();
            tokio::pin!(rings);
            rings.as_mut().enable();
            let PendingRecalls { recalled, revoking, .. } = group.leases().lock().wanted(key);
            // Lost read leases are reported as a count, so finish their revocation before reading it.
            for dir in &revoking {
                match held.contains(dir) {
                    true => lost.push(*dir),
                    false => group.revoke(key, *dir, came + limit).await?,
                }
            }
            // Report recalls also for leases that the client did not list: it may not know that it holds them, and will
            // release them. Skip those that it has released since the recall.
            let (mut recalled, lost_shared) =
                group.read_local(|view| Ok((still(view, &recalled)?, lease::revocation_count(view, key.0, key.1)?)))?;
            recalled.retain(|dir| !lost.contains(dir));
            let left = until.saturating_duration_since(Instant::now());
            let notices = group.notices().open(key.0, watching.volume);
            let are_known = notices.iter().map(|(id, _)| id).eq(watching.open.iter().map(|(id, _)| id));
            let is_news = !recalled.is_empty() || !lost.is_empty() || lost_shared != times_lost || !are_known;
            if is_news || left.is_zero() || !group.leading() {
                let refs = |list: Vec<InodeKey>| {
                    list.into_iter().map(|(volume, ino)| convert::inode_ref(volume, ino)).collect()
                };
                let recalled = refs(recalled);
                let lost = refs(lost);
                let notices = notices.iter().map(convert::notice).collect();
                // Under a write lease the client would acknowledge writes by itself.
                let lease_ms = if !held.is_empty() && group.holds_writes()? { 0 } else { LEASE_MS };
                return Ok(pb::RecallsReply { lease_ms, recalled, lost, lost_shared, notices });
            }
            let _ = tokio::time::timeout(left, rings).await;
        }
    }

    async fn open(
        &self,
        who: Who,
        identity: Identity,
        wire: pb::OpenSessionRequest,
    ) -> Result<pb::OpenSessionReply, Refusal> {
        let envelope = convert::parse_envelope(wire.envelope)?;
        require_session(&envelope)?;
        let group = self.group(GroupId(wire.group))?;
        let client = envelope.client;
        let space = envelope.space;
        self.check_tenant(&who, |map| map.volumes_of(space).next(), format!("of space {space}"))?;
        let command = match who.user() {
            Some(user) => Command::OwnSession { client, space, owner: user.principal.id },
            None => Command::OpenSession { client, space },
        };
        match group.propose_within(None, command, limit(&envelope)).await {
            Err(refusal @ Refusal::NotServed { .. }) => {
                let map = self.groups.map().get();
                return Err(findings::lost_records(&group, &map, |volume| volume.space == space).unwrap_or(refusal));
            }
            opened => opened?,
        };
        group.sessions().lock().seen((envelope.client, envelope.space), Instant::now());
        group.sessions().lock().identify((client, space), identity);
        let keepalive_ms = u32::try_from(self.groups.settings().keepalive_ms).unwrap_or(u32::MAX);
        let capability = self.capability(&who, &group, &envelope)?;
        Ok(pb::OpenSessionReply { keepalive_ms, capability, level: group.level()?.0 })
    }

    async fn end(&self, who: Who, wire: pb::EndSessionRequest) -> Result<pb::EndSessionReply, Refusal> {
        let envelope = convert::parse_envelope(wire.envelope)?;
        require_session(&envelope)?;
        let group = self.group(GroupId(wire.group))?;
        if let Some(user) = who.user() {
            // A user can end only an existing session of their own.
            let client = envelope.client;
            let space = envelope.space;
            let user = user.principal.id;
            let may = group.read(|view| machine::session_of(view, client, space, user));
            with_timeout(limit(&envelope), may).await??;
        }
        let command = Command::EndSession { client: envelope.client, space: envelope.space };
        group.propose_within(None, command, limit(&envelope)).await?;
        Ok(pb::EndSessionReply {})
    }

    async fn set_quota(&self, who: Who, wire: pb::LimitRequest) -> Result<pb::LimitReply, Refusal> {
        let request = self.request(&who, &wire.envelope, wire.volume);
        let envelope = convert::parse_envelope(wire.envelope)?;
        let volume = VolumeId(wire.volume);
        self.check_visible(&who, volume)?;
        if let Some(request) = &request
            && let Some(Guard { map, .. }) = &self.guard
        {
            // This node must know the volume's tenant.
            map.watch_until(MAP_WAIT, |map| map.volume(volume).is_some()).await;
            let group = self.group(GroupId(wire.group))?;
            request.allocate(&group, (!wire.soft).then_some(wire.max_bytes)).await?;
        }
        let max_bytes = wire.max_bytes;
        let max_inodes = wire.max_inodes;
        let command = match wire.soft {
            true => Command::SetSoftLimits { volume, bytes: max_bytes, inodes: max_inodes },
            false => Command::SetQuota { volume, max_bytes, max_inodes },
        };
        self.group(GroupId(wire.group))?.propose_within(None, command, limit(&envelope)).await?;
        let soft = if wire.soft { "soft limits of " } else { "" };
        let what = format!("{soft}{max_bytes} bytes and {max_inodes} files, 0 for none");
        self.note("volume limited", envelope.cred.principal, volume, &what);
        if let Some(request) = request {
            request.record_act(&*self.group(GroupId(wire.group))?, "volume-limited", what).await?;
        }
        Ok(pb::LimitReply {})
    }

    async fn handle_keep_alive(
        &self,
        who: Who,
        identity: Identity,
        wire: pb::KeepAliveRequest,
    ) -> Result<pb::KeepAliveReply, Refusal> {
        let envelope = convert::parse_envelope(wire.envelope)?;
        require_session(&envelope)?;
        let group = self.group(GroupId(wire.group))?;
        let key = (envelope.client, envelope.space);
        with_timeout(
            limit(&envelope),
            group.read(|view| machine::session_of(view, key.0, key.1, envelope.cred.principal)),
        )
        .await??;

        let keys = |list: &[pb::InodeRef]| Vec::from_iter(list.iter().map(|at| (VolumeId(at.volume), Ino(at.ino))));
        let mut reply = pb::KeepAliveReply::default();
        {
            let mut sessions = group.sessions().lock();
            sessions.identify(key, identity);
            sessions.named_below(key, wire.named_below);
            sessions.keep_alive(key, Instant::now(), &keys(&wire.not_open));
            match wire.open {
                Some(open) => reply.round = sessions.note_open(key, open.round, &keys(&open.inodes)).unwrap_or(0),
                None => reply
                    .asked
                    .extend(sessions.ask(key).into_iter().map(|(volume, ino)| convert::inode_ref(volume, ino))),
            }
        }

        reply.capability = self.capability(&who, &group, &envelope)?;
        Ok(reply)
    }
}

/// The long poll for file locks. Replies with the files whose cached locks are recalled.
async fn listen_for_locks(
    group: &Group,
    key: SessionKey,
    user: PrincipalId,
    limit: Duration,
) -> Result<pb::RecallsReply, Refusal> {
    let came = Instant::now();
    renew_session(group, group.lockers(), key, user)?;
    with_timeout(limit, group.read(|view| machine::session_of(view, key.0, key.1, user))).await??;
    let until = came + POLL_TIMEOUT.min(limit / 2);
    let notify = group.lockers().lock().wanted(key).notify;
    loop {
        let rings = notify.notified();
        tokio::pin!(rings);
        rings.as_mut().enable();
        let PendingRecalls { recalled, revoking, .. } = group.lockers().lock().wanted(key);
        if !revoking.is_empty() {
            // The session has expired and is being ended.
            return Err(Refusal::SessionEnded { client: key.0, space: key.1 });
        }
        let mut wanted = Vec::new();
        for (volume, ino) in recalled {
            match group.read_local(|view| lock::yields(view, volume, ino, key.0))? {
                true => wanted.push(convert::inode_ref(volume, ino)),
                // Clear the recall here, because the request that caused it may be gone.
                false => group.lockers().lock().gone(key, (volume, ino)),
            }
        }
        let left = until.saturating_duration_since(Instant::now());
        if !wanted.is_empty() || left.is_zero() || !group.leading() {
            let lease_ms = LEASE_MS;
            let recalled = wanted;
            return Ok(pb::RecallsReply { lease_ms, recalled, ..pb::RecallsReply::default() });
        }
        let _ = tokio::time::timeout(left, rings).await;
    }
}

/// Renews a session. A request by another user renews nothing and is rejected. Whether the session is open is checked
/// later with a linearizable read, because this replica may not know it yet.
fn renew_session(group: &Group, table: &Mutex<LeaseTable>, key: SessionKey, user: PrincipalId) -> Result<(), Refusal> {
    let known = group.read_local(|view| machine::session_of(view, key.0, key.1, user))?;
    if let Err(refusal @ Refusal::NotTrusted { .. }) = known {
        return Err(refusal);
    }

    let mut table = table.lock();
    if table.is_fenced(key) {
        return Err(Refusal::SessionEnded { client: key.0, space: key.1 });
    }
    table.heard(key, Instant::now());
    Ok(())
}

/// Checks a request's credentials against its authenticated sender, then runs `work`.
pub(super) async fn admitted<Q, A, F: Future<Output = Result<A, Refusal>>>(
    request: Request<Q>,
    envelope: impl Fn(&mut Q) -> &mut Option<pb::Envelope>,
    work: impl FnOnce(Who, Q) -> F,
) -> Result<A, Refusal> {
    let who = auth::who(&request);
    let from = request.extensions().get::<Peer>().and_then(|peer| peer.from);
    let mut wire = request.into_inner();
    auth::admit(&who, envelope(&mut wire))?;

    if let Some(envelope) = envelope(&mut wire) {
        let peer = from.map(|from| from.ip().to_canonical().to_string()).unwrap_or_default();
        envelope.origin = Origin::parse(&envelope.origin).seen_from(peer).to_string();
    }
    work(who, wire).await
}

/// Describes the source volume, if the operation creates a mirror.
fn followed(op: &Op) -> Option<String> {
    match op {
        Op::Mirror(MirrorOp::Follow { site_name, volume, .. }) => Some(format!("volume {volume} of site {site_name}")),
        _ => None,
    }
}

fn fence_version_of(envelope: &Option<pb::Envelope>) -> u64 {
    envelope.as_ref().map_or(0, |envelope| envelope.fence_version)
}

fn require_session(envelope: &Envelope) -> Result<(), Refusal> {
    if envelope.client.0 == 0 || envelope.space.0 == 0 {
        return Err(Refusal::Invalid { why: "this request needs a session: a client id and a space".into() });
    }
    Ok(())
}

fn limit(envelope: &Envelope) -> Duration {
    match envelope.deadline_ms {
        0 => DEFAULT_TIMEOUT,
        ms => Duration::from_millis(u64::from(ms)).min(MAX_TIMEOUT),
    }
}

/// Applies a timeout to a query. The client then retries, possibly on another node.
async fn with_timeout<T>(limit: Duration, work: impl Future<Output = Result<T, Refusal>>) -> Result<T, Refusal> {
    match tokio::time::timeout(limit, work).await {
        Ok(result) => result,
        Err(_) => Err(Refusal::Unknown { why: "the query timed out".into() }),
    }
}

pub(super) fn answer<T>(result: Result<T, Refusal>) -> Result<Response<T>, Status> {
    match result {
        Ok(reply) => Ok(Response::new(reply)),
        Err(refusal) => Err(status::to_status(&refusal)),
    }
}

/// Requests that change something are shielded: their audit records follow the change.
#[tonic::async_trait]
impl Meta for MetaService {
    async fn apply(&self, request: Request<pb::ApplyRequest>) -> Result<Response<pb::ApplyReply>, Status> {
        let wire = request.get_ref();
        let waiter = Waiter::new(wire.envelope.as_ref(), wire.group, wire.volume);

        let this = self.clone();
        let work = |who, wire| shield(async move { this.change(who, wire).await });
        let result = admitted(request, |wire| &mut wire.envelope, work).await;
        answer(result.map_err(|refusal| waiter.explain(&self.groups, refusal)))
    }

    async fn query(&self, request: Request<pb::QueryRequest>) -> Result<Response<pb::QueryReply>, Status> {
        let wire = request.get_ref();
        let waiter = Waiter::new(wire.envelope.as_ref(), wire.group, wire.volume);

        let result = admitted(request, |wire| &mut wire.envelope, |who, wire| self.ask(who, wire)).await;
        answer(result.map_err(|refusal| waiter.explain(&self.groups, refusal)))
    }

    async fn open_session(
        &self,
        request: Request<pb::OpenSessionRequest>,
    ) -> Result<Response<pb::OpenSessionReply>, Status> {
        let identity = Identity::of(&request, request.get_ref().process.as_ref(), request.get_ref().first_client);
        answer(admitted(request, |wire| &mut wire.envelope, |who, wire| self.open(who, identity, wire)).await)
    }

    async fn end_session(
        &self,
        request: Request<pb::EndSessionRequest>,
    ) -> Result<Response<pb::EndSessionReply>, Status> {
        answer(admitted(request, |wire| &mut wire.envelope, |who, wire| self.end(who, wire)).await)
    }

    async fn keep_alive(&self, request: Request<pb::KeepAliveRequest>) -> Result<Response<pb::KeepAliveReply>, Status> {
        let identity = Identity::of(&request, request.get_ref().process.as_ref(), request.get_ref().first_client);
        let work = |who, wire| self.handle_keep_alive(who, identity, wire);
        answer(admitted(request, |wire| &mut wire.envelope, work).await)
    }

    async fn recalls(&self, request: Request<pb::RecallsRequest>) -> Result<Response<pb::RecallsReply>, Status> {
        answer(admitted(request, |wire| &mut wire.envelope, |who, wire| self.listen(who, wire)).await)
    }

    async fn limit(&self, request: Request<pb::LimitRequest>) -> Result<Response<pb::LimitReply>, Status> {
        let wire = request.get_ref();
        let waiter = Waiter::new(wire.envelope.as_ref(), wire.group, wire.volume);

        let this = self.clone();
        let work = |who, wire| shield(async move { this.set_quota(who, wire).await });
        let result = admitted(request, |wire| &mut wire.envelope, work).await;
        answer(result.map_err(|refusal| waiter.explain(&self.groups, refusal)))
    }

    async fn guard(&self, request: Request<pb::GuardRequest>) -> Result<Response<pb::GovernReply>, Status> {
        let this = self.clone();
        let work = |who, wire| shield(async move { this.inspect(who, wire).await });
        answer(admitted(request, |wire| &mut wire.envelope, work).await)
    }

    async fn fence(&self, request: Request<pb::FenceRequest>) -> Result<Response<pb::FenceReply>, Status> {
        let wire = request.into_inner();
        let group = self.group(GroupId(wire.group)).map_err(|refusal| status::to_status(&refusal))?;
        answer(super::fence::raise_in_time(group, wire).await)
    }

    async fn garbage(&self, request: Request<pb::GarbageRequest>) -> Result<Response<pb::GarbageReply>, Status> {
        let wire = request.into_inner();
        let asked = async {
            let group = self.group(GroupId(wire.group))?;
            let era = self.groups.guard().markers.group(group.id()).era;
            orphans::answer(group, era, self.storage.as_deref(), wire).await
        };
        answer(asked.await)
    }
}
