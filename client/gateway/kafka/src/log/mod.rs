//! The log of one partition: a directory of segments, `BASE-OFFSET.log`, each with a checkpoint, `BASE-OFFSET.index`.
//!
//! Invariants:
//! - Only the holder of the lock on the file `lock` writes, and its client never opens a second session.
//! - A batch is acknowledged and served only when it is durable. A whole batch that another client could read stays.
//! - The batches stand for all offsets without a gap, also after compaction. Empty ones stand for the offsets that a
//!   rollback or a failover has discarded.
//! - A checkpoint describes a durable prefix of its segment, so recovery scans only what follows it.

mod age;
mod compaction;
mod history;
mod index;
mod marks;
mod producers;
mod reader;
mod retention;
mod segment;
mod timeline;
mod writer;

pub(crate) use age::Now;
#[doc(hidden)]
pub use compaction::{Change, Compactor, Install};
pub(crate) use history::{Birth, History, arrival};
pub use reader::{Reader, Slice};
pub(crate) use timeline::Timeline;
#[doc(hidden)]
pub use writer::Writer;
