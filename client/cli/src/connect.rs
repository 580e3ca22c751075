//! Loads the credential and connects to the cluster.

use std::path::{Path, PathBuf};
use std::time::Duration;

use weft_client::{Client, ClientParts, ConnectOptions, Credential, CredentialError, LoadCredential};
use weft_core::site::trust::expires_soon;
use weft_proto::trust::issued_by;

use crate::args::ConnectArgs;
use crate::failure::{Doing, Failure};
use crate::{output, system};

/// Caps the time to connect: if no node responds, waiting for the full deadline does not help.
const CONNECT_WITHIN: Duration = Duration::from_secs(10);
const PROBE_WITHIN: Duration = Duration::from_secs(3);

/// A credential and the file that it was loaded from.
#[derive(Clone, Debug)]
pub(crate) struct Shown {
    path: PathBuf,
    credential: Credential,
    load: LoadCredential,
    /// Whether it came from the default path and not from an option.
    by_default: bool,
    /// Whether to reload it when the file is replaced.
    followed: bool,
}

impl Shown {
    /// Loads a credential from an explicit path.
    pub(crate) fn load(path: &Path) -> Result<Shown, Failure> {
        Shown::load_with(path, Credential::load)
    }

    fn load_with(path: &Path, load: LoadCredential) -> Result<Shown, Failure> {
        let credential = load(path).map_err(|error| match error {
            CredentialError::Open { mode, .. } if mode & 0o037 == 0 => Failure::new(error.to_string())
                .hint("if its group is meant to read it, add --credential-group-readable"),
            _ => Failure::new(error.to_string()),
        })?;
        Ok(Shown { path: path.to_path_buf(), credential, load, by_default: false, followed: false })
    }

    /// Whether the given CA signed it.
    pub(crate) fn is_signed_by(&self, authority: &[u8]) -> bool {
        issued_by(&self.credential.held.certificate, authority)
    }

    /// Enables reloading when the file is replaced, for long-running clients.
    pub(crate) fn followed(self) -> Shown {
        Shown { followed: true, ..self }
    }

    /// Warns if it expires soon.
    fn tell_end(&self) {
        let now = system::now_s();
        if expires_soon(self.credential.until, now) {
            let days = (self.credential.until - now).div_euclid(86_400);
            let path = self.path.display();
            output::note(format!("credential {path} expires in {days} days: request a new one (weft user renew)"));
        }
    }

    fn parts(&self) -> Result<ClientParts, Failure> {
        let parts = match self.followed {
            true => ClientParts::following_with(&self.credential, &self.path, self.load),
            false => ClientParts::with_credential(&self.credential),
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
pub(crate) fn credential(args: &ConnectArgs) -> Result<Option<Shown>, Failure> {
    let load = if args.credential_group_readable { Credential::load_group_readable } else { Credential::load };
    if let Some(path) = &args.credential {
        return Shown::load_with(path, load).map(Some);
    }
    match default_credential() {
        Some(path) if path.exists() => Ok(Some(Shown { by_default: true, ..Shown::load_with(&path, load)? })),
        _ => Ok(None),
    }
}

/// Connects to the cluster that the command line or the environment names.
pub(crate) async fn connect(args: &ConnectArgs) -> Result<Client, Failure> {
    let shown = credential(args)?;
    shown.iter().for_each(Shown::tell_end);
    connect_with(options(args), shown.as_ref()).await
}

/// The library's default options, with the addresses and timeout from the command line.
pub(crate) fn options(args: &ConnectArgs) -> ConnectOptions {
    let mut options = ConnectOptions::new(args.connect.iter().cloned());
    options.deadline = Duration::from_secs(args.timeout);
    options
}

/// Connects with these options and credential. Fails immediately if no node is listening.
pub(crate) async fn connect_with(options: ConnectOptions, shown: Option<&Shown>) -> Result<Client, Failure> {
    let within = options.deadline.min(CONNECT_WITHIN);
    let addrs = options.addrs.join(", ");
    let mut parts = match shown {
        Some(shown) => shown.parts()?,
        None => ClientParts::real(),
    };
    let mut answers = anyone_answers(&options.addrs, &parts).await;
    // A credential at the default path must not prevent access to a local plaintext `weft dev`.
    if shown.is_some_and(|shown| shown.by_default)
        && answers.is_err()
        && options.addrs.iter().all(|addr| is_local(addr))
    {
        let plain = ClientParts::real();
        if speaks_plain(&options, &plain).await {
            (parts, answers) = (plain, Ok(()));
        }
    }
    let why = match answers {
        Err(why) => why,
        Ok(()) => match tokio::time::timeout(within, Client::connect(options, parts)).await {
            Ok(Ok(client)) => return Ok(client),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no response within {} s", within.as_secs()),
        },
    };
    let failure = Failure::new(format!("connect to {addrs}: {why}"));
    Err(failure.hint(match shown {
        None if !why.contains("refused") => {
            "if the cluster uses TLS, give your credential with --credential FILE or WEFT_CREDENTIAL"
        }
        _ => {
            "start a cluster with `weft dev`, or give the addresses of your nodes with --connect HOST:PORT,.. or \
         WEFT_CONNECT"
        }
    }))
}

fn is_local(addr: &str) -> bool {
    let host = addr.rsplit_once(':').map_or(addr, |(host, _)| host).trim_matches(['[', ']']);
    host == "localhost" || host.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

async fn speaks_plain(options: &ConnectOptions, plain: &ClientParts) -> bool {
    let mut short = options.clone();
    short.deadline = PROBE_WITHIN;
    match tokio::time::timeout(PROBE_WITHIN, Client::connect(short, plain.clone())).await {
        Ok(Ok(client)) => client.close().await.is_ok(),
        Ok(Err(_)) | Err(_) => false,
    }
}

/// Succeeds if any address accepts a connection, including the TLS handshake if there is one.
async fn anyone_answers(addrs: &[String], parts: &ClientParts) -> Result<(), String> {
    let probe = |addr: &String| {
        let (addr, dial) = (addr.clone(), parts.dial.clone());
        Box::pin(async move {
            match tokio::time::timeout(PROBE_WITHIN, dial.dial(&addr)).await {
                Ok(connected) => connected.map(drop).map_err(|error| error.to_string()),
                Err(_) => Err(format!("no response within {} s", PROBE_WITHIN.as_secs())),
            }
        })
    };
    match futures::future::select_ok(addrs.iter().map(probe)).await {
        Ok(((), _)) => Ok(()),
        Err(why) => Err(why),
    }
}

/// Ends a client's sessions. Fails if written data could not be made durable.
pub(crate) async fn close(client: &Client) -> Result<(), Failure> {
    client.close().await.doing("end the session")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn where_nobody_listens_that_is_said_at_once_with_what_to_do() {
        let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = free.local_addr().unwrap().to_string();
        drop(free);
        let failure = connect_with(ConnectOptions::new([addr.clone()]), None).await.err().unwrap();
        assert!(failure.what().unwrap().contains(&addr) && failure.what().unwrap().contains("refused"), "{failure:?}");
        assert!(failure.next().unwrap().contains("weft dev"));
    }

    #[tokio::test]
    async fn plain_text_goes_to_no_other_machine() {
        // An address reserved for documentation. It is rejected before any packet is sent.
        let failure = connect_with(ConnectOptions::new(["192.0.2.7:7400"]), None).await.err().unwrap();
        let (what, next) = (failure.what().unwrap(), failure.next().unwrap());
        assert!(what.contains("192.0.2.7") && what.contains("plain text"), "{what}");
        assert!(next.contains("--credential"), "{next}");
    }
}
