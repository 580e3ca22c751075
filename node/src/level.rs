//! The feature level of a node's data directory.
//!
//! Invariant: the directory's `format` file names a level before any record of that level is stored in it. An older
//! binary reads that file first and refuses a format that it does not know, so it never misreads the directory.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use weft_core::level::FeatureLevel;

use crate::env::Disk;
use crate::identity::{DataDir, DataDirError};

/// The highest level that this node knows its cluster to have reached, durable in the `format` file. Shared by all
/// parts of a node.
pub(crate) struct LevelFence {
    disk: Arc<dyn Disk>,
    level: AtomicU32,
    writing: tokio::sync::Mutex<()>,
}

impl LevelFence {
    /// Reads the level of a data directory.
    pub(crate) async fn open(disk: Arc<dyn Disk>) -> Result<Arc<LevelFence>, DataDirError> {
        let level = DataDir(&*disk).level().await?.unwrap_or(FeatureLevel::BASE);
        Ok(Arc::new(LevelFence { disk, level: AtomicU32::new(level.0), writing: tokio::sync::Mutex::default() }))
    }

    pub(crate) fn level(&self) -> FeatureLevel {
        FeatureLevel(self.level.load(Ordering::Acquire))
    }

    /// Makes the directory's level at least `level`, durably.
    ///
    /// # Errors
    /// This build does not support the level, or the disk failed.
    pub(crate) async fn raise(&self, level: FeatureLevel) -> Result<(), DataDirError> {
        if level <= self.level() {
            return Ok(());
        }
        let _writing = self.writing.lock().await;
        if level > self.level() {
            DataDir(&*self.disk).set_level(level).await?;
            self.level.store(level.0, Ordering::Release);
            tracing::info!(%level, "raised the feature level of the data directory");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemDisk;

    #[tokio::test]
    async fn the_level_is_durable_never_falls_and_never_exceeds_this_build() {
        let disk = Arc::new(MemDisk::new());
        let fence = LevelFence::open(disk.clone()).await.unwrap();
        assert_eq!(fence.level(), FeatureLevel::BASE);
        fence.raise(FeatureLevel::MAX).await.unwrap();
        fence.raise(FeatureLevel::BASE).await.unwrap();
        let refused = fence.raise(FeatureLevel(FeatureLevel::MAX.0 + 1)).await;
        assert!(matches!(refused, Err(DataDirError::UnsupportedLevel { .. })), "{refused:?}");
        assert_eq!(fence.level(), FeatureLevel::MAX);
        assert_eq!(LevelFence::open(disk).await.unwrap().level(), FeatureLevel::MAX);
    }
}
