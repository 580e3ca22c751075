//! The node's side of `weft fsck`: audits and digests of its records, and verification of its chunks.
//!
//! Nothing here modifies data. Long jobs run on immutable snapshots, in steps short enough not to delay other work.
//! Their number is limited; further requests get `Busy`.

mod records;
mod service;
mod verify;

pub use service::FsckService;
