//! The sessions of all clients, with their locks and leases: listing them, and ending one that blocks others.
//!
//! Both need an administrator. A tenant's administrator reaches only the sessions in that tenant's volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use weft_core::entry::Cred;
use weft_core::ids::{ClientId, Ino, PrincipalId, SlotId, SpaceId, TenantId};
use weft_core::name::Name;
use weft_core::namespace::inode::SlotRef;
use weft_core::namespace::lock::Lock;
use weft_core::namespace::query::Found;
use weft_core::refusal::Refusal;
use weft_core::site::{self, ROOT_VOLUME, VolumeState};
use weft_proto::convert;
use weft_proto::pb::{self, InodeHoldKind};

use crate::client::Client;
use crate::error::{Error, Result};
use crate::options::ConnectOptions;
use crate::retry::Retry;
use crate::trust::Whoami;
use crate::volume::Volume;

/// Volumes that are listed at a time.
const CONCURRENCY: usize = 16;
/// The leader first recalls, and then waits for a lease term.
const END_TIMEOUT: Duration = Duration::from_secs(30);

/// Identifies a session, written as `CLIENT-SPACE`. A client has one for each volume that it uses, which serves that
/// volume's clones too.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub struct SessionId {
    /// The client.
    pub client: ClientId,
    /// The space of the volumes.
    pub space: SpaceId,
}

/// Which sessions to list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SessionFilter {
    /// Only those that hold or await something at or below this path, in its volume. Empty or `/` for all.
    pub path: Vec<u8>,
    /// Whether to list every read lease, and not only those that are recalled or on the path itself.
    pub read_leases: bool,
}

/// An open session. The user's name, the address and the process are unknown until the present leader of the group has
/// heard from the client.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SessionInfo {
    /// What [`Client::end_session`] takes.
    pub id: SessionId,
    /// The user that opened it; 0 without TLS.
    pub owner: PrincipalId,
    /// That user's name.
    pub user: Option<String>,
    /// Where its requests come from.
    pub address: Option<String>,
    /// What the client says of itself. Older clients say nothing.
    pub process: Option<Process>,
    /// How long the leader has not heard from it. A live client speaks every few seconds.
    pub idle: Duration,
    /// The names of the listed volumes that it serves.
    pub volumes: Vec<String>,
    /// The number of all its read leases.
    pub read_leases: u32,
    /// The number of all its write leases.
    pub write_leases: u32,
    /// Its locks and leases, as far as the filter selects them.
    pub holds: Vec<Hold>,
}

/// A client's process.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Process {
    /// The name of its machine.
    pub host: String,
    /// Its id there.
    pub pid: u32,
    /// The name of its program.
    pub program: String,
}

/// A lock or a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Hold {
    /// The volume's name.
    pub volume: String,
    /// The path from the volume's root. A name is `#INODE` if it was removed, or is late in a very large directory.
    pub path: String,
    /// What is held.
    pub kind: HoldKind,
    /// Whether the holder has been asked to return it, because a request needs that.
    pub is_recalled: bool,
    /// The sessions that are blocked on a lock.
    pub waiters: Vec<SessionId>,
}

/// What a session holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum HoldKind {
    /// The client caches a directory.
    ReadLease,
    /// The client changes a directory in its memory.
    WriteLease,
    /// The client grants a file's locks itself. Those that are listed for the file are the last that it reported.
    Delegation,
    /// A file lock.
    Lock(Lock),
    /// Something that only a later version knows.
    Unknown,
}

/// The result of [`Client::end_session`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SessionEnd {
    /// The session had ended before.
    pub had_ended: bool,
    /// The write leases, delegations and append locks that the client kept despite the recall.
    pub unreturned: u32,
}

/// Where a path enters another volume, and after how many names.
struct Crossing {
    slot: SlotRef,
    depth: usize,
}

/// All pages about one volume.
struct Listing {
    volume: site::Volume,
    sessions: Vec<pb::ListedSession>,
    inodes: Vec<pb::HeldInode>,
    crossing: Option<Crossing>,
}

