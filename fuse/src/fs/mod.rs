//! The file system behind the mount: translates each kernel request into calls of the client library.
//!
//! There is one file for each kind of request. The kernel checks permissions from mode bits and ACLs
//! (`default_permissions`), and the servers check them again. This layer only tracks what the kernel holds: looked-up
//! inodes, open handles, and cached entries and attributes ([`invalidate`]).

mod append;
mod atime_policy;
mod atimes;
mod attrs;
mod barrier;
mod capacity;
mod coherence;
mod dirs;
mod erasures;
mod files;
mod group_acls;
mod guests;
mod invalidate;
mod locks;
mod names;
mod pages;
mod readdirplus;
mod revoke;
mod root;
mod set_id;
mod shm;
mod snapshots;
mod stale;
mod xattrs;

pub(crate) use atime_policy::AtimePolicy;
pub(crate) use barrier::SYNC_XATTR;
pub(crate) use dirs::DirState;

use std::future::Future;
use std::path::Path;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::task::AbortHandle;
use tokio::time::Instant;
use weft_client::{Cred, Ino, Invalidation, Name, Reason, ViewId, Volume};
use weft_core::namespace::inode::Attr;

use self::atimes::Atimes;
use self::barrier::Barrier;
use self::capacity::Capacity;
use self::invalidate::{Cacheable, KernelCache};
use self::names::CreateMode;
use self::readdirplus::ReaddirplusPolicy;
use self::snapshots::SnapshotViews;
use self::stale::StaleOpens;
use crate::cred::Creds;
use crate::handles::{Handles, OpenFile};
use crate::ids::IdMap;
use crate::inodes::{InodeRef, InodeTable, st_ino};
use crate::invalidator::Invalidator;
use crate::mount::{MAX_TTL, MountOptions};
use crate::mountinfo;
use crate::request::{Attributes, Entry, Errno, Handler, Invalidate, NodeId, Operation, Process, Reply, Request, Ttl};
use crate::tasks::Tasks;

/// Attempts at a query whose inode keeps changing concurrently. The last result is returned with a TTL of zero.
const MAX_ATTEMPTS: usize = 4;

type FsResult<T> = Result<T, Errno>;

/// The file system of one mount.
pub(crate) struct FileSystem {
    state: Arc<State>,
    /// The task that forwards the client's invalidations to the kernel.
    invalidation_task: Mutex<Option<AbortHandle>>,
}

/// The state shared by all requests.
struct State {
    inodes: InodeTable<Volume>,
    /// The first attributes of the mount's root. They identify it even after its removal, which a rollback may undo.
    root_attr: OnceLock<Attr>,
    handles: Handles,
    creds: Creds,
    ids: Option<IdMap>,
    /// The local uid that mounted, if the mount is shared.
    mounter: Option<u32>,
    /// The file whose descriptors are [being revoked](revoke).
    revoking: Mutex<Option<Arc<OpenFile>>>,
    capacity: Capacity,
    invalidator: Invalidator,
    snapshots: SnapshotViews,
    stale: StaleOpens,
    kernel_cache: KernelCache,
    readdirplus: ReaddirplusPolicy,
    barrier: Barrier,
    atimes: Arc<Atimes>,
    atime_policy: Mutex<AtimePolicy>,
    /// The channel for invalidations, while they are being forwarded.
    kernel: OnceLock<Weak<dyn Invalidate>>,
    ttl: Duration,
    tasks: Tasks,
}

