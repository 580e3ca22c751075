//! Weft's wire protocol: the protobuf schema, the generated gRPC code, conversions to and from core types, and
//! connections tuned for both small calls and chunks.
//!
//! This crate is part of Weft's internals; programs should use `weft-client`.

pub mod convert;
mod cork;
mod deprecated;
mod frames;
#[doc(hidden)]
pub mod fuzzing;
pub mod get;
pub mod image;
pub mod link;
mod put;
pub mod rate;
pub mod resources;
pub mod status;
pub mod storage;
pub mod suspend;
pub mod trust;

pub use put::put;

/// The generated messages, clients and servers.
#[allow(missing_docs, clippy::all, unreachable_pub)]
pub mod pb {
    tonic::include_proto!("weft.v1");
}

/// The protocol version. Every envelope carries it, and any other value is rejected.
pub const PROTOCOL: u32 = 1;

/// The schema as an encoded `FileDescriptorSet`, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
