//! The Weft client library: full access to a cluster without a mount.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let fs = weft_client::fs::Fs::connect().await?; // WEFT_CONNECT and WEFT_CREDENTIAL, or a local `weft dev`
//! fs.write("/hello.txt", "hello, world").await?; // atomic, and durable when it returns
//! let content = fs.read("/hello.txt").await?;
//! assert_eq!(content, "hello, world");
//! fs.client().close().await?;
//! # Ok(()) }
//! ```
//!
//! | to | use |
//! |---|---|
//! | work with files by path | [`fs::Fs`] |
//! | connect with other addresses, credentials or cache sizes | [`Connector`] |
//! | manage volumes, nodes, users and mirrors | [`Client`] |
//! | take snapshots, or make POSIX calls by inode number | [`Volume`], [`File`] |
//! | monitor or check a cluster | [`health`], [`fsck`] |
//!
//! # Guarantees
//! - A mutation is acknowledged once it is durable, unless [`ConnectOptions::write_leases`] is set. If the reply is
//!   lost, the request is retried under the same sequence number until the outcome is known or
//!   [`ConnectOptions::deadline`] passes, so it is never applied twice.
//! - All data read is verified against the writer's checksums. On a mismatch, another replica is tried.
//! - All handles to a file in one client see each other's writes immediately. Other clients see them after
//!   [`File::flush`] or [`File::close`]. This client sees other clients' flushed writes on open or within a second, and
//!   immediately with [`ConnectOptions::read_leases`].
//! - A failed background upload is reported by the next write, flush or close on every handle that was open.
//! - From two minutes before the credential expires, write leases are off. Afterwards calls fail with
//!   [`Reason::CredentialExpired`], until a [reloading](CredentialFile::reloading) client gets a new one.
//!
//! The library runs on the caller's tokio runtime and starts no threads of its own.

// An `async fn` is compiled again in every crate that awaits it, together with all that it awaits. The large private
// ones therefore return a `BoxFuture`, which is compiled once, here.
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests do not run in the simulator"))]

#[cfg(test)]
extern crate self as weft_client;

mod access_keys;
mod address;
mod atimes;
mod budget;
mod buffers;
mod chunks;
mod client;
mod clone;
mod connect;
mod context;
mod copy;
mod credential;
mod deprecated;
mod diff;
mod drain;
pub mod env;
pub mod erasures;
mod error;
mod expiry;
#[cfg(test)]
mod fake;
mod fence;
mod file;
mod findings;
pub mod fleet;
pub mod fs;
pub mod fsck;
pub mod governance;
pub mod grantees;
mod grpc;
pub mod handover;
pub mod health;
mod identities;
mod image;
pub mod inheritance;
pub mod jobs;
mod keep_alive;
mod lease;
pub mod leavers;
#[doc(hidden)]
pub mod local_tree;
pub mod locate;
mod locks;
mod meta;
mod mirror;
mod mirror_wait;
mod mirroring;
pub mod mount;
mod nested;
mod nodes;
mod numbers;
mod options;
mod origins;
mod path;
mod pool;
mod promotion;
mod read_reports;
mod read_stream;
pub mod releases;
mod replication;
mod retry;
pub mod secrets;
mod servers;
pub mod service_users;
mod session;
pub mod sessions;
pub mod sign_in;
mod snapshot;
mod snapshot_cache;
pub mod stall;
mod status;
pub mod storage;
pub mod strict;
mod switch;
mod tables;
mod tickets;
mod topology;
mod trash;
mod trust;
mod upgrade;
mod volume;

pub use access_keys::{AccessKey, KeyDetails, KeyOptions};
pub use address::{AddressError, parse_address};
pub use chunks::DiskCacheUsage;
pub use client::Client;
pub use connect::{ConnectError, Connector, CredentialFile, parse_addresses, process_cred};
pub use context::{Context, ContextError, Contexts, Selection};
pub use credential::LoadCredential;
#[doc(hidden)]
#[allow(deprecated)]
pub use deprecated::{Book, ClientParts, Distrust, Forget, How, SiteMap, may_wait, parts};
pub use diff::{ChangeKind, Difference, Differences};
pub use drain::DrainStatus;
pub use env::{ClientEnv, Credential, CredentialError, VerifyError};
pub use error::{Error, Result};
pub use file::{Baseline, Download, File};
pub use identities::{Caller, Identities};
pub use image::ImportStatus;
pub use mirror_wait::MirrorWait;
pub use mirroring::{MirrorError, MirrorOptions, RemoteVolume, Reversed};
#[doc(hidden)]
pub use mount::{Access, Invalidation, LeaseStats, allow_blocking};
pub use numbers::{SlotHistory, Swap};
pub use options::ConnectOptions;
pub use path::{Resolved, ResolvedParent};
pub use promotion::{Promotion, SwappedSettings, UnfinishedPromotion};
pub use replication::{ReplicationChange, ReplicationProgress};
pub use status::{Activity, CatchUp, ChunkHealth, GroupReport, NodeReport};
pub use trash::{DeletedVolume, Trash};
pub use trust::{KeyType, NewUser, User, Whoami};
pub use upgrade::{Upgrade, cluster_level};
pub use volume::{Listing, Renamed, Volume};

pub use weft_core::entry::Cred;
pub use weft_core::ids::{Epoch, GroupId, Incarnation, Ino, NodeId, ReplicaId, SlotId, SpaceId, ViewId, VolumeId};
pub use weft_core::level::{Blocker, FeatureLevel};
pub use weft_core::mirror::{DestinationState, MirrorDestination, MirrorOp, MirrorPolicy, MirrorState};
pub use weft_core::name::{Name, XattrName};
pub use weft_core::namespace::flags::Flags;
pub use weft_core::namespace::inode::{Attr, Digest, Dirent, Extension, Extent, ExtentBody, Kind, SlotRef};
pub use weft_core::namespace::lease::NO_LEASES_XATTR;
pub use weft_core::namespace::lock::{Lock, LockKind};
pub use weft_core::namespace::op::{AllocateMode, RenameMode, SetAttr, SetTime, XattrMode};
pub use weft_core::namespace::query::{Found, ListedEntry, VolumeUse};
pub use weft_core::namespace::snapshot::{DIRECTORY as SNAPSHOT_DIRECTORY, Schedule, Snapshot};
pub use weft_core::namespace::switch::{Expect, FileMetadata, Revision, Source, Switch};
pub use weft_core::namespace::usage::{Cloned, Usage};
pub use weft_core::refusal::{Reason, Refusal};
pub use weft_core::site::{ClusterMap, VolumeState};
pub use weft_core::span::Span;
pub use weft_core::time::Timestamp;
// These are mostly the servers' own logic.
#[doc(hidden)]
pub use weft_core::{mirror as mirrors, site};
#[doc(hidden)]
pub use weft_proto::resources::Resources;

/// The reason a request was rejected. [`Error::Refused`] carries it.
pub type RequestError = weft_core::refusal::Refusal;
