//! `weft user add|set|renew|list|revoke|readmit|whoami`.

use std::path::{Path, PathBuf};

use serde::Serialize;
use serde_json::json;
use weft_client::governance::{Change, Expr, Principal, TenantId};
use weft_client::leavers::RemainingAccess;
use weft_client::service_users::ServiceUser;
use weft_client::sign_in::Account;
use weft_client::{Client, KeyType, NewUser, Refusal, Timestamp, User, Whoami};
use weft_core::access::principal::{ADMIN, IdRanges};
use weft_dataops::governance::tenants;

use crate::args::{ConnectArgs, Squash, UserCommand};
use crate::connect::{close, connect, credential};
use crate::failure::{Doing, Failure};
use crate::table::{Align, Table};
use crate::{human, output};

const STDOUT: &str = "-";

/// JSON output for a user.
#[derive(Serialize)]
struct UserJson {
    name: String,
    id: u64,
    groups: Vec<String>,
    roles: Vec<String>,
    tenant: u32,
    uids: String,
    gids: String,
    qos: u32,
    /// When the credential expires, in Unix seconds.
    until: i64,
    revoked: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    credential: Option<PathBuf>,
    /// In a list, for a user of an identity provider.
    #[serde(skip_serializing_if = "Option::is_none")]
    account: Option<serde_json::Value>,
    /// In a list, for a service user.
    #[serde(skip_serializing_if = "Option::is_none")]
    secret_holders: Option<Vec<String>>,
}

impl From<&User> for UserJson {
    fn from(user: &User) -> UserJson {
        let principal = &user.principal;
        UserJson {
            name: principal.name.clone(),
            id: principal.id.0,
            groups: principal.groups.clone(),
            roles: principal.roles.clone(),
            tenant: principal.tenant.0,
            uids: principal.uids.to_string(),
            gids: principal.gids.to_string(),
            qos: principal.qos,
            until: user.until,
            revoked: user.revoked,
            credential: None,
            account: None,
            secret_holders: None,
        }
    }
}

/// The kind of user to add.
enum Kind {
    Local { inherits: bool },
    Service { group: String },
}

/// Runs a `weft user` subcommand.
pub(crate) async fn run(to: &ConnectArgs, command: UserCommand, json: bool) -> Result<(), Failure> {
    match command {
        UserCommand::Add {
            name,
            service_of,
            groups,
            roles,
            tenant,
            uids,
            gids,
            inherit,
            squash,
            qos,
            days,
            key_type,
            out,
        } => {
            let ids =
                |text: &str| text.parse().map(|ids| squashed(ids, squash)).map_err(|why: String| Failure::usage(why));
            let gids = ids(gids.as_deref().unwrap_or(&uids))?;
            let new = NewUser { name, groups, roles, tenant: 0, uids: ids(&uids)?, gids, qos, days };
            let kind = service_of.map_or(Kind::Local { inherits: inherit }, |group| Kind::Service { group });
            add(to, new, &tenant, kind, key_type.into(), out, json).await
        }
        UserCommand::Set { name, groups, roles } => set(to, name, groups, roles, json).await,
        UserCommand::Renew { name, days, key_type, out, replace } => {
            renew(to, &name, days, key_type.into(), out, replace, json).await
        }
        UserCommand::Bind(args) => super::bindings::bind(to, &args, json).await,
        UserCommand::Unbind(args) => super::bindings::unbind(to, &args, json).await,
        UserCommand::Bindings => super::bindings::list(to, json).await,
        UserCommand::List => list(to, json).await,
        UserCommand::Revoke { name, issued: false } => revoke(to, &name, json).await,
        UserCommand::Revoke { name, issued: true } => Box::pin(revoke_with_issued(to, &name, json)).await,
        UserCommand::Readmit { name } => readmit(to, &name, json).await,
        UserCommand::HandOver(args) => Box::pin(super::share::hand_over(to, args, json)).await,
        UserCommand::Whoami => whoami(to, json).await,
    }
}

/// Applies a squash rule to the id list. Nodes enforce only the list, not the rule.
fn squashed(mut ids: IdRanges, rule: Option<Squash>) -> IdRanges {
    match rule {
        Some(Squash::Root) => {
            ids.0.retain(|(_, last)| *last > 0);
            ids.0.iter_mut().for_each(|(first, _)| *first = (*first).max(1));
        }
        Some(Squash::None) if !ids.contains(0) => ids.0.insert(0, (0, 0)),
        _ => {}
    }
    ids
}

