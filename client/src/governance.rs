//! Policies, requests for access, tenants, the audit trail and the catalog's store. They need
//! [`crate::FeatureLevel::GOVERNANCE`]. `weft_dataops` has the same by path.

pub use weft_core::access::guard::WriteRights;
pub use weft_core::access::principal::Principal;
use weft_core::entry::Cred;
pub use weft_core::governance::audit::{AuditArchive, Event, Origin, action};
pub use weft_core::governance::catalog::{CatalogEntry, EntryId, MAX_DOCUMENT};
pub use weft_core::governance::requests::{AccessRequest, RequestState};
pub use weft_core::governance::{
    Change, Decision, Expr, Grant, Inspection, Policy, PolicyUpdate, Right, Rules, SyntaxError, Tenant, TenantUpdate,
    governs,
};
use weft_core::governance::{GovernAnswer, GovernAsk, SmallDirectory, VolumeAsk};
pub use weft_core::ids::TenantId;
use weft_core::ids::{Ino, SlotId, VolumeId};
use weft_core::name::Name;
use weft_core::namespace::op::Op;
use weft_core::refusal::Refusal;

use crate::client::Client;
use crate::error::{Error, Result};
use crate::retry::Retry;
use crate::servers::Call;
use crate::volume::Volume;

/// The rules, as far as the caller may see them.
#[derive(Clone, Debug)]
pub struct Governance {
    /// Without other users' grants, unless the caller governs them.
    pub rules: Rules,
    /// With its present groups and roles; `None` in a plaintext cluster.
    pub caller: Option<Principal>,
    /// The caller, and the users that it governs.
    pub users: Vec<Principal>,
}

/// The read-only copies of a cluster. Each serves reads, and keeps their audit events to itself.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Standbys {
    /// For governors: the sites that may be its standbys, and those that it has fenced.
    pub sites: Vec<String>,
    /// The number of such events that this cluster keeps.
    pub deferred: u64,
}

impl Client {
    /// Makes a change. It is in force on the running nodes when this returns, and in clients' caches within seconds.
    ///
    /// # Errors
    /// The caller lacks the role, or the change is invalid; the message says which.
    pub async fn govern(&self, change: Change) -> Result<()> {
        self.ask(GovernAsk::Change(change)).await.map(drop)
    }

    /// The policies, grants, tenants and users.
    pub async fn governance(&self) -> Result<Governance> {
        let GovernAnswer::Rules { rules, caller, users } = self.ask(GovernAsk::Rules).await? else {
            return Err(unexpected());
        };
        Ok(Governance { rules, caller: caller.map(|caller| *caller), users })
    }

    /// The requests that the caller made, may decide or governs, oldest first.
    pub async fn access_requests(&self) -> Result<Vec<AccessRequest>> {
        let GovernAnswer::Requests(requests) = self.ask(GovernAsk::Requests).await? else { return Err(unexpected()) };
        Ok(requests)
    }

    /// A page of the audit trail's changes or accesses, oldest first, and the `before` of the page that precedes it; 0
    /// if there is none. Begin with `u64::MAX`.
    pub async fn audit_page(&self, changes: bool, before: u64, since_ms: i64) -> Result<(Vec<Event>, u64)> {
        match self.ask(GovernAsk::Audit { changes, before, since_ms }).await? {
            GovernAnswer::Events { events, before } => Ok((events, before)),
            _ => Err(unexpected()),
        }
    }

    /// As [`Client::audit_page`], with ranks: a change was stored before the accesses whose ranks are at least its own.
    /// The rank 0 is unknown.
    pub async fn ranked_audit_page(
        &self,
        changes: bool,
        before: u64,
        since_ms: i64,
    ) -> Result<(Vec<(u64, Event)>, u64)> {
        match self.ask(GovernAsk::AuditRanked { changes, before, since_ms }).await {
            Ok(GovernAnswer::NumberedEvents { events, next }) => Ok((events, next)),
            Ok(_) => Err(unexpected()),
            Err(error) if is_too_new(&error) => {
                let (events, earlier) = self.audit_page(changes, before, since_ms).await?;
                Ok((events.into_iter().map(|event| (0, event)).collect(), earlier))
            }
            Err(error) => Err(error),
        }
    }

    /// A page of the audit trail's changes or accesses from a position on, with their positions, and the `from` of the
    /// next page. That equals this one if there are no more yet. Begin with 0.
    pub async fn audit_from(&self, changes: bool, from: u64) -> Result<(Vec<(u64, Event)>, u64)> {
        match self.ask(GovernAsk::AuditFrom { changes, from }).await? {
            GovernAnswer::NumberedEvents { events, next } => Ok((events, next)),
            _ => Err(unexpected()),
        }
    }

