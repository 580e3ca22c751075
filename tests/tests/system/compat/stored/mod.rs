//! Data directories that a release wrote (`fixtures/format-*/make.sh`) open intact, and can be upgraded.
//!
//! The nodes run in this process on the real disk and stores. Their clock starts at the time when the fixture was
//! written, so its certificates and grants never expire, and the addresses in it are mapped to free ports. One
//! cluster of format 15 has nothing that expires, and also runs in the binary.

mod archive;
mod format_10;
mod format_15;
mod format_5;
mod world;
