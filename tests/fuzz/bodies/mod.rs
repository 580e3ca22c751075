//! What must hold for any bytes at all, one function for each parser of bytes from outside.
//!
//! Each `body` takes bytes as a fuzzer or a disk or a stranger makes them, and panics when something does not hold. They
//! run in two ways: on the stable toolchain over a small corpus and seeded mutations of it (`tests/fuzz.rs`), and under
//! `cargo fuzz` (`fuzz_targets/`).

pub mod access;
pub mod chunk;
pub mod codec;
pub mod folder;
pub mod frugal;
pub mod log;
pub mod machine;
pub mod mutate;
pub mod pieces;
pub mod raft;
pub mod settings;
pub mod trust;
pub mod wire;

/// Panics when something does not hold of the bytes.
pub type Body = fn(&[u8]);

/// The bodies by the name of their target and of their folder in the corpus.
pub const BODIES: [(&str, Body); 11] = [
    ("access", access::body),
    ("chunk", chunk::body),
    ("codec", codec::body),
    ("folder", folder::body),
    ("log", log::body),
    ("machine", machine::body),
    ("pieces", pieces::body),
    ("raft", raft::body),
    ("settings", settings::body),
    ("trust", trust::body),
    ("wire", wire::body),
];
