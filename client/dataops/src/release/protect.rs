//! Protected aliases, and proposals to move them. The servers enforce both.

use std::collections::BTreeMap;

use weft_client::Whoami;
use weft_client::governance::{Change, Expr};
use weft_client::releases::AliasMove;
use weft_core::access::principal::ADMIN;
use weft_core::governance::GOVERNANCE;
use weft_core::site::access_keys::GATEWAY;

use super::alias::check_name;
use super::{Ref, Releases};
use crate::error::{At, Error, Result};
use crate::governance::proposals::{self, Proposal};

impl Releases {
    /// Lets only `approvers` set, roll back or remove an alias, which need not exist yet. `None` ends that.
    ///
    /// The path's owner and governors may protect an alias. After that, only its approvers and governors change the
    /// protection.
    pub async fn protect(&self, path: &str, alias: &str, approvers: Option<Expr>) -> Result<()> {
        let alias = check_name(alias)?;
        let ledger = self.ledger_to_govern(path).await?;
        if approvers.is_none() && !self.protections(path).await?.contains_key(alias) {
            return Err(Error::NotFound(format!("{}@{alias} is not protected", ledger.path)));
        }

        ledger.volume.protect_alias(self.fs.cred(), ledger.ino, alias, approvers).await.at(&ledger.path)
    }

    /// Warnings about roles in `approvers` that admit no user of the caller's tenant at `path`.
    pub async fn approver_warnings(&self, path: &str, approvers: &Expr) -> Result<Vec<String>> {
        let ledger = self.ledger_to_govern(path).await?;
        let Whoami::User(caller) = self.fs.client().whoami().await.at(&ledger.path)? else { return Ok(Vec::new()) };

        let mut warnings = Vec::new();
        for role in [ADMIN, GOVERNANCE, GATEWAY] {
            let mut holder = caller.clone();
            holder.roles = vec![role.into()];
            if approvers.matches(&holder) && !approvers.admits(&holder, ledger.volume.info().tenant) {
                warnings.push(format!(
                    "r:{role} admits no user of your tenant in this shared volume: to admit one, have an approver or a \
                     cluster administrator add u:NAME to the protection"
                ));
            }
        }
        Ok(warnings)
    }

    /// The protected aliases of a path, with their approvers.
    pub async fn protections(&self, path: &str) -> Result<BTreeMap<String, Expr>> {
        let ledger = self.ledger_to_govern(path).await?;
        let all = ledger.volume.protections(self.fs.cred(), ledger.ino).await.at(&ledger.path)?;
        Ok(all.into_iter().map(|each| (each.alias, each.approvers)).collect())
    }

    /// Asks the approvers of a protected alias to point it to a version. This withdraws the caller's earlier proposal
    /// for the alias.
    pub async fn propose(&self, path: &str, alias: &str, to: &Ref, message: &str) -> Result<Proposal> {
        let alias = check_name(alias)?;
        let ledger = self.ledger(path).await?;
        let release = ledger.release(to).await?;
        let path = &ledger.path;
        let version = release.info.version;

        let protections = ledger.volume.protections(self.fs.cred(), ledger.ino).await.at(path)?;
        let Some(protection) = protections.into_iter().find(|each| each.alias == alias) else {
            let remedy = format!("move it with `weft {} alias {path} {alias} {version}`", self.kind);
            return Err(Error::Invalid(format!("{path}@{alias} is not protected, so it has no approvers: {remedy}")));
        };
        if release.aliases.iter().any(|its| its == alias) {
            return Err(Error::Conflict(format!("{path}@{alias} points to version {version} already")));
        }

        let mut change = AliasMove::default();
        change.slot = ledger.volume.info().slot;
        change.path_in_volume = protection.path;
        change.path = path.clone();
        change.alias = alias.into();
        change.version = version;
        change.digest = release.info.digest;
        change.message = message.into();

        self.fs.client().govern(Change::Propose(change.clone())).await?;
        proposals::newest_own(&self.fs, &change).await
    }
}
