//! Requests about access keys and sessions, on the leader of the system group.

use futures::future::BoxFuture;
use tonic::Request;
use weft_core::access::principal::{IdRanges, NOBODY, Principal};
use weft_core::access::{delegation, group_gids};
use weft_core::entry::Cred;
use weft_core::governance::service_users;
use weft_core::ids::PrincipalId;
use weft_core::level::FeatureLevel;
use weft_core::refusal::Refusal;
use weft_core::site::SiteCommand;
use weft_core::site::access_keys::{self, AccessKey, KeyCommand, may_assume};
use weft_core::site::accounts::MAX_LIFETIME_S;
use weft_core::site::job_bindings::{self, GRACE_S, JobBinding};
use weft_core::site::key_terms::{self, KeyTerms};
use weft_core::site::trust::{self, User};
use weft_core::view::View;
use weft_proto::convert::Envelope;
use weft_proto::pb::{self, keys_request::Ask};
use weft_proto::trust::{Name, UserName};

use super::admin::{check_key, failed, invalid, linear, random_secret, record, sign};
use super::connection::Connection;
use super::{auth, token};
use crate::meta::Group;
use crate::site::lead::{Act, ClusterLeader};

/// The lifetime of the certificate with which a gateway acts as a key's user.
const CERTIFICATE_S: i64 = 2 * 3600;
/// The longest life of a key that a service user makes for itself, so that a job's token gives no lasting secret.
const SERVICE_KEY_S: i64 = 86_400;

/// One request. `caller` is `None` for a node, and in a plaintext cluster.
pub(super) struct Keys<'a> {
    pub(super) leader: &'a ClusterLeader,
    pub(super) group: &'a Group,
    view: &'a (dyn View + Send + Sync),
    cred: Cred,
    pub(super) caller: Option<Principal>,
    now: i64,
}

/// A key with what belongs to it.
struct Entry {
    key: AccessKey,
    terms: KeyTerms,
    /// `None` in a plaintext cluster.
    owner: Option<User>,
    /// Whether a job's token gave it. Its `terms` then include [`GRACE_S`], in which it admits no new request.
    is_of_job: bool,
}

type Rule = fn(&Principal, &Principal) -> bool;

pub(crate) fn keys<'a>(
    leader: &'a ClusterLeader,
    group: &'a Group,
    envelope: Envelope,
    request: pb::KeysRequest,
) -> BoxFuture<'a, Result<pb::KeysReply, Refusal>> {
    Box::pin(async move {
        let view = linear(group).await?;
        let caller = match envelope.cred.principal {
            PrincipalId(0) => None,
            id => Some(access_keys::user(&*view, id).map_err(failed)?.ok_or(Refusal::Denied)?.principal),
        };
        let now = leader.trust_admin.clock.now().secs;
        let keys = Keys { leader, group, view: &*view, cred: envelope.cred, caller, now };

        let one = |key| pb::KeysReply { keys: vec![key], ..pb::KeysReply::default() };
        match request.ask.ok_or_else(|| invalid("the request is empty"))? {
            Ask::Create(user) => keys.create(pb::IssueKey { user, ..pb::IssueKey::default() }).await.map(one),
            Ask::List(_) => Ok(pb::KeysReply { keys: keys.list()?, ..pb::KeysReply::default() }),
            Ask::Revoke(id) => keys.revoke(id).await.map(one),
            Ask::Assume(assume) => keys.assume(assume).await,
            Ask::CertifyService(ask) => Box::pin(super::service_users::certify(&keys, ask)).await,
            Ask::Exchange(token) => Box::pin(super::jobs::exchange(&keys, token)).await,
            Ask::RenewGateway(ask) => Box::pin(super::renew_gateway::renew_if_due(&keys, ask)).await,
            _ if !keys.has_terms()? => {
                Err(Refusal::UpgradeRequired { needed: FeatureLevel::SIGN_IN, current: group.level()? })
            }
            Ask::Issue(issue) => keys.create(issue).await.map(one),
            Ask::NoteUse(id) => keys.note_use(id).await.map(|()| pb::KeysReply::default()),
            Ask::OpenSession(open) => keys.open_session(open).await.map(one),
            Ask::SignIn(person) => super::sign_in::sign_in(&keys, person).await,
        }
    })
}

