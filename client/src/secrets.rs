//! What unattended processes need: cluster secrets, and the renewal of a gateway's credential.

use weft_core::entry::Cred;
use weft_core::level::FeatureLevel;
pub use weft_core::site::secrets::{ClusterSecret, Purpose};
use weft_proto::pb::{self, keys_request, trust_request::Ask};
use weft_proto::trust::Credential;

use crate::client::Client;
use crate::error::{Error, Result};
use crate::sign_in::{Certificate, CredentialRequest};
use crate::trust::KeyType;

impl Client {
    /// Adds a cluster secret, unless the cluster has it. Needs [`FeatureLevel::REFERENCES`].
    ///
    /// # Errors
    /// The caller is no cluster administrator, or the secret is revoked or has another purpose.
    pub async fn add_cluster_secret(&self, secret: &ClusterSecret) -> Result<()> {
        let purpose = secret.purpose.to_string();
        let wire = pb::ClusterSecret { id: secret.id, hash: secret.hash.clone(), purpose, ..Default::default() };
        self.call_trust_of(FeatureLevel::REFERENCES, Ask::AddSecret(wire)).await.map(drop)
    }

    /// Revokes a cluster secret for good. The nodes and credentials that it has given stay.
    ///
    /// # Errors
    /// The caller is no cluster administrator, or there is no such secret.
    pub async fn revoke_cluster_secret(&self, id: u64) -> Result<()> {
        self.call_trust_of(FeatureLevel::REFERENCES, Ask::RevokeSecret(id)).await.map(drop)
    }

    /// All cluster secrets, without their hashes.
    ///
    /// # Errors
    /// The caller is no cluster administrator.
    pub async fn cluster_secrets(&self) -> Result<Vec<ClusterSecret>> {
        let parse = |wire: pb::ClusterSecret| {
            let purpose = Purpose::parse(&wire.purpose).ok_or_else(|| Error::unexpected("a list of secrets"))?;
            let mut secret = ClusterSecret::new(wire.id, wire.hash, purpose);
            secret.added = wire.added;
            secret.is_revoked = wire.is_revoked;
            Ok(secret)
        };
        let reply = self.call_trust_of(FeatureLevel::REFERENCES, Ask::ListSecrets(true)).await?;
        reply.secrets.into_iter().map(parse).collect()
    }

    /// For a gateway: the successor of its credential `held`, if that expires within 60 days or the CA was rotated.
    ///
    /// # Errors
    /// The caller lacks the role `gateway`.
    pub async fn renew_gateway(&self, held: &Credential) -> Result<Option<Credential>> {
        let request = CredentialRequest::new(KeyType::default())?;
        let ask = pb::RenewGateway {
            until: held.until,
            authorities: held.held.authorities.iter().map(|der| der.clone().into()).collect(),
            public_key: request.public_key().to_vec().into(),
        };

        let ask = keys_request::Ask::RenewGateway(ask);
        let reply = self.call_keys_of(FeatureLevel::REFERENCES, Cred::root(), ask).await?;
        Ok(reply.certificate.map(|certificate| request.complete(Certificate::from_wire(certificate))))
    }
}
