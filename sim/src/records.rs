//! Record stores in memory that take as many flushes as fjall's do, which matters on a slow disk.

use std::path::Path;
use std::sync::Arc;

use weft_core::ids::GroupId;
use weft_core::view::ViewError;
use weft_node::records::memory::MemoryRecords;
use weft_node::records::{RecordStore, RecordStores};

use crate::disk::SimDisk;

const CREATE_FLUSHES: u32 = 20;
const DELETE_FLUSHES: u32 = 14;
const PERSIST_FLUSHES: u32 = 2;

pub(crate) struct SimRecords {
    pub(crate) memory: MemoryRecords,
    pub(crate) disk: SimDisk,
}

#[async_trait::async_trait]
impl RecordStores for SimRecords {
    async fn open(&self, dir: &Path, group: GroupId) -> Result<Arc<dyn RecordStore>, ViewError> {
        if self.memory.group(group).is_none() {
            self.disk.slow_flushes(CREATE_FLUSHES).await;
        }
        self.memory.open(dir, group).await
    }

    async fn wipe(&self, dir: &Path, group: GroupId) -> Result<(), ViewError> {
        self.disk.slow_flushes(DELETE_FLUSHES).await;
        self.memory.wipe(dir, group).await
    }

    async fn persist(&self, store: Arc<dyn RecordStore>) -> Result<(), ViewError> {
        self.disk.slow_flushes(PERSIST_FLUSHES).await;
        self.memory.persist(store).await
    }
}
