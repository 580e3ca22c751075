//! `weft get PATH LOCAL`.

use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use tokio::io::AsyncWrite;
use weft_client::Kind;
use weft_client::fs::Fs;

use super::cat::Stdout;
use crate::args::{ConnectArgs, GetArgs};
use crate::connect::{close, connect_fs};
use crate::failure::{Doing, Failure};
use crate::interrupt::until_interrupted;
use crate::path::ClusterPath;
use crate::progress::Progress;
use crate::transfer;

/// Copies a file or tree from the cluster to this machine.
pub(crate) async fn run(to: &ConnectArgs, args: GetArgs) -> Result<(), Failure> {
    let is_to_stdout = args.target == Path::new("-");
    if args.how.json && (is_to_stdout || is_device(&args.target)) {
        return Err(Failure::usage(
            "--json would mix with the file on standard output, and is not for pipes or devices",
        )
        .hint("name a local file"));
    }

    let fs = until_interrupted(connect_fs(to)).await?;
    let result = transfer::run(&fs, "get", &args.how, async |transfer, reporter| {
        let path = &args.source;
        if is_to_stdout {
            return stream(&fs, path, &mut Stdout, &reporter.progress).await;
        }

        let is_directory = fs.metadata(path).await.doing("get")?.kind == Kind::Directory;
        transfer::check_recursive(is_directory, &args.how, format!("get {path}"))?;

        if !is_directory && is_device(&args.target) {
            let device = tokio::fs::File::options().append(true).open(&args.target).await;
            let mut device = device.doing(format!("write {}", args.target.display()))?;
            return stream(&fs, path, &mut device, &reporter.progress).await;
        }

        transfer.get(path.as_ref(), &local_destination(&args.target, path)?).await;
        Ok(())
    });

    result.await.and(close(fs.client()).await)
}

/// Whether `target` is a device, a pipe, or an open file such as `/dev/stdout`. Those are written to, not replaced.
fn is_device(target: &Path) -> bool {
    let Ok(metadata) = target.metadata() else { return false };
    let is_descriptor = |path: &Path| path.starts_with("/dev/fd") || path.starts_with("/proc/self/fd");

    if metadata.is_file() {
        is_descriptor(target) || target.read_link().is_ok_and(|link| is_descriptor(&link))
    } else {
        !metadata.is_dir()
    }
}

async fn stream(
    fs: &Fs,
    path: &ClusterPath,
    to: &mut (impl AsyncWrite + Send + Unpin),
    progress: &Progress,
) -> Result<(), Failure> {
    progress.begin(&path.to_string(), fs.metadata(path).await.doing("read")?.size);

    let mut reported = 0;
    let mut advance = |done: u64| progress.advance(done - std::mem::replace(&mut reported, done));
    let copied = fs.client().copy_out(fs.cred(), path.as_bytes(), to, &mut advance).await;
    copied.map(drop).doing(format!("read {path}"))
}

/// The local destination: inside `target` if that is a directory, otherwise `target` itself.
fn local_destination(target: &Path, source: &ClusterPath) -> Result<PathBuf, Failure> {
    let shown = target.display();
    match std::fs::metadata(target) {
        Ok(found) if found.is_dir() => match source.name() {
            Some(name) => Ok(target.join(std::ffi::OsString::from_vec(name.to_vec()))),
            // The root has no name, so its contents go directly into the directory.
            None => Ok(target.to_path_buf()),
        },
        Ok(_) => Ok(target.to_path_buf()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let parent = target.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
            if !parent.is_dir() {
                return Err(Failure::new(format!("write {shown}: directory {} does not exist", parent.display()))
                    .hint(format!("create it first: mkdir -p {}", parent.display())));
            }
            Ok(target.to_path_buf())
        }
        Err(error) => Err(Failure::new(format!("write {shown}: {error}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_target_is_a_directory_or_a_new_name() {
        let dir = tempfile::tempdir().unwrap();
        let site = |text: &str| ClusterPath::parse(text.into()).unwrap();
        let file = dir.path().join("file");
        std::fs::write(&file, b"x").unwrap();
        assert_eq!(local_destination(dir.path(), &site("/a/b")).unwrap(), dir.path().join("b"));
        assert_eq!(local_destination(dir.path(), &site("/")).unwrap(), dir.path());
        assert_eq!(local_destination(&file, &site("/a/b")).unwrap(), file);
        assert_eq!(local_destination(&dir.path().join("new"), &site("/a/b")).unwrap(), dir.path().join("new"));
        let missing = local_destination(&dir.path().join("no/new"), &site("/a/b")).unwrap_err();
        assert!(missing.next().unwrap().contains("mkdir -p"));
    }
}
