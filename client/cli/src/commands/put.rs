//! `weft put LOCAL.. PATH`.

use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use bytes::BytesMut;
use rustix::fs::SeekFrom;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncSeekExt};
use tokio::task::JoinSet;
use weft_client::{Cred, File, Found, Ino, Kind, Name, Refusal, RenameMode, SetAttr, SetTime, Timestamp, Volume};

use crate::args::{ConnectArgs, PutArgs};
use crate::connect::{close, connect};
use crate::failure::{Doing, Failure};
use crate::interrupt::until_interrupted;
use crate::path::{ClusterPath, escape};
use crate::system;
use crate::transfer::{BUFFER_BYTES, PartialFile, Transfer, temporary};

/// A destination: a name in a directory of the cluster.
#[derive(Clone)]
struct Destination {
    volume: Volume,
    parent: Ino,
    name: Name,
    shown: ClusterPath,
}

/// A directory whose mode and times are set after its contents are copied.
struct PendingDir {
    volume: Volume,
    dir: Ino,
    shown: ClusterPath,
    set: SetAttr,
}

/// Copies each local file or tree into the cluster.
pub(crate) async fn run(to: &ConnectArgs, args: PutArgs) -> Result<(), Failure> {
    let client = until_interrupted(connect(to)).await?;
    let transfer = Transfer::new(system::cred(), &args.how);

    let result = until_interrupted(async {
        let target = target(&client, &transfer.cred, &args).await?;
        let mut files = JoinSet::new();
        let mut dirs = Vec::new();
        for source in &args.sources {
            let put = async {
                let place = target.place(source)?;
                put(&transfer, &mut files, &mut dirs, source, place).await
            };
            if let Err(failure) = put.await {
                transfer.report(&failure);
            }
        }

        while files.join_next().await.is_some() {}
        for PendingDir { volume, dir, shown, set } in dirs.into_iter().rev() {
            if let Err(failure) =
                volume.setattr(&transfer.cred, dir, set).await.doing(format!("set the mode and times of {shown}"))
            {
                transfer.report(&failure);
            }
        }
        Ok(())
    });

    let result = result.await;
    let result = transfer.finish(args.how.json, result).await;
    result.and(close(&client).await)
}

/// Where the sources go.
enum Target {
    /// Into this directory, each under its own name.
    Into { volume: Volume, dir: Ino, shown: ClusterPath },
    /// A single source, under this name.
    As(Destination),
}

impl Target {
    fn place(&self, source: &Path) -> Result<Destination, Failure> {
        match self {
            Target::As(place) => Ok(place.clone()),
            Target::Into { volume, dir, shown } => {
                // Resolve `.` and `..` to the directory's real name.
                let named = source.file_name().map(ToOwned::to_owned);
                let named = named.or_else(|| source.canonicalize().ok()?.file_name().map(ToOwned::to_owned));
                let name = named.filter(|_| source != Path::new("-")).ok_or_else(|| {
                    Failure::new(format!("put {}: the destination needs a file name", source.display()))
                        .hint("give the destination as PATH/NAME")
                })?;

                let name = name.into_vec();
                let place = shown.join(&name);
                let name = Name::parse(name).map_err(|refusal| Failure::new(format!("put {place}: {refusal}")))?;
                Ok(Destination { volume: volume.clone(), parent: *dir, name, shown: place })
            }
        }
    }
}

async fn target(client: &weft_client::Client, cred: &Cred, args: &PutArgs) -> Result<Target, Failure> {
    let path = &args.target;
    let doing = || format!("put into {path}");
    match client.resolve_follow(cred, path.as_bytes()).await {
        Ok(at) if at.found.kind == Kind::Directory => {
            return Ok(Target::Into { volume: at.volume, dir: at.found.ino, shown: path.clone() });
        }
        Ok(_) if path.must_be_directory() || args.sources.len() > 1 => {
            return Err(Failure::new(format!("{}: it is not a directory", doing())));
        }
        Ok(_) => {}
        Err(error) if error.refusal() == Some(&Refusal::NoEntry) => {
            if path.must_be_directory() || args.sources.len() > 1 {
                return Err(Failure::new(format!("{}: no such directory", doing()))
                    .hint(format!("create it first: weft mkdir -p {path}")));
            }
        }
        Err(error) => return Err(error).doing(doing()),
    }

    let at = client.resolve_parent(cred, path.as_bytes()).await.doing(doing())?;
    Ok(Target::As(Destination { volume: at.volume, parent: at.parent, name: at.name, shown: path.clone() }))
}

