//! Mounting and unmounting.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::watch;
use weft_client::{Client, Ino, Resources, Volume};

use crate::detach::{Detach, detach};
use crate::flags::MountFlags;
use crate::fs::FileSystem;
use crate::invalidator::{InvalidationQueue, Invalidator};
use crate::mountinfo;
use crate::mountpoint::{self, NAME};
use crate::request::{Handler, Invalidate};
use crate::transport::{Connection, Session, SessionOptions};

/// The longest TTL for the kernel's dentries and attributes.
pub(crate) const MAX_TTL: Duration = Duration::from_secs(1);
/// How long [`Mounted::unmount`] waits for the kernel after the mount is detached. Files still open keep it longer.
const GRACE: Duration = Duration::from_secs(5);

/// Mount options.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountOptions {
    /// How long the kernel may cache dentries and attributes under a lease. A mutation on another mount waits for their
    /// invalidation, or at most this long. The default and maximum is 1 s.
    pub ttl: Duration,
    /// Whether other users may access the mount. The default, `None`, means yes if root mounts it, unless its
    /// credential comes from `weft login`.
    pub allow_other: Option<bool>,
    /// Mount read-only. Default: false.
    pub read_only: bool,
    /// Do not update atime on reads. Default: false, which behaves like `relatime`.
    pub no_atime: bool,
    /// Threads that receive requests from the kernel. Default: half of the CPUs, from 2 to 8.
    pub loops: usize,
    /// The kernel's read-ahead in KiB. Default: 4096. Only root can set it; other users get the kernel's 128.
    pub read_ahead_kib: u32,
}

impl MountOptions {
    /// Whether other local users can use a mount with this client.
    pub fn is_shared(&self, client: &Client) -> bool {
        // A policy that is not strict admits the person, whichever local user asks.
        self.allow_other.unwrap_or_else(|| is_root() && client.federated_ids().is_none())
    }
}

impl Default for MountOptions {
    fn default() -> MountOptions {
        MountOptions {
            ttl: MAX_TTL,
            allow_other: None,
            read_only: false,
            no_atime: false,
            loops: (Resources::get().cores / 2).clamp(2, 8),
            read_ahead_kib: 4096,
        }
    }
}

/// Which directory of a volume is mounted, and how the mount table lists it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MountSource {
    /// The directory that becomes the mount's root. Default: the volume's root.
    pub root: Ino,
    /// The first field in `/proc/mounts`. Default `weft`.
    pub name: String,
    /// Forbid executing programs on the mount. Default: false.
    pub no_exec: bool,
    /// Do not update the atime of directories. Default: false.
    pub no_dir_atime: bool,
    /// Do not follow symlinks on the mount. It needs root and Linux 5.10. Default: false.
    pub no_symfollow: bool,
    /// Make each write durable before it returns, as with `O_SYNC`. Default: false.
    pub sync: bool,
}

impl Default for MountSource {
    fn default() -> MountSource {
        MountSource {
            root: Ino::ROOT,
            name: NAME.into(),
            no_exec: false,
            no_dir_atime: false,
            no_symfollow: false,
            sync: false,
        }
    }
}

