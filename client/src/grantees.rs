//! The users and groups that ACLs name. `weft_dataops::sharing` has the same by path.

use bytes::Bytes;
use weft_core::entry::Cred;
use weft_core::governance::{GovernAnswer, GovernAsk, VolumeAsk};
use weft_core::ids::TenantId;
use weft_core::level::FeatureLevel;

use crate::client::Client;
use crate::error::Result;
use crate::governance::{is_too_new, unexpected};
use crate::volume::Volume;

/// How ACLs see a user.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct UserIds {
    /// The user's tenant.
    pub tenant: TenantId,
    /// `None` if the user may act as several uids, or as root.
    pub uid: Option<u32>,
    /// The gids of its named groups.
    pub gids: Vec<u32>,
    /// Whether it is revoked.
    pub is_revoked: bool,
    /// Whether another user has the same uid.
    pub is_uid_shared: bool,
}

/// In the order of the request; `None` for an id that is unknown, or another tenant's.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct IdNames {
    /// For the uids.
    pub users: Vec<Option<String>>,
    /// For the gids.
    pub groups: Vec<Option<(TenantId, String)>>,
}

impl Client {
    /// Whether the cluster has users, and feature level 12. Administrators only.
    async fn supports_shares(&self) -> Result<bool> {
        Ok(self.is_authenticated() && FeatureLevel(self.ask_promotions(None).await?.level) >= FeatureLevel::REFERENCES)
    }

    /// Looks up a user whose tenant the caller sees. Needs feature level 12.
    pub async fn user_ids(&self, name: &str) -> Result<Option<UserIds>> {
        match self.ask(GovernAsk::FindGrantee { name: name.into() }).await? {
            GovernAnswer::Grantee { tenant, uid, gids, is_revoked, is_uid_shared } => {
                Ok(Some(UserIds { tenant, uid, gids, is_revoked, is_uid_shared }))
            }
            GovernAnswer::Done => Ok(None),
            _ => Err(unexpected()),
        }
    }

    /// Names the ids of an inode's ACLs. A plaintext cluster, and nodes before feature level 12, know none.
    pub async fn name_ids(&self, uids: Vec<u32>, gids: Vec<u32>) -> Result<IdNames> {
        let unknown = IdNames { users: vec![None; uids.len()], groups: vec![None; gids.len()] };
        if !self.is_authenticated() {
            return Ok(unknown);
        }

        match self.ask(GovernAsk::NameGrantees { uids, gids }).await {
            Ok(GovernAnswer::GranteeNames { users, groups }) => Ok(IdNames { users, groups }),
            Ok(_) => Err(unexpected()),
            Err(error) if is_too_new(&error) => Ok(unknown),
            Err(error) => Err(error),
        }
    }
}

impl Volume {
    /// Ends or reduces the shares that were ended or reduced in `former`, which this volume replaces. Returns whether
    /// there were any.
    pub async fn keep_unshared(&self, former: &Volume) -> Result<bool> {
        if !self.client.supports_shares().await? {
            return Ok(false);
        }

        let users = self.client.governance().await?.users;
        let ranges = users.iter().filter(|user| user.uids.0.len() == 1).map(|user| user.uids.0[0]);
        let uids: Vec<u32> = ranges.filter(|(first, last)| first == last).map(|(uid, _)| uid).collect();

        let mut start = Bytes::new();
        let mut has_changed = false;
        loop {
            let ask = VolumeAsk::KeepUnshared { former: former.id(), uids: uids.clone(), start };
            let GovernAnswer::Inodes { list, next } = self.ask(&Cred::root(), ask).await? else {
                return Err(unexpected());
            };

            has_changed |= !list.is_empty();
            if next.is_empty() {
                return Ok(has_changed);
            }
            start = next;
        }
    }
}