/// Copies a file or a tree. Directories are created sequentially, and files are copied in parallel.
async fn put(
    transfer: &Transfer,
    files: &mut JoinSet<()>,
    dirs: &mut Vec<PendingDir>,
    source: &Path,
    place: Destination,
) -> Result<(), Failure> {
    if source == Path::new("-") {
        transfer.progress.begin("standard input", 0);
        let mode = 0o666 & !system::umask();
        return put_content(transfer, Content::Stdin, place, mode, None).await;
    }

    // Follow a symbolic link that is named on the command line.
    let found = std::fs::metadata(source).doing(format!("read {}", source.display()))?;
    if found.is_dir() && !transfer.recursive {
        return Err(
            Failure::new(format!("put {}: it is a directory", source.display())).hint("-r copies it recursively")
        );
    }

    let mut waiting = vec![(source.to_path_buf(), found, place)];
    while let Some((source, found, place)) = waiting.pop() {
        if found.is_dir() {
            let inside = match put_dir(transfer, dirs, &source, &found, &place).await {
                Ok(inside) => inside,
                Err(failure) => {
                    transfer.report(&failure);
                    continue;
                }
            };
            // Push in reverse, so that entries are popped in name order.
            waiting.extend(inside.into_iter().rev());
        } else {
            put_other(transfer, files, source, found, place).await;
        }
    }
    Ok(())
}

type Waiting = (PathBuf, std::fs::Metadata, Destination);

/// Creates a directory unless it exists, and returns the entries to copy into it.
async fn put_dir(
    transfer: &Transfer,
    dirs: &mut Vec<PendingDir>,
    source: &Path,
    found: &std::fs::Metadata,
    place: &Destination,
) -> Result<Vec<Waiting>, Failure> {
    let doing = || format!("create directory {}", place.shown);
    let Destination { volume, parent, name, .. } = place;

    // Keep it writable by its owner until it is filled, whatever its final mode.
    let mode = (found.mode() & 0o7777) as u16;
    let made = volume.mkdir(&transfer.cred, *parent, name.clone(), mode | 0o700).await;
    let set = match &made {
        _ if transfer.preserve => SetAttr { mode: Some(mode), ..times(found) },
        Ok(made) if mode & 0o700 != 0o700 => SetAttr { mode: Some(made.mode & (mode | !0o700)), ..SetAttr::default() },
        _ => SetAttr::default(),
    };

    let (volume, dir) = match made {
        Ok(made) => (volume.clone(), made.ino),
        Err(error) if matches!(error.refusal(), Some(Refusal::Exists { .. })) => {
            match volume.lookup(&transfer.cred, *parent, name.clone()).await.doing(doing())? {
                Found::Inode(attr) if attr.kind == Kind::Directory => (volume.clone(), attr.ino),
                Found::Inode(_) => return Err(Failure::new(format!("{}: a file with that name exists", doing()))),
                Found::Junction(slot) => (volume.follow_junction(slot).await.doing(doing())?, Ino::ROOT),
            }
        }
        Err(error) => return Err(error).doing(doing()),
    };

    if set != SetAttr::default() {
        dirs.push(PendingDir { volume: volume.clone(), dir, shown: place.shown.clone(), set });
    }
    transfer.progress.count(|totals| totals.directories += 1);

    let mut names = Vec::new();
    let reading = || format!("list {}", source.display());
    for entry in std::fs::read_dir(source).doing(reading())? {
        names.push(entry.doing(reading())?.file_name());
    }
    names.sort();

    let mut inside = Vec::with_capacity(names.len());
    for name in names {
        let local = source.join(&name);
        let shown = place.shown.join(name.as_bytes());
        // Any name that is valid locally should be valid in Weft.
        let entry = Name::parse(name.into_vec())
            .map_err(|refusal| Failure::new(format!("put {shown}: {refusal}")))
            .and_then(|name| Ok((name, local.symlink_metadata().doing(format!("read {}", local.display()))?)));
        match entry {
            Ok((name, found)) => {
                inside.push((local, found, Destination { volume: volume.clone(), parent: dir, name, shown }));
            }
            Err(failure) => transfer.report(&failure),
        }
    }
    Ok(inside)
}

/// Copies anything other than a directory.
async fn put_other(
    transfer: &Transfer,
    files: &mut JoinSet<()>,
    source: PathBuf,
    found: std::fs::Metadata,
    place: Destination,
) {
    let kind = found.file_type();
    let own = transfer.clone();
    if kind.is_symlink() {
        transfer.spawn(files, async move { put_symlink(&own, &source, &found, place).await }).await;
    } else if kind.is_file() {
        transfer.spawn(files, async move { put_file(&own, &source, found, place).await }).await;
    } else {
        transfer
            .report(&Failure::new(format!("put {}: only files, directories and links are copied", source.display())));
    }
}

async fn put_symlink(
    transfer: &Transfer,
    source: &Path,
    found: &std::fs::Metadata,
    place: Destination,
) -> Result<(), Failure> {
    let doing = || format!("create link {}", place.shown);
    let target = std::fs::read_link(source).doing(format!("read {}", source.display()))?;
    let target = bytes::Bytes::from(target.into_os_string().into_vec());
    let cred = &transfer.cred;
    let temporary = name(temporary("put"));

    let link = place.volume.symlink(cred, place.parent, temporary.clone(), target).await.doing(doing())?;
    let half = transfer.track_partial(PartialFile::Cluster(place.volume.clone(), place.parent, temporary.clone()));
    if transfer.preserve {
        place.volume.setattr(cred, link.ino, times(found)).await.doing(doing())?;
    }

    let moved =
        place.volume.rename(cred, place.parent, temporary, place.parent, place.name.clone(), RenameMode::Replace).await;
    moved.doing(doing())?;
    half.complete();
    transfer.progress.count(|totals| totals.symlinks += 1);
    Ok(())
}