/// Why a mount failed, and what to do about it.
#[derive(Debug, thiserror::Error)]
pub enum MountError {
    /// The mount point does not exist.
    #[error("{path} does not exist: create it with `mkdir -p {path}`")]
    Missing {
        /// The mount point.
        path: String,
    },
    /// The mount point is not a directory.
    #[error("{path} is not a directory: the mount point must be an existing directory")]
    NotDirectory {
        /// The mount point.
        path: String,
    },
    /// The mount point has a stale mount whose process has exited.
    #[error(
        "{path} has a stale mount whose process has exited (`Transport endpoint is not connected`): remove \
         it with `fusermount3 -u {path}`"
    )]
    Stale {
        /// The mount point.
        path: String,
    },
    /// Weft is already mounted there.
    #[error(
        "a weft file system is already mounted on {path}: unmount it with `weft unmount {path}`, or choose \
         another directory"
    )]
    AlreadyMounted {
        /// The mount point.
        path: String,
    },
    /// FUSE is not available.
    #[error(
        "cannot open /dev/fuse ({why}): load the module with `modprobe fuse`; let all users open it with \
         `chmod 666 /dev/fuse`; start a container with `--device /dev/fuse --cap-add SYS_ADMIN`"
    )]
    NoDevice {
        /// The operating system's error.
        why: String,
    },
    /// The `fusermount3` helper, which unprivileged users need, is missing.
    #[error(
        "fusermount3 is not installed, and unprivileged users need it to mount: install the package `fuse3`, \
         or mount as root"
    )]
    NoHelper,
    /// This user may not set `allow_other`.
    #[error(
        "only root may use `allow_other`: mount as root, turn `allow_other` off, or add `user_allow_other` \
         to /etc/fuse.conf"
    )]
    AllowOther,
    /// Any other I/O error.
    #[error("cannot {what} {path}: {source}")]
    Io {
        /// The operation that failed.
        what: &'static str,
        /// The mount point.
        path: String,
        /// The operating system's error.
        source: io::Error,
    },
    /// Written data could not be made durable at unmount.
    #[error("cannot flush written data at unmount: {0}")]
    Unwritten(#[from] weft_client::Error),
}

/// A mounted file system. Dropping it unmounts, without waiting for anything: call [`Mounted::unmount`] or let
/// [`Mounted::wait`] return first.
pub struct Mounted {
    attached: Attached,
    fs: Arc<FileSystem>,
}

/// Mounts a volume on a directory. `client` is kept until the mount ends; requests run on `runtime`. Without
/// [`weft_client::ConnectOptions::read_leases`] the kernel caches no metadata.
///
/// # Errors
/// Each [`MountError`] gives the cause and the remedy.
pub fn mount(
    client: Client,
    volume: Volume,
    path: &Path,
    options: MountOptions,
    runtime: Handle,
) -> Result<Mounted, MountError> {
    mount_source(client, volume, &MountSource::default(), path, options, runtime)
}

/// As [`mount`], for any directory of the volume.
///
/// # Errors
/// As [`mount`].
pub fn mount_source(
    client: Client,
    volume: Volume,
    source: &MountSource,
    path: &Path,
    mut options: MountOptions,
    runtime: Handle,
) -> Result<Mounted, MountError> {
    client.set_audit_protocol("mount");

    let is_shared = options.is_shared(&client);
    options.allow_other = Some(is_shared);
    if is_shared {
        volume.client().serve_guests();
    }

    let (invalidator, waiting) = Invalidator::new();
    let atime_policy = MountFlags::of(&options, source).atime_policy();
    let fs = Arc::new(FileSystem::new(volume, source.root, &options, atime_policy, invalidator, runtime.clone()));

    let invalidations = client.invalidations();
    let attached = Attached::new(fs.clone(), path, &options, source, waiting, Box::new(client), runtime.clone())?;
    fs.forward_invalidations(invalidations, attached.kernel.clone(), &runtime);
    if is_shared {
        fs.watch_guests(&attached.path, &runtime);
    }
    tracing::debug!(path = %attached.path.display(), ?options, "mounted");
    Ok(Mounted { attached, fs })
}

impl Mounted {
    /// The mount point.
    pub fn path(&self) -> &Path {
        &self.attached.path
    }

    /// Waits until the file system is unmounted, by [`Mounted::unmount`] or externally (`fusermount3 -u`), and all
    /// written data is durable.
    ///
    /// # Errors
    /// [`MountError::Unwritten`] if written data could not be made durable; [`MountError::Io`] if the FUSE session
    /// failed.
    pub async fn wait(&self) -> Result<(), MountError> {
        let result = self.attached.ended().await;
        self.fs.finish().await?;
        result
    }

