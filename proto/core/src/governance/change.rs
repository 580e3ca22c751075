//! The commands that change governance state. Each checks its author, and records itself in the audit trail in the same
//! log entry. All may be repeated after a lost reply.

use super::audit::{self, Event, MAX_BATCH};
use super::catalog::{self, CatalogEntry, EntryId};
use super::erasures::{self, Erasure};
use super::hints::ReleaseIdentity;
use super::holds::{self, MirrorDependents, PinId};
use super::lifts::{self, Lift};
use super::proposals::{self, AliasMove};
use super::protection::{self, Protection, ProtectionUpdate};
use super::releases;
use super::requests::{self, RequestState};
use super::{Counters, Expr, Membership, Policy, Rules, Tenant, governs, rules};
use super::{doubts, service_account, service_users, sign_in, strict, uncovered};
use crate::access::delegation;
use crate::access::principal::{FEDERATED, Principal, check_name};
use crate::ids::{PrincipalId, SpaceId, TenantId, VolumeId};
use crate::level::FeatureLevel;
use crate::namespace::fail::Fail;
use crate::refusal::Refusal;
use crate::site::accounts::SignIn;
use crate::site::trust::User;
use crate::site::{Volume, access_keys, identities, records, trust};
use crate::time::Timestamp;
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys};

/// The rules travel whole, with a heartbeat.
const MAX_RULES_BYTES: usize = 2 << 20;
const MAX_WEIGHT: u32 = 1000;
const DEFAULT_APPROVERS: &str = "r:governance | r:admin";