async fn add(
    to: &ConnectArgs,
    mut new: NewUser,
    tenant: &str,
    kind: Kind,
    key: KeyType,
    out: Option<PathBuf>,
    json: bool,
) -> Result<(), Failure> {
    let path = destination(out, &new.name, json)?;
    // Check before creating the user: a credential that cannot be written is lost.
    if path != Path::new(STDOUT) && path.symlink_metadata().is_ok() {
        return Err(Failure::new(format!("{} already exists", path.display())).hint("choose another file with --out"));
    }

    let client = connect(to).await?;
    let name = new.name.clone();
    new.tenant = tenants::number(&client, tenant).await.doing(format!("create user {name}"))?;
    if matches!(kind, Kind::Local { inherits: false }) {
        check_namesake(&client, &new).await?;
    }

    let added = match &kind {
        Kind::Local { .. } => client.add_user_with_key(new, key).await,
        Kind::Service { group } => client.add_service_user(&name, group, new.tenant, new.days, key).await,
    };
    let (user, credential) = added.doing(format!("create user {name}")).map_err(|failure| {
        if failure.what().is_some_and(|what| what.contains("already exists: revoke it first")) {
            failure.hint(format!("if you only lack its credential: weft user renew {name} --out FILE"))
        } else {
            failure
        }
    })?;
    if path == Path::new(STDOUT) {
        output::bytes(credential.print().as_bytes()).map_err(Failure::partial)?;
        output::note(format!("created user {name}"));
        return close(&client).await;
    }
    if let Err(error) = credential.store(&path) {
        let lost = Failure::new(format!("user {name} was created, but its credential could not be saved: {error}"));
        return Err(lost.hint(format!("issue another: weft user renew {name} --out FILE")).partial());
    }

    if json {
        output::json(&UserJson { credential: Some(path), ..UserJson::from(&user) })?;
    } else {
        output::line(format!("created user {name}; the credential is in {}", path.display()))?;
        if let Kind::Service { group } = &kind {
            output::note(format!("the members of {group} manage it; `weft key create --user {name}` gives it a key"));
        } else if let Some(uid) = user.principal.own_uid() {
            output::note(format!("the user has uid {uid}: the local user of each process is mapped to it"));
        } else if user.principal.uids.0.is_empty() {
            output::note("the user has no uids (--uids): root is mapped to `nobody`, and other uids are rejected");
        }
    }
    close(&client).await
}

fn destination(out: Option<PathBuf>, name: &str, json: bool) -> Result<PathBuf, Failure> {
    match out {
        Some(path) if json && path == Path::new(STDOUT) => {
            Err(Failure::usage("--out - and --json both need the output"))
        }
        out => Ok(out.unwrap_or_else(|| format!("{name}.credential").into())),
    }
}

/// Whether the caller manages a user of this name that is not revoked.
pub(super) async fn exists(client: &Client, name: &str) -> weft_client::Result<bool> {
    Ok(Box::pin(managed_users(client)).await?.iter().any(|user| user.name == name && !user.revoked))
}

/// Refuses a user who would get rights that were meant for a revoked one of the same name.
async fn check_namesake(client: &Client, new: &NewUser) -> Result<(), Failure> {
    let name = &new.name;
    let doing = format!("create user {name}");
    let users = client.users().await.doing(&doing)?;
    let mut namesakes = users.iter().filter(|user| user.principal.name == *name).peekable();
    if namesakes.peek().is_none() || !namesakes.all(|user| user.revoked) {
        return Ok(());
    }

    let policies = match client.governance().await {
        Err(error) if matches!(error.refusal(), Some(Refusal::UpgradeRequired { .. })) => return Ok(()),
        governance => governance.doing(&doing)?.rules.policies,
    };
    let tenant = TenantId(new.tenant);
    let unnamed = Principal { tenant, groups: new.groups.clone(), roles: new.roles.clone(), ..Principal::default() };
    let named = Principal { name: name.clone(), ..unnamed.clone() };
    let favours =
        |expr: &Expr| [TenantId(0), tenant].into_iter().any(|of| expr.admits(&named, of) && !expr.admits(&unnamed, of));
    let naming = policies.iter().filter(|policy| {
        named.sees(policy.tenant) && [&policy.read, &policy.write, &policy.approvers].into_iter().any(favours)
    });

    let mut naming: Vec<String> = naming.map(|policy| policy.name.clone()).collect();
    for (volume, protection) in client.governed_protections().await.doing(&doing)? {
        if favours(&protection.approvers) {
            naming.push(format!("the protection of {volume}:{}@{}", protection.path, protection.alias));
        }
    }
    if naming.is_empty() {
        return Ok(());
    }

    let why = format!("{doing}: a revoked user had that name, and these policies still name it: {}", naming.join(", "));
    Err(Failure::new(why).hint("add --inherit if it is the same person; otherwise change the policies, or the name"))
}