    /// Makes all written data durable and unmounts. If files are still open the unmount is lazy: they stay usable until
    /// this process exits.
    ///
    /// # Errors
    /// As [`Mounted::wait`]; [`MountError::Io`] if the unmount failed.
    pub async fn unmount(&self) -> Result<(), MountError> {
        self.fs.sync_all().await?;
        self.attached.detach().await?;
        match tokio::time::timeout(GRACE, self.wait()).await {
            Ok(result) => result,
            Err(_) => Ok(self.fs.sync_all().await?),
        }
    }
}

/// The kernel's side of a mount, with a handler behind it.
struct Attached {
    path: PathBuf,
    /// The file system's `major:minor`, unless the mount table is unreadable.
    device: Option<String>,
    connection: Connection,
    kernel: Arc<dyn Invalidate>,
    ended: watch::Receiver<Option<Result<(), String>>>,
}

impl Attached {
    /// Mounts on a directory. `kept` lives until the mount ends.
    fn new(
        handler: Arc<dyn Handler>,
        path: &Path,
        options: &MountOptions,
        source: &MountSource,
        waiting: InvalidationQueue,
        kept: Box<dyn Send>,
        runtime: Handle,
    ) -> Result<Attached, MountError> {
        let path = mountpoint::prepare(path)?;
        check_device()?;
        let root = is_root();
        if !root && !helper_installed() {
            return Err(MountError::NoHelper);
        }
        let config = config(options, source, root);
        let session =
            Session::mount(&path, &config, handler, runtime).map_err(|error| explain(error, &path, &config))?;
        let io = |what| {
            let path = path.display().to_string();
            move |source| MountError::Io { what, path, source }
        };
        let device = mountinfo::top(&path).map(|mount| mount.device);
        let connection = session.connection().map_err(io("watch the connection of"))?;

        let kernel = session.notifier();
        waiting.start(kernel.clone()).map_err(io("start the invalidation thread for"))?;
        let (sender, ended) = watch::channel(None);
        std::thread::Builder::new()
            .name("weft-mount".into())
            .spawn(move || {
                let result = match session.run() {
                    // A lazy or forced unmount aborted the connection. That is a normal end.
                    Err(error) if error.raw_os_error() == Some(libc::ECONNABORTED) => {
                        tracing::warn!(%error, "the FUSE connection was aborted by an unmount");
                        Ok(())
                    }
                    other => other.map_err(|error| error.to_string()),
                };
                if let Err(error) = &result {
                    tracing::warn!(error, "the FUSE session failed");
                }
                drop(kept);
                let _ = sender.send(Some(result));
            })
            .map_err(io("start the threads for"))?;
        if root && let Some(device) = &device {
            read_ahead(device, options.read_ahead_kib);
        }
        let attached = Attached { path, device, connection, kernel, ended };

        // fuser cannot pass these two flags. `nodiratime` works without the kernel's, which only shows it in the table.
        if source.no_symfollow || source.no_dir_atime {
            let set = MountFlags::of(options, source).set_on_mount_point(&attached.path);
            if source.no_symfollow {
                set.map_err(|error| attached.io("set nosymfollow, which needs root, on", error))?;
            }
        }
        Ok(attached)
    }

    /// Whether the path still leads to this mount. Unmounting goes by path, and after a lazy unmount another mount may
    /// be there.
    fn is_at_path(&self) -> bool {
        let top = mountinfo::top(&self.path).map(|mount| mount.device);
        // The kernel reuses the device number of a file system that is gone, so the connection is checked afterwards.
        top == self.device && self.connection.is_alive()
    }

    /// Waits until the FUSE session has ended.
    async fn ended(&self) -> Result<(), MountError> {
        let mut ended = self.ended.clone();
        let result = match ended.wait_for(Option::is_some).await {
            Ok(result) => result.clone().unwrap_or(Ok(())),
            Err(_) => Err("its thread has exited".into()),
        };
        result.map_err(|why| self.io("serve the mount on", io::Error::other(why)))
    }

