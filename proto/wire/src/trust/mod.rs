//! Peer authentication: certificates, the names in them, and TLS 1.3 under gRPC.
//!
//! Invariants: in a cluster with certificates, every connection uses mutual TLS 1.3. Before it sends any request data,
//! a client verifies that the server is a node of its own cluster, certified by a trusted CA. A server requires every
//! peer to prove possession of its certificate's key. A peer without a trusted certificate gets only errors that give
//! the reason, and such connections are limited in number and duration.
//!
//! `names` defines the names in certificates, `verify` verifies them, and `keys` holds the replaceable TLS state.
//! `secure` wraps connections in TLS, `places` limits their number, and `crowd` sheds excess handshakes.
//! `credential` is the credential file. Between sites, `sites` sets up TLS and `card` is the trust bundle.

mod card;
mod credential;
mod crowd;
mod keys;
mod names;
mod places;
mod secure;
mod sites;
mod verify;

pub use card::{parse_card, print_card};
pub use credential::{Credential, CredentialError};
pub use crowd::{Crowd, Young};
pub use keys::{Held, NewKey, Now, Trust, new_key};
pub use names::{Name, NodeName, UserName};
pub use places::{Place, Places};
pub use secure::{Doorman, Limits, SecureDial, secured};
pub use sites::{BetweenSites, judge_site};
pub use verify::{Distrust, Fingerprint, good_until, issued_by};

use std::net::SocketAddr;
use std::sync::Arc;

use weft_core::ids::NodeId;
use weft_core::refusal::Refusal;

/// The peer that an outbound connection must reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Whom {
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
    /// Authentication failed, for this reason.
    Nobody(Arc<Distrust>),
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

impl From<&Distrust> for Refusal {
    fn from(why: &Distrust) -> Refusal {
        Refusal::NotTrusted { why: why.to_string() }
    }
}
