//! Directories, links, junctions and attributes of one mount.

use std::ffi::CString;
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::Path;

use weft_client::{Cred, Ino, Name, SlotRef};

use crate::Rig;

fn listed(path: &Path) -> Vec<String> {
    let names = fs::read_dir(path).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<String> = names.collect();
    names.sort();
    names
}

fn c(path: &Path) -> CString {
    CString::new(path.as_os_str().as_bytes()).unwrap()
}

fn rename2(from: &Path, to: &Path, flags: u32) -> std::io::Result<()> {
    let from = c(from);
    let to = c(to);
    // SAFETY: both are NUL-terminated strings that outlive the call.
    match unsafe { libc::renameat2(libc::AT_FDCWD, from.as_ptr(), libc::AT_FDCWD, to.as_ptr(), flags) } {
        0 => Ok(()),
        _ => Err(std::io::Error::last_os_error()),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn listing_is_complete_while_its_entries_are_removed() {
    let rig = Rig::start(1).await;
    let dir = rig.path(0).join("dir");
    fs::create_dir(&dir).unwrap();
    let names: Vec<String> = (0..2500).map(|number| format!("file{number:05}")).collect();
    for name in &names {
        File::create(dir.join(name)).unwrap();
    }
    assert_eq!(listed(&dir), names);
    let mut seen = Vec::new();
    for (number, entry) in fs::read_dir(&dir).unwrap().enumerate() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        if number % 7 == 0 {
            fs::remove_file(dir.join(&name)).unwrap();
        }
        seen.push(name);
    }
    seen.sort();
    assert_eq!(seen, names);
    fs::remove_dir_all(&dir).unwrap();
    assert_eq!(listed(&rig.path(0)), [""; 0]);
    rig.stop().await;
}

/// Like a Delta table's log: each entry is written under a temporary name that sorts after its final one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn listing_has_no_gaps_in_sequentially_created_names() {
    let rig = Rig::start(1).await;
    // With 900 more entries, the kernel has not received the whole listing when the new names appear.
    for behind in [0, 900] {
        let dir = rig.path(0).join(behind.to_string());
        fs::create_dir(&dir).unwrap();
        let names: Vec<String> =
            ["1".into(), "2#".into()].into_iter().chain((0..behind).map(|n| format!("2#{n:0100}"))).collect();
        names.iter().for_each(|name| drop(File::create(dir.join(name)).unwrap()));
        let mut listing = fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let mut seen: Vec<String> = listing.by_ref().take(2).collect();
        fs::rename(dir.join("2#"), dir.join("2")).unwrap();
        File::create(dir.join("3")).unwrap();
        seen.extend(listing);
        assert_eq!(seen, names);
    }
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn seekdir_returns_to_an_earlier_position() {
    let rig = Rig::start(1).await;
    for number in 0..1500 {
        File::create(rig.path(0).join(format!("file{number:05}"))).unwrap();
    }
    let path = c(&rig.path(0));
    // SAFETY: the path is NUL-terminated; the stream is closed below, and each entry is copied before the next call.
    unsafe {
        let stream = libc::opendir(path.as_ptr());
        assert!(!stream.is_null());
        let next = || {
            let entry = libc::readdir(stream);
            (!entry.is_null()).then(|| std::ffi::CStr::from_ptr((*entry).d_name.as_ptr()).to_owned())
        };
        let mut places = Vec::new();
        loop {
            let place = libc::telldir(stream);
            let Some(name) = next() else { break };
            places.push((place, name));
        }
        assert_eq!(places.len(), 1502);
        for (place, name) in places.iter().rev().step_by(97) {
            libc::seekdir(stream, *place);
            assert_eq!(next().as_ref(), Some(name));
        }
        libc::rewinddir(stream);
        assert_eq!(next().as_ref(), Some(&places[0].1));
        libc::closedir(stream);
    }
    rig.stop().await;
}

/// Offsets stay valid however old they are, despite creates and removals. Set `WEFT_ENTRIES=1000000` for a million
/// entries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn offsets_in_a_large_directory_survive_mutations() {
    let rig = Rig::start(1).await;
    let entries = std::env::var("WEFT_ENTRIES").map_or(30_000, |text| text.parse::<usize>().expect("a number"));
    let dir = rig.path(0).join("dir");
    fs::create_dir(&dir).unwrap();
    let ino = Ino(fs::metadata(&dir).unwrap().ino() & Ino::MAX.0);
    let kept = |n: usize| format!("{n:08} kept");
    let passing = |n: usize| format!("{n:08} passing");
    rig.site.make(ino, (0..entries).map(kept).chain((0..entries).step_by(50).map(passing)));
    let path = c(&dir);
    // SAFETY: the path is NUL-terminated; the stream is closed below, and each entry is copied before the next call.
    unsafe {
        let stream = libc::opendir(path.as_ptr());
        assert!(!stream.is_null());
        // The next entry that exists throughout the test.
        let next = || loop {
            let entry = libc::readdir(stream);
            if entry.is_null() {
                return None;
            }
            let name = std::ffi::CStr::from_ptr((*entry).d_name.as_ptr()).to_str().unwrap();
            if let Some(number) = name.strip_suffix(" kept") {
                return Some(number.parse::<usize>().unwrap());
            }
        };
        let mut places = Vec::new();
        for n in 0..entries {
            assert_eq!(next(), Some(n));
            if n % 50 == 25 {
                places.push((libc::telldir(stream), n + 1));
                // Remove an entry that was already read, and create one elsewhere.
                rig.site.remove(ino, &passing(n - 25));
                rig.site.make(ino, [format!("{:08} new", entries - 1 - n)]);
            }
        }
        assert_eq!(next(), None);
        for (place, n) in places.iter().step_by(places.len() / 50 + 1) {
            libc::seekdir(stream, *place);
            assert_eq!(next(), Some(*n));
            assert_eq!(next(), Some(n + 1));
        }
        libc::closedir(stream);
    }
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn constantly_modified_file_is_always_listed() {
    let rig = Rig::start(1).await;
    let dir = rig.path(0).join("dir");
    fs::create_dir(&dir).unwrap();
    let path = dir.join("busy");
    let mut busy = File::create(&path).unwrap();
    let (stop, stopped) = std::sync::mpsc::channel::<()>();
    let writer = std::thread::spawn(move || {
        while stopped.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty) {
            busy.write_all(b"line\n").unwrap();
            busy.sync_all().unwrap();
        }
    });
    // Slow queries down, so that the file changes many times during each.
    rig.site.delay_queries(20);
    for _ in 0..10 {
        assert_eq!(listed(&dir), ["busy"]);
    }
    rig.site.delay_queries(0);
    drop(stop);
    writer.join().unwrap();
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn links_and_renames_follow_posix() {
    let rig = Rig::start(1).await;
    let at = |name: &str| rig.path(0).join(name);
    fs::write(at("a"), b"a").unwrap();
    fs::hard_link(at("a"), at("b")).unwrap();
    assert_eq!((at("a").metadata().unwrap().nlink(), at("b").metadata().unwrap().nlink()), (2, 2));
    assert_eq!(at("a").metadata().unwrap().ino(), at("b").metadata().unwrap().ino());
    fs::write(at("c"), b"c").unwrap();
    let taken = rename2(&at("c"), &at("b"), libc::RENAME_NOREPLACE).unwrap_err();
    assert_eq!(taken.kind(), ErrorKind::AlreadyExists);
    rename2(&at("c"), &at("b"), libc::RENAME_EXCHANGE).unwrap();
    assert_eq!((fs::read(at("b")).unwrap(), fs::read(at("c")).unwrap()), (b"c".to_vec(), b"a".to_vec()));
    fs::rename(at("b"), at("c")).unwrap();
    assert_eq!((fs::read(at("c")).unwrap(), at("a").metadata().unwrap().nlink()), (b"c".to_vec(), 1));
    fs::create_dir_all(at("d/e")).unwrap();
    assert_eq!(fs::rename(at("d"), at("d/e/f")).unwrap_err().raw_os_error(), Some(libc::EINVAL));
    assert_eq!(fs::remove_dir(at("d")).unwrap_err().raw_os_error(), Some(libc::ENOTEMPTY));
    symlink("c", at("link")).unwrap();
    assert_eq!(fs::read(at("link")).unwrap(), b"c");
    let long = "x".repeat(256);
    assert_eq!(File::create(at(&long)).unwrap_err().raw_os_error(), Some(libc::ENAMETOOLONG));
    File::create(at(&long[..255])).unwrap();
    assert_eq!(listed(&rig.path(0)).len(), 5);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn a_junction_leads_to_another_volume() {
    let rig = Rig::start(1).await;
    let client = &rig.clients[0];
    let root = client.volume("root").await.unwrap();
    let other = client.volume("other").await.unwrap();
    fs::create_dir(rig.path(0).join("dir")).unwrap();
    let dir = client.resolve(&Cred::root(), b"/dir").await.unwrap().found.ino;
    let slot = SlotRef { space: other.info().space, slot: other.info().slot };
    root.create_junction(&Cred::root(), dir, Name::parse("there").unwrap(), slot).await.unwrap();
    let gone = SlotRef { slot: weft_client::SlotId(99), ..slot };
    root.create_junction(&Cred::root(), dir, Name::parse("gone").unwrap(), gone).await.unwrap();

    let there = rig.path(0).join("dir/there");
    fs::write(there.join("file"), b"in the other volume").unwrap();
    assert_eq!(fs::read(there.join("file")).unwrap(), b"in the other volume");
    assert_eq!(there.metadata().unwrap().ino(), (2 << 40) | Ino::ROOT.0);
    assert_eq!(there.join("..").metadata().unwrap().ino(), (1 << 40) | dir.0);
    // A dangling junction is listed, and does not affect the other entries.
    assert_eq!(listed(&rig.path(0).join("dir")), ["gone", "there"]);
    assert!(rig.path(0).join("dir/gone").metadata().is_err());
    let output = std::process::Command::new("find").arg(rig.path(0)).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains("dir/there/file"));
    let moved = fs::rename(there.join("file"), rig.path(0).join("file")).unwrap_err();
    assert_eq!(moved.raw_os_error(), Some(libc::EXDEV));
    assert_eq!(fs::remove_dir(&there).unwrap_err().raw_os_error(), Some(libc::EBUSY));
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn extended_attributes_are_kept() {
    let rig = Rig::start(1).await;
    let path = rig.path(0).join("file");
    File::create(&path).unwrap();
    let run = |arguments: &[&str]| {
        let output = std::process::Command::new(arguments[0]).args(&arguments[1..]).arg(&path).output().unwrap();
        (output.status.success(), String::from_utf8_lossy(&output.stdout).into_owned())
    };
    assert!(run(&["setfattr", "-n", "user.comment", "-v", "hello"]).0);
    assert!(run(&["setfattr", "-n", "user.other", "-v", "there"]).0);
    let (_, listed) = run(&["getfattr", "-d", "--absolute-names"]);
    assert!(listed.contains("user.comment=\"hello\"") && listed.contains("user.other=\"there\""), "{listed}");
    assert!(run(&["setfattr", "-x", "user.comment"]).0);
    assert!(!run(&["setfattr", "-x", "user.comment"]).0);
    assert!(!run(&["getfattr", "-n", "user.comment"]).0);
    rig.stop().await;
}