/// A change of governance state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Creates a policy, or changes one. Governors only.
    SetPolicy { name: String, create: bool, update: PolicyUpdate },
    /// Deletes a policy, and revokes its grants. Governors only.
    DeletePolicy { name: String },
    /// Replaces a user's groups, roles or both. Administrators only; below feature level 6, only the cluster's.
    SetUser { name: String, groups: Option<Vec<String>>, roles: Option<Vec<String>> },
    /// Asks for the right to read under a policy.
    Request { policy: String, path: String, reason: String, seconds: u32 },
    /// Approves, denies or revokes a request.
    Decide { id: u64, state: RequestState },
    /// Creates a tenant, or changes one. Cluster administrators only.
    SetTenant { name: String, create: bool, update: TenantUpdate },
    /// Deletes a tenant that has no volumes and no users. Cluster administrators only.
    DeleteTenant { name: String },
    /// Reserves a group's [gid](super::grantees) for good, before an ACL names it. Needs feature level 12.
    ReserveGid { tenant: TenantId, group: String },
    /// Reserves the gids of the groups of a mirror's source. Nodes only; needs feature level 12.
    MirrorGids { space: SpaceId, groups: Vec<String> },
    /// Records that the hand-over of a tree begins. Administrators only; needs feature level 12.
    NoteHandOver { tenant: TenantId, leaver: String, successor: String, path: String },
    /// Ends the grants that have run out. Nodes only.
    Expire,
    /// Adds to the audit trail. Nodes only.
    Record(Vec<Event>),
    /// Sets a volume's share of its tenant's bytes. Nodes only.
    Allocate { volume: VolumeId, bytes: u64 },
    /// Stores or removes a catalog entry. Nodes only.
    Catalog { id: EntryId, entry: Option<CatalogEntry> },
    /// Notes that a version was published in a directory. Nodes only; needs feature level 6.
    Published { ledger: EntryId, version: u64 },
    /// Notes that a release depends on the version in a directory. Nodes only; needs feature level 6.
    Depend { on: EntryId, dependent: String },
    /// Gives a new mirror without a tenant to the tenant of this name, which is created if necessary. Nodes only; needs
    /// feature level 6.
    PlaceMirror { volume: VolumeId, tenant: String },
    /// Protects an alias, or ends that, for the user `by`. Nodes only; needs feature level 6.
    Protect { by: PrincipalId, update: ProtectionUpdate },
    /// Gives a mirror the protected aliases of its source. Nodes only; needs feature level 6.
    ProtectMirror { volume: VolumeId, protections: Vec<Protection> },
    /// Asks the approvers of a protected alias to move it. Needs feature level 6.
    Propose(AliasMove),
    /// Approves, denies or withdraws a proposal. It does not move the alias. Needs feature level 6.
    DecideProposal { id: u64, state: RequestState },
    /// Notes that a version is erased. Nodes only; needs feature level 6.
    Erased(Erasure),
    /// Defines a policy as the source of a lazy mirror does. Nodes only; needs feature level 9.
    TakePolicy { volume: VolumeId, site: String, policy: Box<Policy> },
    /// Creates or updates a person's user, for the gateway `by`. Nodes only; needs feature level 10.
    SignIn { by: PrincipalId, person: Box<SignIn> },
    /// Lets a revoked user of an identity provider sign in again. Administrators only; needs feature level 10.
    Readmit { name: String },
    /// Ends a person's access until a sign-in succeeds. Gateways only; needs feature level 12.
    RefuseSignIn { issuer: String, subject: String },
    /// Adds a service user of a group, for the user `by`. Nodes only; needs feature level 12.
    AddServiceUser { by: PrincipalId, name: String, group: String, tenant: TenantId, uid_seed: u64, until: i64 },
    /// Notes that `by` gets a secret of a service user, which `until` renews. Nodes only; needs feature level 12.
    IssueServiceSecret { by: PrincipalId, user: PrincipalId, until: Option<i64> },
    /// Revokes a service user. For its group's members; needs feature level 12.
    RevokeServiceUser { user: PrincipalId },
    /// Records the release that a pin was taken for, or forgets it. Nodes only; needs feature level 12.
    HoldPin { space: SpaceId, pin: PinId, holder: Option<ReleaseIdentity> },
    /// Replaces what a mirror has reported of its site's releases. Nodes only; needs feature level 12.
    SetMirrorDependents { space: SpaceId, report: MirrorDependents },
    /// As `TakePolicy`, with its strictness. Unless it `is_attached` at the source, it leaves a policy of another origin
    /// alone: the source may have inherited it from here. Nodes only; needs feature level 12.
    FollowPolicy { volume: VolumeId, site: String, policy: Box<Policy>, is_strict: bool, is_attached: bool },
    /// Notes that a policy needs a search for derived data. Nodes, governors and its readers; needs feature level 12.
    MarkUncovered { policy: String },
    /// Notes a complete search that began after this many of those. Governors only; needs feature level 12.
    MarkCovered { policy: String, events: u64 },
    /// As `ProtectMirror`, but it keeps those that the mirror with this token has not brought. Nodes only; needs feature
    /// level 12.
    MergeProtections { volume: VolumeId, token: u64, protections: Vec<Protection> },
    /// Makes a policy strict, or ends that. What has inherited it keeps it. Governors only; needs feature level 12.
    SetStrict { policy: String, is_strict: bool },
    /// Asks for a lift, for the user `by`. Nodes only; needs feature level 12.
    RequestLift { by: PrincipalId, lift: Box<Lift> },
    /// Approves the requests for a lift that the user `by` has made. Nodes only; needs feature level 12.
    Lifted { by: PrincipalId, lift: Box<Lift> },
    /// Denies or withdraws a request for a lift. Needs feature level 12.
    DecideLift { id: u64, state: RequestState },
    /// Changes the given settings of the audit archive. Governors of the cluster only; needs feature level 12.
    SetAuditArchive { retention_s: Option<u64>, max_records: Option<u64> },
    /// Advances the audit archive's age, and purges a batch of its events. Nodes only; needs feature level 12.
    AgeAuditArchive { age_s: u64 },
    /// Drops a batch of the archived accesses beyond this many. Nodes only; needs feature level 12.
    TrimAuditArchive { accesses: u64 },
    /// Approves a proposal for good, and leaves it pending until `DecideProposal`. Needs feature level 12.
    ApproveProposal { id: u64 },
    /// Notes that a volume inherits a policy, so that no other tenant takes its name. Nodes only; needs feature level 12.
    NoteInherited { volume: VolumeId, policy: String },
    /// As `MarkUncovered`, if open results are unlikely: the status does not report it.
    DeferSearch { policy: String },
    /// As `MarkUncovered` or `DeferSearch`, since these inodes have moved under the policy. Nodes only.
    NoteArrivals { policy: String, volume: VolumeId, inodes: Vec<super::hints::Birth>, is_deferred: bool },
    /// Notes the [results](super::doubts) that a search has left open. Governors only; needs feature level 12.
    NoteDoubts { policy: String, fingerprint: u64 },
    /// Counts an [unindexed result](super::unindexed). Needs feature level 12.
    NoteUnindexed,
}

impl Change {
    /// Whether it is part of everyday work, and leaves the rules alone.
    pub fn is_frequent(&self) -> bool {
        matches!(self, Change::Record(_) | Change::Catalog { .. } | Change::Published { .. } | Change::Depend { .. })
            || matches!(self, Change::HoldPin { .. } | Change::SetMirrorDependents { .. } | Change::NoteUnindexed)
            || matches!(self, Change::AgeAuditArchive { .. } | Change::TrimAuditArchive { .. })
    }
}

