//! `weft put LOCAL.. PATH`.

use std::collections::HashMap;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use weft_client::fs::Fs;
use weft_client::{Cred, Kind, Refusal};
use weft_dataops::transfer::Transfer;

use crate::args::{ConnectArgs, PutArgs};
use crate::connect::{close, connect_fs};
use crate::failure::{Doing, Failure};
use crate::interrupt::until_interrupted;
use crate::path::{ClusterPath, escape_path};
use crate::{system, transfer};

const STDIN: &str = "-";

/// Copies each local file or tree into the cluster.
pub(crate) async fn run(to: &ConnectArgs, args: PutArgs) -> Result<(), Failure> {
    let mut fs = until_interrupted(connect_fs(to)).await?;
    let stdin_mode = 0o666 & !system::umask();
    if args.sources == [Path::new(STDIN)] {
        // The umask must not narrow the mode that a replaced file keeps.
        fs = Fs::new(fs.client().clone(), Cred { umask: 0, ..fs.cred().clone() });
    }

    let result = transfer::run(&fs, "put", &args.how, async |transfer, reporter| {
        let is_directory = is_target_directory(&fs, &args).await?;
        let mut sources_by_target = HashMap::new();
        for source in &args.sources {
            match if is_directory { path_in(&args.target, source) } else { Ok(args.target.clone()) } {
                Ok(to) if source == Path::new(STDIN) => {
                    reporter.progress.begin("standard input", 0);
                    let mode = fs.metadata(&to).await.map_or(stdin_mode, |replaced| replaced.mode & 0o777);
                    transfer.put_stream(Box::new(tokio::io::stdin()), to.as_ref(), mode).await;
                }
                Ok(to) => {
                    let first = *sources_by_target.entry(to.to_string()).or_insert(source);
                    reporter.report(put(transfer, source, first, &to, &args).await);
                }
                Err(failure) => reporter.report(Err(failure)),
            }
        }
        Ok(())
    });

    result.await.and(close(fs.client()).await)
}

/// `first` is the first source that goes to `to`. Directories of one name are merged, and the last one wins.
async fn put(
    transfer: &mut Transfer,
    source: &Path,
    first: &Path,
    to: &ClusterPath,
    args: &PutArgs,
) -> Result<(), Failure> {
    let shown = escape_path(source);
    let metadata = std::fs::metadata(source).doing(format!("read {shown}"))?;
    transfer::check_recursive(metadata.is_dir(), &args.how, format!("put {shown}"))?;

    if first != source {
        if !metadata.is_dir() {
            let why = "an earlier source has the same name, and would be overwritten";
            return Err(Failure::new(format!("put {shown}: {why}")));
        }
        transfer.wait().await;
    }

    transfer.put(source, to.as_ref()).await;
    Ok(())
}

/// Whether the sources go into the target, each under its own name. Otherwise the only source becomes the target.
async fn is_target_directory(fs: &Fs, args: &PutArgs) -> Result<bool, Failure> {
    let path = &args.target;
    let doing = format!("put into {path}");
    let must_be_directory = path.must_be_directory() || args.sources.len() > 1;

    match fs.metadata(path).await {
        Ok(attr) if attr.kind == Kind::Directory => Ok(true),
        Ok(_) if must_be_directory => Err(Failure::new(format!("{doing}: it is not a directory"))),
        Ok(_) => Ok(false),
        Err(error) if error.cause.refusal() != Some(&Refusal::NoEntry) => Err(error.cause).doing(doing),
        Err(_) if must_be_directory => {
            Err(Failure::new(format!("{doing}: no such directory"))
                .hint(format!("create it first: weft mkdir -p {path}")))
        }
        Err(_) => fs.client().resolve_parent(fs.cred(), path.as_bytes()).await.map(|_| false).doing(doing),
    }
}

/// The path of a source's copy in `dir`.
fn path_in(dir: &ClusterPath, source: &Path) -> Result<ClusterPath, Failure> {
    // `.` and `..` stand for the directory's real name.
    let name = source.file_name().map(ToOwned::to_owned);
    let name = name.or_else(|| source.canonicalize().ok()?.file_name().map(ToOwned::to_owned));

    match name.filter(|_| source != Path::new(STDIN)) {
        Some(name) => Ok(dir.join(name.as_bytes())),
        None => Err(Failure::new(format!("put {}: the destination needs a file name", source.display()))
            .hint("give the destination as PATH/NAME")),
    }
}