impl FileSystem {
    /// A file system whose root is the directory `root` of `volume`.
    pub(crate) fn new(
        volume: Volume,
        root: Ino,
        options: &MountOptions,
        atime_policy: AtimePolicy,
        invalidator: Invalidator,
        runtime: Handle,
    ) -> FileSystem {
        let view = volume.view();
        let ids = IdMap::of(volume.client());
        FileSystem {
            state: Arc::new(State {
                inodes: InodeTable::new(root::handle(volume), view, root),
                root_attr: OnceLock::new(),
                handles: Handles::default(),
                creds: Creds::default(),
                ids,
                mounter: (options.allow_other == Some(true)).then(|| rustix::process::geteuid().as_raw()),
                revoking: Mutex::default(),
                capacity: Capacity::default(),
                invalidator,
                snapshots: SnapshotViews::default(),
                stale: StaleOpens::default(),
                kernel_cache: KernelCache::default(),
                readdirplus: ReaddirplusPolicy::default(),
                barrier: Barrier::default(),
                atimes: Arc::default(),
                atime_policy: Mutex::new(atime_policy),
                kernel: OnceLock::new(),
                ttl: options.ttl.min(MAX_TTL),
                tasks: Tasks::new(runtime, options.loops),
            }),
            invalidation_task: Mutex::default(),
        }
    }

    /// Starts forwarding the client's invalidations to the kernel.
    pub(crate) fn forward_invalidations(
        &self,
        mut invalidations: UnboundedReceiver<Invalidation>,
        kernel: Arc<dyn Invalidate>,
        runtime: &Handle,
    ) {
        self.state.kernel.get_or_init(|| Arc::downgrade(&kernel));
        let state = Arc::downgrade(&self.state);
        let task = runtime.spawn(async move {
            while let Some(invalidation) = invalidations.recv().await {
                let Some(state) = state.upgrade() else { return };
                let kernel = kernel.clone();
                // Run them concurrently: in sequence, one could wait for a kernel lock that depends on a later one.
                tokio::spawn(async move { state.invalidate(invalidation, kernel).await });
            }
        });
        *self.invalidation_task.lock() = Some(task.abort_handle());
    }

    /// Starts watching a shared mount for [guests who lose their rights](guests).
    pub(crate) fn watch_guests(&self, mount_point: &Path, runtime: &Handle) {
        let device = mountinfo::top(mount_point).map(|mount| mount.device);
        runtime.spawn(guests::watch(Arc::downgrade(&self.state), device));
    }

    /// Makes what was written through open files durable. Returns the first error.
    pub(crate) async fn sync_all(&self) -> Result<(), weft_client::Error> {
        let mut first = Ok(());
        for open in self.state.handles.all_files() {
            if open.writable {
                let result = open.file.flush().await;
                if let Err(error) = &result {
                    tracing::warn!(ino = %open.file.ino(), %error, "could not flush a file at unmount");
                }
                first = first.and(result);
            }
        }
        first
    }

    /// Waits until no request is in flight.
    pub(crate) async fn idle(&self) {
        self.state.tasks.idle().await;
    }

    /// Shuts down after the last request: stops invalidations and closes the files that the kernel left open.
    pub(crate) async fn finish(&self) -> Result<(), weft_client::Error> {
        self.state.invalidator.close();
        if let Some(invalidation_task) = self.invalidation_task.lock().take() {
            invalidation_task.abort();
        }
        self.idle().await;
        let result = self.sync_all().await;
        self.state.handles.clear();
        self.state.atimes.finish().await;
        result
    }

    fn run<T, F>(&self, reply: Reply<T>, work: F)
    where
        T: Send + 'static,
        F: Future<Output = FsResult<T>> + Send + 'static,
    {
        // The future takes kilobytes; boxing avoids copying it into each enclosing future.
        let fs = self.state.clone();
        let work = Box::pin(work);
        self.state.tasks.run(async move {
            let answer = work.await;
            if is_stale(&answer) {
                Box::pin(fs.follow_root()).await;
            }
            reply.send(fs.pass_barrier().await.and(answer));
        });
    }

    /// Like [`Self::run`], for a reply that the kernel may cache.
    fn run_cacheable<T, F>(&self, reply: Reply<T>, work: F)
    where
        T: Cacheable + Send + 'static,
        F: Future<Output = FsResult<T>> + Send + 'static,
    {
        let fs = self.state.clone();
        let work = Box::pin(work);
        self.state.tasks.run(async move {
            let begun = fs.kernel_cache.begin();
            let mut answer = work.await;
            if is_stale(&answer) {
                Box::pin(fs.follow_root()).await;
            }
            if let Err(errno) = fs.pass_barrier().await {
                answer = Err(errno);
            }
            fs.kernel_cache.send(begun, |sure| {
                if !sure && let Ok(answer) = &mut answer {
                    answer.clear_ttl();
                }
                reply.send(answer);
            });
        });
    }
}

