//! The entries of a group's Raft log.

use crate::ids::{ClientId, Ino, PrincipalId, Seq, SpaceId, TenantId, VolumeId};
use crate::namespace::clone::Origin;
use crate::namespace::fence::FencedCommand;
use crate::namespace::lease::LeaseInvalidation;
use crate::namespace::op::Op;
use crate::namespace::step::Step;
use crate::namespace::volume::AttachVolume;
use crate::site::SiteCommand;
use crate::time::Timestamp;

/// A log entry: the leader's timestamp, the caller and the command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The leader's wall clock when it proposed. Applying uses the larger of this and the group's last time.
    pub time: Timestamp,
    /// The caller; `None` for entries that the leader proposes itself.
    pub caller: Option<Caller>,
    /// The command to apply.
    pub command: Command,
}

/// The session, sequence number and credentials of a request, for exactly-once execution and permission checks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    /// The session's client.
    pub client: ClientId,
    /// The session's space.
    pub space: SpaceId,
    /// The request's sequence number in the session.
    pub seq: Seq,
    /// Replies with a lower sequence number have been received and may be discarded.
    pub acked_below: Seq,
    /// The caller's credentials.
    pub cred: Cred,
}

/// The identity under which a request runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cred {
    /// Effective user id.
    pub uid: u32,
    /// Effective group id.
    pub gid: u32,
    /// Supplementary groups.
    pub gids: Vec<u32>,
    /// The calling process, for logs. The top bit marks a [guest](Cred::into_guest).
    pub pid: u32,
    /// Mode bits to clear on new inodes, unless the parent directory has a default ACL.
    pub umask: u16,
    /// The user that the certificate identifies; 0 in a plaintext cluster.
    pub principal: PrincipalId,
    /// The principal's tenant.
    pub tenant: TenantId,
}

impl Cred {
    /// No process id has this bit.
    const GUEST: u32 = 1 << 31;
    /// Neither a process id nor the tag of an origin.
    pub(crate) const ADMINISTRATOR: u32 = 1 << 29;

    /// The superuser, for internal operations.
    pub fn root() -> Cred {
        Cred::default()
    }

    /// The superuser, also for a cluster administrator whose credential lacks uid 0, who could add a user that has it.
    pub fn administrator() -> Cred {
        Cred { pid: Cred::ADMINISTRATOR, ..Cred::root() }
    }

    /// Marks a *guest*: a local user of a shared mount other than the one who mounted. It passes no strict policy. The
    /// uid cannot tell them apart, since several local users may map to `nobody`.
    #[must_use]
    pub fn into_guest(self) -> Cred {
        Cred { pid: self.pid | Cred::GUEST, ..self }
    }

    /// `pid` without the mark of a guest.
    pub fn process_id(&self) -> u32 {
        self.pid & !Cred::GUEST
    }

    /// See [`Cred::into_guest`].
    pub fn is_guest(&self) -> bool {
        self.pid & Cred::GUEST != 0
    }
}

/// Everything that can change a group's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Changes the cluster's state. Valid only in the system group.
    Site(SiteCommand),
    /// Opens a session in this group. Idempotent.
    OpenSession {
        /// The session's client.
        client: ClientId,
        /// The space whose volumes the session accesses.
        space: SpaceId,
    },
    /// Opens a session that only `owner` may use. Fails if the session belongs to another user.
    OwnSession {
        /// The session's client.
        client: ClientId,
        /// The space whose volumes the session accesses.
        space: SpaceId,
        /// The user that owns the session.
        owner: PrincipalId,
    },
    /// Ends a session. Its later requests are rejected, it no longer holds orphans open, and its unreferenced chunks
    /// may be deleted.
    EndSession {
        /// The session's client.
        client: ClientId,
        /// The session's space.
        space: SpaceId,
    },
    /// Raises a client's watermark: its promise not to reference its unreferenced chunks below a counter. The group
    /// enforces it from now on.
    NameNoneBelow {
        /// The session's client.
        client: ClientId,
        /// The session's space.
        space: SpaceId,
        /// The lowest chunk counter that may still gain a first reference.
        counter: u64,
    },
    /// Creates a volume's records in its group. Idempotent.
    AttachVolume(AttachVolume),
    /// Creates a clone of a snapshot, writing only the new volume's head. Idempotent.
    CloneVolume {
        /// The new volume, in the same space.
        volume: VolumeId,
        /// The snapshot.
        from: Origin,
    },
    /// Sets a volume's hard quotas; 0 means none. Existing data stays even if it exceeds them. Returns `Done`.
    SetQuota {
        /// The volume.
        volume: VolumeId,
        /// The maximum number of bytes in extents.
        max_bytes: u64,
        /// The maximum number of inodes.
        max_inodes: u64,
    },
    /// Sets a volume's soft quotas, which are only reported when exceeded; 0 means none. Returns `Done`.
    SetSoftLimits {
        /// The volume.
        volume: VolumeId,
        /// The soft quota for bytes in extents.
        bytes: u64,
        /// The soft quota for inodes.
        inodes: u64,
    },
    /// A client's mutation of a volume's namespace.
    Op {
        /// The volume.
        volume: VolumeId,
        /// The mutation.
        op: Op,
    },
    /// A mutation for which read lease holders have acknowledged an invalidation, so their leases do not conflict with
    /// it. If it changes anything that the invalidation does not cover, their leases conflict as usual.
    Announced {
        /// The volume.
        volume: VolumeId,
        /// The mutation.
        op: Box<Op>,
        /// The invalidation.
        notice: LeaseInvalidation,
        /// The clients that acknowledged it.
        told: Vec<ClientId>,
    },
    /// A mutation of a volume that was reached by path. [`Command::fenced`] makes one.
    Fenced(Box<FencedCommand>),
    /// Revokes a write lease from an unresponsive holder. Its pending write-back batches will be rejected.
    Revoke {
        /// The volume.
        volume: VolumeId,
        /// The directory.
        dir: Ino,
        /// The holder. The command has no effect if another client holds the lease by now.
        client: ClientId,
    },
    /// A bounded piece of background work, proposed by the leader.
    Step(Step),
    /// Allows later entries to use the features of this level. Never lowers the level.
    RaiseFeatureLevel(u32),
    /// A marker entry, for comparing replicas. It changes no record; each replica temporarily retains its state at this
    /// log position. The number identifies the marker. Returns `Done`.
    Mark(u64),
}