impl Client {
    /// Lists open sessions. It reads page by page, so it is no snapshot. It recalls no lease, and waits for no holder,
    /// except that a tenant's administrator looks up the part of the path that is in shared volumes as usual.
    ///
    /// # Errors
    /// The caller is not an administrator, a group did not answer, or the path does not exist or has a symbolic link.
    pub async fn sessions(&self, filter: &SessionFilter) -> Result<Vec<SessionInfo>> {
        let parts = filter.path.split(|byte| *byte == b'/').filter(|part| !part.is_empty());
        let path: Vec<Name> = parts.map(|part| Name::parse(part.to_vec())).collect::<Result<_, Refusal>>()?;
        let tenant = match self.whoami().await? {
            Whoami::User(user) => user.tenant,
            Whoami::Plain => TenantId(0),
        };

        if path.is_empty() {
            return merge(self.list_all(tenant, filter).await?);
        }

        let mut sessions = merge(vec![self.list_path(tenant, &path, filter).await?])?;
        let holds = sessions.iter().flat_map(|session| &session.holds);
        let waiters: BTreeSet<SessionId> = holds.flat_map(|hold| hold.waiters.iter().copied()).collect();
        sessions.retain(|session| !session.holds.is_empty() || waiters.contains(&session.id));
        Ok(sessions)
    }

    /// Ends a session of any client, which frees its locks and leases. The act is audited, and may take 11 seconds.
    ///
    /// The client is first asked to write back. **Writes that it has not written back by then are lost**: they are
    /// rejected however late they arrive, and its open files fail with EIO. It may go on in a new session.
    ///
    /// # Errors
    /// The caller does not administer the session's volumes, or there is no such session.
    pub async fn end_session(&self, id: SessionId) -> Result<SessionEnd> {
        let SessionId { client, space } = id;
        let shared = &self.shared;
        self.refresh_map().await?;
        let group = shared.topology.group_of(space).ok_or(Refusal::NoSession { client, space })?;

        let deadline = shared.options.deadline.max(END_TIMEOUT);
        let mut retry = Retry::new(&ConnectOptions { attempt: END_TIMEOUT, deadline, ..shared.options.clone() });
        let send = |addr: String, wait| async move {
            let request = pb::EvictSessionRequest { envelope: None, group: group.0, client: client.0, space: space.0 };
            shared.servers.evict_session(&addr, shared.plain_call(wait), request).await
        };
        let reply = shared.at_leader(group, &mut retry, send).await?;
        Ok(SessionEnd { had_ended: reply.had_ended, unreturned: reply.unreturned })
    }

    async fn list_all(&self, tenant: TenantId, filter: &SessionFilter) -> Result<Vec<Listing>> {
        let mut volumes = self.volumes().await?;
        volumes.retain(|volume| administers(tenant, volume) && volume.state() != VolumeState::Creating);

        let mut listings = Vec::new();
        for batch in volumes.chunks(CONCURRENCY) {
            let lists: Vec<_> = batch.iter().map(|volume| self.list_unless_gone(volume, filter)).collect();
            listings.extend(try_join_all(lists).await?.into_iter().flatten());
        }
        Ok(listings)
    }

    /// The paths in a volume that have a write lease. Empty if the nodes do not tell.
    pub(crate) async fn write_leased_paths(&self, volume: &site::Volume) -> Result<BTreeSet<String>> {
        let inodes = match self.list_volume(volume, &[], &SessionFilter::default()).await {
            Err(Error::Refused(_)) => Vec::new(),
            listing => listing?.inodes,
        };

        let is_leased = |inode: &pb::HeldInode| inode.holds.iter().any(|hold| hold.kind() == InodeHoldKind::WriteLease);
        Ok(inodes.into_iter().filter(is_leased).map(|inode| inode.path.trim_start_matches('/').into()).collect())
    }

    async fn list_unless_gone(&self, volume: &site::Volume, filter: &SessionFilter) -> Result<Option<Listing>> {
        match self.list_volume(volume, &[], filter).await {
            Err(Error::Refused(Refusal::NoVolume { .. })) => Ok(None),
            listed => listed.map(Some),
        }
    }

    /// Follows a path through its junctions, and lists the volume that it ends in.
    async fn list_path(&self, tenant: TenantId, path: &[Name], filter: &SessionFilter) -> Result<Listing> {
        let mut volume = self.volume(ROOT_VOLUME).await?;
        let mut rest = path;
        loop {
            let mut crossing = None;
            if !administers(tenant, volume.info()) {
                crossing = first_junction(&volume, rest).await?;
            }

            let Crossing { slot, depth } = match crossing {
                Some(crossing) => crossing,
                None => {
                    let mut listing = self.list_volume(volume.info(), rest, filter).await?;
                    let Some(crossing) = listing.crossing.take() else { return Ok(listing) };
                    crossing
                }
            };
            rest = rest.get(depth..).filter(|_| depth > 0).ok_or_else(|| Error::unexpected("a list of sessions"))?;
            volume = self.follow_junction(slot).await?;
        }
    }

