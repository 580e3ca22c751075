//! Volume quotas: what `df` shows, and which calls fail with EDQUOT.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::IntoRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::Command;

use crate::Rig;

const MIB: usize = 1 << 20;

fn errno<T: std::fmt::Debug>(result: io::Result<T>) -> i32 {
    result.unwrap_err().raw_os_error().unwrap_or(0)
}

/// Calls `close(2)` and returns its result, which dropping a file discards.
fn close(file: File) -> io::Result<()> {
    // SAFETY: we own the descriptor, and it is not used afterwards.
    if unsafe { libc::close(file.into_raw_fd()) } == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Total and free 4 KiB blocks, then total and free inodes.
fn df(path: &Path) -> [u64; 4] {
    let output = Command::new("stat").args(["-f", "-c", "%b %f %c %d"]).arg(path).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let numbers: Vec<u64> = text.split_whitespace().map(|number| number.parse().unwrap()).collect();
    numbers.try_into().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn quotas_are_reported_and_enforced() {
    let rig = Rig::start(1).await;
    let at = |name: &str| rig.path(0).join(name);
    rig.site.limit(8 << 20, 5);
    assert_eq!(df(&rig.path(0)), [2048, 2048, 5, 4]);
    fs::write(at("kept"), vec![7; 6 * MIB]).unwrap();
    assert_eq!(df(&rig.path(0)), [2048, 512, 5, 3]);

    let mut file = File::create(at("file")).unwrap();
    file.write_all(&vec![7; 3 * MIB]).unwrap();
    assert_eq!(errno(file.sync_all()), libc::EDQUOT);
    assert_eq!(errno(close(file)), libc::EDQUOT);
    let sync = || OpenOptions::new().write(true).custom_flags(libc::O_SYNC).open(at("file")).unwrap();
    let mut file = sync();
    assert_eq!(errno(file.write_all(&vec![7; 3 * MIB])), libc::EDQUOT);
    // A write that fits still succeeds, even through the same descriptor.
    file.set_len(0).unwrap();
    file.write_all(b"little").unwrap();
    close(file).unwrap();

    fs::create_dir(at("dir")).unwrap();
    File::create(at("last")).unwrap();
    assert_eq!(df(&rig.path(0))[2..], [5, 0]);
    assert_eq!(errno(File::create(at("more"))), libc::EDQUOT);
    assert_eq!(errno(fs::create_dir(at("more"))), libc::EDQUOT);
    fs::remove_file(at("last")).unwrap();

    // A volume that is over a lowered quota still allows removal, rename and reads.
    rig.site.limit(1 << 20, 0);
    assert_eq!(df(&rig.path(0))[1], 0);
    fs::rename(at("kept"), at("dir/kept")).unwrap();
    assert!(fs::read(at("dir/kept")).unwrap() == vec![7; 6 * MIB]);
    fs::remove_file(at("dir/kept")).unwrap();
    rig.stop().await;
}
