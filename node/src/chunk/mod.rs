//! The chunk server: stores immutable chunks, replicated across the members of a placement group.
//!
//! `store` keeps the chunks of one disk. It packs them into large recycled segments (`format`, `segment`, `lifecycle`),
//! indexes them once they are durable (`completion`), recovers them at startup (`recover`), and reclaims the space of
//! deleted ones (`reclaim`). It never modifies a chunk, and never acknowledges a put before it is durable. A large
//! store starts from its `manifest`, and `audit` then compares the segments with it.
//!
//! `admission` bounds the bytes in flight. `service` handles RPCs: a put is stored locally and on the other members
//! (`forward`), and is acknowledged only under a valid lease and epoch (`fencing`). `server` ties the parts together.
//!
//! `catchup` backfills the chunks written while this server was down. `anti_entropy` finds missing chunks by
//! digests (`compare`), and `scrub` slowly verifies all chunks. `heal` repairs the corrupt and missing chunks in the
//! `repair_queue` with copies from other members (`fetch`). `gather` recovers the chunks that a revert has lost.
//! `census` finds the chunks that no member can supply. `orphans` deletes those that were never referenced, and
//! `disk_health` notices a disk that hangs or stays slow.

mod admission;
mod anti_entropy;
mod audit;
mod catchup;
mod census;
mod compare;
mod completion;
pub(crate) mod delete;
mod digest;
mod disk_health;
mod fencing;
mod fetch;
mod fetch_batch;
mod format;
mod forward;
#[doc(hidden)]
pub mod fuzzing;
mod gather;
mod get_many;
mod header_cache;
mod heal;
pub mod index;
mod lifecycle;
mod located;
mod low_space;
mod manifest;
mod marker;
mod orphans;
mod queues;
mod reclaim;
mod recover;
mod repair_queue;
mod scrub;
mod segment;
pub mod server;
pub mod service;
pub mod store;
mod usage;

pub use crate::deprecated::chunk::*;
pub use admission::Admission;
pub use catchup::BackfillProgress;
pub(crate) use census::Census;
pub(crate) use fetch::read_from_member;
pub use recover::RecoveryReport;
pub use server::{ChunkHealth, ChunkServer, HeartbeatFacts};

#[cfg(test)]
mod tests;
