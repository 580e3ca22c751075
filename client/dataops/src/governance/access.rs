//! Who may use a path, and why. The decision is that of the servers, computed here from what they report.

use serde::Serialize;
use weft_client::fs::Fs;
use weft_client::governance::{Decision, Governance, Inspection, Principal, Right, TenantId, governs};
use weft_client::inheritance::Governing;
use weft_client::{Attr, Cred, Kind, Resolved, Volume};
use weft_core::access::group_gids;
use weft_core::access::principal::NOBODY;
use weft_core::access::{EXECUTE, Object, READ, WRITE, teams, verdict};

use super::{governance, inspect, now_s, origins, time};
use crate::error::{Error, Result};
use crate::iceberg::paths::check_is_directory;

/// Whether a user may read or write a path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Explanation {
    /// The user's name.
    pub user: String,
    /// The result.
    pub allowed: bool,
    /// The rule that decides it: the first that denies, or else the first policy.
    pub deciding: Rule,
    /// All rules that apply.
    pub rules: Vec<Rule>,
}

/// One rule, and what it says about a user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Rule {
    /// The policy; `None` for file permissions and tenants.
    pub policy: Option<String>,
    /// Whether it lets the access go ahead.
    pub allows: bool,
    /// In words.
    pub reason: String,
}

/// Where the policies of a path come from.
#[derive(Default)]
struct Causes {
    governing: Governing,
    /// Those that it has only because of a move in another state of its volume. They decide only reading.
    moved: Vec<String>,
}

impl Causes {
    async fn of(fs: &Fs, path: &str) -> Result<Causes> {
        let nearest = origins::nearest(fs, path).await?;
        if nearest.governing.attached.is_empty() {
            return Ok(Causes { governing: nearest.governing, moved: Vec::new() });
        }

        let Resolved { volume, found } = fs.locate(&nearest.path).await?;
        Ok(Causes { governing: nearest.governing, moved: volume.moved_policies(fs.cred(), found.ino).await? })
    }
}

/// Explains the access of a user, or of the caller. Only governors may ask about others.
pub async fn explain(fs: &Fs, path: &str, user: Option<&str>, right: Right) -> Result<Explanation> {
    check_is_directory(fs, path).await?;
    let path = origins::resolve(fs, path).await?;
    let known = governance(fs).await?;
    let name = user.unwrap_or(&caller(&known)?.name);
    let (tenant, place, volume) = match inspect(fs, &path).await {
        Ok((volume, place)) => (volume.info().tenant, place, Some(volume)),
        Err(error) if name == caller(&known)?.name && error.refusal() == Some(&weft_client::Refusal::Denied) => {
            let policies = super::policies::nearest(fs, &path, true).await?;
            (caller(&known)?.tenant, Inspection { policies, readable: false, ancestry: Vec::new() }, None)
        }
        Err(error) => return Err(error),
    };

    if name != caller(&known)?.name {
        require_governor(&known, tenant)?;
    }

    let user = known.users.iter().find(|user| user.name == name);
    let user = user.ok_or_else(|| Error::NotFound(format!("there is no user {name}: `weft user list` shows them")))?;
    let causes = Causes::of(fs, &path).await?;
    let mut explanation = judge(&known, tenant, &place, &causes, user, right, now_s());
    if let Some(volume) = volume
        && let Some(rule) = Box::pin(namesake(fs, &volume, &causes.governing, right)).await?
    {
        explanation.rules.retain(|each| each.policy != rule.policy);
        explanation.rules.insert(0, rule.clone());
        explanation.allowed = false;
        explanation.deciding = rule;
    }
    Ok(explanation)
}

/// The users that may read or write a path, by name. Governors only.
pub async fn who_can(fs: &Fs, path: &str, right: Right) -> Result<Vec<Explanation>> {
    check_is_directory(fs, path).await?;
    let path = origins::resolve(fs, path).await?;
    let (volume, place) = inspect(fs, &path).await?;
    let causes = Causes::of(fs, &path).await?;
    let known = governance(fs).await?;
    let tenant = volume.info().tenant;
    let now = now_s();
    require_governor(&known, tenant)?;
    if Box::pin(namesake(fs, &volume, &causes.governing, right)).await?.is_some() {
        return Ok(Vec::new());
    }

    let mut all: Vec<_> =
        known.users.iter().map(|user| judge(&known, tenant, &place, &causes, user, right, now)).collect();
    all.retain(|each| each.allowed);
    all.sort_by(|a, b| a.user.cmp(&b.user));
    Ok(all)
}

/// The rule that closes a result in a shared volume, if a tenant has the name of a policy that a mirror has brought.
async fn namesake(fs: &Fs, volume: &Volume, governing: &Governing, right: Right) -> Result<Option<Rule>> {
    if right != Right::Read || governing.inherited.is_empty() {
        return Ok(None);
    }

    let namesakes = volume.namesakes(fs.cred()).await?;
    let found = governing.inherited.iter().find(|each| !each.is_lifted && namesakes.contains(&each.policy));
    Ok(found.map(|inherited| {
        let name = &inherited.policy;
        let reason =
            format!("policy {name} is a tenant's, and so admits no reader in a shared volume from another site");
        Rule { policy: Some(name.clone()), allows: false, reason }
    }))
}

pub(super) fn caller(known: &Governance) -> Result<&Principal> {
    known.caller.as_ref().ok_or_else(|| Error::Invalid("this needs users, and a cluster without TLS has none".into()))
}

pub(super) fn require_governor(known: &Governance, tenant: TenantId) -> Result<()> {
    match governs(caller(known)?, tenant) {
        true => Ok(()),
        false => Err(Error::Denied("only the roles admin and governance may ask about other users".into())),
    }
}

