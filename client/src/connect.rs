//! Finding and connecting to a cluster from a real process: the environment, the credential file, and quick failure
//! when no node listens.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout_at};
use weft_core::entry::Cred;
use weft_core::ids::SiteId;
use weft_proto::trust::{Credential, CredentialError};

use crate::address::{AddressError, parse_list};
use crate::client::Client;
use crate::context::{ContextError, Selection};
use crate::credential::{LoadCredential, holder, is_from_sign_in, needs_renewal};
use crate::env::{ClientEnv, Dial};
use crate::options::ConnectOptions;
use crate::pool::Pool;

/// Caps the time to connect: if no node responds, waiting for the full deadline does not help.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const PROBE_INTERVAL: Duration = Duration::from_millis(200);

/// Why connecting failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// `WEFT_CONNECT` or the options hold no address, or a malformed one.
    #[error("{0:?} is not a list of node addresses, separated by commas: {why}", why = address_problem(.0))]
    Address(String),
    /// The credential file is unreadable, malformed, or readable by others.
    #[error(transparent)]
    CredentialFile(#[from] CredentialError),
    /// The context does not exist, or the file of the contexts is malformed.
    #[error(transparent)]
    Context(#[from] ContextError),
    /// The credential is expired or not yet valid.
    #[error("credential {}: {why}", path.display())]
    Credential {
        /// The file.
        path: PathBuf,
        /// The verification error.
        why: String,
    },
    /// No address accepted a connection, or the TLS handshake failed.
    #[error("connect to {addrs}: {source}")]
    Unreachable {
        /// The addresses that were tried.
        addrs: String,
        /// The error of the last one.
        source: io::Error,
    },
    /// A node responded, but did not admit the client.
    #[error("connect to {addrs}: {source}")]
    Rejected {
        /// The addresses that were tried.
        addrs: String,
        /// The node's error.
        source: crate::Error,
    },
}

/// A credential and the file that it was loaded from.
#[derive(Clone, Debug)]
pub struct CredentialFile {
    path: PathBuf,
    credential: Credential,
    load: LoadCredential,
    /// Whether it was found at the default path, and not named.
    by_default: bool,
    reloading: bool,
}

impl CredentialFile {
    /// Loads a file that only its owner can read.
    pub fn load(path: &Path) -> Result<CredentialFile, CredentialError> {
        CredentialFile::load_with(path, Credential::load, false)
    }

    /// Loads `named`, or else the file at [`CredentialFile::default_path`] if there is one.
    pub fn find(named: Option<&Path>, group_readable: bool) -> Result<Option<CredentialFile>, CredentialError> {
        let load = if group_readable { Credential::load_group_readable } else { Credential::load };
        let path = named.map(Path::to_path_buf).or_else(|| CredentialFile::default_path().filter(|path| path.exists()));
        path.map(|path| CredentialFile::load_with(&path, load, named.is_none())).transpose()
    }

    fn load_with(path: &Path, load: LoadCredential, by_default: bool) -> Result<CredentialFile, CredentialError> {
        Ok(CredentialFile { path: path.to_path_buf(), credential: load(path)?, load, by_default, reloading: false })
    }

    /// `~/.config/weft/credential`, following the XDG base directory specification.
    pub fn default_path() -> Option<PathBuf> {
        let home = || variable("HOME").map(|home| home.join(".config"));
        Some(variable("XDG_CONFIG_HOME").or_else(home)?.join("weft/credential"))
    }

    /// Makes the client reload the file when it is replaced, so that a long-running client survives a renewal.
    #[must_use]
    pub fn reloading(self) -> CredentialFile {
        CredentialFile { reloading: true, ..self }
    }

    /// Where it was loaded from.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The certificate, its key and the trusted CAs.
    pub fn credential(&self) -> &Credential {
        &self.credential
    }

    /// Whether it comes from `weft login`, which is then also the way to renew it.
    pub fn is_from_sign_in(&self) -> bool {
        is_from_sign_in(&self.credential)
    }

    /// The cluster and the user of a credential, even if it has expired.
    pub fn holder_of(credential: &Credential) -> Option<(SiteId, String)> {
        holder(credential).map(|user| (user.site, user.principal.name))
    }

    /// The file's present contents.
    pub fn read_again(&self) -> Result<Credential, CredentialError> {
        (self.load)(&self.path)
    }

    /// Whether the file is now of a new user with the same name, as after that was revoked and added again, or after
    /// the cluster was restored.
    pub fn has_successor(&self) -> bool {
        let later = self.read_again().ok().and_then(|later| holder(&later));
        holder(&self.credential).zip(later).is_some_and(|(first, later)| {
            first.principal.name == later.principal.name
                && (first.site, first.principal.id) != (later.site, later.principal.id)
        })
    }

    /// Whether its holder should be told to renew it, at `now` in Unix seconds.
    pub fn needs_renewal(&self, now: i64) -> bool {
        needs_renewal(&self.credential, now)
    }

    fn parts(&self) -> Result<ClientEnv, ConnectError> {
        let parts = match self.reloading {
            // A program that connects again may do so long after it read the file.
            true => ClientEnv::with_credential_loader(&self.credential, &self.path, self.load).or_else(|why| {
                let renewed = (self.load)(&self.path).map_err(|_| why)?;
                ClientEnv::with_credential_loader(&renewed, &self.path, self.load)
            }),
            false => ClientEnv::with_credential(&self.credential),
        };
        parts.map_err(|why| {
            let remedy = if self.is_from_sign_in() { ": sign in again with `weft login`" } else { "" };
            ConnectError::Credential { path: self.path.clone(), why: format!("{why}{remedy}") }
        })
    }
}

/// Where to connect, and as which user.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Connector {
    /// Addresses, timeouts and cache sizes.
    pub options: ConnectOptions,
    /// `None` connects without TLS, which only works on loopback.
    pub credential: Option<CredentialFile>,
    /// Whether to wait for nodes that are down or still starting, until the deadline in `options`. Off by default.
    pub waits_for_nodes: bool,
}

