//! The identity with which a user lists and changes shares.

use weft_client::fs::Fs;
use weft_client::{Cred, Whoami};

use crate::error::Result;

/// An administrator acts as root where its credential allows that, and so reaches the files of all owners. Other
/// users stay as they are.
pub async fn as_administrator(fs: &Fs, path: &str) -> Result<Fs> {
    let client = fs.client();
    if !client.is_authenticated() {
        return Ok(fs.clone());
    }
    let Whoami::User(user) = Box::pin(client.whoami()).await? else { return Ok(fs.clone()) };
    let may_be_root = user.is_cluster_admin() || (user.is_admin() && user.uids.contains(0));
    if !may_be_root || client.effective_cred(fs.cred()).is_ok_and(|cred| cred.uid == 0) {
        return Ok(fs.clone());
    }

    // A tenant's root is `nobody` outside its volumes.
    let root = Fs::new(client.clone(), Cred::administrator());
    let found = Box::pin(root.locate(path.trim_start_matches("weft:"))).await;
    let is_root = user.is_cluster_admin() || found.is_ok_and(|found| found.volume.info().tenant == user.tenant);
    Ok(if is_root { root } else { fs.clone() })
}