async fn set(
    to: &ConnectArgs,
    name: String,
    groups: Option<Vec<String>>,
    roles: Option<Vec<String>>,
    json: bool,
) -> Result<(), Failure> {
    let client = connect(to).await?;
    let doing = format!("change user {name}");
    let warnings = match &groups {
        Some(groups) => Box::pin(leaving_warnings(&client, &name, groups)).await,
        None => Ok(Vec::new()),
    };
    let may_demote = roles.as_ref().is_some_and(|roles| roles.iter().all(|role| role != ADMIN));
    let remaining =
        if may_demote { Box::pin(client.remaining_access(&name)).await } else { Ok(RemainingAccess::default()) };

    client.govern(Change::SetUser { name: name.clone(), groups, roles }).await.doing(&doing)?;
    for warning in remaining.doing(format!("list the remaining access of {name}"))?.issued.warnings(&name) {
        output::warning(&Failure::new(warning));
    }
    for warning in warnings.doing(format!("list the remaining access of {name}, whose groups have changed"))? {
        output::warning(&Failure::new(warning));
    }

    let users = client.users().await.doing(&doing)?;
    let Some(user) = users.iter().find(|user| user.principal.name == name && !user.revoked) else {
        return close(&client).await;
    };
    let services = client.service_users().await.doing(format!("list the remaining access of {name}"))?;

    let groups = user.principal.groups.join(",");
    let roles = user.principal.roles.join(",");
    match json {
        true => output::json(&UserJson::from(user))?,
        false => output::line(format!("user {name} has groups {} and roles {}", none(&groups), none(&roles)))?,
    }
    close(&client).await?;
    check_access_ended(&RemainingAccess::of_former_member(user, &services), &name, "changed")
}

/// The cluster cannot tell a leaver's copy of a secret from a job's, so ending it is left to the administrator.
fn check_access_ended(remaining: &RemainingAccess, name: &str, done: &str) -> Result<(), Failure> {
    match remaining.error(name) {
        Some(why) => Err(Failure::new(format!("the user is {done}, but {why}")).partial()),
        None => Ok(()),
    }
}

/// What a user keeps of the groups that are not among its new `groups`.
async fn leaving_warnings(client: &Client, name: &str, groups: &[String]) -> weft_client::Result<Vec<String>> {
    let users = client.users().await?;
    let Some(user) = users.iter().find(|user| user.principal.name == name && !user.revoked) else {
        return Ok(Vec::new());
    };
    let mut left = user.principal.groups.clone();
    left.retain(|group| !groups.contains(group));
    if left.is_empty() {
        return Ok(Vec::new());
    }

    let mut remaining = RemainingAccess::default();
    for other in users.iter().filter(|other| !other.revoked).map(|other| &other.principal) {
        let is_in_left_group = other.groups.iter().any(|group| left.contains(group));
        if other.is_service() && other.tenant == user.principal.tenant && is_in_left_group {
            remaining.service_users.push(other.name.clone());
        }
    }

    let mut warnings = remaining.warnings(name);
    warnings
        .push(format!("{name} still owns what they created: `weft user hand-over {name} --to USER PATH` ends that"));
    Ok(warnings)
}