/// Ends a key that a service user makes for itself with the certificate that asks for it, so that a job whose binding has
/// ended cannot extend its access. Call it before forwarding: the leader sees only this node's certificate.
pub(crate) fn limit_to_certificate(request: &mut Request<pb::KeysRequest>) {
    if !auth::who(request).user().is_some_and(|user| user.principal.is_service()) {
        return;
    }
    let until = request.extensions().get::<Connection>().and_then(|connection| connection.until);

    let ask = &mut request.get_mut().ask;
    if let Some(Ask::Create(user)) = ask {
        let user = std::mem::take(user);
        *ask = Some(Ask::Issue(pb::IssueKey { user, ..pb::IssueKey::default() }));
    }

    if let Some(Ask::Issue(issue)) = ask {
        issue.not_after = issue.not_after.into_iter().chain(until).min();
    }
}

impl Keys<'_> {
    async fn create(&self, ask: pb::IssueKey) -> Result<pb::AccessKey, Refusal> {
        let is_own = ask.user.is_empty() || self.caller.as_ref().is_some_and(|caller| caller.name == ask.user);
        let mut cred = if is_own { self.cred.clone() } else { usual_cred(&self.managed_user(&ask.user)?) };
        let owner = access_keys::user(self.view, cred.principal).map_err(failed)?;
        let sign_in_ends = owner.as_ref().filter(|user| user.principal.is_federated()).map(|user| user.until);
        if sign_in_ends.is_some_and(|ends| ends <= self.now) {
            return Err(invalid("the user's sign-in has ended, and a key works only during one"));
        }

        // Each request gets the gids of the groups that the user has by then.
        if let Some(owner) = &owner {
            let rules = weft_core::governance::rules(self.view).map_err(failed)?;
            let carried = group_gids::of_user(&rules, &owner.principal);
            cred.gids.retain(|gid| !carried.contains(gid));
        }

        let key = self.new_key(cred);
        let wanted = ask.lifetime_s.map(|lifetime_s| self.now.saturating_add(lifetime_s));
        let mut terms = KeyTerms::new(key.id);
        terms.label = ask.label;

        // A key with a lifetime outlasts this sign-in, but works only during one: see `Entry::valid_until`.
        let default_end = if wanted.is_some() { None } else { sign_in_ends };
        let mut inherited = None;
        if let Some(id) = ask.made_with {
            if self.is_service() {
                return Err(invalid("a service user's key makes no other keys: ask a member of its group for one"));
            }

            let origin = self.find_valid(id)?;
            terms.parent = if origin.terms.is_session { origin.terms.parent } else { Some(id) };
            if terms.parent.is_some() || wanted.is_none() {
                inherited = self.sign_in_ends(&origin)?;
            }
        }
        if self.is_service() {
            terms.parent = job_bindings::any_of(self.view, key.user).map_err(failed)?;
        }

        let service_end = self.is_service().then_some(self.now + SERVICE_KEY_S);
        terms.expires = [wanted, ask.not_after, default_end, inherited, service_end].into_iter().flatten().min();
        if terms.has_expired(self.now) {
            return Err(invalid("the key would have expired already"));
        }

        if let Some(owner) = &owner {
            super::service_users::note_holder(self.leader, self.group, self.cred.principal, &owner.principal).await?;
        }

        let entry = Entry { key, terms, owner, is_of_job: false };
        self.store(&entry).await?;
        self.note("access key created", &entry).await?;
        self.with_secret(&entry)
    }

    fn managed_user(&self, name: &str) -> Result<Principal, Refusal> {
        let users = trust::users(self.view).map_err(failed)?;
        let found = users.into_iter().find(|user| user.principal.name == name && !user.revoked);
        let managed = found.filter(|user| self.may(may_manage, Some(user))).map(|user| user.principal);
        let user = managed.ok_or_else(|| invalid(&format!("there is no user {name} whose keys you may create")))?;

        self.check_secret(&user)?;
        Ok(user)
    }

    /// Checks that a tenant's administrator gains nothing outside the tenant with a secret of `user`.
    pub(super) fn check_secret(&self, user: &Principal) -> Result<(), Refusal> {
        let Some(caller) = &self.caller else { return Ok(()) };
        delegation::check_secret(self.view, caller, user).map_err(failed)?
    }

    /// Whether a caller that passes [`may_assume`] may act as `user` under the present rules. A gateway always may.
    pub(super) fn serves(&self, user: &Principal) -> Result<bool, Refusal> {
        match &self.caller {
            Some(caller) if !access_keys::is_gateway(caller) => {
                Ok(delegation::check_secret(self.view, caller, user).map_err(failed)?.is_ok())
            }
            _ => Ok(true),
        }
    }

    /// Opens a session with a key whose secret the gateway has checked.
    async fn open_session(&self, ask: pb::KeySession) -> Result<pb::AccessKey, Refusal> {
        let Entry { key: parent, terms: parent_terms, owner, .. } = self.find_valid(ask.key)?;
        if parent_terms.is_session {
            return Err(Refusal::NoEntry);
        }

        let AccessKey { uid, gid, gids, user, .. } = parent;
        let key = self.new_key(Cred { uid, gid, gids, principal: user, ..Cred::default() });
        let wanted = self.now + i64::from(ask.lifetime_s.min(MAX_LIFETIME_S));
        let mut terms = session_terms(&key, parent_terms.expires.map_or(wanted, |expires| expires.min(wanted)));
        terms.parent = Some(parent.id);

        let entry = Entry { key, terms, owner, is_of_job: false };
        self.store(&entry).await?;
        self.with_secret(&entry)
    }

    /// Opens a session for a person who has just signed in.
    pub(super) async fn session_of(&self, user: User, expires: i64) -> Result<pb::AccessKey, Refusal> {
        let key = self.new_key(usual_cred(&user.principal));
        let entry = Entry { terms: session_terms(&key, expires), key, owner: Some(user), is_of_job: false };
        self.store(&entry).await?;
        self.with_secret(&entry)
    }

    /// The session that all jobs of a binding get with this expiry. The first of them opens it.
    pub(super) async fn shared_session(
        &self,
        user: &User,
        binding: &JobBinding,
        expires: i64,
    ) -> Result<pb::AccessKey, Refusal> {
        let name = token::hash(format!("{} {expires}", binding.nonce).as_bytes());
        let id = u64::from_be_bytes(*name.first_chunk().expect("a digest has 32 bytes"));
        let key = AccessKey { id, ..self.new_key(usual_cred(&user.principal)) };
        let mut terms = session_terms(&key, expires + GRACE_S);
        terms.parent = Some(binding.identity.id());
        let new = Entry { key, terms, owner: Some(user.clone()), is_of_job: true };

        let find = || self.group.read_local(|view| access_keys::key(view, id));
        let stored = if find()?.is_none() { self.store(&new).await } else { Ok(()) };
        match find()?.filter(|key| key.user == user.principal.id) {
            Some(key) => self.with_secret(&Entry { key, ..new }),
            None => Err(stored.err().unwrap_or(Refusal::NoEntry)),
        }
    }

    fn is_service(&self) -> bool {
        self.caller.as_ref().is_some_and(Principal::is_service)
    }

    fn new_key(&self, cred: Cred) -> AccessKey {
        let admin = &self.leader.trust_admin;
        AccessKey {
            id: admin.dice.roll(),
            secret: random_secret(&*admin.dice),
            user: cred.principal,
            uid: cred.uid,
            gid: cred.gid,
            gids: cred.gids,
            made: admin.clock.now(),
        }
    }

    async fn store(&self, entry: &Entry) -> Result<(), Refusal> {
        let command = match self.has_terms()? {
            true => KeyCommand::Issue { key: entry.key.clone(), terms: entry.terms.clone() },
            false => KeyCommand::Add(entry.key.clone()),
        };
        self.leader.propose(self.group, SiteCommand::Key(command)).await.map(drop)
    }

    fn list(&self) -> Result<Vec<pb::AccessKey>, Refusal> {
        let mut listed = Vec::new();
        for key in access_keys::all(self.view).map_err(failed)? {
            let entry = self.complete(key)?;
            let is_revoked = entry.owner.as_ref().is_some_and(|owner| owner.revoked);
            let is_hidden = is_revoked || entry.terms.is_session || entry.terms.has_expired(self.now);
            if !is_hidden && self.may(may_manage, entry.owner.as_ref()) {
                listed.push(self.describe(&entry)?);
            }
        }
        Ok(listed)
    }

    async fn revoke(&self, id: u64) -> Result<pb::AccessKey, Refusal> {
        let entry = self.find(id, may_manage)?;
        self.leader.propose(self.group, SiteCommand::Key(KeyCommand::Revoke { id })).await?;
        self.note(if entry.terms.is_session { "signed out" } else { "access key revoked" }, &entry).await?;
        self.describe(&entry)
    }

    async fn assume(&self, assume: pb::AssumeKey) -> Result<pb::KeysReply, Refusal> {
        let is_confirmation = assume.is_running && assume.public_key.is_empty();
        let entry = if is_confirmation { self.find_running(assume.id)? } else { self.find_valid(assume.id)? };
        let mut reply = pb::KeysReply { keys: vec![self.with_secret(&entry)?], ..pb::KeysReply::default() };
        let Some(owner) = entry.owner.as_ref().filter(|_| !assume.public_key.is_empty()) else { return Ok(reply) };

        check_key(&assume.public_key)?;
        let until = entry.valid_until().unwrap_or(i64::MAX).min(self.now + CERTIFICATE_S);
        reply.certificate = Some(self.certify(&owner.principal, &assume.public_key, until).await?);

        // Gateways do this for each of their users every hour, which would flood the trail.
        let what = format!("key WEFT{:016X} of user {}", entry.key.id, entry.key.user);
        self.leader.trust_admin.audit.changed("access key assumed", self.cred.principal, what);
        Ok(reply)
    }

    pub(super) async fn certify(&self, user: &Principal, key: &[u8], until: i64) -> Result<pb::Certificate, Refusal> {
        let name = Name::User(UserName { site: self.leader.site(), principal: user.clone() });
        sign(self.leader, &record(self.group).await?, &name, key, until)
    }

    async fn note_use(&self, id: u64) -> Result<(), Refusal> {
        if self.find_valid(id)?.terms.is_use_due(self.now) {
            self.leader.propose(self.group, SiteCommand::Key(KeyCommand::NoteUse { id })).await?;
        }
        Ok(())
    }

    /// A key that the caller may not use does not exist for it.
    fn find(&self, id: u64, rule: Rule) -> Result<Entry, Refusal> {
        let key = access_keys::key(self.view, id).map_err(failed)?.ok_or(Refusal::NoEntry)?;
        let entry = self.complete(key)?;
        if self.may(rule, entry.owner.as_ref()) { Ok(entry) } else { Err(Refusal::NoEntry) }
    }

    /// A key that works, and whose user the caller may act as.
    fn find_valid(&self, id: u64) -> Result<Entry, Refusal> {
        let entry = self.find_running(id)?;
        if entry.expires().is_some_and(|expires| expires <= self.now) { Err(Refusal::NoEntry) } else { Ok(entry) }
    }

    /// As [`Keys::find_valid`], for a request that has begun already.
    fn find_running(&self, id: u64) -> Result<Entry, Refusal> {
        // A job's short credential must not lead to a key that outlasts it.
        if self.is_service() {
            return Err(Refusal::NoEntry);
        }

        let entry = self.find(id, may_assume)?;
        if let Some(owner) = &entry.owner
            && !self.serves(&owner.principal)?
        {
            return Err(Refusal::NoEntry);
        }

        let is_revoked = entry.owner.as_ref().is_some_and(|owner| owner.revoked);
        let has_expired = entry.valid_until().is_some_and(|until| until <= self.now);
        let is_orphan = key_terms::is_orphan(self.view, &entry.terms).map_err(failed)?;
        if is_revoked || has_expired || is_orphan { Err(Refusal::NoEntry) } else { Ok(entry) }
    }

    fn complete(&self, key: AccessKey) -> Result<Entry, Refusal> {
        let terms = key_terms::of(self.view, key.id).map_err(failed)?;
        let owner = access_keys::user(self.view, key.user).map_err(failed)?;
        let binding = terms.parent.map(|parent| job_bindings::by_id(self.view, parent)).transpose().map_err(failed)?;
        let is_of_job = terms.is_session && binding.flatten().is_some();
        Ok(Entry { key, terms, owner, is_of_job })
    }

    fn may(&self, rule: Rule, owner: Option<&User>) -> bool {
        self.caller.as_ref().is_none_or(|caller| owner.is_some_and(|owner| rule(caller, &owner.principal)))
    }

    /// A session that a key opened can be opened again for as long as that key lasts.
    fn sign_in_ends(&self, entry: &Entry) -> Result<Option<i64>, Refusal> {
        match entry.terms.parent.filter(|_| entry.terms.is_session && !entry.is_of_job) {
            Some(parent) => Ok(key_terms::of(self.view, parent).map_err(failed)?.expires),
            None => Ok(entry.expires()),
        }
    }

    fn has_terms(&self) -> Result<bool, Refusal> {
        Ok(self.group.level()? >= FeatureLevel::SIGN_IN)
    }

    async fn note(&self, event: &'static str, entry: &Entry) -> Result<(), Refusal> {
        let owner = entry.owner.as_ref().map(|owner| owner.principal.clone()).unwrap_or_default();
        let kind = if entry.terms.is_session { "session" } else { "key" };
        let what = format!("{kind} WEFT{:016X} of user {} ({})", entry.key.id, owner.name, entry.key.user);
        self.leader.note(self.group, self.cred.principal, Act::new(event, what).in_tenant(owner.tenant)).await
    }

    fn describe(&self, entry: &Entry) -> Result<pb::AccessKey, Refusal> {
        let Entry { key, terms, owner, .. } = entry;
        Ok(pb::AccessKey {
            id: key.id,
            user_id: key.user.0,
            user: owner.as_ref().map(|owner| owner.principal.name.clone()).unwrap_or_default(),
            uid: key.uid,
            gid: key.gid,
            gids: key.gids.clone(),
            created: key.made.secs,
            secret: String::new(),
            label: terms.label.clone(),
            expires: entry.expires(),
            last_used: terms.last_used,
            is_session: terms.is_session,
            sign_in_ends: self.sign_in_ends(entry)?,
            parent: terms.parent,
            valid_until: entry.valid_until(),
            is_use_due: terms.is_use_due(self.now) && self.has_terms()? && !self.group.is_frozen(),
        })
    }

    /// The secret is in hexadecimal, which needs no quoting in a shell, a URL or a configuration file.
    fn with_secret(&self, entry: &Entry) -> Result<pb::AccessKey, Refusal> {
        let secret = hex::encode(entry.key.secret.bytes().chunks(20).next().unwrap_or_default());
        Ok(pb::AccessKey { secret, ..self.describe(entry)? })
    }
}