    /// Unmounts, unless the session has already ended or the path leads elsewhere.
    async fn detach(&self) -> Result<(), MountError> {
        if self.ended.borrow().is_some() || !self.is_at_path() {
            return Ok(());
        }
        let path = self.path.clone();
        // The kernel writes back mapped pages during the unmount, and this process must keep serving them.
        let detached = tokio::task::spawn_blocking(move || detach(&path)).await;
        match detached.unwrap_or_else(|error| Err(io::Error::other(error))) {
            Ok(Detach::Gone) => {}
            Ok(Detach::InUse) => tracing::warn!(
                path = %self.path.display(),
                "files are still open: the mount is detached, and ends when this process exits"
            ),
            Err(error) => return Err(self.io("unmount", error)),
        }
        Ok(())
    }

    fn io(&self, what: &'static str, source: io::Error) -> MountError {
        MountError::Io { what, path: self.path.display().to_string(), source }
    }
}

impl Drop for Attached {
    fn drop(&mut self) {
        if self.ended.borrow().is_none()
            && self.is_at_path()
            && let Err(error) = crate::detach::detach_lazily(&self.path)
        {
            tracing::debug!(path = %self.path.display(), %error, "could not unmount");
        }
    }
}

fn check_device() -> Result<(), MountError> {
    match std::fs::OpenOptions::new().read(true).write(true).open("/dev/fuse") {
        Ok(_) => Ok(()),
        Err(error) => Err(MountError::NoDevice { why: error.to_string() }),
    }
}

fn helper_installed() -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let dirs = std::env::split_paths(&path).chain(["/sbin", "/bin", "/usr/bin"].map(PathBuf::from));
    dirs.into_iter().any(|dir| dir.join("fusermount3").exists())
}

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

fn config(options: &MountOptions, source: &MountSource, root: bool) -> SessionOptions {
    SessionOptions {
        source: source.name.clone(),
        subtype: NAME,
        allow_other: options.allow_other.unwrap_or(root),
        read_only: options.read_only,
        no_atime: options.no_atime,
        no_exec: source.no_exec,
        sync: source.sync,
        threads: options.loops.max(1),
    }
}

fn explain(error: io::Error, path: &Path, config: &SessionOptions) -> MountError {
    if config.allow_other && is_allow_other_refused(&error) {
        return MountError::AllowOther;
    }
    MountError::Io { what: "mount on", path: path.display().to_string(), source: error }
}

/// `fusermount3` reports this only as text.
fn is_allow_other_refused(error: &io::Error) -> bool {
    error.to_string().contains("allow_other")
}

