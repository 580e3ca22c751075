//! Overlayfs with its upper layer on the mount, as container runtimes use it.

use std::fs;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::process::Command;

use crate::Rig;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount and overlayfs"]
async fn overlayfs_upper_layer_works_on_the_mount() {
    let rig = Rig::start(1).await;
    let outside = tempfile::tempdir().unwrap();
    let lower = outside.path().join("lower");
    let union = outside.path().join("union");
    let upper = rig.path(0).join("upper");
    let work = rig.path(0).join("work");
    for dir in [&lower.join("dir"), &union, &upper, &work] {
        fs::create_dir_all(dir).unwrap();
    }
    fs::write(lower.join("removed"), b"from below").unwrap();
    fs::write(lower.join("dir/moved"), b"from below").unwrap();
    let dirs = format!("lowerdir={},upperdir={},workdir={}", lower.display(), upper.display(), work.display());
    let mount = |program: &str, args: &[&str]| Command::new(program).args(args).arg(&union).status().unwrap().success();
    assert!(mount("mount", &["-t", "overlay", "overlay", "-o", &dirs]));

    fs::remove_file(union.join("removed")).unwrap();
    fs::rename(union.join("dir/moved"), union.join("dir/here")).unwrap();
    fs::OpenOptions::new().append(true).open(union.join("dir/here")).unwrap().write_all(b", and more").unwrap();
    assert_eq!(fs::read(union.join("removed")).unwrap_err().kind(), ErrorKind::NotFound);
    assert!(!union.join("dir/moved").exists());
    assert_eq!(fs::read(union.join("dir/here")).unwrap(), b"from below, and more");
    assert!(mount("umount", &[]));

    for hidden in ["removed", "dir/moved"] {
        let whiteout = fs::symlink_metadata(upper.join(hidden)).unwrap();
        assert!(whiteout.file_type().is_char_device() && whiteout.rdev() == 0, "{hidden}");
    }
    assert_eq!(fs::read(upper.join("dir/here")).unwrap(), b"from below, and more");
    rig.stop().await;
}