impl Entry {
    /// When it stops admitting requests.
    fn expires(&self) -> Option<i64> {
        self.terms.expires.map(|expires| if self.is_of_job { expires - GRACE_S } else { expires })
    }

    fn valid_until(&self) -> Option<i64> {
        self.terms.expires.into_iter().chain(self.owner.as_ref().map(|owner| owner.until)).min()
    }
}

/// A group's members manage the keys of its service users, but cannot read the secrets of existing ones.
fn may_manage(caller: &Principal, owner: &Principal) -> bool {
    access_keys::may_manage(caller, owner) || service_users::manages(caller, owner)
}

/// The ids of a key that its user did not make: the first uid and gid, and the groups that are listed singly.
fn usual_cred(user: &Principal) -> Cred {
    let first = |ids: &IdRanges| ids.0.first().map_or(NOBODY, |range| range.0);
    let gids = user.gids.0.iter().filter(|(first, last)| first == last).map(|range| range.0).collect();
    Cred { uid: first(&user.uids), gid: first(&user.gids), gids, principal: user.id, ..Cred::default() }
}

fn session_terms(key: &AccessKey, expires: i64) -> KeyTerms {
    let mut terms = KeyTerms::new(key.id);
    terms.is_session = true;
    terms.expires = Some(expires);
    terms
}
