//! Applies the rules to the requests of `Meta`, on a group's leader.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::Notify;
use weft_core::access::guard::{self, BindingCache, Edit, ErasureFilter, Judge, Note, PlaceMemory, Subject, Target};
use weft_core::access::principal::Principal;
use weft_core::access::teams;
use weft_core::access::ticket::Ticket;
use weft_core::entry::{Caller, Cred};
use weft_core::governance::audit::{Event, action};
use weft_core::governance::{Change, Right, Rules, governs, holds};
use weft_core::ids::{ClientId, Ino, SpaceId, TenantId, VolumeId};
use weft_core::level::FeatureLevel;
use weft_core::machine;
use weft_core::mirror::MirrorOp;
use weft_core::namespace::inode::ExtentBody;
use weft_core::namespace::labels::Guard;
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Query};
use weft_core::namespace::snapshot::pin_name;
use weft_core::namespace::switch::Source;
use weft_core::refusal::Refusal;
use weft_core::view::{View, ViewError};
use weft_proto::pb;
use weft_proto::trust::Who;

use super::accesses::{CopySource, classify_held, classify_op, share_note};
use super::contents::Hashes;
use super::report::Reporter;
use super::snapshot_caches::SnapshotCaches;
use super::{Resource, Spool, Turn};
use crate::env::Clock;
use crate::map::SharedMap;
use crate::meta::Group;
use crate::meta::copier::Copier;
use crate::site::service::SiteService;
use crate::storage::Storage;
use crate::trust::KeyStore;

const PUBLISHED: &str = "release-published";
const FORCED: &str = "by force, over unresolved dependents and those at other sites";

/// The ledger and the number, if a mutation with this [event](Request::change_events) publishes a version.
pub(crate) fn published(event: &Event, op: &Op) -> Option<(Ino, u64)> {
    let switch = op.switches().iter().find(|switch| switch.is_move())?;
    let version = str::from_utf8(switch.name.as_bytes()).ok()?.parse().ok()?;
    (event.action == PUBLISHED).then_some((switch.parent, version))
}

pub(crate) struct Enforcer {
    pub(super) key_store: Option<Arc<KeyStore>>,
    pub(super) map: SharedMap,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) reporter: Reporter,
    pub(super) storage: Arc<Storage>,
    pub(super) copier: Copier,
    pub(super) hashes: Hashes,
    pub(super) snapshot_caches: SnapshotCaches,
    pub(super) places: PlaceMemory,
    /// A request waits for the queue of moves.
    pub(super) moves_awaited: Notify,
    bindings: BindingCache,
    /// Stands for every caller of a plaintext cluster.
    anonymous: Principal,
}

/// One request of a user, or of anyone in a plaintext cluster.
pub(crate) struct Request<'a> {
    pub(super) enforcer: &'a Enforcer,
    pub(super) user: &'a Principal,
    pub(super) volume: VolumeId,
    pub(super) rules: Arc<Rules>,
    /// The names of the strict policies.
    pub(super) strict: Arc<[String]>,
    pub(super) level: FeatureLevel,
    pub(super) gateway: bool,
    /// Whether anything in the cluster has been shared with a group.
    pub(super) has_shares: bool,
    /// The text of its [`weft_core::governance::audit::Origin`].
    pub(super) origin: String,
    pub(super) reports_reads: bool,
    /// The version of the client's cluster map.
    pub(super) map_version: u64,
}

/// The decision about a query in a guarded space.
pub(crate) struct Verdict {
    space: SpaceId,
    pub(super) notes: Vec<Note>,
    pub(super) withhold_data: bool,
}

impl Enforcer {
    pub(crate) fn new(site: SiteService, copier: Copier, clock: Arc<dyn Clock>, spool: Arc<Spool>) -> Arc<Enforcer> {
        let key_store = site.key_store.clone();
        let map = site.map.clone();
        let anonymous = Principal::default();
        Arc::new(Enforcer {
            key_store,
            map,
            clock,
            reporter: Reporter::new(site, spool),
            storage: copier.storage.clone(),
            copier,
            hashes: Hashes::default(),
            snapshot_caches: SnapshotCaches::default(),
            places: PlaceMemory::default(),
            moves_awaited: Notify::new(),
            bindings: BindingCache::default(),
            anonymous,
        })
    }

