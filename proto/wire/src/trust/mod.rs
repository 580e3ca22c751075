//! Peer authentication: certificates, the names in them, and TLS 1.3 under gRPC.
//!
//! Invariants: in a cluster with certificates, every connection uses mutual TLS 1.3. Before it sends any request data,
//! a client verifies that the server is a node of its own cluster, certified by a trusted CA. A server requires every
//! peer to prove possession of its certificate's key. A peer without a trusted certificate gets only errors that give
//! the reason, and such connections are limited in number and duration.
//!
//! `names` defines the names in certificates, `verify` verifies them, and `keys` holds the replaceable TLS state.
//! `secure` wraps connections in TLS, `permits` limits their number, and `handshakes` sheds excess handshakes.
//! `credential` is the credential file, and `expired` renews an expired certificate.
//! Between sites, `sites` sets up TLS and `bundle` is the trust bundle.

mod bundle;
mod credential;
mod expired;
mod handshakes;
mod keys;
mod names;
mod permits;
mod secure;
mod sites;
mod stock;
mod verify;

pub use bundle::{parse_bundle, print_bundle};
pub use credential::{Credential, CredentialError};
pub use expired::{sign_renewal, verify_renewal};
pub use handshakes::{PendingHandshake, PendingHandshakes};
pub use keys::{Identity, NewKey, Now, Trust, new_key, provider};
pub use names::{Name, NodeName, UserName};
pub use permits::{Permit, Permits};
pub use secure::{HandshakeObserver, Limits, SecureDial, secured};
pub use sites::{SiteTls, verify_site};
pub use stock::{SERVER_NAME, new_p256_key};
pub use verify::{Fingerprint, VerifyError, good_until, issued_by};

use std::net::SocketAddr;
use std::sync::Arc;

pub use crate::deprecated::trust::*;
use weft_core::ids::NodeId;
use weft_core::refusal::{Reason, Refusal};

/// The peer that an outbound connection must reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpectedPeer {
    /// Any node of the cluster.
    AnyNode,
    /// This specific node.
    Node(NodeId),
}

/// The peer of an accepted connection. It is attached to the extensions of every request on that connection.
#[derive(Clone, Debug, Default)]
pub struct Peer {
    /// The result of authentication.
    pub who: Who,
    /// The remote address.
    pub from: Option<SocketAddr>,
}

/// The result of authenticating a peer.
#[derive(Clone, Debug, Default)]
pub enum Who {
    /// The connection is plaintext, without authentication.
    #[default]
    Plain,
    /// An unauthenticated peer, with the reason.
    Nobody(Arc<VerifyError>),
    /// The peer is authenticated under this name.
    Known(Arc<Name>),
}

impl Who {
    /// The peer's name, if it is an authenticated node.
    pub fn node(&self) -> Option<&NodeName> {
        match self {
            Who::Known(name) => match &**name {
                Name::Node(node) => Some(node),
                Name::User(_) => None,
            },
            Who::Plain | Who::Nobody(_) => None,
        }
    }

    /// The peer's name, if it is an authenticated user.
    pub fn user(&self) -> Option<&UserName> {
        match self {
            Who::Known(name) => match &**name {
                Name::User(user) => Some(user),
                Name::Node(_) => None,
            },
            Who::Plain | Who::Nobody(_) => None,
        }
    }
}

impl From<&VerifyError> for Refusal {
    fn from(why: &VerifyError) -> Refusal {
        let reason = match why {
            VerifyError::Expired { .. } => Reason::CredentialExpired,
            VerifyError::WrongAuthority | VerifyError::NotYet { .. } => Reason::CredentialUnknown,
            VerifyError::Revoked { .. } => Reason::UserRevoked,
            _ => return Refusal::NotTrusted { why: why.to_string() },
        };
        Refusal::new(reason, why.to_string())
    }
}
