//! Reads the Raft log of a stopped node, for inspection or for replay against a model.

use std::io;
use std::path::Path;
use std::sync::Arc;

use weft_core::codec::decode_entry;
use weft_core::entry::Entry;
use weft_core::ids::GroupId;

use super::log::SegmentLog;
use super::log_reset::LOG_DIR;
use super::raft::logged_command;
use crate::env::{Disk, Rng};

/// Bytes per read.
const READ_BYTES: usize = 4 << 20;

/// The commands in a group's log that have not been purged, in order, with their indexes. The newest may be
/// uncommitted. The node must be stopped.
///
/// # Errors
/// The log cannot be opened or read.
pub async fn read_log(disk: Arc<dyn Disk>, rng: Arc<dyn Rng>, group: GroupId) -> io::Result<Vec<(u64, Entry)>> {
    let (log, states) = SegmentLog::open(disk, Path::new(LOG_DIR), rng).await.map_err(io::Error::other)?;
    let Some(last) = states.get(&group).and_then(|state| state.last) else { return Ok(Vec::new()) };
    let mut next = states.get(&group).and_then(|state| state.first).unwrap_or(0);
    let part = log.group(group);
    let mut entries = Vec::new();
    while next <= last {
        let piece = part.read(next..last + 1, READ_BYTES).await.map_err(io::Error::other)?;
        if piece.is_empty() {
            return Err(io::Error::other(format!("entry {next} of group {group} is missing")));
        }
        for (index, bytes) in piece {
            next = index + 1;
            if let Some(command) = logged_command(bytes)? {
                entries.push((index, decode_entry(&command).map_err(io::Error::other)?));
            }
        }
    }
    Ok(entries)
}