    pub(super) fn rules(&self) -> Arc<Rules> {
        self.key_store.as_ref().map(|key_store| key_store.rules.get()).unwrap_or_default()
    }

    pub(super) fn strict(&self) -> Arc<[String]> {
        self.key_store.as_ref().map(|key_store| key_store.rules.strict()).unwrap_or_default()
    }

    /// `None` for a node, which passes every check.
    pub(crate) fn request<'a>(
        &'a self,
        who: &'a Who,
        envelope: Option<&pb::Envelope>,
        volume: u64,
    ) -> Option<Request<'a>> {
        let user = who.user().map_or(&self.anonymous, |user| &user.principal);
        // Either role can act as any of its users anyway.
        let is_gateway = user.is_admin() || user.roles.iter().any(|role| role == weft_core::site::access_keys::GATEWAY);
        let gateway = is_gateway && envelope.is_some_and(|envelope| envelope.as_gateway);
        let level = weft_proto::convert::sender_level(envelope);
        let volume = VolumeId(volume);
        let map_version = envelope.map_or(0, |envelope| envelope.map_version);
        let request = || Request {
            enforcer: self,
            user,
            volume,
            rules: self.rules(),
            strict: self.strict(),
            level,
            gateway,
            has_shares: self.key_store.as_ref().is_some_and(|key_store| !key_store.rules.reserved().is_empty()),
            origin: envelope.map(|envelope| envelope.origin.clone()).unwrap_or_default(),
            reports_reads: envelope.is_some_and(|envelope| envelope.reports_reads),
            map_version,
        };
        who.node().is_none().then(request)
    }
}

