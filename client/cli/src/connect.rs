//! Connects to the cluster that the command line names, and adds hints to the library's errors.

use std::io;
use std::path::Path;
use std::time::Duration;

use weft_client::fs::Fs;
use weft_client::{
    Client, ConnectError, ConnectOptions, Connector, CredentialError, CredentialFile, Refusal, Selection,
    parse_addresses, process_cred,
};
use weft_kafka::Feed;

use crate::args::ConnectArgs;
use crate::failure::{Doing, Failure};
use crate::logins::Login;
use crate::{human, output, system};

/// How long a command waits for nodes before it says so.
const QUIET_WAIT: Duration = Duration::from_secs(3);

/// Takes what the command line leaves open from the context that applies, if one does.
pub(crate) fn apply_context(args: &mut ConnectArgs) -> Result<(), Failure> {
    let selection = Selection::from_env_or(args.context.as_deref(), args.typed.connect);
    let Some(context) = selection.load()? else { return Ok(()) };

    if !args.typed.connect {
        let saved = parse_addresses(&context.connect.join(","));
        args.connect = saved.map_err(|error| Failure::new(format!("use the context: {error}")))?;
    }
    if !args.typed.credential && (selection != Selection::Current || args.credential.is_none()) {
        args.credential = context.credential;
    }
    args.credential_group_readable |= context.credential_group_readable;
    Ok(())
}

/// Loads a credential from an explicit path.
pub(crate) fn load_credential(path: &Path) -> Result<CredentialFile, Failure> {
    CredentialFile::load(path).map_err(credential_failure)
}

/// Loads the credential from the command line, the environment or the default path.
pub(crate) fn credential(args: &ConnectArgs) -> Result<Option<CredentialFile>, Failure> {
    CredentialFile::find(args.credential.as_deref(), args.credential_group_readable).map_err(credential_failure)
}

fn credential_failure(error: CredentialError) -> Failure {
    let failure = Failure::new(error.to_string());
    match error {
        CredentialError::Open { mode, .. } if mode & 0o037 == 0 => {
            failure.hint("if its group is meant to read it, add --credential-group-readable")
        }
        _ => failure,
    }
}

fn warn_if_expiring(file: &CredentialFile) {
    let until = file.credential().until;
    let now = system::now_s();
    if until > now && file.needs_renewal(now) {
        let path = file.path().display();
        let days = (until - now) / 86_400;
        output::note(format!("credential {path} expires in {days} days: request a new one (weft user renew)"));
    }
}

/// Connects to the cluster that the command line or the environment names.
pub(crate) async fn connect(args: &ConnectArgs) -> Result<Client, Failure> {
    // A command may outlast a sign-in, or a rotation of the CA. A pipe cannot be read again.
    let credential_file = credential(args)?.map(|file| if file.path().is_file() { file.reloading() } else { file });
    credential_file.iter().for_each(warn_if_expiring);
    connect_by(connector(args, options(args), credential_file)).await
}

/// As [`connect`], for the commands that work by path, as this process's user.
pub(crate) async fn connect_fs(args: &ConnectArgs) -> Result<Fs, Failure> {
    Ok(Fs::new(connect(args).await?, process_cred()))
}

/// For a command that runs for long beside other work. It has a small cache, and its credential is read again when the
/// file is renewed.
pub(crate) async fn connect_lasting(args: &ConnectArgs) -> Result<Fs, Failure> {
    let credential_file = credential(args)?.map(CredentialFile::reloading);
    credential_file.iter().for_each(warn_if_expiring);

    let mut options = options(args);
    options.read_cache_bytes = 16 << 20;
    options.readahead_bytes = 2 << 20;
    Ok(Fs::new(connect_by(connector(args, options, credential_file)).await?, process_cred()))
}

/// Opens or creates a topic, for a command that writes to it for long.
pub(crate) async fn open_feed(args: &ConnectArgs, streams: &str, topic: &str) -> Result<Feed, Failure> {
    let connector = connector(args, options(args), credential(args)?.map(CredentialFile::reloading));
    Feed::open(connector, process_cred(), streams, topic).await.doing(format!("write to topic {topic}"))
}

