//! The credential file of a user or node: a certificate, its private key and the trusted CAs, in PEM. It must be
//! readable only by its owner.

use std::fmt;
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use zeroize::Zeroizing;

use super::keys::Identity;
use super::verify::is_cross;

/// The maximum size of a credential file in bytes.
const MAX_FILE: u64 = 256 << 10;
const UNTIL: &str = "# until ";

/// An error loading or storing a credential.
#[derive(Debug, thiserror::Error)]
pub enum CredentialError {
    /// The file cannot be read or written.
    #[error("credential {path}: {source}")]
    File {
        /// The file's path.
        path: String,
        /// The I/O error.
        source: io::Error,
    },
    /// The file is accessible to other users.
    #[error("credential {path} is accessible to other users (mode {mode:03o}): run chmod 600 {path}")]
    Open {
        /// The file's path.
        path: String,
        /// Its permission bits.
        mode: u32,
    },
    /// The file is not a valid credential.
    #[error(
        "{0} is not a valid credential: it must contain a certificate, its private key and the cluster's CA \
     certificate"
    )]
    Garbled(String),
}

/// A certificate with its private key, the trusted CAs and the expiry time.
#[derive(Clone)]
pub struct Credential {
    /// The certificate, key and CAs.
    pub held: Identity,
    /// The expiry time in Unix seconds. It is informational: the certificate is authoritative.
    pub until: i64,
}

impl fmt::Debug for Credential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Credential(until {})", self.until)
    }
}

impl Credential {
    /// Loads a credential from a file that only its owner can access.
    ///
    /// # Errors
    /// The file is accessible to other users, cannot be read, or is not a valid credential.
    pub fn load(path: &Path) -> Result<Credential, CredentialError> {
        Credential::load_unless(path, 0o077)
    }

    /// As [`Credential::load`], but the file's group may read it too (mode 440 or 640).
    ///
    /// # Errors
    /// As [`Credential::load`].
    pub fn load_group_readable(path: &Path) -> Result<Credential, CredentialError> {
        Credential::load_unless(path, 0o037)
    }

    fn load_unless(path: &Path, forbidden_mode: u32) -> Result<Credential, CredentialError> {
        let name = path.display().to_string();
        let failed = |source| CredentialError::File { path: name.clone(), source };
        let mut file = File::open(path).map_err(failed)?;
        let mode = file.metadata().map_err(failed)?.permissions().mode() & 0o777;
        if mode & forbidden_mode != 0 {
            return Err(CredentialError::Open { path: name, mode });
        }
        let mut text = Zeroizing::new(String::new());
        (&mut file).take(MAX_FILE).read_to_string(&mut text).map_err(failed)?;
        Credential::parse(&text).ok_or(CredentialError::Garbled(name))
    }