impl Connector {
    /// Explicit options and credential.
    pub fn new(options: ConnectOptions, credential: Option<CredentialFile>) -> Connector {
        Connector { options, credential, waits_for_nodes: false }
    }

    /// The defaults of the `weft` command. The credential is reloaded when its file is replaced.
    ///
    /// | variable | default |
    /// |---|---|
    /// | `WEFT_CONTEXT` | the current [context](crate::Contexts), unless `WEFT_CONNECT` is set |
    /// | `WEFT_CONNECT` | `127.0.0.1:7400` |
    /// | `WEFT_CREDENTIAL` | [`CredentialFile::default_path`], if that file exists |
    /// | `WEFT_CREDENTIAL_GROUP_READABLE` | off |
    pub fn from_env() -> Result<Connector, ConnectError> {
        Connector::from_env_or(None, None)
    }

    /// As [`Connector::from_env`], but a list of addresses or a credential file that is given takes precedence.
    pub fn from_env_or(addrs: Option<&str>, credential: Option<&Path>) -> Result<Connector, ConnectError> {
        Connector::from_context_or_env(None, addrs, credential)
    }

    /// As [`Connector::from_env_or`], with the addresses and credential of this context if one is named.
    pub fn from_context_or_env(
        context: Option<&str>,
        addrs: Option<&str>,
        credential: Option<&Path>,
    ) -> Result<Connector, ConnectError> {
        let text = |name| variable(name).map(|value| value.to_string_lossy().into_owned());
        let selection = Selection::from_env_or(context, addrs.is_some());
        let context = selection.load()?;

        let saved = context.as_ref().map(|context| context.connect.join(","));
        let addrs =
            parse_addresses(addrs.or(saved.or_else(|| text("WEFT_CONNECT")).as_deref()).unwrap_or("127.0.0.1"))?;

        let context = context.unwrap_or_default();
        let group_readable = context.credential_group_readable
            || text("WEFT_CREDENTIAL_GROUP_READABLE")
                .is_some_and(|on| ["1", "y", "yes", "t", "true", "on"].contains(&on.to_lowercase().as_str()));
        let from_env = variable("WEFT_CREDENTIAL").filter(|_| !matches!(selection, Selection::Named(_)));
        let credential = credential.or(from_env.as_deref()).or(context.credential.as_deref());
        let credential = CredentialFile::find(credential, group_readable)?;

        Ok(Connector::new(ConnectOptions::new(addrs), credential.map(CredentialFile::reloading)))
    }