/// The settings of a policy; `None` leaves one unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicyUpdate {
    /// As in [`Policy`].
    pub read: Option<Expr>,
    /// As in [`Policy`].
    pub write: Option<Expr>,
    /// As in [`Policy`]. A new policy has the roles `governance` and `admin`.
    pub approvers: Option<Expr>,
    /// As in [`Policy`].
    pub audit_only: Option<bool>,
}

/// The settings of a tenant; `None` leaves one unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TenantUpdate {
    /// For a new tenant, a number that users or volumes already have. Otherwise it gets an unused one.
    pub id: Option<TenantId>,
    /// As in [`Tenant`].
    pub bytes: Option<u64>,
    /// As in [`Tenant`].
    pub weight: Option<u32>,
    /// As in [`Tenant`].
    pub max_bandwidth: Option<u64>,
    /// As in [`Tenant`].
    pub max_ops: Option<u64>,
}

impl PolicyUpdate {
    /// A policy with these settings.
    pub fn applied_to(&self, policy: &Policy) -> Policy {
        let new = |new: &Option<Expr>, old| new.as_ref().unwrap_or(old).clone();
        Policy {
            read: new(&self.read, &policy.read),
            write: new(&self.write, &policy.write),
            approvers: new(&self.approvers, &policy.approvers),
            audit_only: self.audit_only.unwrap_or(policy.audit_only),
            ..policy.clone()
        }
    }
}

/// One command in progress.
pub(super) struct Context<'a, 'b> {
    pub(super) out: &'a mut Overlay<'b>,
    pub(super) now: Timestamp,
    pub(super) rules: Rules,
    pub(super) counters: Counters,
    /// `None` for a node, and in a plaintext cluster.
    pub(super) author: Option<Principal>,
    /// The text of the request's [`audit::Origin`], or empty.
    pub(super) origin: &'a str,
}

pub(crate) fn apply(out: &mut Overlay<'_>, now: Timestamp, by: PrincipalId, change: &Change) -> Result<(), Fail> {
    apply_from(out, now, by, change, "")
}

