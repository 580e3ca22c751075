//! Requests about access keys, on the leader of the system group.

use futures::future::BoxFuture;
use weft_core::access::principal::{IdRanges, NOBODY, Principal};
use weft_core::entry::Cred;
use weft_core::ids::PrincipalId;
use weft_core::refusal::Refusal;
use weft_core::site::SiteCommand;
use weft_core::site::access_keys::{self, AccessKey, KeyCommand, may_assume, may_manage};
use weft_core::site::trust::{self, User};
use weft_core::view::View;
use weft_proto::convert::Envelope;
use weft_proto::pb::{self, keys_request::Ask};
use weft_proto::trust::{Name, UserName};

use super::admin::{check_key, failed, invalid, linear, random_secret, record, sign};
use crate::meta::Group;
use crate::site::lead::{Act, ClusterLeader};

/// The lifetime of the certificate with which a gateway acts as a key's user.
const CERTIFICATE_S: i64 = 2 * 3600;

/// One request. `caller` is `None` for a node, and in a plaintext cluster.
struct Keys<'a> {
    leader: &'a ClusterLeader,
    group: &'a Group,
    view: &'a (dyn View + Send + Sync),
    cred: Cred,
    caller: Option<Principal>,
}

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
        let keys = Keys { leader, group, view: &*view, cred: envelope.cred, caller };
        let one = |key| pb::KeysReply { keys: vec![key], certificate: None };
        match request.ask.ok_or_else(|| invalid("the request is empty"))? {
            Ask::Create(user) => keys.create(&user).await.map(one),
            Ask::List(_) => Ok(pb::KeysReply { keys: keys.list()?, certificate: None }),
            Ask::Revoke(id) => keys.revoke(id).await.map(one),
            Ask::Assume(assume) => keys.assume(assume).await,
        }
    })
}

impl Keys<'_> {
    async fn create(&self, name: &str) -> Result<pb::AccessKey, Refusal> {
        let mut cred = self.cred.clone();
        if !name.is_empty() && self.caller.as_ref().is_none_or(|caller| caller.name != name) {
            let users = trust::users(self.view).map_err(failed)?;
            let found = users.into_iter().find(|user| user.principal.name == name && !user.revoked);
            let Some(User { principal, .. }) = found.filter(|user| self.may(may_manage, Some(user))) else {
                return Err(invalid(&format!("there is no user {name} whose keys you may create")));
            };
            let first = |ids: &IdRanges| ids.0.first().map_or(NOBODY, |range| range.0);
            let listed = principal.gids.0.iter().filter(|(first, last)| first == last).map(|range| range.0);
            let (uid, gid) = (first(&principal.uids), first(&principal.gids));
            cred = Cred { uid, gid, gids: listed.collect(), principal: principal.id, ..Cred::default() };
        }
        let admin = &self.leader.trust_admin;
        let key = AccessKey {
            id: admin.dice.roll(),
            secret: random_secret(&*admin.dice),
            user: cred.principal,
            uid: cred.uid,
            gid: cred.gid,
            gids: cred.gids,
            made: admin.clock.now(),
        };
        self.leader.propose(self.group, SiteCommand::Key(KeyCommand::Add(key.clone()))).await?;
        self.note("access key created", &key).await?;
        Ok(with_secret(&key, self.owner(&key)?.as_ref()))
    }

    fn list(&self) -> Result<Vec<pb::AccessKey>, Refusal> {
        let mut listed = Vec::new();
        for key in access_keys::all(self.view).map_err(failed)? {
            let owner = self.owner(&key)?;
            if self.may(may_manage, owner.as_ref()) && owner.as_ref().is_none_or(|owner| !owner.revoked) {
                listed.push(describe(&key, owner.as_ref()));
            }
        }
        Ok(listed)
    }

    async fn revoke(&self, id: u64) -> Result<pb::AccessKey, Refusal> {
        let (key, owner) = self.find(id, may_manage)?;
        self.leader.propose(self.group, SiteCommand::Key(KeyCommand::Revoke { id })).await?;
        self.note("access key revoked", &key).await?;
        Ok(describe(&key, owner.as_ref()))
    }

    async fn assume(&self, assume: pb::AssumeKey) -> Result<pb::KeysReply, Refusal> {
        let ((key, owner), now) = (self.find(assume.id, may_assume)?, self.leader.trust_admin.clock.now().secs);
        let mut reply = pb::KeysReply { keys: vec![with_secret(&key, owner.as_ref())], certificate: None };
        let Some(User { principal, until, revoked }) = owner else { return Ok(reply) };
        if revoked || until <= now {
            return Err(Refusal::NoEntry);
        }
        if !assume.public_key.is_empty() {
            check_key(&assume.public_key)?;
            let (name, record) =
                (Name::User(UserName { site: self.leader.site(), principal }), record(self.group).await?);
            reply.certificate =
                Some(sign(self.leader, &record, &name, &assume.public_key, until.min(now + CERTIFICATE_S))?);
            // Gateways do this for each of their users every hour, which would flood the trail.
            let what = format!("key WEFT{:016X} of user {}", key.id, key.user);
            self.leader.trust_admin.audit.changed("access key assumed", self.cred.principal, what);
        }
        Ok(reply)
    }

    /// A key that the caller may not use does not exist for it.
    fn find(&self, id: u64, rule: Rule) -> Result<(AccessKey, Option<User>), Refusal> {
        let key = access_keys::key(self.view, id).map_err(failed)?.ok_or(Refusal::NoEntry)?;
        let owner = self.owner(&key)?;
        if self.may(rule, owner.as_ref()) { Ok((key, owner)) } else { Err(Refusal::NoEntry) }
    }

    fn owner(&self, key: &AccessKey) -> Result<Option<User>, Refusal> {
        access_keys::user(self.view, key.user).map_err(failed)
    }

    fn may(&self, rule: Rule, owner: Option<&User>) -> bool {
        self.caller.as_ref().is_none_or(|caller| owner.is_some_and(|owner| rule(caller, &owner.principal)))
    }

    async fn note(&self, event: &'static str, key: &AccessKey) -> Result<(), Refusal> {
        let owner = self.owner(key)?.map(|owner| owner.principal).unwrap_or_default();
        let what = format!("key WEFT{:016X} of user {} ({})", key.id, owner.name, key.user);
        self.leader.note(self.group, self.cred.principal, Act::new(event, what).in_tenant(owner.tenant)).await;
        Ok(())
    }
}

type Rule = fn(&Principal, &Principal) -> bool;

fn describe(key: &AccessKey, owner: Option<&User>) -> pb::AccessKey {
    pb::AccessKey {
        id: key.id,
        user_id: key.user.0,
        user: owner.map(|owner| owner.principal.name.clone()).unwrap_or_default(),
        uid: key.uid,
        gid: key.gid,
        gids: key.gids.clone(),
        created: key.made.secs,
        secret: String::new(),
    }
}

/// In hexadecimal, which needs no quoting in a shell, a URL or a configuration file.
fn with_secret(key: &AccessKey, owner: Option<&User>) -> pb::AccessKey {
    let secret = key.secret.bytes().iter().take(20).map(|byte| format!("{byte:02x}")).collect();
    pb::AccessKey { secret, ..describe(key, owner) }
}