    /// Connects. Without [`Connector::waits_for_nodes`], it fails at once if no node is listening, and within 15 seconds
    /// if none responds.
    pub async fn connect(self) -> Result<Client, ConnectError> {
        let Connector { mut options, credential, waits_for_nodes } = self;
        options.addrs = parse_addresses(&options.addrs.join(","))?;

        let limit = if waits_for_nodes { options.deadline } else { options.deadline.min(CONNECT_TIMEOUT) };
        let end = Instant::now() + limit;
        let addrs = options.addrs.join(", ");
        let reachable = match credential.as_ref().map_or_else(|| Ok(ClientEnv::real()), CredentialFile::parts) {
            Ok(parts) => match reach(&options.addrs, &parts, limit, waits_for_nodes).await {
                Ok(()) => Ok(parts),
                Err(source) => Err(ConnectError::Unreachable { addrs: addrs.clone(), source }),
            },
            Err(error) => Err(error),
        };

        let parts = match reachable {
            Ok(parts) => parts,
            Err(error) => {
                // A credential at the default path must not prevent access to a local `weft dev`, which has no TLS.
                let is_silent = matches!(&error, ConnectError::Unreachable { source, .. } if source.kind() == io::ErrorKind::TimedOut);
                if credential.is_some_and(|file| file.by_default)
                    && !is_silent
                    && options.addrs.iter().all(|addr| is_local(addr))
                    && probe_any(&options.addrs, &ClientEnv::real(), limit).await.is_ok()
                    && let Ok(Ok(client)) =
                        timeout_at(end, connect_as_process(Arc::default(), options, ClientEnv::real())).await
                {
                    return Ok(client);
                }
                return Err(error);
            }
        };

        match timeout_at(end, connect_as_process(Arc::default(), options, parts)).await {
            Ok(Ok(client)) => Ok(client),
            Ok(Err(source)) => Err(ConnectError::Rejected { addrs, source }),
            Err(_) => Err(ConnectError::Unreachable { addrs, source: timed_out(limit) }),
        }
    }
}

/// Connects, and names this process in its sessions. A simulated client must not: its messages would vary between runs.
#[allow(clippy::disallowed_methods, reason = "only a real process calls this")]
pub(crate) async fn connect_as_process(
    pool: Arc<Pool>,
    options: ConnectOptions,
    env: ClientEnv,
) -> crate::Result<Client> {
    let client = Client::connect_in(pool, options, env).await?;
    client.shared.process_uid.get_or_init(|| rustix::process::geteuid().as_raw());

    // They only label the sessions, so either may be missing.
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default().trim().to_string();
    let host = read("/proc/sys/kernel/hostname");
    let program = read("/proc/self/comm");
    client.shared.servers.describe_process(weft_proto::pb::ClientProcess { host, pid: std::process::id(), program });
    Ok(client)
}

/// The effective user, groups and umask of this process.
#[allow(clippy::disallowed_methods, reason = "only a real process calls this")]
pub fn process_cred() -> Cred {
    use rustix::process::{getegid, geteuid, getgroups};
    // umask(2) cannot read the mask without changing it, which would race with other threads.
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let umask = status.lines().find_map(|line| u16::from_str_radix(line.strip_prefix("Umask:")?.trim(), 8).ok());
    Cred {
        uid: geteuid().as_raw(),
        gid: getegid().as_raw(),
        gids: getgroups().unwrap_or_default().into_iter().map(|gid| gid.as_raw()).collect(),
        pid: std::process::id(),
        umask: umask.unwrap_or(0o022),
        ..Cred::default()
    }
}

pub(crate) fn variable(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}

/// Normalises a comma-separated list, each item as [`crate::parse_address`] does. Empty items are skipped.
pub fn parse_addresses(list: &str) -> Result<Vec<String>, ConnectError> {
    parse_list(list).map_err(|_| ConnectError::Address(list.into()))
}

fn address_problem(list: &str) -> AddressError {
    parse_list(list).err().unwrap_or(AddressError::Malformed)
}

