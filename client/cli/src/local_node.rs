//! Initialises, joins, starts and recovers a node on this machine, with the real disk, clock and network.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::JoinSet;
use weft_client::{ConnectError, ConnectOptions, Connector, Resources};
use weft_node::disk::RealDisk;
use weft_node::env::NodeEnv;
use weft_node::identity::{DataDir, DataDirLock, Identity};
use weft_node::node::Node;
use weft_node::real;
use weft_node::settings::variables::PREFIX;
use weft_node::settings::{Settings, SettingsError};
use weft_node::site::setup;
use weft_node::trust::key_store;
use weft_node::trust::recover_admin::{self, RecoverAdminError};
use weft_node::trust::token::JoinToken;
use weft_proto::link::{Loopback, Tcp};
use weft_proto::trust::{Credential, Fingerprint};

use crate::failure::{Doing, Failure};

/// A running node and the lock on its data directory.
pub(crate) struct Running {
    node: Node,
    /// Empty without TLS or metadata.
    covering: JoinSet<()>,
    _lock: DataDirLock,
}

impl Running {
    /// The advertised address.
    pub(crate) fn addr(&self) -> &str {
        self.node.addr()
    }

    /// Returns once the node stops serving.
    pub(crate) async fn ended(&self) {
        self.node.wait().await;
    }

    /// Stops the node cleanly.
    pub(crate) async fn shutdown(mut self) {
        self.covering.shutdown().await;
        self.node.shutdown().await;
    }
}

/// Reads a settings file alone.
pub(crate) fn load(config: &Path) -> Result<Settings, Failure> {
    Settings::load(config).map_err(settings_failure)
}

/// The settings of `--config`, and of the variables that take precedence.
pub(crate) fn settings(config: Option<&Path>) -> Result<Settings, Failure> {
    // The default is relative to the working directory, where a mistake would leave a node.
    if config.is_none()
        && std::env::var_os("WEFT_NODE_DATA").is_none_or(|data| data.to_string_lossy().trim().is_empty())
    {
        return Err(Failure::usage("the node has no settings").hint("give --config FILE, or set WEFT_NODE_DATA"));
    }
    settings_or_defaults(config)
}

/// As [`settings`], which need not name a data directory.
pub(crate) fn settings_or_defaults(config: Option<&Path>) -> Result<Settings, Failure> {
    Settings::load_with(config, &variables()).map_err(settings_failure)
}

/// The environment's variables that stand for settings.
pub(crate) fn variables() -> Vec<(String, String)> {
    let text = |text: OsString| text.to_string_lossy().into_owned();
    let all = std::env::vars_os().map(|(name, value)| (text(name), text(value)));
    all.filter(|(name, _)| name.starts_with(PREFIX)).collect()
}

fn settings_failure(error: SettingsError) -> Failure {
    Failure::new(error.to_string())
        .hint("`weft node --print-config` shows every setting with its description and default")
}

/// The identity in a data directory, whose node may be running.
pub(crate) async fn identity(settings: &Settings) -> Result<Option<Identity>, Failure> {
    let failed = |error: &dyn std::fmt::Display| Failure::new(format!("inspect {}: {error}", settings.data.display()));
    // Opening the directory would create it.
    if !settings.data.try_exists().map_err(|error| failed(&error))? {
        return Ok(None);
    }
    let disk = RealDisk::open(&settings.data).map_err(|error| failed(&error))?;
    DataDir(&disk).identity().await.map_err(|error| failed(&error))
}

/// Whether the node in a data directory trusts the CA that issued a token.
pub(crate) async fn trusts(settings: &Settings, token: &JoinToken) -> Result<bool, Failure> {
    let doing = format!("inspect {}", settings.data.display());
    let disk = RealDisk::open(&settings.data).doing(&doing)?;
    let own = key_store::read(&disk).await.map_err(|error| Failure::new(format!("{doing}: {error}")))?;
    Ok(own.is_some_and(|own| own.held.authorities.iter().any(|der| Fingerprint::of(der) == token.authority)))
}

