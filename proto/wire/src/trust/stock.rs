//! A node's second certificate, for stock TLS clients.
//!
//! Weft's own certificates are Ed25519 and name only a URI. Stock clients verify a host name, and some (BoringSSL, and
//! so `grpcio`) do not accept Ed25519 keys. They get an ECDSA P-256 certificate with DNS names, from the same CA. It is
//! requested when the first such client connects and kept only in memory. It is discarded whenever the node's own
//! identity is replaced, so it follows renewals and CA rotations.

use std::sync::Arc;
use std::time::Duration;

use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair};
use rustls::server::ClientHello;
use rustls::{ServerConfig, SignatureScheme};
use tokio::sync::{Notify, watch};
use zeroize::Zeroizing;

use super::keys::NewKey;
use super::verify::VerifyError;

/// The DNS name in every node's certificate for stock clients. `node-ID.` in front of it names one node.
pub const SERVER_NAME: &str = "weft.internal";
/// How long a handshake waits for the certificate to be issued. Shorter than the handshake timeout.
const ISSUE_WAIT: Duration = Duration::from_secs(3);

/// Generates an ECDSA P-256 key pair.
///
/// # Errors
/// The system's random number generator failed.
pub fn new_p256_key() -> Result<NewKey, VerifyError> {
    let algorithm = &ECDSA_P256_SHA256_ASN1_SIGNING;
    let random = SystemRandom::new();
    let failed = |why: String| VerifyError::Handshake(format!("failed to generate a key: {why}"));
    let pkcs8 = EcdsaKeyPair::generate_pkcs8(algorithm, &random).map_err(|error| failed(error.to_string()))?;
    let pair =
        EcdsaKeyPair::from_pkcs8(algorithm, pkcs8.as_ref(), &random).map_err(|error| failed(error.to_string()))?;
    Ok(NewKey { private: Zeroizing::new(pkcs8.as_ref().to_vec()), public: pair.public_key().as_ref().to_vec() })
}

/// Weft's own clients send no server name and accept Ed25519.
pub(super) fn is_stock_client(hello: &ClientHello<'_>) -> bool {
    hello.server_name().is_some() || !hello.signature_schemes().contains(&SignatureScheme::ED25519)
}

#[derive(Default)]
pub(super) struct StockCertificate {
    config: watch::Sender<Option<Arc<ServerConfig>>>,
    demand: Notify,
}

impl StockCertificate {
    /// The server configuration, requesting it if there is none. `None` if it is not issued in time.
    pub(super) async fn get(&self) -> Option<Arc<ServerConfig>> {
        let mut config = self.config.subscribe();
        if config.borrow().is_none() {
            self.demand.notify_one();
        }
        tokio::time::timeout(ISSUE_WAIT, config.wait_for(Option::is_some)).await.ok()?.ok()?.clone()
    }

    pub(super) fn set(&self, config: Option<Arc<ServerConfig>>) {
        self.config.send_replace(config);
    }

    pub(super) async fn wanted(&self) {
        loop {
            self.demand.notified().await;
            if self.config.borrow().is_none() {
                return;
            }
        }
    }
}
