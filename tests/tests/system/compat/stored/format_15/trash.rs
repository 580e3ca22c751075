//! A volume that was deleted with a snapshot, and is kept for ten years.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use weft_client::fs::Fs;
use weft_tests::Shell;

use crate::compat::stored::archive::{Stored, numbers};

const RETENTION_S: u32 = 3650 * 86_400;

pub(super) async fn assert_intact(stored: &Stored, home: &Fs) {
    let trash = home.client().trash().await.unwrap();
    assert_eq!(trash.retention, Duration::from_secs(RETENTION_S.into()));

    let [deleted] = &trash.volumes[..] else { panic!("unexpected volumes: {trash:?}") };
    assert_eq!(deleted.volume.name, "scratch");
    assert!(deleted.had_junction);
    assert!(!home.try_exists("/scratch").await.unwrap());

    let written_at: i64 = stored.text("written-at").parse().unwrap();
    let deleted_at = deleted.until - i64::from(RETENTION_S);
    assert!((written_at - 600..=written_at).contains(&deleted_at), "{deleted:?}");
}

pub(super) async fn assert_usable(home: &Fs) {
    let admin = home.client();
    let trash = admin.trash().await.unwrap();
    admin.undelete_volume(&trash.volumes[0], "scratch", Some(b"/scratch")).await.unwrap();
    assert!(admin.trash().await.unwrap().volumes.is_empty());

    assert_eq!(home.read("/scratch/numbers").await.unwrap(), numbers(3000));
    assert_eq!(home.read("/scratch/note").await.unwrap(), "second\n");

    home.write("/scratch/note", "third\n").await.unwrap();
    assert_eq!(home.read("/scratch/note").await.unwrap(), "third\n");
    assert_eq!(home.read("/scratch/.snapshot/before/note").await.unwrap(), "first\n");

    // Its quota is 1 MiB.
    let refused = home.write("/scratch/large", vec![1; 2 << 20]).await.unwrap_err();
    assert_eq!(refused.errno(), libc::EDQUOT);
}

/// A restored cluster has the real clock, so it keeps the volume only until the retention ends.
pub(super) fn assert_restored(stored: &Stored, shell: &Shell) {
    let written_at: u64 = stored.text("written-at").parse().unwrap();
    let last_day = UNIX_EPOCH + Duration::from_secs(written_at + u64::from(RETENTION_S) - 86_400);
    if SystemTime::now() >= last_day {
        return;
    }

    shell.run("weft volume undelete scratch");
    assert_eq!(shell.run("weft cat /scratch/numbers"), numbers(3000).trim_end());
    assert_eq!(shell.run("weft cat /scratch/.snapshot/before/note; weft cat /scratch/note"), "first\nsecond");
}