/// Starts a node.
pub(crate) async fn start(settings: Settings) -> Result<Running, Failure> {
    let machine = Resources::get();
    let settings = settings.for_machine(machine);
    tracing::info!(
        cores = machine.cores_for(settings.threads),
        memory_mib = machine.memory_bytes >> 20,
        record_cache_mib = settings.records.cache_mib,
        "sized for this machine"
    );

    let data_dir = settings.data.display().to_string();
    let (mut parts, lock) = parts(&settings)?;
    let secure = key_store::read(&*parts.disk).await.map_err(|error| Failure::new(error.to_string()))?.is_some();
    if !secure {
        require_loopback(&settings)?;
        parts.dial = Arc::new(Loopback);
    }

    let node = Node::start_with_tiers(settings, parts, Arc::new(crate::tier_stores::Vaults)).await;
    let node = node.map_err(|error| Failure::new(format!("start the node in {data_dir}: {error}")))?;

    let mut covering = JoinSet::new();
    if secure && let Some(groups) = node.groups() {
        covering.spawn(crate::covering::run(groups.clone(), node.addr().to_string()));
    }
    Ok(Running { node, covering, _lock: lock })
}

/// Fails unless the node uses only loopback addresses, as plaintext clusters must.
fn require_loopback(settings: &Settings) -> Result<(), Failure> {
    match settings.beyond_loopback() {
        None => Ok(()),
        Some(addr) => Err(Failure::new(format!(
            "{addr} is reachable from other machines, but the cluster would use plaintext, which can be \
             read and modified in transit"
        ))
        .hint("create the cluster without --plain, or listen and advertise on 127.0.0.1")),
    }
}