impl Handler for FileSystem {
    fn handle(&self, request: Request) {
        self.serve(request, false);
    }

    fn handle_killing_suid(&self, request: Request) {
        self.serve(request, true);
    }

    fn handle_write_back(&self, request: Request) {
        match request {
            Request { node, operation: Operation::Write { handle, offset, data, reply, .. }, .. } => {
                let fs = self.state.clone();
                self.run(reply, async move { fs.write_back(node, handle, offset, data).await });
            }
            request => self.handle(request),
        }
    }
}

impl FileSystem {
    fn serve(&self, request: Request, kill_suid: bool) {
        let Request { process, node, operation } = request;
        tracing::trace!(?process, node = node.0, ?operation, "request");
        let fs = self.state.clone();
        if process.is_hidden() {
            fs.infer_groups(process, node, &operation);
        }
        match operation {
            Operation::Forget { lookups } => fs.inodes.forget(node, lookups),
            Operation::Lookup { name, reply } => match fs.revoking_entry(&name) {
                Some(entry) => reply.send(Ok(entry)),
                None => self.run_cacheable(reply, async move { fs.handle_lookup(process, node, name).await }),
            },
            Operation::Getattr { handle, reply } => match fs.revoking_attributes(node) {
                Some(attributes) => reply.send(Ok(attributes)),
                None => self.run_cacheable(reply, async move { fs.getattr(process, node, handle).await }),
            },
            Operation::Setattr { set, handle, reply } => {
                self.run_cacheable(reply, async move { fs.setattr(process, node, set, handle, kill_suid).await });
            }
            Operation::Readlink { reply } => {
                self.run(reply, async move { fs.readlink(process, node).await });
            }
            Operation::Mknod { name, mode, umask, rdev, reply } => {
                let mode = CreateMode { bits: mode, umask };
                self.run_cacheable(reply, async move { fs.mknod(process, node, name, mode, rdev).await });
            }
            Operation::Mkdir { name, mode, umask, reply } => {
                let mode = CreateMode { bits: mode, umask };
                self.run_cacheable(reply, async move { fs.mkdir(process, node, name, mode).await });
            }
            Operation::Symlink { name, target, reply } => {
                self.run_cacheable(reply, async move { fs.symlink(process, node, name, target).await });
            }
            Operation::Link { parent, name, reply } => {
                self.run_cacheable(reply, async move { fs.link(process, node, parent, name).await });
            }
            Operation::Unlink { name, reply } => {
                self.run(reply, async move { fs.unlink(process, node, name).await });
            }
            Operation::Rmdir { name, reply } => {
                self.run(reply, async move { fs.rmdir(process, node, name).await });
            }
            Operation::Rename { name, new_parent, new_name, flags, reply } => {
                self.run(reply, async move { fs.rename(process, node, name, new_parent, new_name, flags).await });
            }
            Operation::Open { flags, reply } => {
                // Invalidations reach only the files that are already open, so this reply needs the same check.
                self.run_cacheable(reply, async move { fs.open(process, node, flags).await });
            }
            Operation::Create { name, mode, umask, flags, reply } => {
                let mode = CreateMode { bits: mode, umask };
                let create = async move { fs.create(process, node, name, mode, flags, kill_suid).await };
                self.run_cacheable(reply, create);
            }
            Operation::Tmpfile { mode, umask, flags, reply } => {
                let mode = CreateMode { bits: mode, umask };
                self.run_cacheable(reply, async move { fs.tmpfile(process, node, mode, flags).await });
            }
            Operation::Read { handle, offset, len, reply } => {
                self.run(reply, async move { fs.read(node, handle, offset, len).await });
            }
            Operation::Write { handle, offset, data, flags, kill_suid, reply } => {
                self.run(reply, async move { fs.write(node, handle, offset, data, flags, kill_suid).await });
            }
            Operation::Flush { handle, owner, reply } => {
                self.run(reply, async move { fs.closed(node, handle, owner).await });
            }
            Operation::Fsync { handle, reply } => {
                self.run(reply, async move { fs.sync(node, handle).await });
            }
            Operation::Release { handle, flock, reply } => {
                // No process waits for a RELEASE, so reply before doing the work.
                reply.send(Ok(()));
                self.state.tasks.run(async move { fs.release(node, handle, flock).await });
            }
            Operation::TestLock { handle, lock, reply } => {
                self.run(reply, async move { fs.test_lock(handle, lock).await });
            }
            Operation::SetLock { handle, lock, wait, interrupted, reply } => {
                self.run(reply, async move { fs.set_lock(node, handle, lock, wait, interrupted).await });
            }
            Operation::Fallocate { handle, offset, len, mode, reply } => {
                self.run(reply, async move { fs.fallocate(process, node, handle, offset, len, mode).await });
            }
            Operation::Lseek { handle, offset, whence, reply } => {
                self.run(reply, async move { fs.lseek(handle, offset, whence).await });
            }
            Operation::CopyRange { handle, offset, target, target_handle, target_offset, len, reply } => {
                let source = files::FilePosition { handle, offset };
                let position = files::FilePosition { handle: target_handle, offset: target_offset };
                self.run(reply, async move { fs.copy_range(process, source, target, position, len).await });
            }
            Operation::Opendir { flags, reply } => reply.send(fs.opendir(process, node, flags)),
            Operation::Readdir { handle, offset, plus, mut listing } => {
                self.state.tasks.run(async move {
                    let begun = fs.kernel_cache.begin();
                    let result = fs.readdir(handle, offset, plus, &mut *listing).await;
                    if is_stale(&result) {
                        Box::pin(fs.follow_root()).await;
                    }
                    fs.kernel_cache.send(begun, |sure| {
                        if !sure {
                            listing.doubt();
                        }
                        listing.send(result);
                    });
                });
            }
            Operation::Fsyncdir { reply } => {
                self.run(reply, async move { Ok(fs.inode_ref(node)?.volume.sync().await?) });
            }
            Operation::Releasedir { handle, reply } => {
                fs.handles.close_dir(handle);
                reply.send(Ok(()));
            }
            Operation::Statfs { reply } => {
                self.run(reply, async move { fs.statfs(process, node).await });
            }
            Operation::Setxattr { name, value, flags, kill_sgid, reply } => {
                self.run(reply, async move { fs.set_xattr(process, node, name, value, flags, kill_sgid).await });
            }
            Operation::Getxattr { name, size, reply } => {
                self.run(reply, async move { fs.get_xattr(process, node, name, size).await });
            }
            Operation::Listxattr { size, reply } => {
                self.run(reply, async move { fs.list_xattr(process, node, size).await });
            }
            Operation::Removexattr { name, reply } => {
                self.run(reply, async move { fs.remove_xattr(process, node, name).await });
            }
        }
    }
}