pub(crate) fn apply_from(
    out: &mut Overlay<'_>,
    now: Timestamp,
    by: PrincipalId,
    change: &Change,
    origin: &str,
) -> Result<(), Fail> {
    let before = if change.is_frequent() { Rules::default() } else { rules(out)? };
    let author = principal(out, &before, by)?;
    let mut cx = Context { counters: Counters::read(out)?, out, now, rules: before.clone(), author, origin };
    match change {
        Change::SetPolicy { name, create, update } => cx.set_policy(name, *create, update)?,
        Change::DeletePolicy { name } => cx.delete_policy(name)?,
        Change::SetStrict { policy, is_strict } => cx.set_strict(policy, *is_strict)?,
        Change::MarkUncovered { policy } | Change::DeferSearch { policy } => {
            check_name(policy)?;
            if let Some(user) = &cx.author
                && !cx.rules.decide_inherited(policy, user, now.secs).allows()
            {
                cx.check_governs(cx.policy(policy)?.tenant)?;
            }
            match change {
                Change::DeferSearch { .. } => uncovered::defer(cx.out, policy)?,
                _ => uncovered::mark(cx.out, policy)?,
            }
        }
        Change::NoteArrivals { .. } if by.0 != 0 => return Err(Refusal::NotPermitted.into()),
        Change::NoteArrivals { policy, volume, inodes, is_deferred } => {
            uncovered::note_arrivals(cx.out, policy, *volume, inodes, *is_deferred)?;
        }
        Change::MarkCovered { policy, events } => {
            let tenant = cx.policy(policy)?.tenant;
            cx.check_governs(tenant)?;
            uncovered::clear(cx.out, policy, *events)?;
            if by == service_account::ID {
                cx.record(tenant, "policy-covered", format!("policy {policy}"))?;
            }
        }
        Change::NoteDoubts { policy, fingerprint } => {
            cx.check_governs(cx.policy(policy)?.tenant)?;
            if by == service_account::ID {
                doubts::note_found(cx.out, policy, *fingerprint)?;
            } else {
                doubts::note_reviewed(cx.out, policy, *fingerprint)?;
            }
        }
        Change::NoteUnindexed => super::unindexed::note(cx.out)?,
        Change::SetUser { name, groups, roles } => cx.set_user(name, groups, roles)?,
        Change::Request { policy, path, reason, seconds } => requests::create(&mut cx, policy, path, reason, *seconds)?,
        Change::Decide { id, state } => requests::decide(&mut cx, *id, *state)?,
        Change::SetTenant { name, create, update } => cx.set_tenant(name, *create, update)?,
        Change::SetAuditArchive { retention_s, max_records } => {
            audit::archive::configure(&mut cx, *retention_s, *max_records)?
        }
        Change::DeleteTenant { name } => cx.delete_tenant(name)?,
        Change::ReserveGid { tenant, group } => super::grantees::reserve(&mut cx, *tenant, group)?,
        Change::NoteHandOver { tenant, leaver, successor, path } => {
            super::grantees::note_hand_over(&mut cx, *tenant, leaver, successor, path)?
        }
        Change::Propose(change) => proposals::create(&mut cx, change)?,
        Change::DecideProposal { id, state } => proposals::decide(&mut cx, *id, *state)?,
        Change::ApproveProposal { id } => proposals::approve(&mut cx, *id)?,
        Change::DecideLift { id, state } => lifts::decide(&mut cx, *id, *state)?,
        Change::Readmit { name } => sign_in::readmit(&mut cx, name)?,
        Change::RefuseSignIn { issuer, subject } => sign_in::refuse(&mut cx, issuer, subject)?,
        Change::RevokeServiceUser { user } => service_users::revoke(&mut cx, *user)?,
        _ if cx.author.is_some() => return Err(refused("only nodes make this change".into())),
        Change::Expire => requests::expire(&mut cx)?,
        Change::Record(events) => {
            Refusal::check_size("the list of events", events.len() as u64, MAX_BATCH as u64)?;
            events.iter().try_for_each(|event| audit::append(&mut cx, event.clone()))?;
        }
        Change::AgeAuditArchive { age_s } => audit::archive::age(cx.out, *age_s)?,
        Change::TrimAuditArchive { accesses } => audit::archive::trim(cx.out, *accesses)?,
        Change::Allocate { volume, bytes } => cx.allocate(*volume, *bytes)?,
        Change::Catalog { id, entry } => catalog::set(&mut cx, *id, entry.as_ref())?,
        Change::Published { ledger, version } => releases::published(cx.out, *ledger, *version)?,
        Change::Depend { on, dependent } => releases::depend(cx.out, *on, dependent)?,
        Change::HoldPin { space, pin, holder } => holds::set_pin_holder(cx.out, *space, *pin, holder.as_ref())?,
        Change::SetMirrorDependents { space, report } => holds::set_mirror_dependents(cx.out, *space, report)?,
        Change::MirrorGids { space, groups } => super::reserved_gids::add_mirrored(&mut cx, *space, groups)?,
        Change::PlaceMirror { volume, tenant } => cx.place_mirror(*volume, tenant)?,
        Change::Protect { by, update } => {
            cx.author = principal(cx.out, &before, *by)?;
            protection::update(&mut cx, update)?;
        }
        Change::RequestLift { by, lift } => {
            cx.author = principal(cx.out, &before, *by)?;
            lifts::create(&mut cx, lift)?;
        }
        Change::Lifted { by, lift } => {
            cx.author = principal(cx.out, &before, *by)?;
            lifts::approve_all(&mut cx, lift)?;
        }
        Change::AddServiceUser { by, name, group, tenant, uid_seed, until } => {
            cx.author = principal(cx.out, &before, *by)?;
            service_users::add(&mut cx, service_users::describe(name, group, *tenant), *uid_seed, *until)?;
        }
        Change::IssueServiceSecret { by, user, until } => {
            cx.author = principal(cx.out, &before, *by)?;
            service_users::issue_secret(&mut cx, *user, *until)?;
        }
        Change::SignIn { by, person } => {
            cx.author = principal(cx.out, &before, *by)?;
            sign_in::sign_in(&mut cx, person)?;
        }
        Change::ProtectMirror { volume, protections } => protection::mirror(cx.out, *volume, protections)?,
        Change::FollowPolicy { volume, site, policy, is_strict, is_attached } => {
            if *is_attached || cx.rules.policy(&policy.name).is_none() || cx.is_taken_from(site, &policy.name)? {
                cx.take_policy(*volume, site, policy)?;
                // An unknown policy has denied everyone.
                if *is_strict && before.policy(&policy.name).is_some() && !strict::names(cx.out)?.contains(&policy.name)
                {
                    uncovered::mark(cx.out, &policy.name)?;
                }
                cx.take_strictness(site, &policy.name, *is_strict)?;
            }
        }
        Change::MergeProtections { volume, token, protections } => {
            protection::merge(&mut cx, *volume, *token, protections)?
        }
        Change::TakePolicy { volume, site, policy } => cx.take_policy(*volume, site, policy)?,
        Change::NoteInherited { volume, policy } => {
            let is_shared = records::volume(cx.out, *volume)?.is_none_or(|volume| volume.tenant.0 == 0);
            strict::note_inherited(&mut cx, policy, is_shared)?;
        }
        Change::Erased(erasure) => erasures::store(cx.out, erasure)?,
    }
    if cx.rules != before {
        cx.rules.version += 1;
        cx.counters.rules_version = cx.rules.version;
        let encoded = codec::encode(&cx.rules);
        Refusal::check_size("all policies, grants and memberships", encoded.len() as u64, MAX_RULES_BYTES as u64)?;
        cx.out.put(keys::site_rules(), encoded);
    }
    cx.out.put(keys::site_counters(), codec::encode(&cx.counters));
    Ok(())
}