async fn put_file(
    transfer: &Transfer,
    source: &Path,
    found: std::fs::Metadata,
    place: Destination,
) -> Result<(), Failure> {
    let file = tokio::fs::File::open(source).await.doing(format!("read {}", source.display()))?;
    transfer.progress.begin(&escape(source.as_os_str().as_bytes()), found.len());
    let sparse = found.blocks() * 512 < found.len();
    let content = if sparse { Content::Sparse(file) } else { Content::Dense(file) };
    put_content(transfer, content, place, (found.mode() & 0o7777) as u16, transfer.preserve.then(|| times(&found)))
        .await
}

fn times(found: &std::fs::Metadata) -> SetAttr {
    SetAttr {
        mtime: Some(SetTime::To(Timestamp { secs: found.mtime(), nanos: found.mtime_nsec() as u32 })),
        atime: Some(SetTime::To(Timestamp { secs: found.atime(), nanos: found.atime_nsec() as u32 })),
        ..SetAttr::default()
    }
}

enum Content {
    Stdin,
    Dense(tokio::fs::File),
    /// A file with holes, which are not copied.
    Sparse(tokio::fs::File),
}

/// Writes a file under a temporary name, and renames it once it is durable.
async fn put_content(
    transfer: &Transfer,
    content: Content,
    place: Destination,
    mode: u16,
    times: Option<SetAttr>,
) -> Result<(), Failure> {
    let doing = || format!("write {}", place.shown);
    let cred = &transfer.cred;
    let volume = &place.volume;
    let temporary = name(temporary("put"));

    // Register it before creating it, so that it is also cleaned up if the create is interrupted.
    let half = transfer.track_partial(PartialFile::Cluster(volume.clone(), place.parent, temporary.clone()));
    let (file, ..) = volume.create_file(cred, place.parent, temporary.clone(), mode, true).await.doing(doing())?;

    let size = match content {
        Content::Stdin => copy(transfer, tokio::io::stdin(), (&file, &place.shown), 0).await?,
        Content::Dense(source) => copy(transfer, source, (&file, &place.shown), 0).await?,
        Content::Sparse(source) => copy_sparse(transfer, source, (&file, &place.shown)).await?,
    };

    if let Some(times) = times {
        file.setattr(cred, times).await.doing(doing())?;
    }
    file.close().await.doing(doing())?;

    let named = place.name.clone();
    volume.rename(cred, place.parent, temporary, place.parent, named, RenameMode::Replace).await.doing(doing())?;
    half.complete();

    transfer.progress.count(|totals| {
        totals.files += 1;
        totals.bytes += size;
    });
    Ok(())
}

/// Writes all of `source` at `offset`, and returns the end offset.
async fn copy(
    transfer: &Transfer,
    mut source: impl AsyncRead + Unpin,
    (file, shown): (&File, &ClusterPath),
    mut offset: u64,
) -> Result<u64, Failure> {
    loop {
        let mut piece = BytesMut::with_capacity(BUFFER_BYTES);
        while piece.len() < BUFFER_BYTES {
            if source.read_buf(&mut piece).await.doing("read the local file")? == 0 {
                break;
            }
        }
        if piece.is_empty() {
            return Ok(offset);
        }

        let len = piece.len() as u64;
        // A short piece must not keep its whole buffer until the commit.
        let piece = if piece.len() < BUFFER_BYTES / 2 { bytes::Bytes::copy_from_slice(&piece) } else { piece.freeze() };
        file.write_at(offset, piece).await.doing(format!("write {shown}"))?;
        offset += len;
        transfer.progress.advance(len);
    }
}

/// Copies only the data of a file with holes, and returns its size.
async fn copy_sparse(
    transfer: &Transfer,
    mut source: tokio::fs::File,
    target: (&File, &ClusterPath),
) -> Result<u64, Failure> {
    let reading = "read the local file";
    let mut offset = 0;
    loop {
        let start = match rustix::fs::seek(&source, SeekFrom::Data(offset)) {
            Err(rustix::io::Errno::NXIO) => break,
            Err(_) if offset == 0 => return copy(transfer, source, target, 0).await,
            start => start.map_err(std::io::Error::from).doing(reading)?,
        };
        let end = rustix::fs::seek(&source, SeekFrom::Hole(start)).map_err(std::io::Error::from).doing(reading)?;

        source.seek(std::io::SeekFrom::Start(start)).await.doing(reading)?;
        transfer.progress.advance(start - offset);
        offset = copy(transfer, (&mut source).take(end - start), target, start).await?;
        if offset < end {
            // The file is shorter than its reported size, as in /sys.
            return Ok(offset);
        }
    }

    let size = source.metadata().await.doing(reading)?.len().max(offset);
    transfer.progress.advance(size - offset);
    target.0.truncate(size).await.doing(format!("write {}", target.1))?;
    Ok(size)
}

fn name(temporary: String) -> Name {
    Name::parse(temporary.into_bytes()).expect("a temporary name is valid")
}
