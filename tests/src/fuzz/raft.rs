//! Fuzzes Raft messages and persisted Raft state.

use bytes::Bytes;
use weft_node::meta::raft_fuzzing::again;

use super::alloc_limit::with_alloc_limit;

/// Input that decodes round-trips.
pub fn body(data: &[u8]) {
    let bytes = Bytes::copy_from_slice(data);
    for (what, first) in with_alloc_limit(data.len(), || again(&bytes)) {
        let twice = again(&first);
        assert!(twice.contains(&(what, first)), "a {what} does not round-trip");
    }
}
