//! Loads the credential and connects to the cluster.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use weft_client::{Client, ClientEnv, ConnectOptions, Credential, CredentialError, LoadCredential};
use weft_core::site::trust::expires_soon;
use weft_proto::trust::issued_by;

use crate::args::ConnectArgs;
use crate::failure::{Doing, Failure};
use crate::{output, system};

/// Caps the time to connect: if no node responds, waiting for the full deadline does not help.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// A credential and the file that it was loaded from.
#[derive(Clone, Debug)]
pub(crate) struct CredentialFile {
    path: PathBuf,
    credential: Credential,
    load: LoadCredential,
    /// Whether it came from the default path and not from an option.
    by_default: bool,
    /// Whether to reload it when the file is replaced.
    reloading: bool,
}

impl CredentialFile {
    /// Loads a credential from an explicit path.
    pub(crate) fn load(path: &Path) -> Result<CredentialFile, Failure> {
        CredentialFile::load_with(path, Credential::load)
    }

    fn load_with(path: &Path, load: LoadCredential) -> Result<CredentialFile, Failure> {
        let credential = load(path).map_err(|error| match error {
            CredentialError::Open { mode, .. } if mode & 0o037 == 0 => Failure::new(error.to_string())
                .hint("if its group is meant to read it, add --credential-group-readable"),
            _ => Failure::new(error.to_string()),
        })?;
        Ok(CredentialFile { path: path.to_path_buf(), credential, load, by_default: false, reloading: false })
    }

    /// Whether the given CA signed it.
    pub(crate) fn is_signed_by(&self, authority: &[u8]) -> bool {
        issued_by(&self.credential.held.certificate, authority)
    }

    /// Enables reloading when the file is replaced, for long-running clients.
    pub(crate) fn reloading(self) -> CredentialFile {
        CredentialFile { reloading: true, ..self }
    }

    /// Warns if it expires soon.
    fn warn_if_expiring(&self) {
        let now = system::now_s();
        if expires_soon(self.credential.until, now) {
            let days = (self.credential.until - now).div_euclid(86_400);
            let path = self.path.display();
            output::note(format!("credential {path} expires in {days} days: request a new one (weft user renew)"));
        }
    }

    fn parts(&self) -> Result<ClientEnv, Failure> {
        let parts = match self.reloading {
            true => ClientEnv::with_credential_loader(&self.credential, &self.path, self.load),
            false => ClientEnv::with_credential(&self.credential),
        };
        parts.map_err(|why| {
            Failure::new(format!("credential {}: {why}", self.path.display()))
                .hint("ask the cluster's administrator for a new one: weft user add")
        })
    }
}

/// `~/.config/weft/credential`, following the XDG base directory specification.
pub(crate) fn default_credential() -> Option<PathBuf> {
    let config = std::env::var_os("XDG_CONFIG_HOME").filter(|folder| !folder.is_empty()).map(PathBuf::from);
    let home = || std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".config"));
    Some(config.or_else(home)?.join("weft/credential"))
}

/// Loads the credential from the command line, the environment or the default path.
pub(crate) fn credential(args: &ConnectArgs) -> Result<Option<CredentialFile>, Failure> {
    let load = if args.credential_group_readable { Credential::load_group_readable } else { Credential::load };
    if let Some(path) = &args.credential {
        return CredentialFile::load_with(path, load).map(Some);
    }
    match default_credential() {
        Some(path) if path.exists() => {
            Ok(Some(CredentialFile { by_default: true, ..CredentialFile::load_with(&path, load)? }))
        }
        _ => Ok(None),
    }
}

/// Connects to the cluster that the command line or the environment names.
pub(crate) async fn connect(args: &ConnectArgs) -> Result<Client, Failure> {
    let credential_file = credential(args)?;
    credential_file.iter().for_each(CredentialFile::warn_if_expiring);
    connect_with(options(args), credential_file.as_ref()).await
}

/// The library's default options, with the addresses and timeout from the command line.
pub(crate) fn options(args: &ConnectArgs) -> ConnectOptions {
    let mut options = ConnectOptions::new(args.connect.iter().cloned());
    options.deadline = Duration::from_secs(args.timeout);
    options
}

