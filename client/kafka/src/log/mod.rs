//! The log of one partition: a directory of segments, `BASE-OFFSET.log`, each with a checkpoint, `BASE-OFFSET.index`.
//!
//! Invariants:
//! - Only the holder of the lock on the file `lock` writes, and its client never opens a second session.
//! - A batch is acknowledged and served only when it is durable. A whole batch that another client could read stays.
//! - A checkpoint describes a durable prefix of its segment, so recovery scans only what follows it.

mod index;
mod producers;
mod reader;
mod segment;
mod writer;

pub use reader::{Reader, Slice};
pub use writer::Writer;