/// Raises the kernel's read-ahead, whose default is too small for a network file system.
fn read_ahead(device: &str, kib: u32) {
    let file = format!("/sys/class/bdi/{device}/read_ahead_kb");
    if let Err(error) = std::fs::write(&file, kib.to_string()) {
        tracing::debug!(file, %error, "could not set the read-ahead of the mount");
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use weft_core::ids::{Ino, VolumeId};
    use weft_core::namespace::inode::{Attr, Kind};
    use weft_core::time::Timestamp;

    use super::*;
    use crate::request::{Attributes, DirItem, Errno, HandleId, Opened, Operation, Request, Statfs};

    /// A root directory with nothing in it but `.` and `..`.
    struct Empty;

    impl Handler for Empty {
        fn handle(&self, request: Request) {
            let attr = Attr {
                volume: VolumeId(1),
                ino: Ino::ROOT,
                kind: Kind::Directory,
                mode: 0o755,
                uid: 0,
                gid: 0,
                nlink: 2,
                size: 0,
                allocated: 0,
                rdev: 0,
                atime: Timestamp { secs: -3, nanos: 500_000_000 },
                mtime: Timestamp { secs: 5, nanos: 7 },
                ctime: Timestamp::default(),
                btime: Timestamp::default(),
                generation: 0,
                version: 1,
                parent: Ino::ROOT,
                acl: None,
                default_acl: None,
                xattr_list: 0,
                extension: None,
            };
            let dot = |name: &'static [u8], next| DirItem {
                name: Bytes::from_static(name),
                next,
                st_ino: 77,
                kind: Kind::Directory,
                attr: None,
            };
            let opened = Opened { handle: HandleId(4), keep_cache: false, no_flush: false, direct: false };
            match request.operation {
                Operation::Getattr { reply, .. } => {
                    reply.send(Ok(Attributes { st_ino: 77, attr, ttl: Duration::from_secs(1) }));
                }
                Operation::Opendir { reply, .. } => reply.send(Ok(opened)),
                Operation::Readdir { offset, mut listing, .. } => {
                    let items = [dot(b".", 1), dot(b"..", 2)];
                    items.iter().skip(offset as usize).all(|item| listing.add(item));
                    listing.send(Ok(()));
                }
                Operation::Lookup { reply, .. } => reply.send(Err(Errno(libc::ENOENT))),
                Operation::Statfs { reply } => reply.send(Ok(Statfs { bytes: 1 << 40, ..Statfs::default() })),
                Operation::Releasedir { reply, .. } => reply.send(Ok(())),
                // Dropping any other request replies with EIO.
                _ => {}
            }
        }
    }

    fn attach(path: &Path) -> Result<Attached, MountError> {
        let (_, waiting) = Invalidator::new();
        let options = MountOptions::default();
        let source = MountSource::default();
        Attached::new(Arc::new(Empty), path, &options, &source, waiting, Box::new(()), Handle::current())
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "system tier: needs a mount"]
    async fn mount_serves_requests_and_detaches_while_in_use() {
        let dir = tempfile::tempdir().unwrap();
        let attached = attach(dir.path()).unwrap();
        let found = std::fs::metadata(dir.path()).unwrap();
        use std::os::unix::fs::MetadataExt;
        assert_eq!((found.ino(), found.mode() & 0o7777), (77, 0o755));
        assert_eq!((found.atime(), found.atime_nsec(), found.mtime_nsec()), (-3, 500_000_000, 7));
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
        assert_eq!(std::fs::read(dir.path().join("x")).unwrap_err().kind(), io::ErrorKind::NotFound);
        let again = attach(dir.path()).err().map(|error| error.to_string()).unwrap_or_default();
        assert!(again.contains("already"), "{again}");
        let open = std::fs::File::open(dir.path()).unwrap();
        attached.detach().await.unwrap();
        assert_ne!(std::fs::metadata(dir.path()).unwrap().ino(), 77, "detached immediately");
        drop(open);
        attached.ended().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "system tier: needs a mount"]
    async fn external_unmount_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let attached = attach(dir.path()).unwrap();
        assert_eq!(detach(dir.path()).unwrap(), Detach::Gone);
        attached.ended().await.unwrap();
        attached.detach().await.unwrap();
        assert_eq!(detach(dir.path()).unwrap(), Detach::Gone, "detach is idempotent");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "system tier: needs a mount"]
    async fn a_detached_mount_leaves_its_successor_mounted() {
        let dir = tempfile::tempdir().unwrap();
        let old = attach(dir.path()).unwrap();
        let open = std::fs::File::open(dir.path()).unwrap();
        crate::detach::detach_lazily(dir.path()).unwrap();
        let new = attach(dir.path()).unwrap();

        old.detach().await.unwrap();
        assert!(new.is_at_path(), "after an unmount");
        drop(old);
        assert!(new.is_at_path(), "after a drop");

        drop(open);
        new.detach().await.unwrap();
        assert_eq!(mountinfo::top(dir.path()), None);
        new.ended().await.unwrap();
        assert!(!new.connection.is_alive());
    }

    #[test]
    fn allow_other_is_the_default_only_for_root() {
        let options = MountOptions::default();
        let source = MountSource::default();
        assert!(config(&options, &source, true).allow_other);
        assert!(!config(&options, &source, false).allow_other);
        let invalidation = MountOptions { allow_other: Some(true), ..options };
        let config = config(&invalidation, &source, false);
        assert!(config.allow_other);
        let refused = io::Error::other("fusermount3: option allow_other only allowed if 'user_allow_other' is set");
        assert!(matches!(explain(refused, Path::new("/mnt"), &config), MountError::AllowOther));
    }
}
