//! The service users of a group, which its members manage. They need [`FeatureLevel::REFERENCES`].

use weft_core::entry::Cred;
use weft_core::governance::{Change, GovernAnswer, GovernAsk};
use weft_core::level::FeatureLevel;
use weft_core::refusal::Refusal;
use weft_proto::pb::{self, keys_request::Ask};
use weft_proto::trust::Credential;

use crate::client::Client;
use crate::error::{Error, Result};
use crate::governance::is_too_new;
use crate::trust::{KeyType, User, parse_user};

/// A service user of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServiceUser {
    /// The user, whose only group is the one that manages it.
    pub user: User,
    /// The names of the users that got a credential or a key of it, its creator first.
    pub holders: Vec<String>,
}

impl Client {
    /// Creates a service user of `group`. The `tenant` 0 is the caller's, and 0 `days` are a year.
    ///
    /// # Errors
    /// The caller is neither in the group nor an administrator, or the name is not free.
    pub async fn add_service_user(
        &self,
        name: &str,
        group: &str,
        tenant: u32,
        days: u32,
        key: KeyType,
    ) -> Result<(User, Credential)> {
        let group = Some(group.to_string());
        let ask = pb::CertifyService { name: name.into(), group, tenant, days, ..Default::default() };
        Box::pin(self.certify_service(ask, key)).await
    }

    /// Issues another credential of a service user. Earlier ones stay valid.
    ///
    /// # Errors
    /// The caller manages no such service user.
    pub async fn renew_service_user(&self, name: &str, days: u32, key: KeyType) -> Result<(User, Credential)> {
        let ask = pb::CertifyService { name: name.into(), days, ..Default::default() };
        Box::pin(self.certify_service(ask, key)).await
    }

    /// Revokes a service user, with its credentials and keys.
    ///
    /// # Errors
    /// The caller does not manage it.
    pub async fn revoke_service_user(&self, service: &ServiceUser) -> Result<()> {
        self.govern(Change::RevokeServiceUser { user: service.user.principal.id }).await
    }

    /// The service users that the caller manages, including revoked ones, oldest first.
    ///
    /// # Errors
    /// No node replied within the deadline.
    pub async fn service_users(&self) -> Result<Vec<ServiceUser>> {
        if !self.is_authenticated() {
            return Ok(Vec::new());
        }

        let all = match self.ask(GovernAsk::ServiceUsers).await {
            Ok(GovernAnswer::ServiceUsers(all)) => all,
            Ok(_) => return Err(Error::unexpected("a user query")),
            // A cluster with a node that lacks the request has none.
            Err(error) if is_too_new(&error) => Vec::new(),
            Err(Error::Refused(Refusal::NotServed { .. })) => Vec::new(),
            Err(error) => return Err(error),
        };

        let listed = all.into_iter().map(|(user, holders)| {
            let user = User { principal: user.principal, until: user.until, revoked: user.revoked };
            ServiceUser { user, holders }
        });
        Ok(listed.collect())
    }

    async fn certify_service(&self, mut ask: pb::CertifyService, key: KeyType) -> Result<(User, Credential)> {
        let key = key.generate()?;
        ask.public_key = key.public.clone().into();
        let reply = self.call_keys_of(FeatureLevel::REFERENCES, Cred::root(), Ask::CertifyService(ask)).await?;

        let issued = reply.user.zip(reply.certificate);
        let (user, certificate) = issued.ok_or_else(|| Error::unexpected("a credential request"))?;
        let authorities = certificate.authorities.iter().map(|der| der.to_vec());
        let credential = Credential::of(certificate.own.to_vec(), key.private, authorities, certificate.until);
        Ok((parse_user(user)?, credential))
    }
}