async fn renew(
    to: &ConnectArgs,
    name: &str,
    days: u32,
    key: KeyType,
    out: Option<PathBuf>,
    replace: bool,
    json: bool,
) -> Result<(), Failure> {
    let path = destination(out, name, json)?;
    let client = connect(to).await?;
    let doing = format!("renew user {name}");
    let renewed = match own_service(&client, name).await.doing(&doing)? {
        Some(_) => client.renew_service_user(name, days, key).await,
        None => client.renew_user_with_key(name, days, key).await,
    };
    let (_, credential) = renewed.doing(&doing)?;
    if path == Path::new(STDOUT) {
        output::bytes(credential.print().as_bytes())?;
        return close(&client).await;
    }

    let stored = if replace { credential.replace(&path) } else { credential.store(&path) };
    stored.map_err(|error| {
        let hint = "choose another file with --out, or add --replace; the old credential is still valid";
        Failure::new(error.to_string()).hint(hint)
    })?;

    output::done(
        json,
        json!({ "name": name, "credential": path.to_string_lossy() }),
        format!("the new credential of user {name} is in {}", path.display()),
    )?;
    close(&client).await
}

async fn list(to: &ConnectArgs, json: bool) -> Result<(), Failure> {
    let client = connect(to).await?;
    let users = Box::pin(managed_users(&client)).await.doing("list the users")?;

    if json {
        output::json(&users)?;
    } else {
        use Align::{Left, Right};
        let mut table = Table::new([
            ("NAME", Left),
            ("ID", Right),
            ("ROLES", Left),
            ("GROUPS", Left),
            ("TENANT", Left),
            ("UIDS", Left),
            ("GIDS", Left),
            ("EXPIRES", Left),
        ]);

        let names = tenants::Names::fetch(&client, &Vec::from_iter(users.iter().map(|user| user.tenant))).await;
        for user in &users {
            let until =
                if user.revoked { "revoked".into() } else { human::time(Timestamp { secs: user.until, nanos: 0 }) };
            table.row([
                user.name.clone(),
                user.id.to_string(),
                user.roles.join(","),
                user.groups.join(","),
                names.of(user.tenant),
                user.uids.clone(),
                user.gids.clone(),
                until,
            ]);
        }
        output::line(table.render().trim_end())?;
    }

    close(&client).await
}

async fn managed_users(client: &Client) -> weft_client::Result<Vec<UserJson>> {
    let services = client.service_users().await?;
    let users: Vec<(User, Option<Account>)> = match acts_as_member(client).await? {
        true => services.iter().map(|service| (service.user.clone(), None)).collect(),
        false => client.users_with_accounts().await?,
    };

    let described = users.into_iter().map(|(user, account)| {
        let service = services.iter().find(|service| service.user.principal.id == user.principal.id);
        let secret_holders = service.map(|service| service.holders.clone());
        UserJson { account: account.map(describe_account), secret_holders, ..UserJson::from(&user) }
    });
    Ok(described.collect())
}

/// Whether the caller manages only the service users of its groups.
async fn acts_as_member(client: &Client) -> weft_client::Result<bool> {
    if !client.is_authenticated() {
        return Ok(false);
    }
    Ok(matches!(client.whoami().await?, Whoami::User(user) if !user.is_admin() && !user.groups.is_empty()))
}

/// The newest service user of this name, if the caller manages it as a member of its group.
async fn own_service(client: &Client, name: &str) -> weft_client::Result<Option<ServiceUser>> {
    if !acts_as_member(client).await? {
        return Ok(None);
    }
    Ok(client.service_users().await?.into_iter().rfind(|service| service.user.principal.name == name))
}

fn describe_account(account: Account) -> serde_json::Value {
    json!({
        "issuer": account.issuer,
        "subject": account.subject,
        "label": account.label,
        "signed_in_at": account.signed_in,
        "readmitted": account.is_readmitted,
    })
}

async fn revoke(to: &ConnectArgs, name: &str, json: bool) -> Result<(), Failure> {
    let client = connect(to).await?;
    let doing = format!("revoke user {name}");
    let remaining = match own_service(&client, name).await.doing(&doing)? {
        Some(service) => {
            client.revoke_service_user(&service).await.doing(&doing)?;
            RemainingAccess::default()
        }
        None => {
            // The report comes first, as callers may revoke themselves. Its failure must not prevent the revocation.
            let remaining = Box::pin(client.remaining_access(name)).await;
            client.revoke_user(name).await.doing(&doing)?;
            remaining.doing(format!("list the remaining access of {name}, who is now revoked"))?
        }
    };

    for warning in remaining.warnings(name) {
        output::warning(&Failure::new(warning));
    }
    let RemainingAccess { service_users, other_users, .. } = &remaining;
    output::done(
        json,
        json!({ "name": name, "revoked": true, "service_users": service_users, "other_users": other_users }),
        format!("revoked user {name}; this takes effect on every node within a second"),
    )?;
    close(&client).await?;
    check_access_ended(&remaining, name, "revoked")
}