    async fn list_volume(&self, volume: &site::Volume, path: &[Name], filter: &SessionFilter) -> Result<Listing> {
        let shared = &self.shared;
        let mut request = pb::ListSessionsRequest {
            envelope: None,
            group: volume.group.0,
            volume: volume.id.0,
            path: path.iter().map(Name::to_bytes).collect(),
            read_leases: filter.read_leases,
            cursor: Bytes::new(),
        };

        let mut listing = Listing { volume: volume.clone(), sessions: Vec::new(), inodes: Vec::new(), crossing: None };
        loop {
            let send = |addr: String, wait| {
                let request = request.clone();
                async move { shared.servers.list_sessions(&addr, shared.plain_call(wait), request).await }
            };
            let page = shared.at_leader(volume.group, &mut Retry::new(&shared.options), send).await?;

            listing.sessions.extend(page.sessions);
            listing.inodes.extend(page.inodes);
            if let Some(junction) = page.junction {
                let slot = SlotRef { space: SpaceId(junction.space), slot: SlotId(junction.slot) };
                listing.crossing = Some(Crossing { slot, depth: page.junction_depth as usize });
            }
            if page.next.is_empty() {
                return Ok(listing);
            }
            request.cursor = page.next;
        }
    }
}

fn administers(tenant: TenantId, volume: &site::Volume) -> bool {
    tenant.0 == 0 || volume.tenant == tenant
}

async fn first_junction(volume: &Volume, path: &[Name]) -> Result<Option<Crossing>> {
    let mut dir = Ino::ROOT;
    for (at, name) in path.iter().enumerate() {
        match volume.lookup(&Cred::root(), dir, name.clone()).await? {
            Found::Inode(attr) => dir = attr.ino,
            Found::Junction(slot) => return Ok(Some(Crossing { slot, depth: at + 1 })),
        }
    }
    Ok(None)
}

/// Joins the holds to their sessions. A session that was opened between two pages has only its holds.
fn merge(listings: Vec<Listing>) -> Result<Vec<SessionInfo>> {
    let mut all: BTreeMap<SessionId, SessionInfo> = BTreeMap::new();
    for Listing { volume, sessions, inodes, .. } in listings {
        let id_of = |client: u64| SessionId { client: ClientId(client), space: volume.space };

        for listed in sessions {
            let id = id_of(listed.client);
            all.entry(id).or_insert_with(|| parse_session(id, listed)).volumes.push(volume.name.clone());
        }

        for inode in inodes {
            let path = if inode.path.is_empty() { "/".to_string() } else { inode.path };
            for wire in inode.holds {
                let id = id_of(wire.client);
                let hold = Hold {
                    volume: volume.name.clone(),
                    path: path.clone(),
                    is_recalled: wire.recalled,
                    waiters: wire.waiters.iter().map(|waiter| id_of(*waiter)).collect(),
                    kind: parse_kind(wire)?,
                };
                all.entry(id).or_insert_with(|| SessionInfo { id, ..SessionInfo::default() }).holds.push(hold);
            }
        }
    }
    Ok(all.into_values().collect())
}

fn parse_session(id: SessionId, wire: pb::ListedSession) -> SessionInfo {
    let known = |text: String| (!text.is_empty()).then_some(text);
    SessionInfo {
        id,
        owner: PrincipalId(wire.owner),
        user: known(wire.user),
        address: known(wire.address),
        process: wire.process.map(|pb::ClientProcess { host, pid, program }| Process { host, pid, program }),
        idle: Duration::from_millis(wire.idle_ms),
        volumes: Vec::new(),
        read_leases: wire.read_leases,
        write_leases: wire.write_leases,
        holds: Vec::new(),
    }
}

fn parse_kind(wire: pb::InodeHold) -> Result<HoldKind> {
    Ok(match wire.kind() {
        InodeHoldKind::ReadLease => HoldKind::ReadLease,
        InodeHoldKind::WriteLease => HoldKind::WriteLease,
        InodeHoldKind::Delegation => HoldKind::Delegation,
        InodeHoldKind::Lock => HoldKind::Lock(convert::parse_lock(wire.lock.unwrap_or_default())?.as_requested()),
        InodeHoldKind::Unknown => HoldKind::Unknown,
    })
}

impl fmt::Display for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.client, self.space)
    }
}

impl FromStr for SessionId {
    type Err = String;

    fn from_str(text: &str) -> Result<SessionId, String> {
        let (client, space) = text.trim().split_once('-').unwrap_or_default();
        match (client.parse(), space.parse()) {
            (Ok(client), Ok(space)) => Ok(SessionId { client: ClientId(client), space: SpaceId(space) }),
            _ => Err("expected CLIENT-SPACE, as `weft session list` shows it".into()),
        }
    }
}
