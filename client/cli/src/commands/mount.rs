//! `weft mount` and `weft unmount`.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use weft_client::{Client, CredentialFile, Kind, LeaseStats, Volume};
use weft_fuse::{MountOptions, MountSource, Mounted};

use crate::args::{ConnectArgs, Durability, MountArgs};
use crate::connect::{close, connect_by, connector, credential, options as connect_options};
use crate::failure::{Doing, Failure};
use crate::interrupt::Interrupts;
use crate::{output, system};

/// The line that the background process sends its parent once the mount is ready. Any other line is an error message.
const READY: &str = "mounted";
/// Environment variable that marks the background process.
const NOTIFY_PARENT: &str = "WEFT_MOUNT_TELL_STARTER";
/// With `tail -f` polling once a second, a reader on another mount stays within two seconds of a writer.
const FLUSH_AFTER: Duration = Duration::from_millis(500);

/// Mounts, and runs until unmounted.
pub(crate) async fn run(to: &ConnectArgs, args: MountArgs) -> Result<(), Failure> {
    let notify_parent = std::env::var_os(NOTIFY_PARENT).is_some();
    if args.background && !notify_parent {
        return in_background(&args).await;
    }

    if notify_parent {
        system::leave_session();
    }

    let result = in_foreground(to, &args, notify_parent).await;
    if let (true, Err(failure)) = (notify_parent, &result) {
        // If the mount was already up, the parent has exited. The log has the error too.
        let next = failure.next().map(|next| format!("\t{next}")).unwrap_or_default();
        let _ = output::line(format!("{}{next}", failure.what().unwrap_or_default()));
    }
    result
}

async fn in_foreground(to: &ConnectArgs, args: &MountArgs, notify_parent: bool) -> Result<(), Failure> {
    let mut interrupts = Interrupts::take()?;
    let ready = async {
        let mut connecting = connect_options(to);
        connecting.write_leases = args.durability == Durability::Relaxed && !args.sync;
        connecting.read_leases = true;
        connecting.read_near = true;
        connecting.flush_after = FLUSH_AFTER;
        connecting.read_cache_bytes = weft_client::Resources::get().cache_size(connecting.read_cache_bytes);
        connecting.readahead_bytes = connecting.readahead_bytes.min(connecting.read_cache_bytes / 4);
        let client = connect_by(connector(to, connecting, credential(to)?.map(CredentialFile::reloading))).await?;
        if let Some(dir) = &args.cache_dir {
            use_cache(&client, dir, args).await?;
        }

        let options = MountOptions {
            read_only: args.read_only,
            no_atime: args.noatime,
            allow_other: args.allow_other.then_some(true),
            ..MountOptions::default()
        };
        if options.is_shared(&client) {
            // Resolving the source may already acquire leases.
            client.serve_guests();
            super::governance::not_strict::warn_of_shared_mount(&client).await;
        }

        let (volume, source) = source(&client, args).await?;
        mount_source(client, volume, source, &args.path, options).await
    };

    let (client, mounted) = tokio::select! {
        biased;
        () = interrupts.next() => return Err(Failure::interrupted()),
        mounted = ready => mounted?,
    };

    if notify_parent {
        output::line(READY)?;
        // Do not keep the working directory busy.
        std::env::set_current_dir("/").doing("change to the root directory")?;
    } else {
        let path = mounted.path().display();
        output::note(format!("volume {} is mounted on {path}; Ctrl-C or `weft unmount {path}` unmounts", args.volume));
    }

    let ended = tokio::select! {
        biased;
        () = interrupts.next() => None,
        ended = mounted.wait() => Some(ended),
    };
    let unmounted = match ended {
        Some(ended) => ended,
        // A second signal exits without waiting for write-back.
        None => tokio::select! {
            biased;
            () = interrupts.next() => return Err(Failure::interrupted()),
            unmounted = mounted.unmount() => unmounted,
        },
    };

    if args.stats {
        output::note(format_lease_stats(&client.lease_stats()));
    }
    let unmounted = unmounted.map_err(|error| Failure::new(format!("unmount: {error}")));
    unmounted.and(close(&client).await)
}

async fn use_cache(client: &Client, dir: &Path, args: &MountArgs) -> Result<(), Failure> {
    let doing = format!("use {} as the cache", dir.display());
    // A background mount changes its working directory.
    let dir = std::path::absolute(dir).doing(&doing)?;
    let existing = dir.ancestors().find_map(|above| above.canonicalize().ok());
    if existing.zip(args.path.canonicalize().ok()).is_some_and(|(dir, mount_point)| dir.starts_with(mount_point)) {
        return Err(Failure::usage(format!("{doing}: it is inside the mount point")));
    }

    let used = client.use_disk_cache(&dir, args.cache_size).await.doing(doing);
    used.map_err(|failure| failure.hint("give each mount a --cache-dir of its own, on a local disk"))
}

/// Formats the lease statistics.
fn format_lease_stats(stats: &LeaseStats) -> String {
    let LeaseStats { taken, shared, recalled, noticed, lost, expired, answered, held, batches } = stats;
    format!(
        "leases: {shared} read and {taken} write leases acquired, {recalled} recalled, {} expired, {noticed} \
         invalidations; {answered} queries served from cache, {held} mutations sent in {batches} write-back \
         batches",
        lost + expired
    )
}

/// Mounts a volume.
pub(crate) async fn mount(
    client: Client,
    volume: &str,
    path: &Path,
    options: MountOptions,
) -> Result<(Client, Mounted), Failure> {
    let volume = client.volume(volume).await.doing(format!("mount volume {volume} on {}", path.display()))?;
    mount_source(client, volume, MountSource::default(), path, options).await
}