fn is_local(addr: &str) -> bool {
    let host = addr.rsplit_once(':').map_or(addr, |(host, _)| host).trim_matches(['[', ']']);
    host == "localhost" || host.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

fn timed_out(after: Duration) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, format!("no response within {} s", after.as_secs()))
}

/// Probes for up to `limit`: once, or `repeatedly` while nodes may still come up.
async fn reach(addrs: &[String], parts: &ClientEnv, limit: Duration, repeatedly: bool) -> io::Result<()> {
    let end = Instant::now() + limit;
    loop {
        let left = end.saturating_duration_since(Instant::now());
        let Err(error) = probe_any(addrs, parts, left.min(CONNECT_TIMEOUT)).await else { return Ok(()) };

        let is_untrusted = error.kind() == io::ErrorKind::PermissionDenied;
        if !repeatedly || is_untrusted || Instant::now() + 2 * PROBE_INTERVAL >= end {
            return Err(if error.kind() == io::ErrorKind::TimedOut { timed_out(limit) } else { error });
        }
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
}

/// Succeeds if a node answers at any address.
async fn probe_any(addrs: &[String], parts: &ClientEnv, limit: Duration) -> io::Result<()> {
    let probes = addrs.iter().map(|addr| Box::pin(probe(&*parts.dial, addr)));
    tokio::time::timeout(limit, futures::future::select_ok(probes)).await.map_err(|_| timed_out(limit))?.map(drop)
}

/// Completes the TLS handshake. Without a credential, it checks instead that the node expects none.
async fn probe(dial: &dyn Dial, addr: &str) -> io::Result<()> {
    const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    const TLS_ALERT: u8 = 21;

    let mut link = dial.dial(addr).await?;
    if dial.shown().is_none()
        && link.write_all(HTTP2_PREFACE).await.is_ok()
        && matches!(link.read_u8().await, Ok(TLS_ALERT))
    {
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, "the cluster uses TLS, and needs a credential"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::env::Link;

    /// A node that refuses connections at first, and then accepts them but answers only once it has started.
    struct Starting {
        listens: Instant,
        answers: Instant,
    }

    #[async_trait::async_trait]
    impl Dial for Starting {
        async fn dial(&self, _: &str) -> io::Result<Link> {
            if Instant::now() < self.listens {
                return Err(io::ErrorKind::ConnectionRefused.into());
            }
            tokio::time::sleep_until(self.answers).await;
            Ok(Link::new(tokio::io::duplex(1).0))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_starting_node_is_awaited_until_the_limit() {
        use io::ErrorKind::{ConnectionRefused, TimedOut};
        let seconds = Duration::from_secs;

        for (listens, answers, repeatedly, expected, took) in [
            (2, 20, true, Ok(()), 20),
            (2, 40, true, Err(TimedOut), 25),
            (40, 40, true, Err(ConnectionRefused), 24),
            (2, 2, false, Err(ConnectionRefused), 0),
            (0, 5, false, Ok(()), 5),
        ] {
            let began = Instant::now();
            let node = Starting { listens: began + seconds(listens), answers: began + seconds(answers) };
            let parts = ClientEnv { dial: Arc::new(node), ..ClientEnv::real() };

            let reached = reach(&["node:7400".into()], &parts, seconds(25), repeatedly).await;
            assert_eq!((reached.map_err(|error| error.kind()), began.elapsed().as_secs()), (expected, took));
        }
    }

    #[test]
    fn address_lists_are_accepted_as_people_type_them() {
        assert_eq!(parse_addresses(" a, b:1,::1,").expect("valid"), ["a:7400", "b:1", "[::1]:7400"]);
        for bad in ["", " , ", "a:0", "a:port", ":7400", "a,b:70000"] {
            assert!(matches!(parse_addresses(bad), Err(ConnectError::Address(_))), "{bad}");
        }
    }

    #[tokio::test]
    async fn a_url_with_a_path_is_refused_before_connecting() {
        let options = ConnectOptions::new(["http://127.0.0.1:1/data"]);

        let error = Connector::new(options.clone(), None).connect().await.err().expect("invalid");
        assert!(error.to_string().contains("remove `/data`"), "{error}");

        let error = Client::connect(options, ClientEnv::real()).await.err().expect("invalid");
        assert!(error.to_string().contains("remove `/data`"), "{error}");
    }
}