/// A user with its present groups and roles; `None` for id 0.
fn principal(view: &dyn View, rules: &Rules, id: PrincipalId) -> Result<Option<Principal>, Fail> {
    if id.0 == 0 {
        return Ok(None);
    }
    if id == service_account::ID {
        return Ok(Some(service_account::principal()));
    }
    let user = access_keys::user(view, id)?.ok_or(Refusal::Denied)?;
    Ok(Some(rules.current(&user.principal).into_owned()))
}

/// Raises the version of the rules to at least `min_version`, so that every node takes them in place of its own.
pub(crate) fn raise_version(out: &mut Overlay<'_>, min_version: u64) -> Result<(), ViewError> {
    let mut rules = rules(out)?;
    rules.version = min_version.max(rules.version + 1);

    let counters = Counters { rules_version: rules.version, ..Counters::read(out)? };
    out.put(keys::site_rules(), codec::encode(&rules));
    out.put(keys::site_counters(), codec::encode(&counters));
    Ok(())
}

/// Gives a volume's share of its tenant's quota to the volume that takes its name, unless that has one.
pub(crate) fn hand_over_share(out: &mut Overlay<'_>, from: VolumeId, to: VolumeId) -> Result<(), Fail> {
    let mut rules = rules(out)?;
    if rules.allocation(from).is_none() || rules.allocation(to).is_some() {
        return Ok(());
    }

    rules.allocations.iter_mut().filter(|(volume, _)| *volume == from).for_each(|(volume, _)| *volume = to);
    out.put(keys::site_rules(), codec::encode(&rules));
    Ok(raise_version(out, 0)?)
}

impl Context<'_, '_> {
    pub(super) fn user(&self) -> Result<&Principal, Fail> {
        self.author.as_ref().ok_or_else(|| invalid("this needs users, and a cluster without TLS has none".into()))
    }

    /// A policy that the author sees.
    pub(super) fn policy(&self, name: &str) -> Result<&Policy, Fail> {
        let user = self.user()?;
        let policy = self.rules.policy(name);
        policy.filter(|policy| user.sees(policy.tenant)).ok_or_else(|| invalid(format!("there is no policy {name}")))
    }

    pub(super) fn event(&self, tenant: TenantId, action: &str, detail: String) -> Event {
        let user = self.author.as_ref().map(|user| user.name.clone()).unwrap_or_default();
        Event { time_ms: self.now.millis(), user, tenant, action: action.into(), detail, ..Event::default() }
    }

    pub(super) fn record(&mut self, tenant: TenantId, action: &str, detail: String) -> Result<(), Fail> {
        audit::append(self, self.event(tenant, action, detail))
    }

    fn check_governs(&self, tenant: TenantId) -> Result<(), Fail> {
        match governs(self.user()?, tenant) {
            true => Ok(()),
            false => Err(refused("only the roles admin and governance change policies, each in its own tenant".into())),
        }
    }

    fn check_admin(&self) -> Result<(), Fail> {
        if self.user()?.is_cluster_admin() { Ok(()) } else { Err(refused("this needs a cluster administrator".into())) }
    }

    fn set_policy(&mut self, name: &str, create: bool, update: &PolicyUpdate) -> Result<(), Fail> {
        check_name(name)?;
        let approvers = DEFAULT_APPROVERS.parse().expect("a valid expression");
        let blank = Policy { name: name.into(), tenant: self.user()?.tenant, approvers, ..Policy::default() };
        let policy = update.applied_to(if create { &blank } else { self.policy(name)? });
        self.check_governs(policy.tenant)?;
        match self.rules.policies.binary_search_by(|other| other.name.cmp(&policy.name)) {
            Ok(at) if self.rules.policies[at] == policy => return Ok(()),
            Ok(_) if create => return Err(invalid(format!("policy {name} exists: `weft policy set` changes it"))),
            Ok(at) => {
                self.take_over(name)?;
                self.rules.policies[at] = policy.clone();
            }
            Err(at) => {
                strict::check_not_reserved(self, name)?;
                self.rules.policies.insert(at, policy.clone());
            }
        }
        let Policy { read, write, approvers, .. } = &policy;
        let mode = if policy.audit_only { "audit only" } else { "enforced" };
        let detail = format!("policy {name}, {mode}: read `{read}`, write `{write}`, approvers `{approvers}`");
        self.record(policy.tenant, if create { "policy-created" } else { "policy-changed" }, detail)
    }

