//! `weft cluster secret`.

use std::io::Read;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use tokio::time::{Instant, sleep};
use weft_client::secrets::ClusterSecret;
use weft_client::{Credential, CredentialFile, Refusal, Timestamp};
use weft_node::real::RealClock;
use weft_node::trust::secret_holder::{Caller, HeldSecret};
use weft_proto::link::Tcp;
use zeroize::Zeroizing;

use crate::args::{ConnectArgs, SecretCommand};
use crate::connect::{close, connect};
use crate::failure::{Doing, Failure};
use crate::table::{Align, Table};
use crate::{human, output};

const MAX_FILE_BYTES: u64 = 64 << 10;
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(super) async fn run(to: &ConnectArgs, command: SecretCommand, json: bool) -> Result<(), Failure> {
    if let SecretCommand::Redeem { file } = &command {
        return redeem(to, &read(file)?, json).await;
    }

    let client = connect(to).await?;
    match command {
        SecretCommand::Add { purpose, file } => {
            let secret = read(&file)?.record(purpose);
            client.add_cluster_secret(&secret).await.doing("add the secret")?;
            let id = format!("{:016x}", secret.id);
            output::done(json, json!({ "id": id }), format!("the cluster has the {purpose} secret {id}"))?;
        }
        SecretCommand::Revoke { id } => {
            client.revoke_cluster_secret(id).await.doing("revoke the secret")?;
            let text = format!("revoked secret {id:016x}; the nodes and credentials that it has given stay");
            output::done(json, json!({ "id": format!("{id:016x}"), "revoked": true }), text)?;
        }
        SecretCommand::List | SecretCommand::Redeem { .. } => {
            let mut all = client.cluster_secrets().await.doing("list the secrets")?;
            all.sort_by_key(|secret| secret.added);

            let mut table = Table::new(["ID", "PURPOSE", "ADDED", "STATE"].map(|name| (name, Align::Left)));
            for secret in &all {
                let state = if secret.is_revoked { "revoked" } else { "valid" };
                let added = human::time(Timestamp { secs: secret.added, nanos: 0 });
                table.row([format!("{:016x}", secret.id), secret.purpose.to_string(), added, state.into()]);
            }
            output::done(json, all.iter().map(describe).collect(), table.render().trim_end())?;
        }
    }
    close(&client).await
}

pub(super) fn read(path: &Path) -> Result<HeldSecret, Failure> {
    let doing = format!("read the secret {}", path.display());
    let mut text = Zeroizing::new(String::new());
    std::fs::File::open(path).and_then(|file| file.take(MAX_FILE_BYTES).read_to_string(&mut text)).doing(&doing)?;
    HeldSecret::parse(&text).map_err(|why| Failure::new(format!("{doing}: {why}")))
}

pub(super) fn caller() -> Caller {
    Caller::new(Arc::new(Tcp), Arc::new(RealClock))
}

fn describe(secret: &ClusterSecret) -> serde_json::Value {
    json!({
        "id": format!("{:016x}", secret.id),
        "purpose": secret.purpose.to_string(),
        "added_at": secret.added,
        "revoked": secret.is_revoked,
    })
}

async fn redeem(to: &ConnectArgs, secret: &HeldSecret, json: bool) -> Result<(), Failure> {
    let path = to.credential.clone().or_else(CredentialFile::default_path).ok_or_else(|| {
        Failure::new("no home directory in which to store the credential").hint("choose a file with --credential FILE")
    })?;

    let credential = ask_any_node(to, secret).await?;
    let holder = CredentialFile::holder_of(&credential);
    let former = || Credential::load_group_readable(&path).ok().and_then(|former| CredentialFile::holder_of(&former));
    if path.symlink_metadata().is_ok() && former() != holder {
        let failure = Failure::new(format!("{} exists, and is no credential of the same user", path.display()));
        return Err(failure.hint("choose another file with --credential FILE"));
    }
    credential.replace(&path).map_err(|error| Failure::new(format!("save the credential: {error}")))?;

    let name = holder.map(|(_, name)| name).unwrap_or_default();
    let until = human::time(Timestamp { secs: credential.until, nanos: 0 });
    output::done(
        json,
        json!({ "name": name, "credential": path.to_string_lossy(), "expires_at": credential.until }),
        format!("the credential of user {name} is {}, valid until {until}", path.display()),
    )
}

/// With `--timeout` it repeats any failure, because a new cluster learns its secrets a moment after its start.
async fn ask_any_node(to: &ConnectArgs, secret: &HeldSecret) -> Result<Credential, Failure> {
    let deadline = Instant::now() + to.given_timeout().unwrap_or_default();
    let mut noted = String::new();
    loop {
        let mut failures = Vec::new();
        for addr in &to.connect {
            match caller().redeem(secret, addr).await {
                Ok(credential) => return Ok(credential),
                Err(refusal) => failures.push((addr, refusal)),
            }
        }

        // An answer says more than a node that is down.
        let telling = failures.iter().min_by_key(|(_, refusal)| matches!(refusal, Refusal::Unknown { .. }));
        let why = telling.map(|(addr, refusal)| format!("redeem the secret at {addr}: {refusal}")).unwrap_or_default();
        if Instant::now() >= deadline {
            return Err(Failure::new(why));
        }
        if why != noted {
            output::note(format!("waiting to {why}"));
            noted = why;
        }
        sleep(RETRY_DELAY).await;
    }
}
