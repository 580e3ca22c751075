//! The gRPC service `Sessions`, with which an administrator lists sessions and evicts one.
//!
//! Invariant: as with an expiry, the entry that ends a session is proposed only after the client's last renewal has run
//! out. Until then the client may serve from its cache and grant locks, whether or not it can be reached.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tonic::{Request, Response, Status};
use weft_core::access::guard::{self, Target};
use weft_core::entry::Command;
use weft_core::ids::{ClientId, GroupId, Ino, SpaceId, VolumeId};
use weft_core::machine;
use weft_core::name::Name;
use weft_core::namespace::holders::{self, Hold, Item, Located, Page, Recallable, Scope};
use weft_core::namespace::lock::LockKind;
use weft_core::refusal::Refusal;
use weft_core::site::Volume;
use weft_proto::convert::{self, parse_envelope};
use weft_proto::pb::sessions_server::{Sessions, SessionsServer};
use weft_proto::pb::{self, InodeHoldKind};
use weft_proto::trust::{Peer, Who};

use super::claims::ClaimScope;
use super::deadlocks;
use super::group::Group;
use super::groups::Groups;
use super::service::{admitted, answer};
use super::sessions::{InodeKey, SessionKey};
use crate::cancel::shield;
use crate::governance::Enforcer;
use crate::trust::{Audit, auth};

/// The records that one page reads.
const PAGE_RECORDS: usize = 256;
/// A page ends early after this long, because finding a path searches directories, or at about this size.
const PAGE_TIME: Duration = Duration::from_millis(300);
const PAGE_BYTES: usize = 1 << 20;
const BYTES_PER_HOLD: usize = 64;
/// How long a request waits for this node to learn of a new volume.
const MAP_WAIT: Duration = Duration::from_secs(2);
/// How long a client gets to write back before it is fenced, and the interval between two looks.
const RECALL_TIMEOUT: Duration = Duration::from_secs(5);
const RECALL_INTERVAL: Duration = Duration::from_millis(100);
/// The longest name of a host or a program that is kept, in characters.
const MAX_TEXT: usize = 255;

/// Who uses a session. Each keep-alive tells the leader again.
#[derive(Clone, Debug, Default)]
pub(crate) struct Identity {
    user: String,
    address: Option<SocketAddr>,
    process: Option<pb::ClientProcess>,
    /// The id of the client's first sessions, if it has told it.
    pub(super) first_client: Option<ClientId>,
}

impl Identity {
    pub(super) fn of<T>(request: &Request<T>, process: Option<&pb::ClientProcess>, first_client: u64) -> Identity {
        let bounded = |text: &str| text.chars().take(MAX_TEXT).collect::<String>();
        let process = process.map(|process| pb::ClientProcess {
            host: bounded(&process.host),
            pid: process.pid,
            program: bounded(&process.program),
        });

        let user = auth::who(request).user().map(|user| user.principal.name.clone()).unwrap_or_default();
        let address = request.extensions().get::<Peer>().and_then(|peer| peer.from);
        let first_client = (first_client != 0).then_some(ClientId(first_client));
        Identity { user, address, process, first_client }
    }
}

/// The parts that are known, each after a comma.
impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.user.is_empty() {
            write!(f, ", of user {}", self.user)?;
        }
        if let Some(address) = self.address {
            write!(f, ", from {address}")?;
        }
        if let Some(pb::ClientProcess { host, pid, program }) = &self.process {
            write!(f, ", process {pid} ({program:?}) on {host:?}")?;
        }
        Ok(())
    }
}

#[derive(Clone)]
pub(crate) struct SessionService {
    groups: Arc<Groups>,
    enforcer: Arc<Enforcer>,
    audit: Audit,
}

#[tonic::async_trait]
impl Sessions for SessionService {
    async fn list(&self, request: Request<pb::ListSessionsRequest>) -> Result<Response<pb::ListSessionsReply>, Status> {
        answer(admitted(request, |wire| &mut wire.envelope, |who, wire| self.list_page(who, wire)).await)
    }

    async fn evict(
        &self,
        request: Request<pb::EvictSessionRequest>,
    ) -> Result<Response<pb::EvictSessionReply>, Status> {
        let this = self.clone();
        let work = |who, wire| shield(async move { this.evict_session(who, wire).await });
        answer(admitted(request, |wire| &mut wire.envelope, work).await)
    }

    async fn lock_waits(&self, request: Request<pb::LockWaitsRequest>) -> Result<Response<pb::LockWaitsReply>, Status> {
        let reply = parse_envelope(request.into_inner().envelope)
            .map(|_| pb::LockWaitsReply { waits: deadlocks::local_waits(&self.groups) });
        answer(reply)
    }
}

impl SessionService {
    pub(crate) fn server(groups: Arc<Groups>, enforcer: Arc<Enforcer>, audit: Audit) -> SessionsServer<SessionService> {
        SessionsServer::new(SessionService { groups, enforcer, audit })
    }

