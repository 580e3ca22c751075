//! Mounting through fuser, the negotiation with the kernel, and cache invalidation.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use fuser::{Config, INodeNo, InitFlags, KernelConfig, MountOption, SessionACL, Version};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::runtime::Handle;

use super::busy_poll::BusyPoll;
use super::dispatch::Dispatcher;
use crate::request::{Handler, Invalidate, NodeId};

/// Bytes in one read or write request: the kernel's default limit of 256 pages.
pub(crate) const MAX_REQUEST: u32 = 1 << 20;
/// Background requests in flight: read-ahead, asynchronous direct I/O and releases.
const MAX_BACKGROUND: u16 = 128;
/// Linux 4.20, the first with requests of [`MAX_REQUEST`] bytes.
const OLDEST_PROTOCOL: Version = Version(7, 28);

/// The capabilities that are used if the kernel has them. Left out on purpose:
/// - `ATOMIC_O_TRUNC` would truncate running programs.
/// - The write-back cache ignores sizes that the server reports.
/// - `AUTO_INVAL_DATA` drops pages after this mount's own writes too.
/// - `EXPLICIT_INVAL_DATA`: only the kernel can drop pages and take a new size in one step (see `fs::coherence`).
const WANTED: InitFlags = InitFlags::FUSE_ASYNC_DIO
    .union(InitFlags::FUSE_PARALLEL_DIROPS)
    .union(InitFlags::FUSE_DO_READDIRPLUS)
    .union(InitFlags::FUSE_READDIRPLUS_AUTO)
    // Without it, each write first asks for `security.capability`.
    .union(InitFlags::FUSE_HANDLE_KILLPRIV_V2)
    // A symlink's target never changes, and inode numbers are never reused.
    .union(InitFlags::FUSE_CACHE_SYMLINKS)
    // A default ACL overrides the umask, so the servers apply both.
    .union(InitFlags::FUSE_POSIX_ACL)
    .union(InitFlags::FUSE_DONT_MASK)
    .union(InitFlags::FUSE_POSIX_LOCKS)
    .union(InitFlags::FUSE_FLOCK_LOCKS)
    .union(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP);

/// How a mount appears in the mount table, and how it is served.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SessionOptions {
    pub(crate) source: String,
    /// The file system type after `fuse.`.
    pub(crate) subtype: &'static str,
    pub(crate) allow_other: bool,
    pub(crate) read_only: bool,
    pub(crate) no_atime: bool,
    pub(crate) no_exec: bool,
    pub(crate) sync: bool,
    pub(crate) threads: usize,
}

/// A mounted file system whose requests are not being served yet.
pub(crate) struct Session(fuser::Session<Dispatcher>, Arc<BusyPoll>);

impl Session {
    /// Mounts with `nosuid` and `nodev`: by the system call if that is permitted, otherwise through `fusermount3`.
    pub(crate) fn mount(
        path: &Path,
        options: &SessionOptions,
        handler: Arc<dyn Handler>,
        runtime: Handle,
    ) -> io::Result<Session> {
        let mut config = Config::default();
        config.mount_options = vec![
            MountOption::FSName(options.source.clone()),
            MountOption::Subtype(options.subtype.into()),
            MountOption::DefaultPermissions,
        ];
        if options.read_only {
            config.mount_options.push(MountOption::RO);
        }
        if options.no_atime {
            config.mount_options.push(MountOption::NoAtime);
        }
        if options.no_exec {
            config.mount_options.push(MountOption::NoExec);
        }
        if options.sync {
            config.mount_options.push(MountOption::Sync);
        }
        config.acl = if options.allow_other { SessionACL::All } else { SessionACL::Owner };
        config.n_threads = Some(options.threads);
        config.clone_fd = true;
        let busy_poll = Arc::new(BusyPoll::default());
        let session = fuser::Session::new(Dispatcher::new(handler, busy_poll.clone(), runtime), path, &config)?;
        busy_poll.watch(session.as_fd().try_clone_to_owned()?);
        Ok(Session(session, busy_poll))
    }

    pub(crate) fn notifier(&self) -> Arc<dyn Invalidate> {
        Arc::new(Notifier(self.0.notifier(), self.1.clone()))
    }

    pub(crate) fn connection(&self) -> io::Result<Connection> {
        self.0.as_fd().try_clone_to_owned().map(Connection)
    }

    /// Serves requests until the file system is unmounted.
    pub(crate) fn run(self) -> io::Result<()> {
        self.0.run()
    }
}

/// Answers the kernel's INIT.
pub(super) fn negotiate(config: &mut KernelConfig) -> io::Result<()> {
    let protocol = config.kernel_abi();
    let offered = config.capabilities();
    if protocol < OLDEST_PROTOCOL {
        let why = format!("the kernel speaks FUSE {protocol}; {OLDEST_PROTOCOL} or newer is needed (Linux 4.20)");
        return Err(io::Error::other(why));
    }
    if !offered.contains(InitFlags::FUSE_HAS_EXPIRE_ONLY) {
        tracing::warn!(
            "this kernel cannot expire cached names (Linux 6.5 can): another mount that changes a name which was just \
             used here waits for up to a second"
        );
    }
    let refused = |what: &str| io::Error::other(format!("fuser refused the mount's {what}"));
    config.add_capabilities(WANTED & offered).map_err(|_| refused("capabilities"))?;
    config.set_max_write(MAX_REQUEST).map_err(|_| refused("request size"))?;
    config.set_max_background(MAX_BACKGROUND).map_err(|_| refused("number of background requests"))?;
    tracing::debug!(%protocol, missing = ?(WANTED - offered), "negotiated with the kernel");
    Ok(())
}

/// The kernel's connection to a session.
pub(crate) struct Connection(OwnedFd);

impl Connection {
    /// Whether the file system still exists. The kernel knows this before the session's threads do.
    pub(crate) fn is_alive(&self) -> bool {
        let mut device = [PollFd::new(&self.0, PollFlags::empty())];
        let polled = rustix::io::retry_on_intr(|| poll(&mut device, Some(&Timespec::default())));
        polled.is_ok() && !device[0].revents().contains(PollFlags::ERR)
    }
}

struct Notifier(fuser::Notifier, Arc<BusyPoll>);

/// A length of 0 reaches to the end of the file. No file is so long that an offset overflows.
impl Invalidate for Notifier {
    fn inode(&self, node: NodeId) -> io::Result<()> {
        self.tail(node, 0)
    }

    fn tail(&self, node: NodeId, from: u64) -> io::Result<()> {
        self.0.inval_inode(INodeNo(node.0), from as i64, 0)
    }

    fn range(&self, node: NodeId, from: u64, to: u64) -> io::Result<()> {
        self.0.inval_inode(INodeNo(node.0), from as i64, (to - from) as i64)
    }

    fn attributes(&self, node: NodeId) -> io::Result<()> {
        // A negative offset leaves the pages alone.
        self.0.inval_inode(INodeNo(node.0), -1, 0)
    }

    fn name(&self, dir: NodeId, name: &[u8]) -> io::Result<()> {
        match self.0.expire_entry(INodeNo(dir.0), OsStr::from_bytes(name)) {
            Err(error) if error.raw_os_error() == Some(libc::ENOTSUP) => Err(io::ErrorKind::Unsupported.into()),
            result => result,
        }
    }

    fn extend(&self, node: NodeId, offset: u64, byte: u8) -> io::Result<()> {
        self.0.store(INodeNo(node.0), offset, &[byte])
    }

    fn has_requests(&self) -> bool {
        self.1.has_requests()
    }
}
