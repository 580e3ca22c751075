//! Event streams in the files of a Weft cluster, and a Kafka gateway to them.
//!
//! [`topic::Topics`] manages topics, and a [`Producer`] appends to one. To consume, read batches from
//! [`topic::Topic::reader`], split them with [`batch::Batch::take`], and pass each to [`records::decode`].
//!
//! A [`topic`] is a directory, and each of its partitions a [`log`] of Kafka record batches. A gateway leads a
//! partition while it holds a file lock on it; losing the lock ends its session, which fences it. The gateway
//! replicates nothing itself. `docs/internals/streams.md` describes the design.

mod api;
pub mod batch;
mod broker;
mod connection;
mod dir;
mod encode;
mod error;
mod feed;
mod group;
mod leader;
pub mod log;
mod membership;
mod metrics;
mod pace;
mod partition;
mod place;
mod producer;
pub mod records;
mod server;
pub mod settings;
pub mod status;
pub mod topic;
mod upkeep;
#[doc(hidden)]
pub mod wire;

pub use kafka_protocol::ResponseError as Code;

#[doc(hidden)]
pub use crate::dir::Dir;
pub use crate::error::{Error, Result};
pub use crate::feed::Feed;
pub use crate::producer::Producer;
pub use crate::server::{Gateway, Options, Tls, Tuning};