/// Connects with these options and credential. Fails immediately if no node is listening.
pub(crate) async fn connect_with(
    options: ConnectOptions,
    credential_file: Option<&CredentialFile>,
) -> Result<Client, Failure> {
    let within = options.deadline.min(CONNECT_TIMEOUT);
    let addrs = options.addrs.join(", ");
    let mut parts = match credential_file {
        Some(file) => file.parts()?,
        None => ClientEnv::real(),
    };
    let mut answers = probe_any(&options.addrs, &parts).await;
    // A credential at the default path must not prevent access to a local plaintext `weft dev`.
    if credential_file.is_some_and(|file| file.by_default)
        && answers.is_err()
        && options.addrs.iter().all(|addr| is_local(addr))
    {
        let plain = ClientEnv::real();
        if accepts_plaintext(&options, &plain).await {
            (parts, answers) = (plain, Ok(()));
        }
    }
    let refused = answers.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused);
    let why = match answers {
        Err(error) => error.to_string(),
        Ok(()) => match tokio::time::timeout(within, Client::connect(options, parts)).await {
            Ok(Ok(client)) => return Ok(client),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no response within {} s", within.as_secs()),
        },
    };
    let hint = if credential_file.is_none() && !refused {
        "if the cluster uses TLS, give your credential with --credential FILE or WEFT_CREDENTIAL"
    } else {
        "start a cluster with `weft dev`, or name your nodes with --connect HOST:PORT,.. or WEFT_CONNECT"
    };
    Err(Failure::new(format!("connect to {addrs}: {why}")).hint(hint))
}

fn is_local(addr: &str) -> bool {
    let host = addr.rsplit_once(':').map_or(addr, |(host, _)| host).trim_matches(['[', ']']);
    host == "localhost" || host.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

async fn accepts_plaintext(options: &ConnectOptions, plain: &ClientEnv) -> bool {
    let mut short = options.clone();
    short.deadline = PROBE_TIMEOUT;
    match tokio::time::timeout(PROBE_TIMEOUT, Client::connect(short, plain.clone())).await {
        Ok(Ok(client)) => client.close().await.is_ok(),
        Ok(Err(_)) | Err(_) => false,
    }
}

/// Succeeds if any address accepts a connection, including the TLS handshake if there is one.
async fn probe_any(addrs: &[String], parts: &ClientEnv) -> io::Result<()> {
    let probe = |addr: &String| {
        let (addr, dial) = (addr.clone(), parts.dial.clone());
        Box::pin(async move {
            match tokio::time::timeout(PROBE_TIMEOUT, dial.dial(&addr)).await {
                Ok(connected) => connected.map(drop),
                Err(_) => {
                    let why = format!("no response within {} s", PROBE_TIMEOUT.as_secs());
                    Err(io::Error::new(io::ErrorKind::TimedOut, why))
                }
            }
        })
    };
    futures::future::select_ok(addrs.iter().map(probe)).await.map(drop)
}

/// Ends a client's sessions. Fails if written data could not be made durable.
pub(crate) async fn close(client: &Client) -> Result<(), Failure> {
    client.close().await.doing("end the session")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_refused_connection_fails_at_once_with_a_hint() {
        let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = free.local_addr().unwrap().to_string();
        drop(free);
        let failure = connect_with(ConnectOptions::new([addr.clone()]), None).await.err().unwrap();
        assert!(failure.what().unwrap().contains(&addr) && failure.what().unwrap().contains("refused"), "{failure:?}");
        assert!(failure.next().unwrap().contains("weft dev"));
    }

    #[tokio::test]
    async fn plaintext_connections_to_remote_hosts_are_rejected() {
        // An address reserved for documentation. It is rejected before any packet is sent.
        let failure = connect_with(ConnectOptions::new(["192.0.2.7:7400"]), None).await.err().unwrap();
        let (what, next) = (failure.what().unwrap(), failure.next().unwrap());
        assert!(what.contains("192.0.2.7") && what.contains("plain text"), "{what}");
        assert!(next.contains("--credential"), "{next}");
    }
}