    fn set_strict(&mut self, name: &str, is_strict: bool) -> Result<(), Fail> {
        let tenant = self.policy(name)?.tenant;
        self.check_governs(tenant)?;
        if !strict::store(self, name, is_strict)? {
            return Ok(());
        }

        self.take_over(name)?;
        if is_strict {
            // The client's search may be interrupted.
            uncovered::mark(self.out, name)?;
        }

        let mode = if is_strict { "strict" } else { "no longer strict" };
        self.record(tenant, "policy-changed", format!("policy {name}, {mode}"))
    }

    /// Makes a policy this site's own, unless it follows another site, which would undo the change.
    fn take_over(&mut self, name: &str) -> Result<(), Fail> {
        if let Some(site) = crate::storage::owner_of_policy(self.out, name)? {
            return Err(invalid(format!(
                "policy {name} follows site {site}: change it there, or run `weft site subscribe {site} --no-policies`"
            )));
        }

        let origin = keys::site_taken_policy(name);
        if self.out.get(&origin)?.is_some() {
            self.out.remove(origin);
        }
        Ok(())
    }

    fn delete_policy(&mut self, name: &str) -> Result<(), Fail> {
        let tenant = self.policy(name)?.tenant;
        self.check_governs(tenant)?;
        self.take_over(name)?;
        requests::revoke_all(self, name)?;
        strict::store(self, name, false)?;
        strict::reserve(self, name, tenant)?;
        self.rules.policies.retain(|policy| policy.name != name);
        self.record(tenant, "policy-deleted", format!("policy {name}"))
    }

    fn set_user(&mut self, name: &str, groups: &Option<Vec<String>>, roles: &Option<Vec<String>>) -> Result<(), Fail> {
        let admin = self.user()?.clone();
        // Earlier entries must be replayed as the release that wrote them applied them.
        if !admin.is_admin() || !crate::machine::has_level(self.out, FeatureLevel::RECOVERY)? {
            self.check_admin()?;
        }

        let users = trust::users(self.out)?;
        let found = users.iter().find(|user| user.principal.name == name && !user.revoked);
        let found = found.filter(|user| governs(&admin, user.principal.tenant));
        let mut user = found.cloned().ok_or_else(|| invalid(format!("no such user: {name}")))?;
        delegation::check(self.out, &admin, &user.principal)??;

        let was_federated = user.principal.is_federated();
        let was_service = user.principal.is_service();
        let principal = &mut user.principal;
        principal.groups = groups.as_ref().unwrap_or(&principal.groups).clone();
        principal.roles = roles.as_ref().unwrap_or(&principal.roles).clone();
        principal.check()?;
        if (was_service || principal.is_service()) && crate::machine::has_level(self.out, FeatureLevel::REFERENCES)? {
            let why = "a service user has only the rights of its group: add another user instead";
            return Err(invalid(why.into()));
        }
        if (was_federated || principal.is_federated()) && crate::machine::has_level(self.out, FeatureLevel::SIGN_IN)? {
            return Err(invalid(format!(
                "each sign-in sets the groups and roles of a user with the role {FEDERATED}: change them at the \
                 identity provider, or in the gateway's mappings"
            )));
        }
        delegation::check(self.out, &admin, principal)??;
        if principal.id == admin.id && !principal.is_admin() {
            return Err(invalid(
                "an administrator cannot give up its own role admin: let another one remove it".into(),
            ));
        }
        self.store_membership(&user)
    }

    /// Stores a user whose groups or roles have changed, and makes them override those of its certificates.
    pub(super) fn store_membership(&mut self, user: &User) -> Result<(), Fail> {
        super::grantees::check_groups(self.out, &user.principal)?;

        let Principal { id, name, tenant, groups, roles, .. } = user.principal.clone();
        self.out.put(keys::site_user(id), codec::encode(user));
        self.record(
            tenant,
            "user-changed",
            format!("user {name}: groups [{}], roles [{}]", groups.join(", "), roles.join(", ")),
        )?;
        self.rules.users.retain(|known| known.user != id);
        self.rules.users.push(Membership { user: id, groups, roles });
        self.rules.users.sort_by_key(|known| known.user);
        Ok(())
    }

