//! Fuzz bodies: properties that must hold for arbitrary bytes, one module per parser of untrusted input.
//!
//! Each `body` panics if a property is violated. They run on the stable toolchain over a small corpus and seeded
//! mutations of it (`tests/fuzz.rs`), and under `cargo fuzz` (`fuzz_targets/`).

pub mod access;
pub mod alloc_limit;
pub mod chunk;
pub mod codec;
pub mod filter;
pub mod folder;
pub mod iceberg;
pub mod kafka;
pub mod log;
pub mod machine;
pub mod mutate;
pub mod pieces;
pub mod raft;
pub mod settings;
pub mod trust;
pub mod wire;

/// Panics if the input violates a property.
pub type Body = fn(&[u8]);

/// The bodies, by the name of their fuzz target and corpus directory.
pub const BODIES: [(&str, Body); 14] = [
    ("access", access::body),
    ("chunk", chunk::body),
    ("codec", codec::body),
    ("filter", filter::body),
    ("iceberg", iceberg::body),
    ("folder", folder::body),
    ("kafka", kafka::body),
    ("log", log::body),
    ("machine", machine::body),
    ("pieces", pieces::body),
    ("raft", raft::body),
    ("settings", settings::body),
    ("trust", trust::body),
    ("wire", wire::body),
];
