//! Bootstraps a cluster's PKI: the first node creates the CA, its own certificate and the administrator's credential.
//! The CA's key is kept in the data directory only until the system group has stored it.

use std::path::Path;

use bytes::Bytes;
use weft_core::access::principal::{ADMIN, IdRanges, Principal};
use weft_core::codec;
use weft_core::entry::{Command, Entry};
use weft_core::ids::{PrincipalId, TenantId};
use weft_core::site::SiteCommand;
use weft_core::site::trust::TrustCommand;
use weft_core::time::Timestamp;
use weft_proto::trust::{self, Credential, Name, NodeName, UserName, new_key};
use zeroize::Zeroize;

use super::admin::random_secret;
use super::authority::{self, NODE_S, SignError, USER_S, VALID_FROM};
use super::key_store;
pub use crate::deprecated::trust_bootstrap::*;
use crate::env::{Disk, NodeEnv};
use crate::identity::{DataDirError, Identity, disk_error};

/// The file that holds the system group's first trust command until it is committed.
pub const FOUNDING_FILE: &str = "founding";

/// Creates the CA of a new cluster and the certificate of its first node. Returns the administrator's credential, which
/// is stored nowhere else.
///
/// # Errors
/// The disk failed, the clock has not been set, or a certificate cannot be created.
pub async fn create_ca(identity: &Identity, env: &NodeEnv) -> Result<Credential, BootstrapError> {
    let now = env.clock.now().secs;
    let authority = authority::make(identity.site, now, None)?;
    let authorities = vec![authority.certificate.to_vec()];
    let signed = |name: &Name, until: i64| -> Result<Credential, SignError> {
        let key = new_key().map_err(|error| SignError::of(&error))?;
        let certificate = authority::sign(&authority, name, &key.public, VALID_FROM, until)?;
        Ok(Credential {
            held: trust::Identity {
                certificate,
                key: key.private,
                authorities: authorities.clone(),
                crosses: Vec::new(),
            },
            until,
        })
    };
    let admin = Principal {
        id: PrincipalId(1),
        name: "admin".into(),
        tenant: TenantId(0),
        groups: Vec::new(),
        roles: vec![ADMIN.into()],
        uids: IdRanges::all(),
        gids: IdRanges::all(),
        qos: 0,
    };
    let node_until = now + NODE_S;
    let user_until = now + USER_S;
    let node = signed(&Name::Node(NodeName { site: identity.site, replica: identity.replica() }), node_until)?;
    let user = signed(&Name::User(UserName { site: identity.site, principal: admin.clone() }), user_until)?;
    let command = TrustCommand::Found { authority, key: random_secret(&*env.dice), admin, until: user_until };
    let entry = Entry { time: Timestamp::default(), caller: None, command: Command::Site(SiteCommand::Trust(command)) };
    let bytes = codec::encode_entry(&entry);
    let written = env.disk.write_small(Path::new(FOUNDING_FILE), &bytes).await;
    wipe(bytes);
    written.map_err(|source| disk_error("write founding in the data directory", source))?;
    key_store::write(&*env.disk, &node).await?;
    Ok(user)
}

/// An error in bootstrapping the PKI.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    /// The disk failed.
    #[error(transparent)]
    Folder(#[from] DataDirError),
    /// A certificate cannot be created.
    #[error(transparent)]
    Sign(#[from] SignError),
}

/// The pending first trust command, if any.
///
/// # Errors
/// The file is corrupt, or the disk failed.
pub async fn pending_command(disk: &dyn Disk) -> Result<Option<SiteCommand>, DataDirError> {
    let bytes: Bytes = match disk.read_small(Path::new(FOUNDING_FILE)).await {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(disk_error("read founding in the data directory", source)),
    };
    let entry = codec::decode_entry(&bytes);
    wipe(bytes);
    match entry.map(|entry| entry.command) {
        Ok(Command::Site(command @ SiteCommand::Trust(TrustCommand::Found { .. }))) => Ok(Some(command)),
        _ => Err(DataDirError::Damaged { file: FOUNDING_FILE, why: "it does not hold the expected command".into() }),
    }
}

/// Zeroes a buffer that holds a key, unless the buffer is shared.
fn wipe(bytes: Bytes) {
    if let Ok(mut bytes) = bytes.try_into_mut() {
        bytes[..].zeroize();
    }
}

/// Deletes the CA's key from the data directory, once the system group has stored it.
///
/// # Errors
/// The disk failed.
pub async fn finish(disk: &dyn Disk) -> Result<(), DataDirError> {
    match disk.remove(Path::new(FOUNDING_FILE)).await {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(disk_error("remove founding in the data directory", error))
        }
        _ => Ok(()),
    }
}
