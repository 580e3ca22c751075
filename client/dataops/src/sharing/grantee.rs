//! Users and groups by name, and the ACL entries that stand for them.

use std::fmt;
use std::str::FromStr;

use weft_client::fs::Fs;
use weft_client::governance::{Change, Rules, TenantId};
use weft_client::grantees::UserIds;
use weft_core::access::{Who, group_gids};

use crate::error::{Error, Result};

/// Written as `g:GROUP`, `g:TENANT/GROUP`, `u:USER` or `others`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Grantee {
    /// Without `TENANT/`, it is a group of the volume's tenant, or else of the caller's.
    Group(String),
    /// A user with a uid of its own.
    User(String),
    /// All whom the mode admits beside the owner. They can only be removed.
    Others,
}

impl FromStr for Grantee {
    type Err = Error;

    fn from_str(text: &str) -> Result<Grantee> {
        match text.split_once(':') {
            Some(("g", name)) if !name.is_empty() => Ok(Grantee::Group(name.into())),
            Some(("u", name)) if !name.is_empty() => Ok(Grantee::User(name.into())),
            None if text == "others" => Ok(Grantee::Others),
            _ => Err(Error::Invalid(format!("{text:?} names no group or user: write g:GROUP or u:USER"))),
        }
    }
}

impl fmt::Display for Grantee {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Grantee::Group(name) => write!(f, "g:{name}"),
            Grantee::User(name) => write!(f, "u:{name}"),
            Grantee::Others => f.write_str("others"),
        }
    }
}

/// A grantee as ACLs see it.
pub(super) struct Subject {
    pub(super) name: String,
    pub(super) who: Who,
    /// The group gids that it carries.
    pub(super) gids: Vec<u32>,
}

/// Resolves names for one volume.
pub(super) struct Resolver {
    fs: Fs,
    rules: Rules,
    volume_tenant: TenantId,
    /// The tenant of a group that is given without one.
    default_tenant: TenantId,
}

impl Resolver {
    pub(super) async fn new(fs: &Fs, volume_tenant: TenantId) -> Result<Resolver> {
        let rules = match fs.client().is_authenticated() {
            true => fs.client().governance().await?.rules,
            false => Rules::default(),
        };
        let own_tenant = fs.client().effective_cred(fs.cred())?.tenant;
        let default_tenant = if volume_tenant.0 == 0 { own_tenant } else { volume_tenant };
        Ok(Resolver { fs: fs.clone(), rules, volume_tenant, default_tenant })
    }

    /// Fails unless the entry would admit this grantee and no other.
    pub(super) async fn for_grant(&self, grantee: &Grantee) -> Result<Subject> {
        require_users(&self.fs)?;
        let name = grantee.to_string();
        match grantee {
            Grantee::Group(text) => {
                let (tenant, group) = self.split_group(text)?;
                let gid = self.gid(tenant, group)?;
                check_tenant(&name, tenant, self.volume_tenant)?;

                self.fs.client().govern(Change::ReserveGid { tenant, group: group.into() }).await?;
                Ok(Subject { name, who: Who::Group(gid), gids: vec![gid] })
            }
            Grantee::User(user) => {
                let ids = find_live_user(&self.fs, user).await?;
                check_tenant(&name, ids.tenant, self.volume_tenant)?;
                Ok(Subject { name, who: Who::User(own_uid(user, &ids)?), gids: ids.gids })
            }
            Grantee::Others => Err(Error::Invalid("`others` can only be removed: share with a group".into())),
        }
    }

    /// Also accepts revoked users, and `#ID` for an id without a name.
    pub(super) async fn for_removal(&self, grantee: &Grantee) -> Result<Subject> {
        let name = grantee.to_string();
        let number = |text: &str| text[1..].parse::<u32>().map_err(|_| Error::Invalid(format!("{text} is not an id")));
        let who = match grantee {
            Grantee::Others => Who::Others,
            Grantee::Group(text) if text.starts_with('#') => Who::Group(number(text)?),
            Grantee::User(text) if text.starts_with('#') => Who::User(number(text)?),
            Grantee::Group(text) => {
                let (tenant, group) = self.split_group(text)?;
                Who::Group(self.gid(tenant, group)?)
            }
            Grantee::User(user) => {
                let ids = find_user(&self.fs, user).await?;
                let uid = ids.uid.ok_or_else(|| no_own_uid(user))?;
                return Ok(Subject { name, who: Who::User(uid), gids: ids.gids });
            }
        };
        Ok(Subject { name, who, gids: Vec::new() })
    }

    /// The text that resolves to a group.
    pub(super) fn group_name(&self, tenant: TenantId, group: &str) -> String {
        match self.rules.tenant(tenant) {
            _ if tenant == self.default_tenant => group.into(),
            Some(known) => format!("{}/{group}", known.name),
            None => format!("{}/{group}", tenant.0),
        }
    }

    fn split_group<'a>(&self, text: &'a str) -> Result<(TenantId, &'a str)> {
        let Some((tenant, group)) = text.split_once('/') else { return Ok((self.default_tenant, text)) };
        if let Ok(number) = tenant.parse() {
            return Ok((TenantId(number), group));
        }

        match self.rules.tenants.iter().find(|known| known.name == tenant) {
            Some(known) => Ok((known.id, group)),
            None => Err(Error::NotFound(format!("there is no tenant {tenant}"))),
        }
    }

    fn gid(&self, tenant: TenantId, group: &str) -> Result<u32> {
        group_gids::gid(&self.rules, tenant, group).ok_or_else(|| {
            let id = tenant.0;
            Error::Invalid(format!("tenant {id} needs a name for its groups: `weft tenant create NAME --id {id}`"))
        })
    }
}

pub(super) async fn find_user(fs: &Fs, name: &str) -> Result<UserIds> {
    require_users(fs)?;
    let missing = || Error::NotFound(format!("there is no user {name}: a person becomes one at the first sign-in"));
    fs.client().user_ids(name).await?.ok_or_else(missing)
}

pub(super) async fn find_live_user(fs: &Fs, name: &str) -> Result<UserIds> {
    let ids = find_user(fs, name).await?;
    if ids.is_revoked { Err(Error::Invalid(format!("user {name} is revoked"))) } else { Ok(ids) }
}

/// The uid that stands for this user alone.
pub(super) fn own_uid(name: &str, ids: &UserIds) -> Result<u32> {
    match ids.uid {
        Some(uid) if !ids.is_uid_shared => Ok(uid),
        _ => Err(no_own_uid(name)),
    }
}

pub(super) fn check_tenant(name: &str, tenant: TenantId, volume_tenant: TenantId) -> Result<()> {
    if tenant.0 != 0 && volume_tenant.0 != 0 && tenant != volume_tenant {
        return Err(Error::Invalid(format!("{name} is of another tenant than the volume, and cannot see it")));
    }
    Ok(())
}

fn no_own_uid(name: &str) -> Error {
    Error::Invalid(format!(
        "user {name} has several uids, or the same as another user, so files cannot tell it from others: share with \
         a group instead"
    ))
}

fn require_users(fs: &Fs) -> Result<()> {
    match fs.client().is_authenticated() {
        true => Ok(()),
        false => Err(Error::Invalid("this needs users, and a cluster without TLS has none".into())),
    }
}
