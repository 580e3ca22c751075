//! Quotas: setting one while a mount has a write-back batch, and many writers filling a volume concurrently.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use serde_json::Value;
use weft_tests::Cluster;

#[test]
#[ignore = "system tier: needs a mount"]
fn a_new_quota_keeps_acknowledged_writes_and_rejects_excess() {
    let mut cluster = Cluster::start(3);
    let mut mount = cluster.mount();
    let own = mount.path.join("own");
    fs::create_dir(&own).expect("a directory");
    for n in 0..100 {
        fs::write(own.join(format!("{n}")), vec![n as u8; 5000]).expect("write");
    }
    // Some of these files are still in the write-back batch.
    cluster.weft(&["volume", "quota", "root", "--bytes", "8M"]);
    for n in 0..100 {
        assert!(fs::read(own.join(format!("{n}"))).expect("read") == vec![n as u8; 5000], "{n}");
    }
    for directory in [&own, &mount.path] {
        let mut file = File::create(directory.join("large")).expect("create");
        file.write_all(&vec![7; 9 << 20]).expect("a buffered write");
        assert_eq!(file.sync_all().expect_err("over quota").raw_os_error(), Some(libc::EDQUOT));
        file.set_len(0).expect("truncate");
    }
    cluster.weft(&["volume", "quota", "root", "--bytes", "none"]);
    let mut file = File::create(own.join("large")).expect("create");
    file.write_all(&vec![7; 9 << 20]).expect("write");
    file.sync_all().expect("the quota is lifted");
    drop(file);
    mount.unmount();
}

/// Runs eight writers, four per mount, each creating files until EDQUOT. Returns the total number created.
fn fill(mounts: [&Path; 2], called: &str, write: impl Fn(&Path) -> io::Result<()> + Sync) -> u64 {
    let until_refused = |writer: usize| {
        for n in 0.. {
            match write(&mounts[writer % 2].join(format!("small/{called}-{writer}-{n}"))) {
                Ok(()) => {}
                Err(error) if error.raw_os_error() == Some(libc::EDQUOT) => return n,
                Err(error) => panic!("writer {writer}, file {n}: {error}"),
            }
        }
        unreachable!("there is always a next file")
    };
    let until_refused = &until_refused;
    std::thread::scope(|scope| {
        let writers: Vec<_> = (0..8).map(|writer| scope.spawn(move || until_refused(writer))).collect();
        writers.into_iter().map(|writer| writer.join().expect("a writer")).sum()
    })
}

#[test]
#[ignore = "system tier: needs a mount"]
fn concurrent_writers_fill_a_quota_exactly() {
    const LEN: u64 = 10_000;
    let mut cluster = Cluster::start(3);
    let mut a = cluster.mount();
    let mut b = cluster.mount();
    cluster.weft(&["volume", "create", "small"]);
    cluster.weft(&["volume", "quota", "small", "--bytes", "1M"]);
    let used = |what: &str| {
        let info: Value = serde_json::from_str(&cluster.weft(&["volume", "info", "small", "--json"])).expect("JSON");
        info["used"][what].as_u64().expect("a number")
    };
    let written = fill([&a.path, &b.path], "written", |path| {
        let mut file = File::create(path)?;
        file.write_all(&[7; LEN as usize])?;
        file.sync_all()
    });
    assert_eq!((written, used("bytes")), ((1 << 20) / LEN, written * LEN));

    let max = used("inodes") + 20;
    cluster.weft(&["volume", "quota", "small", "--bytes", "none", "--files", &max.to_string()]);
    let made = fill([&a.path, &b.path], "made", |path| File::create_new(path).map(drop));
    assert_eq!((made, used("inodes")), (20, max));
    a.unmount();
    b.unmount();
}
