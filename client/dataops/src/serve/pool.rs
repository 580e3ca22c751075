//! The running servers of one version, and the choice of one for a request.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use http::Uri;
use http::uri::{Authority, PathAndQuery};
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;

use super::health::Condition;
use super::policies::AuditTarget;
use super::supervisor::Id;
use super::transport::Socket;

pub(super) struct Pool {
    pub(super) id: Id,
    /// The version's strict policies. They are set before it has a replica.
    pub(super) strict: RwLock<Vec<String>>,
    /// Set while the version is governed.
    pub(super) audited: RwLock<Option<AuditTarget>>,
    replicas: RwLock<Vec<Arc<Replica>>>,
    /// The replicas whose first start has neither succeeded nor failed.
    pub(super) untried: AtomicUsize,
    turn: AtomicUsize,
}

/// One server, as requests see it.
pub(super) struct Replica {
    /// With a socket, it only identifies the replica.
    pub(super) addr: SocketAddr,
    pub(super) socket: Option<Socket>,
    authority: Authority,
    pub(super) activity: Mutex<Activity>,
}

#[derive(Default)]
pub(super) struct Activity {
    pub(super) condition: Condition,
    /// When each request in flight began, oldest first.
    pub(super) in_flight: BTreeMap<u64, Instant>,
    requests: u64,
    pub(super) answers: u64,
    /// The requests that have timed out since the last answer.
    pub(super) timeouts: u32,
    /// Whether it was killed while a signal had stopped it. Its requests are then not to blame.
    pub(super) was_stopped: bool,
}

/// A request in flight. A server is drained until all its leases are dropped.
pub(super) struct Lease {
    pub(super) replica: Arc<Replica>,
    request: u64,
}

impl Pool {
    pub(super) fn new(id: Id, replicas: usize) -> Pool {
        Pool {
            id,
            strict: RwLock::default(),
            audited: RwLock::default(),
            replicas: RwLock::default(),
            untried: replicas.into(),
            turn: 0.into(),
        }
    }

    pub(super) fn add(&self, replica: Arc<Replica>) {
        self.replicas.write().push(replica);
    }

    pub(super) fn remove(&self, replica: &Arc<Replica>) {
        self.replicas.write().retain(|other| !Arc::ptr_eq(other, replica));
    }

    pub(super) fn clear(&self) {
        self.replicas.write().clear();
    }

    pub(super) fn report_anonymous_call(&self, from: IpAddr) {
        if let Some(target) = self.audited.read().as_ref() {
            target.volume.report_anonymous_call(from, target.ledger, target.dir);
        }
    }

    pub(super) fn needs_key(&self) -> bool {
        !self.strict.read().is_empty()
    }

    /// The replicas whose condition is at least as good as `worst`.
    pub(super) fn count(&self, worst: Condition) -> usize {
        self.replicas.read().iter().filter(|replica| replica.activity.lock().condition <= worst).count()
    }

    /// Least connections, among the replicas in the best condition. Ties go round robin.
    pub(super) fn lease(&self, except: Option<SocketAddr>) -> Option<Lease> {
        let replicas = self.replicas.read();
        let turn = self.turn.fetch_add(1, Ordering::Relaxed).checked_rem(replicas.len())?;
        let rank = |replica: &Arc<Replica>| {
            let activity = replica.activity.lock();
            let is_usable = activity.condition != Condition::Failing && Some(replica.addr) != except;
            is_usable.then_some((activity.condition, activity.in_flight.len()))
        };

        let rotated = replicas[turn..].iter().chain(&replicas[..turn]);
        let (_, replica) = rotated.filter_map(|it| Some((rank(it)?, it))).min_by_key(|(rank, _)| *rank)?;

        let mut activity = replica.activity.lock();
        activity.requests += 1;
        let request = activity.requests;
        activity.in_flight.insert(request, Instant::now());
        Some(Lease { replica: replica.clone(), request })
    }
}

impl Replica {
    pub(super) fn new(addr: SocketAddr, socket: Option<Socket>) -> Replica {
        let authority = addr.to_string().parse().expect("an address is an authority");
        Replica { addr, socket, authority, activity: Mutex::default() }
    }

    pub(super) fn uri(&self, path: PathAndQuery) -> Uri {
        let uri = Uri::builder().scheme("http").authority(self.authority.clone()).path_and_query(path);
        uri.build().expect("all parts are valid")
    }
}

impl Lease {
    pub(super) fn answered(&self) {
        let mut activity = self.replica.activity.lock();
        activity.answers += 1;
        activity.timeouts = 0;
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.replica.activity.lock().in_flight.remove(&self.request);
    }
}
