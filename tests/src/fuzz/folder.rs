//! Fuzzes the small identity and state files of a data directory.

use std::path::Path;

use tokio::runtime::{Builder, Runtime};
use weft_core::ids::{Incarnation, NodeId, SiteId};
use weft_node::disk::MemDisk;
use weft_node::env::Disk;
use weft_node::identity::{DataDir, Identity};

thread_local! {
    static RUNTIME: Runtime = Builder::new_current_thread().build().expect("a runtime");
}

/// Uses the input as each file, as is and with a valid checksum. Accepted input round-trips.
pub fn body(data: &[u8]) {
    let sealed = [data, format!("crc32 {:08x}\n", crc32fast::hash(data)).as_bytes()].concat();
    RUNTIME.with(|runtime| {
        for bytes in [data, &sealed] {
            runtime.block_on(check(bytes));
        }
    });
}

async fn check(bytes: &[u8]) {
    let disk = MemDisk::new();
    let data_dir = DataDir(&disk);
    let some = Identity { site: SiteId(1), site_name: "site".into(), node: NodeId(2), incarnation: Incarnation(3) };
    data_dir.set_identity(&some).await.expect("an in-memory disk cannot fail");
    for file in ["identity", "bootstrap", "log", "joining", "map", "format"] {
        disk.write_small(Path::new(file), bytes).await.expect("an in-memory disk cannot fail");
    }
    if let Ok(mark) = data_dir.bootstrap().await {
        data_dir.set_bootstrap(mark).await.expect("an in-memory disk cannot fail");
        assert_eq!(data_dir.bootstrap().await.expect("read it back"), mark);
    }
    if let Ok(Some(life)) = data_dir.log_life().await {
        data_dir.set_log_life(life).await.expect("an in-memory disk cannot fail");
        assert_eq!(data_dir.log_life().await.expect("read it back"), Some(life));
    }
    if let Ok(incarnation) = data_dir.joining(7).await {
        assert_eq!(data_dir.joining(8).await.expect("read it back"), incarnation);
    }
    if let Some(map) = data_dir.last_map().await {
        assert_eq!(map.len() + 4, bytes.len());
    }
    // A newer format is rejected before anything else is read, so test again with only the identity corrupt.
    drop(data_dir.identity().await);
    data_dir.set_identity(&some).await.expect("an in-memory disk cannot fail");
    disk.write_small(Path::new("identity"), bytes).await.expect("an in-memory disk cannot fail");
    if let Ok(Some(identity)) = data_dir.identity().await {
        data_dir.set_identity(&identity).await.expect("an in-memory disk cannot fail");
        assert_eq!(data_dir.identity().await.expect("read it back"), Some(identity));
    }
}
