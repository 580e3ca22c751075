//! Quotas: which callers are told that a write exceeded the quota.

use std::time::Duration;

use bytes::Bytes;

use super::files::new_file;
use super::model::run;
use crate::fake::{Fake, Faults};
use crate::{Cred, File, Volume};

const MIB: usize = 1 << 20;

/// A volume with a quota of 1 MiB, opened by a client with read leases.
async fn limited(fake: &Fake) -> Volume {
    let client = fake.client_with(|options| options.read_leases = true).await;
    let volume = client.volume("root").await.expect("exists");
    fake.limit(volume.id(), MIB as u64);
    volume
}

async fn write_too_much(file: &File) {
    file.write_at(0, Bytes::from(vec![7; 2 * MIB])).await.expect("buffered");
}

#[test]
fn reported_quota_error_is_not_repeated_by_sync() {
    run(async {
        let fake = Fake::new(80);
        let volume = limited(&fake).await;
        let file = new_file(&volume, "file").await;
        write_too_much(&file).await;
        assert_eq!(file.flush().await.expect_err("over quota").errno(), 122);
        assert_eq!(file.close().await.expect_err("over quota").errno(), 122);
        drop(file);
        tokio::time::sleep(Duration::from_secs(3)).await;
        volume.sync().await.expect("already reported");
        volume.client().close().await.expect("already reported");
    });
}

#[test]
fn unreported_quota_error_is_returned_by_sync() {
    run(async {
        let fake = Fake::new(81);
        let volume = limited(&fake).await;
        let file = new_file(&volume, "file").await;
        write_too_much(&file).await;
        assert_eq!(file.flush().await.expect_err("over quota").errno(), 122);
        write_too_much(&file).await;
        file.release().await;
        drop(file);
        tokio::time::sleep(Duration::from_secs(3)).await;
        assert_eq!(volume.sync().await.expect_err("the data was lost").errno(), 122);
        volume.sync().await.expect("already reported");
    });
}

#[test]
fn truncating_to_zero_clears_earlier_write_errors() {
    run(async {
        let fake = Fake::new(82);
        let volume = limited(&fake).await;
        let file = new_file(&volume, "file").await;
        let other = volume.open(&Cred::root(), file.ino(), true, true).await.expect("opened");
        write_too_much(&file).await;
        // Dropping the handle starts a background flush, which fails while the truncation is waiting.
        drop(file);
        fake.faults(Faults { busy: 1000, ..Faults::default() });
        let calm = async {
            tokio::time::sleep(Duration::from_millis(100)).await;
            fake.faults(Faults::default());
        };
        let empty = async {
            tokio::time::sleep(Duration::from_millis(10)).await;
            other.truncate(0).await
        };
        tokio::join!(calm, empty).1.expect("emptied");
        other.write_at(0, Bytes::from_static(b"little")).await.expect("within the quota");
        other.close().await.expect("stored");
        volume.sync().await.expect("nothing is missing");
        assert_eq!(fake.stat(volume.id(), other.ino()).size, 6);
        fake.check();
    });
}