    fn group(&self, id: u32) -> Result<Arc<Group>, Refusal> {
        self.groups.group(GroupId(id)).ok_or_else(|| Refusal::NotServed { what: format!("group {id}") })
    }

    /// The volumes that a space's sessions can use, if the caller administers all of them. The middleware has checked
    /// its role.
    fn administered(&self, who: &Who, group: &Group, space: SpaceId) -> Result<Vec<Volume>, Refusal> {
        let volumes: Vec<Volume> = self.groups.map().index().volumes_of(space).cloned().collect();
        let user = who.user().map(|user| &user.principal).filter(|user| !user.is_cluster_admin());

        let is_visible =
            |volume: &Volume| volume.group == group.id() && user.is_none_or(|user| user.sees(volume.tenant));
        if !volumes.iter().any(is_visible) {
            return Err(Refusal::NoVolume { what: format!("of space {space}") });
        }
        match user {
            Some(user) if volumes.iter().any(|volume| volume.tenant != user.tenant) => {
                let why = format!("this needs a cluster administrator, and you administer only tenant {}", user.tenant);
                Err(Refusal::NotTrusted { why })
            }
            _ => Ok(volumes),
        }
    }

    async fn list_page(&self, who: Who, wire: pb::ListSessionsRequest) -> Result<pb::ListSessionsReply, Refusal> {
        parse_envelope(wire.envelope)?;
        let path: Vec<Name> = wire.path.into_iter().map(Name::parse).collect::<Result<_, _>>()?;
        let group = self.group(wire.group)?;
        let volume = VolumeId(wire.volume);

        let map = self.groups.map();
        map.watch_until(MAP_WAIT, |map| map.volume(volume).is_some()).await;
        let is_visible = |known: &&Volume| who.user().is_none_or(|user| user.principal.sees(known.tenant));
        let space = map.get().volume(volume).filter(is_visible).map(|known| known.space);
        let space = space.ok_or_else(|| Refusal::NoVolume { what: volume.to_string() })?;
        self.administered(&who, &group, space)?;

        let scope = match group.read(|view| holders::locate(view, volume, space, &path)).await?? {
            Located::Here(scope) => scope,
            Located::Junction { slot, depth } => {
                let junction = Some(pb::SlotRef { space: slot.space.0, slot: slot.slot.0 });
                return Ok(pb::ListSessionsReply { junction, junction_depth: depth as u32, ..Default::default() });
            }
        };

        let page = group.read_local(|view| holders::page(view, &scope, &wire.cursor, PAGE_RECORDS))?;
        Lister { group: &group, space, scope, has_read_leases: wire.read_leases }.describe(page).await
    }

    async fn evict_session(&self, who: Who, wire: pb::EvictSessionRequest) -> Result<pb::EvictSessionReply, Refusal> {
        let by = parse_envelope(wire.envelope.clone())?.cred.principal;
        let group = self.group(wire.group)?;
        let client = ClientId(wire.client);
        let space = SpaceId(wire.space);
        let key = (client, space);
        let volumes = self.administered(&who, &group, space)?;

        match group.read(|view| machine::session(view, client, space)).await? {
            Err(Refusal::SessionEnded { .. }) => return Ok(pb::EvictSessionReply { had_ended: true, unreturned: 0 }),
            checked => checked?,
        }
        if group.sessions().lock().is_own(key) {
            return Err(Refusal::Invalid { why: "it is a node's own session, which holds no lock or lease".into() });
        }

        // Otherwise a busy client would take new write leases as fast as it returns the old ones.
        let mut claim = group.claims().begin();
        volumes.iter().for_each(|volume| claim.add(ClaimScope::Writers(volume.id)));
        let unreturned = recall(&group, key).await?;
        let leases_expire = group.leases().lock().fence(key, Instant::now());
        let locks_expire = group.lockers().lock().fence(key, Instant::now());
        drop(claim);

        // The client gives its session up at its next renewal, so the act has taken place even if the rest fails.
        let identity = group.sessions().lock().identity(key);
        let what = format!("session {client}-{space}{identity}");
        self.audit.changed("session ended", by, what.clone());
        let volume = volumes.iter().min_by_key(|volume| volume.deleting).map_or(0, |volume| volume.id.0);
        if let Some(request) = self.enforcer.request(&who, wire.envelope.as_ref(), volume) {
            request.record_act(&group, "session-ended", what).await?;
        }

        tokio::time::sleep_until(leases_expire.max(locks_expire)).await;
        if !is_fenced(&group, key) && group.read(|view| machine::session(view, client, space)).await?.is_ok() {
            // Another node has led meanwhile, and may have renewed it.
            return Err(Refusal::NotLeader { group: group.id(), leader: None });
        }
        group.propose(None, Command::EndSession { client, space }).await?;
        Ok(pb::EvictSessionReply { had_ended: false, unreturned: unreturned as u32 })
    }
}

