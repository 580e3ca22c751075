//! Record stores in memory that take as many flushes as fjall's do, which matters on a slow disk. Their records can
//! rot.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use weft_core::ids::GroupId;
use weft_core::view::{Changes, View, ViewError};
use weft_node::records::memory::MemoryRecords;
use weft_node::records::{OpenError, RecordStore, RecordStores};

use crate::disk::SimDisk;

const CREATE_FLUSHES: u32 = 20;
const DELETE_FLUSHES: u32 = 14;
const PERSIST_FLUSHES: u32 = 2;

pub(crate) struct SimRecords {
    pub(crate) memory: MemoryRecords,
    pub(crate) rot: Rot,
    pub(crate) disk: SimDisk,
}

#[async_trait::async_trait]
impl RecordStores for SimRecords {
    async fn open(&self, dir: &Path, group: GroupId) -> Result<Arc<dyn RecordStore>, ViewError> {
        if self.rot.keys().contains_key(&group) {
            return Err(corrupt());
        }
        if self.memory.group(group).is_none() {
            self.disk.slow_flushes(CREATE_FLUSHES).await;
        }
        self.memory.open(dir, group).await
    }

    async fn open_unverified(&self, dir: &Path, group: GroupId) -> Result<Arc<dyn RecordStore>, OpenError> {
        let Some(key) = self.rot.keys().get(&group).cloned() else { return self.try_open(dir, group).await };
        Ok(Arc::new(Rotten { intact: self.memory.try_open(dir, group).await?, key }))
    }

    async fn wipe(&self, dir: &Path, group: GroupId) -> Result<(), ViewError> {
        self.disk.slow_flushes(DELETE_FLUSHES).await;
        self.rot.keys().remove(&group);
        self.memory.wipe(dir, group).await
    }

    async fn persist(&self, store: Arc<dyn RecordStore>) -> Result<(), ViewError> {
        self.disk.slow_flushes(PERSIST_FLUSHES).await;
        self.memory.persist(store).await
    }
}

/// The key of each group's corrupt record. As in a table on disk, it stays until the store is deleted.
#[derive(Clone, Default)]
pub(crate) struct Rot(Arc<Mutex<BTreeMap<GroupId, Bytes>>>);

impl Rot {
    /// Call while the node is down.
    pub(crate) fn corrupt(&self, group: GroupId, key: Bytes) {
        self.keys().insert(group, key);
    }

    pub(crate) fn first_group(&self) -> Option<GroupId> {
        self.keys().keys().next().copied()
    }

    fn keys(&self) -> MutexGuard<'_, BTreeMap<GroupId, Bytes>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn corrupt() -> ViewError {
    ViewError("a simulated record is corrupt".into())
}

/// A store or snapshot whose reads fail when they reach `key`.
struct Rotten<V: ?Sized> {
    intact: Arc<V>,
    key: Bytes,
}

impl<V: View + ?Sized> View for Rotten<V> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        if key == self.key { Err(corrupt()) } else { self.intact.get(key) }
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        if !(from..to).contains(&&self.key[..]) {
            return self.intact.scan(from, to, each);
        }

        let mut flow = ControlFlow::Continue(());
        self.intact.scan(from, &self.key, &mut |key, value| {
            flow = each(key, value);
            flow
        })?;
        if flow.is_break() { Ok(()) } else { Err(corrupt()) }
    }
}

impl RecordStore for Rotten<dyn RecordStore> {
    fn write(&self, changes: &Changes) -> Result<(), ViewError> {
        self.intact.write(changes)
    }

    fn snapshot(&self) -> Result<Arc<dyn View + Send + Sync>, ViewError> {
        Ok(Arc::new(Rotten { intact: self.intact.snapshot()?, key: self.key.clone() }))
    }

    fn persist_blocking(&self) -> Result<(), ViewError> {
        self.intact.persist_blocking()
    }
}