    /// The audit trail's archive; `None` below feature level 12. [`Change::SetAuditArchive`] changes its settings.
    pub async fn audit_archive(&self) -> Result<Option<AuditArchive>> {
        match self.ask(GovernAsk::AuditArchive).await {
            Ok(GovernAnswer::AuditArchive(archive)) => Ok(Some(archive)),
            Ok(_) => Err(unexpected()),
            Err(error) if is_too_new(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Nodes before feature level 12 report none.
    pub async fn read_only_copies(&self) -> Result<Standbys> {
        match self.ask(GovernAsk::Standbys).await {
            Ok(GovernAnswer::Standbys { sites, deferred }) => Ok(Standbys { sites, deferred }),
            Ok(_) => Err(unexpected()),
            Err(error) if is_too_new(&error) => Ok(Standbys::default()),
            Err(error) => Err(error),
        }
    }

    /// As [`Client::audit_page`], for the events that [`Standbys::deferred`] counts.
    pub async fn deferred_audit_page(&self, before: u64) -> Result<(Vec<Event>, u64)> {
        match self.ask(GovernAsk::AuditDeferred { before }).await? {
            GovernAnswer::Events { events, before } => Ok((events, before)),
            _ => Err(unexpected()),
        }
    }

    /// All catalog entries that the caller sees. With `words`, the call is audited as a search.
    pub async fn catalog_entries(&self, mut words: Option<String>) -> Result<Vec<CatalogEntry>> {
        let mut all: Vec<CatalogEntry> = Vec::new();
        loop {
            let after = all.last().map_or((SlotId(0), Ino(0)), |last| last.id);
            match self.ask(GovernAsk::Catalog { after, words: words.take() }).await? {
                GovernAnswer::Entries(page) if page.is_empty() => return Ok(all),
                GovernAnswer::Entries(page) => all.extend(page),
                _ => return Err(unexpected()),
            }
        }
    }

    /// Exempts this client from policies, if its user is a gateway or an administrator. It must then check each of its
    /// own users' rights as that user. Its accesses are audited as a gateway's.
    pub fn act_as_gateway(&self) {
        self.shared.servers.act_as_gateway();
    }

    pub(crate) async fn ask(&self, ask: GovernAsk) -> Result<GovernAnswer> {
        let servers = &self.shared.servers;
        let ask = &ask.encode();
        let send = |addr: String, mut call: Call| async move {
            call.cred.pid = self.origin_tag;
            servers.govern(&addr, call, None, ask.clone()).await
        };
        self.shared.at_any_node(send).await
    }
}

impl Volume {
    /// Guards this volume and its clones, for good: the servers then check every request against the caller's rights.
    ///
    /// # Errors
    /// The caller does not govern the volume's tenant.
    pub async fn guard(&self) -> Result<()> {
        self.apply(&Cred::root(), Op::Label { dir: Ino::ROOT, policy: None, attach: true }).await.map(drop)
    }

    /// Attaches a policy to a directory, which also guards the volume, or detaches it.
    ///
    /// # Errors
    /// As [`Volume::guard`]; also if the policy does not exist.
    pub async fn set_policy(&self, dir: Ino, policy: &str, attach: bool) -> Result<()> {
        self.apply(&Cred::root(), Op::Label { dir, policy: Some(policy.into()), attach }).await.map(drop)
    }

    /// Detaches a policy from a path that [`Volume::attachments`] lists, even if nothing is there.
    ///
    /// # Errors
    /// As [`Volume::guard`]; the volume is a clone that inherits the policy; the feature level is below 6.
    pub async fn detach_policy(&self, path: &str, policy: &str) -> Result<()> {
        self.ask(&Cred::root(), VolumeAsk::Detach { path: path.into(), policy: policy.into() }).await.map(drop)
    }

    /// Attaches a policy to the roots of the volumes below it, wherever it applies in this volume's metadata group.
    /// Returns those volumes.
    ///
    /// # Errors
    /// The caller does not govern the policy or one of those volumes; the feature level is below 12.
    pub async fn cover_in_group(&self, policy: &str, dry_run: bool) -> Result<Vec<VolumeId>> {
        match self.ask(&Cred::root(), VolumeAsk::Cover { policy: policy.into(), dry_run }).await? {
            GovernAnswer::Volumes(covered) => Ok(covered),
            _ => Err(unexpected()),
        }
    }

    /// What governs each of up to 1,024 inodes in the live volume; `None` for one that does not exist.
    pub async fn inspect(&self, cred: &Cred, inos: Vec<Ino>) -> Result<Vec<Option<Inspection>>> {
        match self.ask(cred, VolumeAsk::Inspect(inos)).await? {
            GovernAnswer::Inspections(all) => Ok(all),
            _ => Err(unexpected()),
        }
    }

    /// Predicts the caller's rights in a directory, without an audit record. Nodes before feature level 12 cannot tell,
    /// which gives [`WriteRights::ALL`]: the servers decide each change in any case.
    pub async fn write_rights(&self, cred: &Cred, dir: Ino) -> Result<WriteRights> {
        if !self.is_live() {
            return Ok(WriteRights::default());
        }
        match self.ask(cred, VolumeAsk::WriteRights(dir)).await {
            Ok(GovernAnswer::WriteRights(rights)) => Ok(rights),
            Ok(_) => Err(unexpected()),
            Err(error) if is_too_new(&error) => Ok(WriteRights::ALL),
            Err(error) => Err(error),
        }
    }

    /// The paths and directories that have policies and that the caller can reach, by their paths in the volume. `None`
    /// if the volume is not guarded.
    pub async fn attachments(&self, cred: &Cred) -> Result<Option<Vec<(String, Vec<String>)>>> {
        let GovernAnswer::Attachments(all) = self.ask(cred, VolumeAsk::Attachments).await? else {
            return Err(unexpected());
        };
        Ok(all)
    }

    /// Stores or removes the catalog entry of a directory.
    ///
    /// # Errors
    /// EACCES unless the caller may change the directory, or governs it.
    pub async fn set_catalog_entry(&self, cred: &Cred, dir: Ino, document: Option<String>) -> Result<()> {
        self.ask(cred, VolumeAsk::Catalog { dir, document }).await.map(drop)
    }

    /// Replaces the catalog entry of a directory. From feature level 6 on, it keeps the user that listed it.
    ///
    /// # Errors
    /// As [`Volume::set_catalog_entry`].
    pub async fn update_catalog_entry(&self, cred: &Cred, dir: Ino, document: String) -> Result<()> {
        match self.ask(cred, VolumeAsk::UpdateCatalog { dir, document: document.clone() }).await {
            Err(error) if is_too_new(&error) => self.set_catalog_entry(cred, dir, Some(document)).await,
            updated => updated.map(drop),
        }
    }

    /// Notes that a release depends on the version in a directory, by a hint such as `PATH@VERSION`. Returns false if
    /// the cluster keeps no index, because its feature level is below 6, or if the version's list is full.
    ///
    /// # Errors
    /// EACCES unless the caller may read the directory.
    pub async fn add_dependent(&self, cred: &Cred, dir: Ino, dependent: &str) -> Result<bool> {
        match self.ask(cred, VolumeAsk::Depend { dir, dependent: dependent.into() }).await {
            Err(error) if is_too_new(&error) || matches!(error.refusal(), Some(Refusal::TooLarge { .. })) => Ok(false),
            added => added.map(|_| true),
        }
    }

    /// The releases that [`Volume::add_dependent`] has noted. Only their manifests tell whether they exist.
    ///
    /// # Errors
    /// As [`Volume::add_dependent`].
    pub async fn dependents(&self, cred: &Cred, dir: Ino) -> Result<Vec<String>> {
        match self.ask(cred, VolumeAsk::Dependents(dir)).await {
            Ok(GovernAnswer::Dependents(all)) => Ok(all),
            Ok(_) => Err(unexpected()),
            Err(error) if is_too_new(&error) => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// Lists up to 128 small directories, and reads the file `document` in each, without reporting that read. The
    /// result is `None` where that takes the usual calls, as for a large file or after any error.
    pub async fn read_documents(
        &self,
        cred: &Cred,
        dirs: &[Ino],
        document: Name,
    ) -> Result<Vec<Option<SmallDirectory>>> {
        if !self.is_live() || !self.client.shared.servers.reports_reads() {
            return Ok(vec![None; dirs.len()]);
        }
        match self.ask(cred, VolumeAsk::ReadDocuments { dirs: dirs.to_vec(), document }).await {
            Ok(GovernAnswer::Documents(all)) if all.len() == dirs.len() => Ok(all),
            Ok(_) => Err(unexpected()),
            Err(error) if error.refusal().is_some() => Ok(vec![None; dirs.len()]),
            Err(error) => Err(error),
        }
    }

    pub(crate) async fn ask(&self, cred: &Cred, ask: VolumeAsk) -> Result<GovernAnswer> {
        let shared = &self.client.shared;
        let at = (self.info.group, self.info.id);
        let ask = ask.encode();
        shared.flush_leases(at.1).await?;

        let mut retry = Retry::new(&shared.options);
        let answer = shared.at_leader(at.0, &mut retry, |addr, wait| {
            let servers = shared.servers.clone();
            let call = Call { cred: shared.adopt(cred).into_owned(), ..shared.plain_call(wait) };
            let ask = ask.clone();
            async move { servers.govern(&addr, call, Some(at), ask).await }
        });
        Ok(answer.await?)
    }
}

/// Whether a request needs a higher feature level. A node of an earlier release cannot even decode it.
pub(crate) fn is_too_new(error: &Error) -> bool {
    matches!(error.refusal(), Some(Refusal::UpgradeRequired { .. } | Refusal::Invalid { .. }))
}

pub(crate) fn unexpected() -> Error {
    Error::unexpected("a governance request")
}
