//! The users of an identity provider. They need [`crate::FeatureLevel::SIGN_IN`].
//!
//! A gateway verifies the provider's token, and then asks the cluster for a session or a certificate of that person.

use serde::{Deserialize, Serialize};
pub use weft_core::access::principal::FEDERATED;
use weft_core::entry::Cred;
use weft_core::governance::Change;
pub use weft_core::site::accounts::{MAX_LIFETIME_S, MAX_TEXT_BYTES, SignIn};
use weft_proto::pb::{self, keys_request, trust_request};
use weft_proto::trust::{Credential, Name, NewKey};

use crate::access_keys::{KeyDetails, first_details};
use crate::client::Client;
use crate::error::{Error, Result};
use crate::trust::{KeyType, User, parse_user};

/// The person behind a user.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Account {
    /// The provider's URL, followed by `#CLAIM` if the subject is from another claim than `sub`.
    pub issuer: String,
    /// The person's id at the provider.
    pub subject: String,
    /// The person's e-mail address or full name.
    pub label: String,
    /// The last sign-in, in Unix seconds.
    pub signed_in: i64,
    /// Whether the user is revoked, but the person may sign in again.
    pub is_readmitted: bool,
}

/// A user's certificate with the CAs to trust. It holds no secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Certificate {
    /// The certificate, in DER.
    pub own: Vec<u8>,
    /// The CAs and their cross-certificates, in DER.
    pub authorities: Vec<Vec<u8>>,
    /// Its expiry, in Unix seconds.
    pub until: i64,
}

impl Certificate {
    pub(crate) fn from_wire(wire: pb::Certificate) -> Certificate {
        let authorities = wire.authorities.iter().map(|der| der.to_vec()).collect();
        Certificate { own: wire.own.to_vec(), authorities, until: wire.until }
    }
}

/// A key pair that waits for its certificate. The private key stays in this process.
pub struct CredentialRequest(NewKey);

impl CredentialRequest {
    /// Generates the keys.
    ///
    /// # Errors
    /// The system has no source of randomness.
    pub fn new(key_type: KeyType) -> Result<CredentialRequest> {
        key_type.generate().map(CredentialRequest)
    }

    /// What the cluster certifies.
    pub fn public_key(&self) -> &[u8] {
        &self.0.public
    }

    /// Joins the private key and its certificate.
    pub fn complete(self, certificate: Certificate) -> Credential {
        Credential::of(certificate.own, self.0.private, certificate.authorities, certificate.until)
    }
}

impl Client {
    /// For a gateway: creates or updates a person's user, and returns a session of it with its secret.
    ///
    /// # Errors
    /// The caller lacks the role `gateway` or may not give these rights, or the user is revoked.
    pub async fn sign_in_for_session(&self, person: SignIn) -> Result<(KeyDetails, String)> {
        first_details(self.call_sign_in(person, &[]).await?.keys)
    }

    /// For a gateway: creates or updates a person's user, and certifies a [`CredentialRequest`] of that person.
    ///
    /// # Errors
    /// As [`Client::sign_in_for_session`], or the key is malformed.
    pub async fn sign_in_for_certificate(&self, person: SignIn, public_key: &[u8]) -> Result<(User, Certificate)> {
        let reply = self.call_sign_in(person, public_key).await?;
        let (user, certificate) = reply.user.zip(reply.certificate).ok_or_else(|| Error::unexpected("a sign-in"))?;
        Ok((parse_user(user)?, Certificate::from_wire(certificate)))
    }

    /// For a gateway that has refused a person: ends their credentials, sessions and keys. They may sign in again.
    ///
    /// # Errors
    /// The caller lacks the role `gateway`, or the cluster is below [`crate::FeatureLevel::REFERENCES`].
    pub async fn refuse_sign_in(&self, issuer: &str, subject: &str) -> Result<()> {
        self.govern(Change::RefuseSignIn { issuer: issuer.into(), subject: subject.into() }).await
    }

    /// As [`Client::users`], with the account of each person's latest user.
    ///
    /// # Errors
    /// The caller is not an administrator.
    pub async fn users_with_accounts(&self) -> Result<Vec<(User, Option<Account>)>> {
        let parse = |mut wire: pb::User| {
            let account = wire.account.take().map(|account| {
                let pb::Account { issuer, subject, label, signed_in, is_readmitted } = account;
                Account { issuer, subject, label, signed_in, is_readmitted }
            });
            Ok((parse_user(wire)?, account))
        };
        self.call_trust(trust_request::Ask::ListUsers(true)).await?.users.into_iter().map(parse).collect()
    }

    /// Lets a revoked person sign in again, as a new user with the same name and uid. Old keys and grants stay void.
    ///
    /// # Errors
    /// The caller is not the user's administrator, or there is no such revoked user.
    pub async fn readmit_user(&self, name: &str) -> Result<()> {
        self.govern(Change::Readmit { name: name.into() }).await
    }

    /// The uid and gid that this client acts as, if its credential comes from a sign-in or is a service user's.
    /// In a process other than root's, also if the cluster chose the user's uid.
    pub fn federated_ids(&self) -> Option<(u32, u32)> {
        match self.shared.parts.dial.shown().as_deref() {
            Some(Name::User(user)) => user.principal.federated_ids().or_else(|| self.shared.adopted_ids()),
            Some(Name::Node(_)) | None => None,
        }
    }

    async fn call_sign_in(&self, person: SignIn, public_key: &[u8]) -> Result<pb::KeysReply> {
        let SignIn { issuer, subject, label, names, groups, roles, tenant, uid, gid, uid_seed, lifetime_s, .. } =
            person;
        let public_key = public_key.to_vec().into();
        let ask = pb::SignIn {
            issuer,
            subject,
            label,
            names,
            groups,
            roles,
            tenant,
            uid,
            gid,
            uid_seed,
            lifetime_s,
            public_key,
        };
        self.call_newer_keys(Cred::root(), keys_request::Ask::SignIn(ask)).await
    }
}
