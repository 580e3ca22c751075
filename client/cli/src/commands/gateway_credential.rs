//! A gateway's own credential: the ids that it acts with, and its renewal.

use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

use weft_client::{Client, Cred, CredentialFile, Refusal, Whoami, process_cred};
use weft_core::site::access_keys::is_gateway;

use crate::failure::{Doing, Failure};
use crate::output;

/// The cluster decides whether a renewal is due. After a rotation of the CA, the old one must stay for this long.
const INTERVAL: Duration = Duration::from_secs(10);

/// Those of the process or, if the credential does not list them, root's: a container's uid is arbitrary.
pub(super) fn own_cred(client: &Client) -> Cred {
    let process = process_cred();
    match client.effective_cred(&process) {
        Ok(_) => process,
        Err(_) => Cred { umask: process.umask, ..Cred::root() },
    }
}

/// For removing other users' expired uploads: root's if the credential lists them, whichever user runs the process.
pub(super) fn cleaning_cred(client: &Client, own: &Cred) -> Cred {
    let root = Cred { umask: own.umask, ..Cred::root() };
    let may_be_root = client.effective_cred(&root).is_ok_and(|cred| cred.uid == 0);
    if may_be_root { root } else { own.clone() }
}

/// Replaces the file before its credential expires. The gateway's connections reload it.
pub(super) async fn keep_renewed(client: &Client, file: Option<&CredentialFile>) -> Infallible {
    let mut warned = None;
    loop {
        if let Some(file) = file
            && let Err(failure) = renew_if_due(client, file).await
            && warned.as_ref() != Some(&failure)
        {
            output::warning(&failure);
            warned = Some(failure);
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

async fn renew_if_due(client: &Client, file: &CredentialFile) -> Result<(), Failure> {
    let doing = "renew the gateway's credential";
    // An administrator's file is a person's, who renews it.
    if !matches!(client.whoami().await.doing(doing)?, Whoami::User(user) if is_gateway(&user) && !user.is_federated()) {
        return Ok(());
    }

    // A renewal that cannot be saved would still silence the cluster's warning of the expiry.
    let path = std::fs::canonicalize(file.path()).doing(doing)?;
    if let Err(error) = tempfile::tempfile_in(path.parent().unwrap_or(Path::new("/"))) {
        let failure = Failure::new(format!("the gateway cannot renew {}: {error}", path.display()));
        return Err(
            failure.hint("keep it in a directory that the gateway may write, or run `weft user renew` each year")
        );
    }

    let failed = |error| Failure::new(format!("{doing}: {error}"));
    match client.renew_gateway(&file.read_again().map_err(failed)?).await {
        Err(error) if matches!(error.refusal(), Some(Refusal::UpgradeRequired { .. })) => Ok(()),
        renewed => renewed.doing(doing)?.map_or(Ok(()), |renewed| renewed.replace(&path).map_err(failed)),
    }
}