async fn revoke_with_issued(to: &ConnectArgs, name: &str, json: bool) -> Result<(), Failure> {
    let client = connect(to).await?;
    let doing = format!("revoke user {name}");
    if matches!(client.whoami().await.doing(&doing)?, Whoami::User(caller) if caller.name == name) {
        return Err(Failure::usage("--issued needs another administrator than the one that is revoked"));
    }
    client.revoke_user(name).await.doing(&doing)?;

    let doing = format!("revoke the secrets that {name}, who is now revoked, has made");
    let revoked = Box::pin(client.revoke_issued(name)).await.doing(&doing)?;
    let mut remaining = Box::pin(client.remaining_access(name)).await.doing(&doing)?;
    remaining.issued.is_incomplete |= revoked.is_incomplete;

    let users = revoked.users.join(", ");
    let keys = revoked.keys.join(", ");
    output::done(
        json,
        json!({
            "name": name,
            "revoked": true,
            "service_users": remaining.service_users,
            "other_users": remaining.other_users,
            "revoked_users": revoked.users,
            "revoked_keys": revoked.keys,
        }),
        format!("revoked user {name}; further users: {}; keys: {}", none(&users), none(&keys)),
    )?;
    close(&client).await?;

    if !revoked.additions.is_empty() {
        let commands = revoked.additions.join("\n  ");
        output::note(format!("to add those users again with their files and shares:\n  {commands}"));
    }

    let issued = std::mem::take(&mut remaining.issued);
    for warning in [remaining.warnings(name), issued.warnings(name)].concat() {
        output::warning(&Failure::new(warning));
    }
    if !issued.credentials.is_empty() {
        let why = format!("{name} made your own credential: let another administrator repeat this");
        return Err(Failure::new(why).partial());
    }
    Ok(())
}

async fn readmit(to: &ConnectArgs, name: &str, json: bool) -> Result<(), Failure> {
    let client = connect(to).await?;
    client.readmit_user(name).await.doing(format!("readmit user {name}"))?;
    output::done(json, json!({ "name": name, "readmitted": true }), format!("{name} may sign in again"))?;
    close(&client).await
}

async fn whoami(to: &ConnectArgs, json: bool) -> Result<(), Failure> {
    let client = connect(to).await?;
    match client.whoami().await.doing("look up the current user")? {
        Whoami::Plain if json => output::json(&serde_json::json!({ "plain": true }))?,
        Whoami::Plain => output::line("anonymous: this is a plaintext cluster without authentication")?,
        Whoami::User(principal) => {
            let until = credential(to)?.map_or(0, |file| file.credential().until);
            let user = User { principal, until, revoked: false };
            let shown = UserJson::from(&user);
            if json {
                output::json(&shown)?;
            } else {
                output::line(format!("user {} (id {})", shown.name, shown.id))?;
                for (what, list) in [("groups", shown.groups.join(",")), ("roles", shown.roles.join(","))] {
                    if !list.is_empty() {
                        output::line(format!("{what}: {list}"))?;
                    }
                }
                if shown.tenant != 0 {
                    let names = tenants::Names::fetch(&client, &[shown.tenant]).await;
                    output::line(format!("tenant: {}", names.of(shown.tenant)))?;
                }
                output::line(format!("may act as uids {}, gids {}", none(&shown.uids), none(&shown.gids)))?;
                output::line(format!(
                    "the credential expires at {}",
                    human::time(Timestamp { secs: until, nanos: 0 })
                ))?;
            }
        }
    }
    close(&client).await
}

fn none(text: &str) -> &str {
    if text.is_empty() { "none" } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn squash_rules_affect_only_root() {
        for (ids, rule, listed) in [
            ("*", Some(Squash::Root), "1-4294967295"),
            ("0,1000", Some(Squash::Root), "1000"),
            ("1000", Some(Squash::None), "0,1000"),
            ("*", Some(Squash::None), "*"),
            ("1000", None, "1000"),
        ] {
            assert_eq!(squashed(ids.parse().unwrap(), rule).to_string(), listed);
        }
    }
}