/// The library's default options, with the addresses and timeout from the command line.
pub(crate) fn options(args: &ConnectArgs) -> ConnectOptions {
    let mut options = ConnectOptions::new(args.connect.iter().cloned());
    options.deadline = Duration::from_secs(args.timeout);
    options
}

/// A connector that waits for nodes if the command line gives a timeout.
pub(crate) fn connector(args: &ConnectArgs, options: ConnectOptions, credential: Option<CredentialFile>) -> Connector {
    let mut connector = Connector::new(options, credential);
    connector.waits_for_nodes = args.given_timeout().is_some();
    connector
}

/// Connects with these options and credential. Fails immediately if no node is listening.
pub(crate) async fn connect_with(
    options: ConnectOptions,
    credential_file: Option<&CredentialFile>,
) -> Result<Client, Failure> {
    connect_by(Connector::new(options, credential_file.cloned())).await
}

/// Connects, and says so if that takes long.
pub(crate) async fn connect_by(connector: Connector) -> Result<Client, Failure> {
    const NO_CLUSTER: &str = "start a cluster with `weft dev`, or name your nodes with --connect HOST:PORT,.., WEFT_CONNECT or `weft context`";
    let credential_file = connector.credential.as_ref();

    let mut connecting = std::pin::pin!(connector.clone().connect());
    let connected = match tokio::time::timeout(QUIET_WAIT, &mut connecting).await {
        Ok(connected) => connected,
        Err(_) => {
            if connector.waits_for_nodes && connector.options.deadline > QUIET_WAIT {
                let limit = human::millis(connector.options.deadline.as_secs() * 1000);
                output::note(format!(
                    "waiting up to {limit} for the cluster at {}",
                    connector.options.addrs.join(", ")
                ));
            }
            connecting.await
        }
    };

    if let Ok(client) = &connected {
        client.set_audit_protocol("command");
    }
    connected.map_err(|error| {
        if let Some(file) = credential_file.filter(|file| file.credential().until <= system::now_s()) {
            if file.is_from_sign_in() {
                return Failure::new("your sign-in has ended").hint("sign in again: weft login");
            }
            if let Some(token) = Login::of(file.path()).and_then(|login| login.token_file) {
                let why = format!("the job's credential has expired: it was not renewed from {}", token.display());
                let log = file.path().with_extension("log");
                return Failure::new(why).hint(format!("{} has the cause; `weft login` tries again", log.display()));
            }
        }

        Failure::new(error.to_string()).hint(match error {
            ConnectError::Rejected { .. } if credential_file.is_some_and(CredentialFile::is_from_sign_in) => {
                "sign in again with `weft login`, or ask an administrator if you were revoked"
            }
            ConnectError::Credential { .. } => {
                "ask an administrator for a new one: weft user renew; if none is left, see weft cluster recover-admin"
            }
            ConnectError::Rejected { source, .. }
                if credential_file.is_some() && matches!(source.refusal(), Some(Refusal::NotTrusted { .. })) =>
            {
                "ask the cluster's administrator for a new credential"
            }
            ConnectError::Unreachable { source, .. } if source.kind() == io::ErrorKind::ConnectionRefused => NO_CLUSTER,
            ConnectError::Unreachable { source, .. } if source.kind() == io::ErrorKind::TimedOut => {
                match credential_file {
                    Some(_) => "a cluster answers only while most of its metadata nodes run: see \"Quorum loss\" in the runbook",
                    None => {
                        "a cluster answers only while most of its metadata nodes run; if the cluster uses TLS, give your \
                         credential with --credential FILE or WEFT_CREDENTIAL"
                    }
                }
            }
            _ if credential_file.is_none() => {
                "if the cluster uses TLS, give your credential with --credential FILE or WEFT_CREDENTIAL"
            }
            ConnectError::Unreachable { source, .. } if source.kind() == io::ErrorKind::PermissionDenied => {
                "check that the addresses and the credential belong to the same cluster: `weft context list`"
            }
            _ => NO_CLUSTER,
        })
    })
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
        let what = failure.what().unwrap();
        let next = failure.next().unwrap();
        assert!(what.contains("192.0.2.7") && what.contains("would be plaintext"), "{what}");
        assert!(next.contains("--credential"), "{next}");
    }
}
