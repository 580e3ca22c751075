use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::*;
use crate::env::{DiskFile, OpenMode, Space};

/// An in-memory disk that supports only small files.
#[derive(Default)]
struct SmallFiles(Mutex<BTreeMap<PathBuf, Bytes>>);

#[async_trait::async_trait]
impl Disk for SmallFiles {
    async fn open(&self, _: &Path, _: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        Err(io::ErrorKind::Unsupported.into())
    }
    async fn list(&self, _: &Path) -> io::Result<Vec<String>> {
        Ok(self.0.lock().keys().map(|path| path.display().to_string()).collect())
    }
    async fn make_folder(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }
    async fn rename(&self, _: &Path, _: &Path) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
    async fn remove(&self, path: &Path) -> io::Result<()> {
        self.0.lock().remove(path).map(drop).ok_or(io::ErrorKind::NotFound.into())
    }
    async fn read_small(&self, path: &Path) -> io::Result<Bytes> {
        self.0.lock().get(path).cloned().ok_or(io::ErrorKind::NotFound.into())
    }
    async fn write_small(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        self.0.lock().insert(path.into(), Bytes::copy_from_slice(bytes));
        Ok(())
    }
    async fn space(&self) -> io::Result<Space> {
        Ok(Space::default())
    }
}

fn test_identity() -> Identity {
    Identity { site: SiteId(77), site_name: "north west".into(), node: NodeId(3), incarnation: Incarnation(u64::MAX) }
}

#[tokio::test]
async fn identity_and_markers_round_trip() {
    let disk = SmallFiles::default();
    let data_dir = DataDir(&disk);
    data_dir.must_be_fresh().await.unwrap();
    assert_eq!(data_dir.identity().await.unwrap(), None);
    assert_eq!(data_dir.joining(5).await.unwrap(), data_dir.joining(6).await.unwrap());
    data_dir.must_be_fresh().await.unwrap();
    data_dir.set_identity(&test_identity()).await.unwrap();
    assert_eq!(data_dir.identity().await.unwrap(), Some(test_identity()));
    assert!(matches!(data_dir.must_be_fresh().await, Err(DataDirError::Taken { node: NodeId(3), .. })));
    let mark = Bootstrap { groups: 2, replication: 3 };
    data_dir.set_bootstrap(Some(mark)).await.unwrap();
    assert_eq!(data_dir.bootstrap().await.unwrap(), Some(mark));
    data_dir.set_bootstrap(None).await.unwrap();
    data_dir.set_bootstrap(None).await.unwrap();
    assert_eq!(data_dir.bootstrap().await.unwrap(), None);
    data_dir.set_last_map(b"map").await.unwrap();
    assert_eq!(data_dir.last_map().await.as_deref(), Some(&b"map"[..]));
}

#[tokio::test]
async fn an_unsupported_format_is_rejected_with_a_remedy() {
    let disk = SmallFiles::default();
    let data_dir = DataDir(&disk);
    data_dir.set_identity(&test_identity()).await.unwrap();
    for other in [OLDEST_FORMAT - 1, FORMAT + 1] {
        data_dir.write(FORMAT_FILE, &[("format", other.to_string())]).await.unwrap();
        let error = data_dir.identity().await.unwrap_err().to_string();
        assert!(error.contains(&format!("format {other}")) && error.contains("version that wrote it"), "{error}");
        assert!(data_dir.must_be_fresh().await.is_err());
    }
}

#[tokio::test]
async fn corruption_of_any_byte_is_detected() {
    let disk = SmallFiles::default();
    let data_dir = DataDir(&disk);
    data_dir.set_identity(&test_identity()).await.unwrap();
    data_dir.set_last_map(b"map").await.unwrap();
    for file in [IDENTITY_FILE, FORMAT_FILE] {
        let good = disk.read_small(Path::new(file)).await.unwrap();
        for at in 0..good.len() - 1 {
            let mut bad = good.to_vec();
            bad[at] ^= 0x15;
            disk.write_small(Path::new(file), &bad).await.unwrap();
            assert!(matches!(data_dir.identity().await, Err(DataDirError::Damaged { .. })), "{file} byte {at}");
            disk.write_small(Path::new(file), &good[..at]).await.unwrap();
            assert!(matches!(data_dir.identity().await, Err(DataDirError::Damaged { .. })), "{file} truncated at {at}");
        }
        disk.write_small(Path::new(file), &good).await.unwrap();
    }
    disk.write_small(Path::new(MAP_FILE), b"mop\0\0\0\0").await.unwrap();
    assert_eq!(data_dir.last_map().await, None);
}

#[tokio::test]
async fn a_directory_with_unrelated_files_is_rejected() {
    let disk = SmallFiles::default();
    disk.write_small(Path::new("holiday.jpg"), b"x").await.unwrap();
    assert!(matches!(DataDir(&disk).must_be_fresh().await, Err(DataDirError::Foreign { .. })));
}

#[test]
fn the_directory_lock_is_exclusive() {
    let data_dir = tempfile::tempdir().unwrap();
    let first = DataDirLock::take(data_dir.path()).unwrap();
    assert!(matches!(DataDirLock::take(data_dir.path()), Err(DataDirError::InUse { .. })));
    drop(first);
    DataDirLock::take(data_dir.path()).unwrap();
}