/// Fails if the peer uses TLS, or is not on loopback: without TLS a remote peer cannot be authenticated.
async fn require_plaintext_peer(peer: &str) -> Result<(), Failure> {
    let options = ConnectOptions { deadline: Duration::from_secs(3), ..ConnectOptions::new([peer]) };
    match Connector::new(options, None).connect().await {
        Err(ConnectError::Unreachable { source, .. }) if source.kind() == ErrorKind::PermissionDenied => {
            Err(Failure::new(format!("join the cluster at {peer}: {source}")))
        }
        // The join itself reports an unreachable peer.
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Creates a cluster with a CA and its first node, and writes the administrator's credential to a file.
pub(crate) async fn init_tls(
    settings: &Settings,
    name: &str,
    groups: u32,
    replication: u8,
    credential: &Path,
) -> Result<Identity, Failure> {
    if credential.symlink_metadata().is_ok() {
        return Err(Failure::new(format!("{} already exists and may belong to another cluster", credential.display()))
            .hint("choose another file for the administrator's credential with --credential FILE"));
    }

    let (parts, _lock) = parts(settings)?;
    let made = setup::init_with_tls(settings, name, groups, replication, &parts).await;
    let (identity, admin) =
        made.map_err(|error| Failure::new(format!("create a cluster in {}: {error}", settings.data.display())))?;

    admin.store(credential).map_err(|error| {
        Failure::new(format!("the cluster was created, but the administrator's credential could not be saved: {error}"))
            .hint(format!("remove {} and create the cluster again", settings.data.display()))
            .partial()
    })?;
    Ok(identity)
}

/// Creates a plaintext cluster and its first node.
pub(crate) async fn init(settings: &Settings, name: &str, groups: u32, replication: u8) -> Result<Identity, Failure> {
    require_loopback(settings)?;
    let (parts, _lock) = parts(settings)?;
    let made = setup::init(settings, name, groups, replication, &parts).await;
    made.map_err(|error| Failure::new(format!("create a cluster in {}: {error}", settings.data.display())))
}

/// Initialises a data directory as a new node of a running cluster.
pub(crate) async fn join(settings: &Settings, peer: &str, token: Option<&str>) -> Result<Identity, Failure> {
    join_or_reinstate(settings, peer, token, false, None).await
}

/// With `reinstate`, the directory is that of a replaced node.
pub(crate) async fn join_or_reinstate(
    settings: &Settings,
    peer: &str,
    token: Option<&str>,
    reinstate: bool,
    limit: Option<Duration>,
) -> Result<Identity, Failure> {
    let token = match token {
        Some(text) => Some(text.parse::<JoinToken>().map_err(|error| Failure::usage(error.to_string()))?),
        None => {
            let hinted = |failure: Failure| failure.hint("to join a cluster that uses TLS, add --token TOKEN");
            require_loopback(settings).map_err(hinted)?;
            require_plaintext_peer(peer).await.map_err(hinted)?;
            None
        }
    };

    let (mut parts, _lock) = parts(settings)?;
    if token.is_none() {
        parts.dial = Arc::new(Loopback);
    }

    let limit = limit.unwrap_or(setup::JOIN_TIMEOUT);
    let joined = match reinstate {
        true => setup::reinstate_within(settings, peer, token.as_ref(), &parts, limit).await,
        false => setup::join_within(settings, peer, token.as_ref(), &parts, limit).await,
    };
    joined.map_err(|error| {
        let failure = Failure::new(format!("join a cluster with data directory {}: {error}", settings.data.display()));
        failure.hint(match token {
            Some(_) => "the peer must be a running node of the cluster that issued the token",
            None => {
                "the peer must be a running node whose cluster has a leader (check with `weft cluster status \
                 --connect`); a cluster that uses TLS requires --token TOKEN"
            }
        })
    })
}

/// Whether the data directory belongs to a cluster.
pub(crate) async fn is_member(settings: &Settings) -> Result<bool, Failure> {
    let (parts, _lock) = parts(settings)?;
    let member = setup::is_member(settings, &parts).await;
    member.map_err(|error| Failure::new(format!("inspect {}: {error}", settings.data.display())))
}

/// Gets the credential of the administrator `name`: from the cluster if it runs, otherwise from the stopped node.
pub(crate) async fn recover_admin(settings: &Settings, name: &str, timeout: Duration) -> Result<Credential, Failure> {
    let failed = |error: &dyn std::fmt::Display| {
        Failure::new(format!("recover an administrator from {}: {error}", settings.data.display()))
    };
    // Opening the directory would create it.
    std::fs::read_dir(&settings.data).map_err(|error| failed(&error))?;
    let disk = Arc::new(RealDisk::open(&settings.data).map_err(|error| failed(&error))?);

    let deadline = Instant::now() + timeout;
    loop {
        let asked =
            recover_admin::request(settings, disk.clone(), Arc::new(Tcp), Arc::new(real::RealClock), name).await;
        let Err(unreachable @ RecoverAdminError::Unreachable(_)) = asked else {
            return asked.map_err(|error| failed(&error));
        };
        if let Ok((parts, _lock)) = real::open(settings) {
            return recover_admin::issue(settings, &parts, name).await.map_err(|error| failed(&error));
        }

        // The node runs, and may be about to renew its certificate or to find a leader.
        if Instant::now() >= deadline {
            return Err(failed(&unreachable).hint("stop this node, and run the command again: it then needs no quorum"));
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// Locks the data directory, and opens the machine's disk, clock and network.
pub(crate) fn parts(settings: &Settings) -> Result<(NodeEnv, DataDirLock), Failure> {
    real::open(settings).map_err(|error| Failure::new(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_needs_a_file_or_a_variable() {
        assert!(settings(None).unwrap_err().next().unwrap().contains("--config"));
    }

    #[tokio::test]
    async fn joining_a_remote_cluster_requires_tls() {
        let data_dir = tempfile::tempdir().unwrap();
        let settings = Settings { data: data_dir.path().join("data"), ..Settings::default() };
        // An address reserved for documentation. It is rejected before any packet is sent.
        let failure = join(&settings, "192.0.2.7:7400", None).await.err().unwrap();
        let what = failure.what().unwrap();
        let next = failure.next().unwrap();
        assert!(what.contains("192.0.2.7") && what.contains("plaintext"), "{what}");
        assert!(next.contains("--token"), "{next}");
        assert!(!settings.data.exists());
    }
}
