//! A snapshot that may stay open for hours, as for a backup or a transfer.
//!
//! fjall's own snapshot keeps every later memtable of every keyspace in memory. This one pins a single version of one
//! tree: the memtables and tables that it had at that moment.

use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use bytes::Bytes;
use fjall::{AbstractTree, Keyspace, KvPair, SeqNo, Slice};
use lsm_tree::Tree;
use weft_core::view::{View, ViewError};

use super::{Db, error, unseal, walk};

type Bounds = (Bound<Slice>, Bound<Slice>);
type Pairs = Box<dyn Iterator<Item = fjall::Result<KvPair>>>;

pub(super) struct PinnedSnapshot {
    /// Owns the pinned version, whose type has no public name.
    range: Box<dyn Fn(Bounds) -> Pairs + Send + Sync>,
    /// At most the id of the pinned version.
    version_id: u64,
    seqno: SeqNo,
    keyspace: Keyspace,
    db: Arc<Db>,
}

impl PinnedSnapshot {
    pub(super) fn take(db: &Arc<Db>, keyspace: &Keyspace) -> PinnedSnapshot {
        let version_id = keyspace.tree.current_version().id();
        let held = db.database.snapshot();
        let seqno = held.seqno();
        let version = keyspace.tree.get_version_history_lock().get_version_for_snapshot(seqno);

        let range = move |bounds: Bounds| -> Pairs {
            let entries = Tree::create_internal_range::<Slice, _>(version.clone(), &bounds, seqno, None);
            Box::new(entries.map(|entry| entry.map(|entry| (entry.key.user_key, entry.value)).map_err(Into::into)))
        };
        PinnedSnapshot { range: Box::new(range), version_id, seqno, keyspace: keyspace.clone(), db: db.clone() }
    }

    fn stored(&self, key: &[u8]) -> fjall::Result<Option<Slice>> {
        // Only the tree's own lookup uses the Bloom filters. fjall's snapshot keeps the current version meanwhile.
        let _held = self.db.database.snapshot();
        if self.keyspace.tree.current_version().id() == self.version_id {
            return Ok(self.keyspace.tree.get(key, self.seqno)?);
        }

        let only = Bound::Included(Slice::from(key));
        let pair = (self.range)((only.clone(), only)).next().transpose()?;
        Ok(pair.map(|(_, value)| value))
    }
}

impl View for PinnedSnapshot {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        let stored = self.stored(key).map_err(error("get"))?;
        stored.map(|stored| unseal(key, &stored)).transpose()
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        if from >= to {
            return Ok(());
        }
        walk((self.range)((Bound::Included(from.into()), Bound::Excluded(to.into()))), each)
    }
}