fn judge(
    known: &Governance,
    tenant: TenantId,
    place: &Inspection,
    Causes { governing, moved }: &Causes,
    user: &Principal,
    right: Right,
    now: i64,
) -> Explanation {
    let who = &user.name;
    let verb = if right == Right::Read { "read" } else { "write" };
    let mut rules = Vec::new();
    if !user.sees(tenant) {
        rules.push(Rule { policy: None, allows: false, reason: format!("{who} is not of the volume's tenant") });
    }

    for name in &place.policies {
        let inherited = governing.inherited.iter().find(|each| each.policy == *name && !each.is_lifted);
        let is_only_inherited = inherited.is_some() && !governing.attached.contains(name);
        if (is_only_inherited || moved.contains(name)) && right == Right::Write {
            continue;
        }

        // A user that cannot look at the volume does not know its tenant.
        let owner =
            known.rules.policy(name).filter(|_| place.ancestry.is_empty()).map_or(tenant, |policy| policy.tenant);
        let decision = match is_only_inherited {
            true => known.rules.decide_inherited(name, user, now),
            false => known.rules.decide(name, owner, user, right, now),
        };
        let rule = known.rules.policy(name).map(|policy| {
            let expr = policy.expr(right);
            format!("policy {name} has {verb} `{expr}`, and {who} {}", expr.reason_in(user, policy.tenant))
        });
        let mut reason = match (decision, rule) {
            (Decision::Unknown, _) if is_only_inherited => format!("policy {name} is not defined for {who}"),
            (Decision::Unknown, _) | (_, None) => format!("policy {name} is attached, but not defined for this volume"),
            (Decision::Granted(grant), _) => {
                format!(
                    "request {} grants {who} reading under policy {name} until {}",
                    grant.request,
                    time(grant.until)
                )
            }
            (Decision::WouldDeny, Some(rule)) => format!("{rule}; it would deny, but is audit-only"),
            (Decision::Matches | Decision::Denied, Some(rule)) => rule,
        };
        if let Some(inherited) = inherited {
            reason = format!("{reason}; the policy is inherited from {}", inherited.input);
        }
        if moved.contains(name) {
            reason += "; this or a directory above it is a copy of what has moved under the policy";
        }
        rules.push(Rule { policy: Some(name.clone()), allows: decision.allows(), reason });
    }

    if !place.ancestry.is_empty() {
        rules.push(permissions(&place.ancestry, user, &group_gids::of_user(&known.rules, user), right));
    } else if right == Right::Read && rules.iter().all(|rule| rule.allows) {
        let reason = format!("file permissions {} it", if place.readable { "allow" } else { "deny" });
        rules.push(Rule { policy: None, allows: place.readable, reason });
    }

    for lifted in governing.inherited.iter().filter(|each| each.is_lifted) {
        let reason = format!("policy {} was inherited from {}, and has been lifted", lifted.policy, lifted.input);
        if right == Right::Read {
            rules.push(Rule { policy: Some(lifted.policy.clone()), allows: true, reason });
        }
    }

    let none = Rule { policy: None, allows: true, reason: "no policy applies, so file permissions decide".into() };
    let deciding = rules.iter().find(|rule| !rule.allows).or(rules.first()).cloned().unwrap_or(none);
    Explanation { user: who.clone(), allowed: deciding.allows, deciding, rules }
}

/// Whether any ids that the user's credential may act as pass the permissions of an inode and the directories above it.
fn permissions(ancestry: &[Attr], user: &Principal, memberships: &[u32], right: Right) -> Rule {
    let target = &ancestry[0];
    let wanted =
        if right == Right::Read { READ } else { WRITE } | if target.kind == Kind::Directory { EXECUTE } else { 0 };

    // Only ids that own something on the way, or that an ACL names, can make a difference.
    let mut uids = vec![0];
    let mut gids = Vec::new();
    for attr in ancestry {
        uids.extend(attr.acl.iter().flat_map(|acl| acl.users()).chain([attr.uid]));
        gids.extend(attr.acl.iter().flat_map(|acl| acl.groups()).chain([attr.gid]));
    }
    uids.extend(user.uids.0.iter().flat_map(|(first, last)| [*first, *last]));
    uids.retain(|uid| user.uids.contains(*uid));
    gids.retain(|gid| user.gids.contains(*gid));
    // Only membership gives the gid of a share.
    gids.retain(|gid| !group_gids::GROUP_GIDS.contains(gid) || ancestry.iter().any(|attr| attr.gid == *gid));

    let blocker = |uid, gids: &[u32]| {
        let cred = group_gids::assign(Cred { uid, gid: NOBODY, gids: gids.to_vec(), ..Cred::root() }, memberships);
        let chain: Vec<Object<'_>> = ancestry.iter().map(Object::from).collect();
        let blocking = ancestry.iter().rev().find(|attr| {
            let mask = if attr.ino == target.ino { wanted } else { EXECUTE };
            !verdict(&cred, Object::from(*attr), mask).is_allowed()
        });
        let is_unshared = teams::limit(&cred, &chain) & wanted != wanted;
        blocking.or(ancestry.last().filter(|_| is_unshared))
    };

    let tries = uids.iter().flat_map(|uid| [blocker(*uid, &gids), blocker(*uid, &[])]).chain([blocker(NOBODY, &[])]);
    let reason = tries.collect::<Option<Vec<_>>>().map(|blockers| {
        let Attr { mode, uid, gid, ino, .. } = blockers[0];
        let what = if *ino == target.ino { "it" } else { "a directory above it" };
        format!("file permissions deny it: {what} has mode {mode:04o}, owner {uid} and group {gid}")
    });

    Rule {
        policy: None,
        allows: reason.is_none(),
        reason: reason.unwrap_or_else(|| "file permissions allow it".into()),
    }
}
