//! Finds batches that are lost from the middle of the journals. fjall replays the later ones all the same, and the Raft
//! log replays only what follows the last.
//!
//! Each batch has a *link* to its keyspace's previous one, which must be in the journals or in the tables.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Buf;

use super::{Journal, keyspace_dir};

/// The key of a keyspace's last link, which no scan reaches.
pub(in crate::records) const LINK_KEY: [u8; 67] = [0xff; 67];
/// Far above any real sequence number, and below those at which fjall panics.
const MAX_SEQNO: u64 = 1 << 62;

/// For each keyspace, a sequence number that its tables must have reached.
pub(super) type Needed = BTreeMap<u64, u64>;

/// The database's sequence number just before this batch, and before the previous one or 0.
#[derive(Clone, Copy)]
pub(in crate::records) struct Link {
    pub(in crate::records) own: u64,
    pub(in crate::records) previous: u64,
}

impl Link {
    pub(in crate::records) fn encode(self) -> Vec<u8> {
        [self.own.to_le_bytes(), self.previous.to_le_bytes()].concat()
    }

    pub(in crate::records) fn decode(mut value: &[u8]) -> Option<Link> {
        (value.len() == 16).then(|| Link { own: value.get_u64_le(), previous: value.get_u64_le() })
    }
}

/// `journals` are oldest first. The error names a corrupt one.
pub(super) fn check(database: &Path, journals: &[Journal]) -> Result<Needed, String> {
    // The sequence numbers of a deleted keyspace may be used again.
    let mut existing = BTreeMap::new();
    let mut exists = |keyspace| *existing.entry(keyspace).or_insert_with(|| keyspace_dir(database, keyspace).exists());

    let mut needed = Needed::new();
    let mut last_links = BTreeMap::new();
    let mut next_seqno = 0;
    for (at, journal) in journals.iter().enumerate() {
        let corrupt = || format!("the journal {} is corrupt", journal.path.display());
        if journal.is_torn && journals[at + 1..].iter().any(|later| !later.batches.is_empty()) {
            return Err(corrupt());
        }

        for batch in journal.batches.iter().filter(|batch| exists(batch.keyspace)) {
            // No checksum covers the sequence number.
            let least = batch.link.map_or(0, |link| link.own).max(next_seqno);
            if !(least..MAX_SEQNO).contains(&batch.seqno) {
                return Err(corrupt());
            }
            next_seqno = batch.seqno + 1;

            if let Some(link) = batch.link
                && last_links.insert(batch.keyspace, link.own).unwrap_or(0) < link.previous
            {
                needed.insert(batch.keyspace, link.previous);
            }
        }
    }
    Ok(needed)
}
