//! The chunk server: stores immutable chunks, replicated across the members of a placement group.
//!
//! `store` keeps the chunks of one disk. It packs them into large recycled segments (`format`, `segment`, `lifecycle`),
//! indexes them once they are durable (`completion`), recovers them at startup (`recover`), and reclaims the space of
//! deleted ones (`reclaim`). It never modifies a chunk, and never acknowledges a put before it is durable.
//!
//! `admission` bounds the bytes in flight. `service` handles RPCs: a put is stored locally and on the other members
//! (`forward`), and is acknowledged only under a valid lease and epoch (`fencing`). `server` ties the parts together.
//!
//! `catchup` backfills the chunks written while this server was down. `compare` finds missing chunks using range
//! digests (`digest`), and `scrub` slowly verifies all chunks. `heal` repairs the corrupt and missing chunks in the
//! `repair_queue` with copies from other members (`fetch`).

mod books;
mod catchup;
mod compare;
pub(crate) mod delete;
mod digest;
mod fetch;
mod format;
mod forward;
#[doc(hidden)]
pub mod fuzzing;
mod give_back;
mod heads;
mod heal;
pub mod index;
mod lanes;
mod orphans;
mod recover;
mod right;
mod room;
mod scrub;
mod segment;
pub mod server;
pub mod service;
mod settle;
mod sick;
pub mod store;
mod tend;

pub use catchup::Tally;
pub(crate) use fetch::{Pace, whole};
pub use lanes::Admission;
pub use recover::Mended;
pub use server::{ChunkHealth, ChunkServer, HeartbeatFacts};

#[cfg(test)]
mod tests;