impl State {
    fn cred(&self, process: Process) -> Cred {
        let cred = self.creds.of(process);
        let cred = if self.mounter.is_some_and(|uid| uid != process.uid) { cred.into_guest() } else { cred };
        match self.ids {
            Some(ids) => ids.cred(cred),
            None => cred,
        }
    }

    /// Attributes as the kernel gets them.
    fn show(&self, view: ViewId, attr: Attr) -> Attr {
        let attr = self.atimes.show(view, attr);
        match self.ids {
            Some(ids) => ids.show(attr),
            None => attr,
        }
    }

    /// The groups of a caller in another pid namespace cannot be read. The kernel has checked the request against them
    /// already, so the servers are told the groups that this check may have relied on.
    fn infer_groups(&self, process: Process, node: NodeId, operation: &Operation) {
        let (other, new_group) = match operation {
            Operation::Rename { new_parent: dir, .. } | Operation::Link { parent: dir, .. } => (Some(*dir), None),
            Operation::Setattr { set, .. } => (None, set.gid),
            _ => (None, None),
        };
        let owning = [Some(node), other].into_iter().flatten().filter_map(|node| self.inodes.privileged_group(node));
        self.creds.assume(process, owning.chain(new_group));
    }

    fn inode_ref(&self, node: NodeId) -> FsResult<InodeRef<Volume>> {
        self.inodes.inode_ref(node).ok_or(Errno(libc::ESTALE))
    }

