//! A server's certificate, which follows its files.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio::sync::watch;
use weft_proto::trust::provider;

const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// A certificate chain with its key. New connections get a renewed pair within a second, and files that are missing or
/// do not match leave the last good pair in use.
#[derive(Clone, Debug)]
pub struct Certificate(watch::Receiver<Arc<CertifiedKey>>);

/// Why the files cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
#[non_exhaustive]
pub struct CertificateError(String);

impl Certificate {
    /// Loads two PEM files, and watches them until all clones are dropped.
    pub fn load(chain: &Path, key: &Path) -> Result<Certificate, CertificateError> {
        let files = Files { chain: chain.into(), key: key.into() };
        let (sender, current) = watch::channel(Arc::new(files.read()?));

        // A thread of its own, since the files may be on a mount that hangs.
        let thread = std::thread::Builder::new().name("certificate".into()).spawn(move || files.follow(&sender));
        thread.map_err(|error| CertificateError(format!("watch the certificate: {error}")))?;
        Ok(Certificate(current))
    }

    /// For TLS 1.2 and 1.3.
    pub fn server_config(&self) -> Arc<ServerConfig> {
        let builder = ServerConfig::builder_with_provider(provider());
        let builder = builder.with_safe_default_protocol_versions().expect("ring has suites for both versions");
        Arc::new(builder.with_no_client_auth().with_cert_resolver(Arc::new(self.clone())))
    }

    /// The first certificate of the chain, in DER.
    pub fn leaf(&self) -> Vec<u8> {
        self.0.borrow().cert[0].to_vec()
    }

    /// Waits for a renewal that this clone has not waited for yet.
    pub async fn renewed(&mut self) {
        if self.0.changed().await.is_err() {
            std::future::pending().await
        }
    }
}

impl ResolvesServerCert for Certificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.borrow().clone())
    }
}

struct Files {
    chain: PathBuf,
    key: PathBuf,
}

impl Files {
    fn read(&self) -> Result<CertifiedKey, CertificateError> {
        let chain_name = self.chain.display();
        let key_name = self.key.display();

        let chain: Vec<_> = CertificateDer::pem_file_iter(&self.chain)
            .and_then(Iterator::collect)
            .map_err(|error| CertificateError(format!("read the certificate {chain_name}: {error}")))?;
        let key = PrivateKeyDer::from_pem_file(&self.key)
            .map_err(|error| CertificateError(format!("read the key {key_name}: {error}")))?;
        if chain.is_empty() {
            return Err(CertificateError(format!("{chain_name} holds no certificate in PEM")));
        }

        CertifiedKey::from_der(chain, key, &provider())
            .map_err(|error| CertificateError(format!("use {chain_name} with {key_name}: {error}")))
    }

    fn follow(&self, current: &watch::Sender<Arc<CertifiedKey>>) {
        let mut failures = 0_u64;
        while !current.is_closed() {
            std::thread::sleep(RELOAD_INTERVAL);
            match self.read() {
                Ok(pair) => {
                    failures = 0;
                    if pair.cert != current.borrow().cert {
                        current.send_replace(Arc::new(pair));
                    }
                }
                Err(error) => {
                    failures += 1;
                    // A renewal writes the two files one after the other, so one failure is normal.
                    if failures == 2 {
                        tracing::warn!(%error, "the previous certificate stays in use");
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine;

    use super::*;

    /// Writes a new pair, and returns the certificate.
    fn issue(chain: &Path, key: &Path) -> Vec<u8> {
        let pem = |label: &str, der: &[u8]| {
            format!(
                "-----BEGIN {label}-----\n{}\n-----END {label}-----\n",
                base64::prelude::BASE64_STANDARD.encode(der)
            )
        };
        let pair = rcgen::generate_simple_self_signed(["localhost".to_string()]).unwrap();
        std::fs::write(chain, pem("CERTIFICATE", pair.cert.der())).unwrap();
        std::fs::write(key, pem("PRIVATE KEY", &pair.signing_key.serialize_der())).unwrap();
        pair.cert.der().to_vec()
    }

    #[tokio::test]
    async fn only_a_matching_pair_is_loaded_and_a_renewal_replaces_it() {
        let dir = tempfile::tempdir().unwrap();
        let [chain, key, other] = ["chain", "key", "other"].map(|name| dir.path().join(name));
        let first = issue(&chain, &key);
        let mut certificate = Certificate::load(&chain, &key).unwrap();

        issue(&chain, &other);
        assert!(Certificate::load(&chain, &key).unwrap_err().to_string().starts_with("use "));
        assert!(Certificate::load(&key, &key).unwrap_err().to_string().contains("no certificate"));
        assert_eq!(certificate.leaf(), first);

        let second = issue(&chain, &key);
        certificate.renewed().await;
        assert_eq!(certificate.leaf(), second);
    }
}
