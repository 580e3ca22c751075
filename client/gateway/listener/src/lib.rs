//! The listener of the S3 and Kafka gateways, the console and model endpoints.
//!
//! Invariants:
//! - The number of connections is bounded, and a peer that stops reading or never speaks loses its connection.
//! - After a stop, connections get a bounded time to finish their requests.
//! - An HTTP response that breaks off ends its connection with an error, never with an orderly close.
//! - Every port answers `GET /.weft/health` and `GET /.weft/metrics`, whatever its protocol.

mod body;
mod http;
mod listener;
mod metrics;
mod proxies;
mod socket;
mod tls;

pub use crate::body::{for_caller, start_download};
pub use crate::http::{Body, BoxError, Service, Status, check_cluster, metrics_page, text};
pub use crate::listener::{Connection, Drain, Limits, Listener, Stream};
pub use crate::proxies::{DirectPeer, Network};
pub use crate::tls::{Certificate, CertificateError};
