//! Conversions between protobuf messages and core types.
//!
//! Untrusted input is validated here, exactly once: names are parsed, limits checked, and unset oneofs and unknown enum
//! values rejected. Code behind this layer relies on the types. A malformed request gets an error that names the
//! defect. A malformed reply is [`Refusal::Unknown`](weft_core::refusal::Refusal::Unknown), because the request may
//! have been applied.

mod apply;
mod attr;
mod envelope;
mod extent;
mod ids;
mod level;
mod lock;
mod map;
mod notice;
mod query;
mod snapshot;
mod switch;
#[cfg(test)]
mod tests;
mod usage;

pub use apply::{ParsedApply, apply_reply, apply_request, parse_apply, parse_apply_reply};
pub use attr::{attr, parse_attr, parse_time, time};
pub use envelope::{Envelope, parse_envelope};
pub use extent::{extent, parse_extent};
pub use ids::{chunk_ref, inode_ref, parse_chunk_ref, parse_inode_ref, parse_replica, parse_volume_name, replica};
pub use level::sender_level;
pub use lock::{lock, parse_lock};
pub use map::cluster_map;
pub use notice::{Watching, notice, parse_notice, parse_watching, watching};
pub use query::{ParsedQuery, parse_query, parse_query_reply, query_reply, query_request};

use weft_core::refusal::Refusal;

pub(crate) fn invalid(why: impl Into<String>) -> Refusal {
    Refusal::Invalid { why: why.into() }
}

/// Unwraps a required field.
fn need<T>(field: Option<T>, what: &str) -> Result<T, Refusal> {
    field.ok_or_else(|| invalid(format!("the message lacks {what}")))
}

/// A malformed reply leaves the outcome unknown.
fn garbled(refusal: Refusal) -> Refusal {
    Refusal::Unknown { why: format!("malformed reply: {refusal}") }
}