    pub(super) fn tenant(&self, name: &str) -> Result<Tenant, Fail> {
        let found = self.rules.tenants.iter().find(|tenant| tenant.name == name || tenant.id.to_string() == name);
        found.cloned().ok_or_else(|| invalid(format!("there is no tenant {name}")))
    }

    /// The tenants of all users that are not revoked and of all volumes.
    fn tenants_in_use(&self) -> Result<Vec<TenantId>, Fail> {
        let users = trust::users(self.out)?.into_iter().filter(|user| !user.revoked).map(|user| user.principal.tenant);
        let volumes = records::map(self.out)?.volumes.into_iter().filter(|volume| !volume.deleting);
        Ok(users.chain(volumes.map(|volume| volume.tenant)).collect())
    }

    fn new_tenant(&self, name: &str, id: Option<TenantId>) -> Result<Tenant, Fail> {
        check_name(name)?;
        let taken = self.tenants_in_use()?.into_iter().chain(self.rules.tenants.iter().map(|tenant| tenant.id));
        let taken: std::collections::BTreeSet<_> = taken.collect();
        let known = self.tenant(name).ok().map(|known| known.id);
        let mut unused =
            (identities::next_tenant(self.out)?.0..=u32::MAX).map(TenantId).filter(|id| !taken.contains(id));
        match id.or(known).or_else(|| unused.next()) {
            _ if name.parse::<u64>().is_ok() => Err(invalid("a tenant's name must not be a number".into())),
            Some(id) if id.0 != 0 && self.rules.tenant(id).is_none_or(|other| other.name == name) => {
                Ok(Tenant { id, name: name.into(), weight: 1, ..Tenant::default() })
            }
            _ => Err(invalid("that tenant number is 0, or has a name already".into())),
        }
    }

    fn set_tenant(&mut self, name: &str, create: bool, update: &TenantUpdate) -> Result<(), Fail> {
        self.check_admin()?;
        let old = if create { self.new_tenant(name, update.id)? } else { self.tenant(name)? };
        let tenant = Tenant {
            bytes: update.bytes.unwrap_or(old.bytes),
            weight: update.weight.unwrap_or(old.weight),
            max_bandwidth: update.max_bandwidth.unwrap_or(old.max_bandwidth),
            max_ops: update.max_ops.unwrap_or(old.max_ops),
            ..old
        };
        if create && self.tenant(name).is_ok_and(|known| known != tenant) {
            return Err(invalid(format!("tenant {name} exists: `weft tenant set` changes it")));
        }
        if !(1..=MAX_WEIGHT).contains(&tenant.weight) {
            return Err(invalid(format!("a weight is from 1 to {MAX_WEIGHT}")));
        }
        let Tenant { id, name, bytes, weight, max_bandwidth, max_ops } = tenant.clone();
        let allocated = self.allocated(id, bytes > 0)?;
        if allocated > bytes {
            return Err(invalid(format!("the quotas of its volumes add up to {allocated} bytes: lower them first")));
        }
        self.rules.tenants.retain(|other| other.id != id);
        self.rules.tenants.push(tenant);
        self.rules.tenants.sort_by_key(|tenant| tenant.id);
        let detail = format!("tenant {name}: {bytes} bytes, weight {weight}, {max_bandwidth} bytes/s, {max_ops} ops/s");
        self.record(id, if create { "tenant-created" } else { "tenant-changed" }, detail)
    }

    fn place_mirror(&mut self, volume: VolumeId, name: &str) -> Result<(), Fail> {
        let Some(mirror) = records::volume(self.out, volume)?.filter(|mirror| mirror.tenant.0 == 0) else {
            return Ok(());
        };
        let tenant = self.new_tenant(name, None)?;
        let id = tenant.id;
        if self.rules.tenant(id).is_none() {
            self.rules.tenants.push(tenant);
            self.rules.tenants.sort_by_key(|tenant| tenant.id);
            self.record(id, "tenant-created", format!("tenant {name}, for a mirror"))?;
        }

        // The volumes of a space have one tenant.
        for volume in records::map(self.out)?.volumes.into_iter().filter(|volume| volume.space == mirror.space) {
            self.out.put(keys::site_volume(volume.id), codec::encode(&Volume { tenant: id, ..volume }));
        }
        self.record(id, "volume-placed", format!("volume {} mirrors a volume of tenant {name}", mirror.name))
    }