fn is_fenced(group: &Group, key: SessionKey) -> bool {
    [group.leases(), group.lockers()].iter().all(|table| table.lock().is_fenced(key))
}

/// Asks a client to write back. Returns how many leases and locks it has not returned in time.
async fn recall(group: &Group, key: SessionKey) -> Result<usize, Refusal> {
    let deadline = Instant::now() + RECALL_TIMEOUT;
    loop {
        let Recallable { dirs, files } = group.read(|view| holders::recallable(view, key.0, key.1)).await?;
        let now = Instant::now();

        let mut has_expired = false;
        for dir in &dirs {
            has_expired |= group.leases().lock().recall(key, *dir, now).is_ok();
        }
        for file in &files {
            has_expired |= group.lockers().lock().recall(key, *file, now).is_ok();
        }

        let left = dirs.len() + files.len();
        if left == 0 || has_expired || now >= deadline {
            return Ok(left);
        }
        tokio::time::sleep(RECALL_INTERVAL).await;
    }
}

/// Adds paths and the leader's soft state to a page of records.
struct Lister<'a> {
    group: &'a Group,
    space: SpaceId,
    scope: Scope,
    has_read_leases: bool,
}

impl Lister<'_> {
    async fn describe(self, page: Page) -> Result<pb::ListSessionsReply, Refusal> {
        let mut reply = pb::ListSessionsReply { next: page.next.unwrap_or_default(), ..Default::default() };
        let began = Instant::now();
        let mut bytes = 0;

        for (cursor, item) in page.items {
            if bytes > PAGE_BYTES || bytes > 0 && began.elapsed() > PAGE_TIME {
                reply.next = cursor;
                break;
            }

            match item {
                Item::Session { client, owner, read_leases, write_leases } => {
                    let stored = pb::ListedSession { owner: owner.0, read_leases, write_leases, ..Default::default() };
                    reply.sessions.extend(self.session(client, stored));
                }
                Item::Held { ino, holds } => {
                    let Some(inode) = self.inode(ino, holds)? else { continue };
                    bytes += inode.path.len() + inode.holds.len() * BYTES_PER_HOLD;
                    reply.inodes.push(inode);
                    tokio::task::yield_now().await;
                }
            }
        }
        Ok(reply)
    }

    /// `None` for the leader's own sessions.
    fn session(&self, client: ClientId, stored: pb::ListedSession) -> Option<pb::ListedSession> {
        let key = (client, self.space);
        let table = self.group.sessions().lock();
        if table.is_own(key) {
            return None;
        }

        let Identity { user, address, process, .. } = table.identity(key);
        let address = address.map(|address| address.to_string()).unwrap_or_default();
        let idle_ms = u64::try_from(table.idle(key, Instant::now()).as_millis()).unwrap_or(u64::MAX);
        Some(pb::ListedSession { client: client.0, idle_ms, user, address, process, ..stored })
    }

    /// `None` if it has only read leases that were not asked for. Mounts have thousands of those.
    fn inode(&self, ino: Ino, holds: Vec<(ClientId, Hold)>) -> Result<Option<pb::HeldInode>, Refusal> {
        let volume = self.scope.volume();
        let mut holds: Vec<_> =
            holds.into_iter().map(|(client, hold)| self.hold((volume, ino), client, hold)).collect();
        if !self.has_read_leases && !self.scope.is_at(ino) {
            holds.retain(|hold| hold.recalled || hold.kind() != InodeHoldKind::ReadLease);
        }
        if holds.is_empty() {
            return Ok(None);
        }

        let target = Target { epoch: None, ino, name: None };
        let path = self.group.read_local(|view| guard::path_of(view, volume, &target))?;
        Ok(Some(pb::HeldInode { path, holds }))
    }

    fn hold(&self, at: InodeKey, client: ClientId, hold: Hold) -> pb::InodeHold {
        let (kind, recalls) = match hold {
            Hold::ReadLease => (InodeHoldKind::ReadLease, Some(self.group.leases())),
            Hold::WriteLease => (InodeHoldKind::WriteLease, Some(self.group.leases())),
            Hold::Delegation => (InodeHoldKind::Delegation, Some(self.group.lockers())),
            Hold::Lock(lock) => (InodeHoldKind::Lock, (lock.kind == LockKind::End).then_some(self.group.lockers())),
        };
        let recalled = recalls.is_some_and(|table| table.lock().is_recalled((client, self.space), at));

        let mut wire = pb::InodeHold { client: client.0, kind: kind.into(), recalled, ..Default::default() };
        if let Hold::Lock(lock) = hold {
            let waiters = self.group.locks().lock().waiters(at, client, &lock);
            wire.waiters = waiters.into_iter().map(|waiter| waiter.0).collect();
            wire.lock = Some(convert::lock(&lock));
        }
        wire
    }
}