impl Request<'_> {
    /// Waits until the tenant's next metadata request may be served.
    pub(crate) async fn turn(&self) -> Result<Option<Turn>, Refusal> {
        let Some(key_store) = &self.enforcer.key_store else { return Ok(None) };
        key_store.rules.turn(self.user.tenant, Resource::Metadata { ops: 1 }).await
    }

    /// As [`Request::turn`], but what returns a lease or a lock never waits.
    pub(crate) async fn turn_for(&self, op: &Op) -> Result<Option<Turn>, Refusal> {
        let ops = match op {
            Op::Held { items, .. } => items.len() as u64,
            Op::Lock { .. } => 1,
            _ => return self.turn().await,
        };
        self.enforcer.key_store.iter().for_each(|keys| keys.rules.charge(self.user.tenant, Resource::Metadata { ops }));
        Ok(None)
    }

    /// Answers a query, if the guard allows it.
    pub(crate) fn query(
        &self,
        view: &dyn View,
        client: ClientId,
        cred: &Cred,
        query: &Query,
    ) -> Result<(Result<Answer, Refusal>, Option<Verdict>), ViewError> {
        if self.has_shares
            && let Err(refusal) = teams::check_query(view, self.volume, cred, query)?
        {
            return Ok((Err(refusal), None));
        }

        // An erasure lists these for a governor, who need not be a reader of the volume. Older mounts mark no guests.
        let root = Cred::root();
        let is_about_copies = matches!(query, Query::Snapshots { .. } | Query::Mirrors);
        let is_own = self.level >= FeatureLevel::REFERENCES && !cred.is_guest();
        let cred = if is_about_copies && is_own && governs(self.user, self.tenant()) { &root } else { cred };

        let erased = ErasureFilter::of(view, self.volume)?;
        let run = || match (machine::query(view, self.volume, client, cred, query), erased) {
            (Ok(Ok(answer)), Some(erased)) => erased.answer(query, answer),
            (answer, _) => answer,
        };
        let Some((space, guard)) = Guard::of_volume(view, self.volume)? else {
            if erased.is_none()
                && matches!(query, Query::At { .. })
                && let Some(space) = weft_core::namespace::restrictions::space_of(view, self.volume)?
            {
                self.enforcer.snapshot_caches.note_reply(space);
            }

            // A client that takes the space for guarded no longer caches its snapshots.
            let verdict = erased.map(|it| Verdict { space: it.space(), notes: Vec::new(), withhold_data: false });
            return Ok((run()?, verdict));
        };
        let mut judge = self.judge(view, &guard, cred);
        let mut answer = match self.check_level().and(judge.query(query)?) {
            Ok(()) => run()?,
            Err(refusal) => Err(refusal),
        };
        if let Ok(answer) = &mut answer {
            judge.screen_files(query, answer)?;
        }
        self.classify_query(query, &mut judge.notes);
        Ok((answer, Some(Verdict { space, notes: judge.notes, withhold_data: judge.withhold_data })))
    }

    /// Audits a query's final outcome, and makes its reply.
    pub(crate) fn reply(
        &self,
        group: &Group,
        client: ClientId,
        query: &Query,
        answer: Result<Answer, Refusal>,
        verdict: Option<Verdict>,
    ) -> Result<pb::QueryReply, Refusal> {
        self.audit(
            group,
            verdict.as_ref().map_or(&[], |verdict| &verdict.notes),
            guard::target_of(Ok(query)),
            answer.as_ref().err(),
        );
        let mut answer = answer?;
        if let Query::Snapshot { name } = query {
            self.enforcer.snapshot_caches.note_name(self.volume, name);
        }
        if verdict.as_ref().is_none_or(|verdict| verdict.notes.is_empty()) {
            self.note_release_reads(group, query, &answer);
        }
        let Some(verdict) = verdict else { return Ok(weft_proto::convert::query_reply(&answer)) };
        if verdict.withhold_data
            && let Answer::Map { extents, more_from, .. } = &mut answer
        {
            *extents = Vec::new();
            *more_from = Some(0);
        }
        let tickets = self.tickets(client, verdict.space, &answer);
        Ok(pb::QueryReply { guarded: true, tickets, ..weft_proto::convert::query_reply(&answer) })
    }

    fn tickets(&self, client: ClientId, space: SpaceId, answer: &Answer) -> Vec<Bytes> {
        let maps = match answer {
            Answer::Map { extents, .. } => vec![extents],
            Answer::Contents { files, .. } => files.iter().map(|(_, extents)| extents).collect(),
            _ => return Vec::new(),
        };
        let ranges = maps.into_iter().flatten().filter_map(|extent| match extent.body {
            ExtentBody::Chunk { chunk, at, .. } if chunk.client != client => Some((chunk, at..at + extent.len)),
            _ => None,
        });
        match &self.enforcer.key_store {
            Some(key_store) => key_store.tickets(client, space, ranges),
            // A plaintext cluster checks none, but its clients read no chunk of a guarded space without one.
            None => ranges
                .map(|(chunk, range)| Ticket { key: 0, client, chunk, start: range.start, end: range.end, until: 0 })
                .map(|ticket| Bytes::from(ticket.encode()))
                .collect(),
        }
    }

    /// Decides a mutation. Returns what to audit, and the outcome if it must not be proposed.
    pub(crate) async fn check(
        &self,
        group: &Group,
        caller: &Caller,
        op: &mut Op,
    ) -> Result<(Vec<Note>, Option<Result<Outcome, Refusal>>), Refusal> {
        if let Op::TakeSnapshot { name, also, .. } = &*op {
            for volume in std::iter::once(&self.volume).chain(also) {
                Box::pin(self.enforcer.snapshot_caches.wait_for_name(group, *volume, name)).await;
            }
        }

        let mut decide = |view: &dyn View| {
            let mut allowed = self.check_role(op).and(self.check_tenant(view, op)?);
            if self.has_shares {
                allowed = allowed.and(teams::check_op(view, self.volume, &caller.cred, op)?);
            }
            if let Some(erased) = ErasureFilter::of(view, self.volume)? {
                allowed = allowed.and(erased.op(op)?);
            }
            let Some((_, guard)) = Guard::of_volume(view, self.volume)? else {
                return Ok((Vec::new(), allowed.map(|()| None)));
            };
            let mut judge = self.judge(view, &guard, &caller.cred);
            let allowed = allowed.and(self.check_level()).and(judge.op(caller.client, op)?);
            let allowed = allowed.map(|()| judge.prerequisite());
            classify_op(op, &mut judge.notes);
            Ok((judge.notes, allowed))
        };

        let (notes, allowed) = match group.read_local(&mut decide)? {
            // This replica may lag, and the request may be the retry of one that was applied.
            (_, Err(_)) => match group.read(|view| Ok((machine::answered(view, caller)?, decide(view)?))).await? {
                (None, decided) => decided,
                (answered, _) => return Ok((Vec::new(), answered)),
            },
            allowed => allowed,
        };
        match allowed {
            Ok(prerequisite) => {
                self.prepare(group, prerequisite).await?;
                let mut notes = self.note_copy_source(group, op, notes);
                notes.extend(share_note(op));
                Ok((notes, None))
            }
            Err(refusal) => Ok((notes, Some(Err(refusal)))),
        }
    }

    async fn prepare(&self, group: &Group, prerequisite: Option<Edit>) -> Result<(), Refusal> {
        let Some(edit) = prerequisite else { return Ok(()) };
        if group.level()? < FeatureLevel::RECOVERY {
            return Ok(());
        }
        match Box::pin(self.edit(group, &edit)).await {
            // The directory cannot take its policies along, so programs must copy it.
            Err(Refusal::TooLarge { .. }) => Err(Refusal::CrossVolume),
            done => done,
        }
    }

    /// Decides each item of a write-back batch. Empty outside a guarded space.
    pub(crate) async fn check_held(
        &self,
        group: &Group,
        caller: &Caller,
        op: &Op,
    ) -> Result<Vec<Result<(), Refusal>>, Refusal> {
        let Op::Held { items, .. } = op else { return Ok(Vec::new()) };
        let decide = |view: &dyn View| {
            let Some((_, guard)) = Guard::of_volume(view, self.volume)? else { return Ok((Vec::new(), Vec::new())) };
            let mut judge = self.judge(view, &guard, &caller.cred);
            Ok((judge.held(caller.client, items)?, judge.notes))
        };
        let (decided, notes) = match group.read_local(decide)? {
            (decided, _) if decided.iter().any(Result::is_err) => group.read(decide).await?,
            allowed => allowed,
        };
        classify_held(items, &decided, notes).iter().for_each(|note| self.note(group, note));
        Ok(decided)
    }

    /// Only governors label directories, each with the policies of its own tenant.
    pub(super) fn check_role(&self, op: &Op) -> Result<(), Refusal> {
        let Op::Label { policy, attach, .. } = op else { return Ok(()) };
        let tenant = self.tenant();
        let known = policy.as_ref().and_then(|name| self.rules.policy(name));
        let why = match (policy, known) {
            (None, _) if self.enforcer.key_store.is_none() => return Ok(()),
            _ if self.enforcer.key_store.is_none() => "policies need users, and a cluster without TLS has none".into(),
            _ if !governs(self.user, tenant) || known.is_some_and(|known| !governs(self.user, known.tenant)) => {
                let why = "only the roles admin and governance change policies, each in its own tenant".into();
                return Err(Refusal::NotTrusted { why });
            }
            (Some(name), _) if *attach && known.is_none_or(|known| ![TenantId(0), tenant].contains(&known.tenant)) => {
                format!("there is no policy {name} for this volume: `weft policy list` shows them")
            }
            _ => return Ok(()),
        };
        Err(Refusal::Invalid { why })
    }

    /// A volume of a tenant with a quota grows only while its own quota is within its share. Changes under a write lease
    /// would escape a limit on operations.
    pub(super) fn check_tenant(&self, view: &dyn View, op: &Op) -> Result<Result<(), Refusal>, ViewError> {
        let is_lease = match op {
            Op::Lease { .. } | Op::Reserve { .. } => op.grows(),
            _ => matches!(op, Op::LeaseForRemoval { .. }),
        };
        if is_lease && self.rules.tenant(self.user.tenant).is_some_and(|tenant| tenant.max_ops > 0) {
            return Ok(Err(Refusal::Denied));
        }

        if op.grows() && self.rules.tenant(self.tenant()).is_some_and(|tenant| tenant.bytes > 0) {
            let (_, quota) = guard::byte_quota(view, self.volume)?;
            if !(1..=self.rules.allocation(self.volume).unwrap_or(0)).contains(&quota) {
                return Ok(Err(Refusal::QuotaExceeded));
            }
        }
        Ok(Ok(()))
    }

    /// Checks a new quota. In a tenant that has one, a hard quota first gets its share of that.
    pub(crate) async fn allocate(&self, group: &Group, hard_bytes: Option<u64>) -> Result<(), Refusal> {
        let tenant = self.tenant();
        let limited = self.rules.tenant(tenant).is_some_and(|tenant| tenant.bytes > 0);
        if self.user.tenant.0 != 0 && !(limited && self.user.tenant == tenant) {
            let why =
                "a tenant's administrator sets quotas only in its own volumes, and only if the tenant has a quota";
            return Err(Refusal::NotTrusted { why: why.into() });
        }
        let Some(bytes) = hard_bytes.filter(|_| limited) else { return Ok(()) };
        let (used, _) = group.read(|view| guard::byte_quota(view, self.volume)).await?;
        if (1..used).contains(&bytes) {
            return Err(Refusal::Invalid {
                why: format!("the volume holds {used} bytes of its tenant's quota: delete some first"),
            });
        }
        self.enforcer.reporter.change(Change::Allocate { volume: self.volume, bytes }).await
    }

    /// The events for a mutation that changes who has access or destroys data, should it succeed.
    pub(crate) fn change_events(&self, group: &Group, cred: &Cred, op: &Op) -> Vec<Event> {
        let Op::Switches { switches, .. } = op else { return self.change_event(group, cred, op).into_iter().collect() };
        switches.iter().filter_map(|each| self.change_event(group, cred, &Op::Switch(Box::new(each.clone())))).collect()
    }

    pub(super) fn change_event(&self, group: &Group, cred: &Cred, op: &Op) -> Option<Event> {
        let ledger = |dir| group.read_local(|view| guard::is_ledger(view, self.volume, dir)).unwrap_or(false);
        let (ino, name, action, detail) = match op {
            Op::Label { dir, policy: None, .. } => (*dir, None, "volume-guarded", String::new()),
            Op::Label { dir, policy: Some(policy), attach } => {
                (*dir, None, if *attach { "policy-attached" } else { "policy-detached" }, format!("policy {policy}"))
            }
            Op::DropSnapshot { name } => (Ino::ROOT, None, "snapshot-deleted", format!("snapshot {name}")),
            Op::ProtectSnapshot { name, on: false } => {
                (Ino::ROOT, None, "snapshot-unprotected", format!("snapshot {name}"))
            }
            Op::ScheduleSnapshots { .. } => (Ino::ROOT, None, "snapshots-scheduled", String::new()),
            Op::Unpin { uid, id } => (Ino::ROOT, None, "snapshot-deleted", format!("snapshot {}", pin_name(*uid, *id))),
            Op::Mirror(MirrorOp::Follow { site_name, volume, .. }) => {
                (Ino::ROOT, None, "mirror-created", format!("of volume {volume} of site {site_name}"))
            }
            Op::Mirror(MirrorOp::Promote) => (Ino::ROOT, None, "mirror-promoted", String::new()),
            Op::Mirror(MirrorOp::Forget | MirrorOp::Dismiss { .. }) => {
                (Ino::ROOT, None, "mirror-deleted", String::new())
            }
            Op::EndLedger { dir } => (*dir, None, "release-deleted", String::new()),
            Op::Switch(switch) => match &switch.source {
                Source::Entry { parent, name } if ledger(*parent) => {
                    let detail = if holds::is_forced(&switch.note) { FORCED } else { "" };
                    (*parent, Some(name), "release-retired", detail.into())
                }
                _ if !ledger(switch.parent) => return None,
                Source::Symlink { target } => {
                    (switch.parent, Some(&switch.name), "alias-set", format!("to {}", String::from_utf8_lossy(target)))
                }
                Source::Nothing => (switch.parent, Some(&switch.name), "alias-removed", String::new()),
                _ => (switch.parent, Some(&switch.name), PUBLISHED, String::new()),
            },
            _ => return None,
        };
        let event = self.event(group, &Target { epoch: None, ino, name: name.cloned() }, action, detail)?;
        Some(if self.user.name.is_empty() { Event { user: cred.uid.to_string(), ..event } } else { event })
    }

    /// Records a change of the whole volume.
    pub(crate) async fn record_act(&self, group: &Group, action: &str, detail: String) -> Result<(), Refusal> {
        if let Some(event) = self.event(group, &Target { epoch: None, ino: Ino::ROOT, name: None }, action, detail) {
            self.record(event).await?;
        }
        Ok(())
    }

    /// Returns once the event is replicated or spooled.
    pub(crate) async fn record(&self, event: Event) -> Result<(), Refusal> {
        self.enforcer.reporter.record(event).await
    }

    /// Records a mutation that is applied already. An earlier leader may have failed before it did so.
    pub(crate) async fn record_applied(&self, group: &Group, cred: &Cred, op: &Op) -> Result<(), Refusal> {
        if let Some(copied) = CopySource::of(self.volume, op) {
            self.record_copy(group, copied).await?;
        }
        for event in self.change_events(group, cred, op) {
            self.record(event).await?;
        }
        self.flush_accesses().await
    }

    /// Returns once a crash cannot hide a deletion, or who has written.
    pub(crate) async fn flush_accesses(&self) -> Result<(), Refusal> {
        self.enforcer.reporter.flush_awaited().await
    }

    /// Audits the accesses of a request that went ahead, and its denial by a policy or by permissions.
    pub(crate) fn audit(&self, group: &Group, notes: &[Note], about: Option<(Target, Right)>, error: Option<&Refusal>) {
        let denials = notes.iter().filter(|note| note.action == action::DENIED);
        match (error, denials.clone().next()) {
            (None, _) => notes.iter().for_each(|note| self.note(group, note)),
            (Some(Refusal::Denied), Some(_)) => denials.for_each(|note| self.note(group, note)),
            (Some(Refusal::Denied), None) => {
                if let Some((target, right)) = about {
                    self.note(group, &Note { target, right, action: action::DENIED, policies: String::new() });
                }
            }
            (Some(_), _) => {}
        }
    }

    /// `None` below the feature level that has an audit trail.
    pub(super) fn event(&self, group: &Group, target: &Target, action: &str, detail: String) -> Option<Event> {
        let level = group.level().ok().filter(|level| *level >= FeatureLevel::GOVERNANCE)?;
        let locate = |view: &dyn View| self.enforcer.places.locate(view, self.volume, target);
        let (path, ancestry) = group.read_local(locate).ok()?;

        let tenant = Some(self.tenant()).filter(|tenant| tenant.0 != 0).unwrap_or(self.user.tenant);
        let time_ms = self.enforcer.clock.now().millis();
        let user = self.user.name.clone();
        let event = Event { time_ms, user, tenant, action: action.into(), volume: self.volume, path, detail };
        Some(match ancestry {
            _ if level < FeatureLevel::REFERENCES || self.origin.is_empty() => event,
            Some(ancestry) => event.with_origin(&format!("{} {ancestry}", self.origin)),
            None => event.with_origin(&self.origin),
        })
    }

    pub(super) fn judge<'a>(&'a self, view: &'a dyn View, guard: &'a Guard, cred: &'a Cred) -> Judge<'a> {
        Judge::new(view, self.volume, guard, self.subject(cred))
            .with_cache(&self.enforcer.bindings)
            .with_memory(&self.enforcer.places)
            .with_strict(&self.strict)
            .with_client_level(self.level)
    }

    pub(super) fn subject<'a>(&'a self, cred: &'a Cred) -> Subject<'a> {
        let tenant = self.tenant();
        let now = self.enforcer.clock.now().secs;
        // A tenant's gateway is not exempt in the volumes that all tenants share.
        let gateway = self.gateway && [TenantId(0), tenant].contains(&self.user.tenant);
        Subject { user: self.user, cred, rules: &self.rules, tenant, now, gateway }
    }

    /// The same request, about another volume.
    pub(super) fn for_volume(&self, volume: VolumeId) -> Self {
        Request { volume, rules: self.rules.clone(), strict: self.strict.clone(), origin: self.origin.clone(), ..*self }
    }

    /// The volume's tenant.
    pub(super) fn tenant(&self) -> TenantId {
        self.enforcer
            .map
            .get()
            .volumes
            .iter()
            .find(|volume| volume.id == self.volume)
            .map(|volume| volume.tenant)
            .unwrap_or_default()
    }

    /// An older client would serve what its caches hold, and has no tickets.
    fn check_level(&self) -> Result<(), Refusal> {
        let what = "this volume is guarded, which needs a client of Weft 0.2 or later";
        if self.level < FeatureLevel::GOVERNANCE { Err(Refusal::Unsupported { what: what.into() }) } else { Ok(()) }
    }
}