/// The directory that the arguments name. `--subdir` may lead through a junction into another volume.
async fn source(client: &Client, args: &MountArgs) -> Result<(Volume, MountSource), Failure> {
    let doing = format!("mount volume {} on {}", args.volume, args.path.display());
    let volume = client.volume(&args.volume).await.doing(doing)?;

    let mut source = MountSource::default();
    source.name = args.source_name.clone();
    source.no_exec = args.noexec;
    source.no_dir_atime = args.nodiratime;
    source.no_symfollow = args.nosymfollow;
    source.sync = args.sync;

    let Some(subdir) = &args.subdir else { return Ok((volume, source)) };
    let doing = format!("mount {} of volume {}", subdir.display(), args.volume);
    let at = client.resolve_in(volume, &system::cred(), subdir.as_os_str().as_bytes()).await.doing(&doing)?;
    if at.found.kind != Kind::Directory {
        return Err(Failure::new(format!("{doing}: it is not a directory")));
    }

    source.root = at.found.ino;
    Ok((at.volume, source))
}

async fn mount_source(
    client: Client,
    volume: Volume,
    source: MountSource,
    path: &Path,
    options: MountOptions,
) -> Result<(Client, Mounted), Failure> {
    let doing = format!("mount volume {} on {}", volume.info().name, path.display());
    let runtime = tokio::runtime::Handle::current();
    let own = client.clone();
    let path = path.to_path_buf();

    // Accessing the mount point may block, for instance on a hung mount.
    let mounted =
        tokio::task::spawn_blocking(move || weft_fuse::mount_source(own, volume, &source, &path, options, runtime))
            .await;
    let mounted = mounted.map_err(|error| Failure::new(format!("{doing}: {error}")))?;
    Ok((client, mounted.map_err(|error| Failure::new(format!("{doing}: {error}")))?))
}

/// Makes a mount's data durable, then unmounts it.
pub(crate) async fn unmount(path: PathBuf) -> Result<(), Failure> {
    let doing = format!("unmount {}", path.display());
    let failed = |error: &dyn std::fmt::Display| Failure::new(format!("{doing}: {error}"));
    let unmounted = tokio::task::spawn_blocking(move || weft_fuse::unmount(&path)).await;
    unmounted.map_err(|error| failed(&error))?.map_err(|error| failed(&error))
}

/// Re-executes this command in the background, and returns when that process reports that the mount is ready.
async fn in_background(args: &MountArgs) -> Result<(), Failure> {
    let log = match &args.log {
        Some(log) => log.clone(),
        None => default_log(&args.path)?,
    };

    let starting = "start the mount process";
    let file = std::fs::File::options().create(true).append(true).open(&log);
    let file = file.doing(format!("open the log {}", log.display()))?;

    let mut child = Command::new(std::env::current_exe().doing(starting)?)
        .args(crate::args::invocation().command_line().into_iter().skip(1))
        .env(NOTIFY_PARENT, "1")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(file)
        .spawn()
        .doing(starting)?;

    let mut said = String::new();
    if let Some(stdout) = child.stdout.take() {
        BufReader::new(stdout).read_line(&mut said).await.doing("read from the mount process")?;
    }

    let path = args.path.display();
    let said = said.trim_end();
    if said == READY {
        output::note(format!(
            "volume {} is mounted on {path}; `weft unmount {path}` unmounts; it logs to {}",
            args.volume,
            log.display()
        ));
        return Ok(());
    }

    let (what, next) = said.split_once('\t').unwrap_or((said, ""));
    let what = if what.is_empty() {
        format!("mount on {path}: the mount process exited; see {}", log.display())
    } else {
        what.into()
    };
    let failure = Failure::new(what);
    Err(if next.is_empty() { failure } else { failure.hint(next) })
}

/// `~/.local/state/weft/mount-PATH.log`, following the XDG base directory specification.
fn default_log(path: &Path) -> Result<PathBuf, Failure> {
    let state = std::env::var_os("XDG_STATE_HOME").filter(|dir| !dir.is_empty()).map(PathBuf::from);
    let home = || std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".local/state"));
    let dir = state.or_else(home).unwrap_or_else(std::env::temp_dir).join("weft");

    std::fs::create_dir_all(&dir)
        .doing(format!("create the log directory {}", dir.display()))
        .map_err(|failure| failure.hint("choose another location with --log FILE"))?;

    let absolute = std::path::absolute(path).doing("find the mount point")?;
    Ok(dir.join(log_name(&absolute)))
}

fn log_name(path: &Path) -> String {
    let plain = |c: char| if c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-') { c } else { '-' };
    let name: String = path.to_string_lossy().trim_matches('/').chars().map(plain).collect();
    format!("mount-{}.log", &name[..name.len().min(200)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_lease_statistics() {
        let stats = LeaseStats { shared: 5, taken: 2, lost: 1, expired: 3, answered: 700, ..LeaseStats::default() };
        let line = format_lease_stats(&stats);
        assert!(line.starts_with("leases: 5 read and 2 write leases acquired, 0 recalled, 4 expired"), "{line}");
        assert!(line.contains("; 700 queries served from cache, 0 mutations"), "{line}");
    }

    #[test]
    fn logs_are_named_after_the_mount_point() {
        assert_eq!(log_name(Path::new("/mnt/we ft")), "mount-mnt-we-ft.log");
        assert_eq!(log_name(Path::new("/")), "mount-.log");
        assert!(log_name(Path::new(&format!("/{}", "ü".repeat(400)))).len() < 255);
    }
}