    /// Durably writes the credential to a new file that only its owner can read.
    ///
    /// # Errors
    /// The file exists or cannot be written.
    pub fn store(&self, path: &Path) -> Result<(), CredentialError> {
        let failed = |source| CredentialError::File { path: path.display().to_string(), source };
        if let Some(dir) = path.parent().filter(|dir| !dir.as_os_str().is_empty()) {
            std::fs::create_dir_all(dir).map_err(failed)?;
        }
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path).map_err(failed)?;
        file.write_all(self.print().as_bytes()).and_then(|()| file.sync_all()).map_err(failed)
    }

    /// Atomically replaces a credential file.
    ///
    /// # Errors
    /// The file cannot be written; it is left unchanged.
    pub fn replace(&self, path: &Path) -> Result<(), CredentialError> {
        let mut beside = path.as_os_str().to_owned();
        beside.push(format!(".{}.new", std::process::id()));
        let beside = Path::new(&beside);
        self.store(beside)?;
        std::fs::rename(beside, path).map_err(|source| {
            // Do not leave a private key behind in the temporary file.
            let _ = std::fs::remove_file(beside);
            CredentialError::File { path: path.display().to_string(), source }
        })
    }

    /// Builds a credential from a cluster's response. `others` holds the CA certificates and cross-certificates.
    pub fn of(
        certificate: Vec<u8>,
        key: Zeroizing<Vec<u8>>,
        others: impl IntoIterator<Item = Vec<u8>>,
        until: i64,
    ) -> Credential {
        let (authorities, crosses) = others.into_iter().partition(|der| !is_cross(der));
        Credential { held: Identity { certificate, key, authorities, crosses }, until }
    }

    /// Parses the PEM text of a credential.
    pub fn parse(text: &str) -> Option<Credential> {
        let until = text.lines().find_map(|line| line.strip_prefix(UNTIL)?.trim().parse().ok())?;
        let key = PrivatePkcs8KeyDer::from_pem_slice(text.as_bytes()).ok()?;
        let key = Zeroizing::new(key.secret_pkcs8_der().to_vec());
        let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
        let mut certificates = certificates.ok()?.into_iter().map(|der| der.to_vec());
        let certificate = certificates.next()?;
        let credential = Credential::of(certificate, key, certificates, until);
        (!credential.held.authorities.is_empty()).then_some(credential)
    }

    /// Formats the credential as PEM text.
    pub fn print(&self) -> Zeroizing<String> {
        let mut out = Zeroizing::new(String::from("# A credential of Weft. Whoever can read it is its holder.\n"));
        out.push_str(&format!("{UNTIL}{}\n", self.until));
        section(&mut out, "CERTIFICATE", &self.held.certificate);
        section(&mut out, "PRIVATE KEY", &self.held.key);
        for authority in self.held.authorities.iter().chain(&self.held.crosses) {
            section(&mut out, "CERTIFICATE", authority);
        }
        out
    }
}

pub(super) fn section(out: &mut String, what: &str, der: &[u8]) {
    let text = Zeroizing::new(STANDARD.encode(der));
    out.push_str(&format!("-----BEGIN {what}-----\n"));
    for line in text.as_bytes().chunks(64) {
        out.extend(line.iter().map(|byte| char::from(*byte)));
        out.push('\n');
    }
    out.push_str(&format!("-----END {what}-----\n"));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn some() -> Credential {
        let held = Identity {
            certificate: vec![1; 100],
            key: Zeroizing::new(b"a private key".to_vec()),
            authorities: vec![vec![2; 70], vec![3]],
            crosses: Vec::new(),
        };
        Credential { held, until: 12345 }
    }

    #[test]
    fn credential_round_trips_through_an_owner_only_file() {
        let dir = std::env::temp_dir().join(format!("weft-credential-{}", std::process::id()));
        let path = dir.join("deep/credential");
        some().store(&path).unwrap();
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        let read = Credential::load(&path).unwrap();
        assert_eq!((&read.held.certificate, &read.held.key), (&some().held.certificate, &some().held.key));
        assert_eq!((&read.held.authorities, read.until), (&some().held.authorities, 12345));
        assert!(some().store(&path).is_err(), "`store` never overwrites a file");
        Credential { until: 67890, ..some() }.replace(&path).unwrap();
        assert_eq!(Credential::load(&path).unwrap().until, 67890, "`replace` overwrites it");
        assert_eq!(path.parent().unwrap().read_dir().unwrap().count(), 1, "no temporary file is left");

        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o640)).unwrap();
        let refused = Credential::load(&path).unwrap_err().to_string();
        assert!(refused.contains("640") && refused.contains("chmod 600"), "{refused}");
        for (mode, usable) in [(0o440, true), (0o640, true), (0o660, false), (0o444, false)] {
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
            assert_eq!(Credential::load_group_readable(&path).is_ok(), usable, "{mode:o}");
        }
        std::fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn malformed_credentials_are_rejected_and_debug_output_hides_the_key() {
        assert!(Credential::parse("").is_none());
        let text = some().print();
        assert!(Credential::parse(&text.replace("PRIVATE", "PUBLIC")).is_none());
        assert!(Credential::parse(&text.replace("# until", "# since")).is_none());
        assert_eq!(format!("{:?} {:?}", some(), some().held), "Credential(until 12345) Identity");
    }
}