    /// The node of an inode in the same volume as `place`.
    fn sibling(&self, place: &InodeRef<Volume>, ino: weft_client::Ino) -> NodeId {
        self.inodes.node(place.volume.view(), ino)
    }

    /// The `st_ino` of a node.
    fn shown_ino(&self, node: NodeId) -> u64 {
        match self.inodes.inode_ref(node) {
            Some(place) => st_ino(place.volume.view(), place.ino),
            None => node.0,
        }
    }

    /// Builds the entry reply for attributes fetched at `asked`, and counts the lookup. The name gets no TTL unless the
    /// caller sets one ([`State::name_ttl`]).
    async fn entry(&self, volume: &Volume, attr: Attr, above: Option<NodeId>, asked: Instant) -> FsResult<Entry> {
        let node = self.inodes.node(volume.view(), attr.ino);
        if node == NodeId::ROOT {
            // A junction leads to the mount's own root, but a directory cannot appear in two places.
            return Err(Errno(libc::ELOOP));
        }
        let place = InodeRef { volume: volume.unfenced(), ino: attr.ino };
        self.inodes.looked_up(node, &place, above);
        self.reconcile(node, &attr).await;
        let ttl = Ttl { name: Duration::ZERO, attr: self.attr_ttl(node, volume, &attr, asked) };
        Ok(Entry { node, attr: self.show(volume.view(), attr), ttl })
    }

    /// Like [`Self::entry`], with a TTL for the name. The inode is in the same volume as its directory.
    async fn named(
        &self,
        dir: NodeId,
        name: &Bytes,
        place: &InodeRef<Volume>,
        attr: Attr,
        asked: Instant,
    ) -> FsResult<Entry> {
        let mut entry = self.entry(&place.volume, attr, None, asked).await?;
        if shm::is_shm(name) {
            self.inodes.mark_shm(entry.node);
        }
        entry.ttl.name = self.name_ttl(dir, name, place, &entry.attr, asked);
        Ok(entry)
    }

    fn attributes(&self, place: &InodeRef<Volume>, attr: Attr, ttl: Duration) -> Attributes {
        let view = place.volume.view();
        Attributes { st_ino: st_ino(view, place.ino), attr: self.show(view, attr), ttl }
    }

    /// Whether reads through a handle opened with these flags update atime.
    fn notes_reads(&self, volume: &Volume, flags: i32) -> bool {
        matches!(*self.atime_policy.lock(), AtimePolicy::All | AtimePolicy::Files)
            && volume.is_live()
            && flags & libc::O_NOATIME == 0
            && flags & libc::O_ACCMODE != libc::O_WRONLY
    }
}

impl From<weft_client::Error> for Errno {
    fn from(error: weft_client::Error) -> Errno {
        let errno = match error.reason() {
            // The kernel then repeats the path lookup.
            Reason::Replaced => libc::ESTALE,
            _ => error.errno(),
        };
        if errno == libc::EIO {
            tracing::warn!(%error, "a request failed");
        } else {
            tracing::debug!(%error, errno, "a request was rejected");
        }
        Errno(errno)
    }
}

fn is_stale<T>(answer: &FsResult<T>) -> bool {
    matches!(answer, Err(Errno(libc::ESTALE)))
}

fn parse_name(name: Bytes) -> FsResult<Name> {
    Name::parse(name).map_err(|refusal| Errno(refusal.errno()))
}

#[cfg(test)]
mod tests {
    use weft_client::{Error, Refusal};

    use super::*;

    #[test]
    fn a_rejected_credential_gives_the_released_errno() {
        let errno = |reason| Errno::from(Error::from(Refusal::new(reason, "ada")));
        assert_eq!(errno(Reason::CredentialExpired), Errno(libc::EACCES));
        assert_eq!(errno(Reason::UserRevoked), Errno(libc::EACCES));
    }
}