    /// A policy that was written here, or taken from another site, is never replaced.
    fn take_policy(&mut self, volume: VolumeId, site: &str, theirs: &Policy) -> Result<(), Fail> {
        let name = &theirs.name;
        check_name(name)?;
        let mirror = records::volume(self.out, volume)?.filter(|_| theirs.tenant.0 != 0);
        let policy = Policy { tenant: mirror.map_or(TenantId(0), |mirror| mirror.tenant), ..theirs.clone() };

        let origin: Option<String> = records::get(self.out, &keys::site_taken_policy(name))?;
        match self.rules.policies.binary_search_by(|other| other.name.cmp(name)) {
            Ok(at) if self.rules.policies[at] == policy && origin.is_some() => return Ok(()),
            Ok(at) if self.rules.policies[at] == policy || origin.as_deref() == Some(site) => {
                self.rules.policies[at] = policy.clone();
            }
            Ok(_) => {
                return Err(invalid(format!(
                    "this site has another policy {name}, which applies in place of {site}'s"
                )));
            }
            Err(at) => {
                strict::check_may_follow(self, name, policy.tenant)?;
                self.rules.policies.insert(at, policy.clone());
            }
        }

        self.out.put(keys::site_taken_policy(name), codec::encode(&site.to_string()));
        let Policy { read, write, .. } = &policy;
        self.record(
            policy.tenant,
            "policy-taken",
            format!("policy {name} of site {site}: read `{read}`, write `{write}`"),
        )
    }

    fn is_taken_from(&self, site: &str, policy: &str) -> Result<bool, ViewError> {
        let origin: Option<String> = records::get(&*self.out, &keys::site_taken_policy(policy))?;
        Ok(origin.as_deref() == Some(site))
    }

    fn take_strictness(&mut self, site: &str, name: &str, is_strict: bool) -> Result<(), Fail> {
        if !self.is_taken_from(site, name)? || !strict::store(self, name, is_strict)? {
            return Ok(());
        }

        let tenant = self.rules.policy(name).map_or(TenantId(0), |policy| policy.tenant);
        let mode = if is_strict { "strict" } else { "no longer strict" };
        self.record(tenant, "policy-taken", format!("policy {name} of site {site}, {mode}"))
    }

    fn delete_tenant(&mut self, name: &str) -> Result<(), Fail> {
        self.check_admin()?;
        let id = self.tenant(name)?.id;
        if self.tenants_in_use()?.contains(&id) {
            return Err(invalid(format!("tenant {name} has volumes or users: delete and revoke them first")));
        }
        self.rules.tenants.retain(|tenant| tenant.id != id);
        if crate::machine::has_level(self.out, FeatureLevel::RECOVERY)? {
            identities::retire_tenant(self.out, id)?;
        }
        self.record(id, "tenant-deleted", format!("tenant {name}"))
    }

    /// The sum of a tenant's allocations. Drops those of deleted volumes, and the tenant's own unless it is `limited`.
    fn allocated(&mut self, tenant: TenantId, limited: bool) -> Result<u64, Fail> {
        let mut sum = 0u64;
        let mut kept = Vec::new();
        for (id, bytes) in std::mem::take(&mut self.rules.allocations) {
            let volume = records::volume(self.out, id)?.filter(|volume| !volume.deleting);
            if let Some(volume) = volume.filter(|volume| limited || volume.tenant != tenant) {
                sum = sum.saturating_add(if volume.tenant == tenant { bytes } else { 0 });
                kept.push((id, bytes));
            }
        }
        self.rules.allocations = kept;
        Ok(sum)
    }

    fn allocate(&mut self, volume: VolumeId, bytes: u64) -> Result<(), Fail> {
        let owner = records::volume(self.out, volume)?.and_then(|volume| self.rules.tenant(volume.tenant));
        let Some(tenant) = owner.filter(|tenant| tenant.bytes > 0).cloned() else { return Ok(()) };
        self.rules.allocations.retain(|(id, _)| *id != volume);
        let free = tenant.bytes.saturating_sub(self.allocated(tenant.id, true)?);
        if !(1..=free).contains(&bytes) {
            let name = tenant.name;
            let total = tenant.bytes;
            return Err(invalid(format!(
                "the quota of tenant {name} is {total} bytes, and its other volumes leave {free}: this volume needs a quota within that"
            )));
        }
        self.rules.allocations.push((volume, bytes));
        Ok(())
    }
}

pub(super) fn invalid(why: String) -> Fail {
    Refusal::Invalid { why }.into()
}

pub(super) fn refused(why: String) -> Fail {
    Refusal::NotTrusted { why }.into()
}
