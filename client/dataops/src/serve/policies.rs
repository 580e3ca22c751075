//! Follows the policies and the erasure of the versions that are served.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};
use tokio::sync::watch;
use weft_client::fs::Fs;
use weft_client::inheritance::{Governing, Inherited};
use weft_client::{Ino, Volume};
use weft_core::governance::hints::Birth;

use super::supervisor::Id;
use crate::error::{At, Error, Result};
use crate::governance::inheritance::governing;
use crate::governance::inputs::Origins;
use crate::path::join;
use crate::release::Erasure;

/// What the policies of all versions so far mean for the endpoint.
pub(super) struct Policies {
    /// What the log inherits. It only grows, as the log keeps its records.
    pub(super) inherited: watch::Sender<Vec<Inherited>>,
    /// The resolved origins that the log records, one for each version.
    pub(super) origins: watch::Sender<Vec<Value>>,
    /// Whether callers may send access keys that a version does not need.
    pub(super) expects_keys: AtomicBool,
    is_warning_due: AtomicBool,
}

impl Policies {
    /// `is_open` says whether a strict policy would change anything.
    pub(super) fn new(is_open: bool) -> Policies {
        Policies {
            inherited: watch::Sender::default(),
            origins: watch::Sender::default(),
            expects_keys: false.into(),
            is_warning_due: is_open.into(),
        }
    }

    pub(super) fn note(&self, version: &VersionWatch<'_>) {
        let Governing { attached, inherited, strict, .. } = &version.governing;
        let name = version.name();
        self.expects_keys.fetch_or(!strict.is_empty() || !inherited.is_empty(), Ordering::Relaxed);

        if let Some(origin) = &version.origin {
            let is_new = !self.origins.borrow().contains(origin);
            if is_new {
                self.origins.send_modify(|all| all.push(origin.clone()));
            }
        }

        for policy in strict {
            if !self.inherited.borrow().iter().any(|known| known.policy == *policy) {
                self.inherited.send_modify(|all| all.push(Inherited::new(policy, &name)));
            }
        }

        if let Some(policy) = attached.iter().find(|policy| !strict.contains(policy))
            && self.is_warning_due.swap(false, Ordering::Relaxed)
        {
            tracing::warn!(
                "{name} is under policy {policy}, and its endpoint is not: after `weft policy set {policy} --strict`, \
                 callers would need a key and a log topic would inherit the policy"
            );
        }
    }
}

/// Where the audit trail records the calls of a version.
pub(super) struct AuditTarget {
    pub(super) volume: Volume,
    pub(super) ledger: Ino,
    /// The version's directory or, once that is retired, the ledger.
    pub(super) dir: Ino,
}

/// One version. It may go on serving after it has left its path, or the endpoint has lost the right to look it up.
pub(super) struct VersionWatch<'a> {
    fs: &'a Fs,
    path: &'a str,
    id: Id,
    /// Where it was last found.
    place: Option<(Volume, Ino)>,
    ledger: Option<Ino>,
    is_at_path: bool,
    /// Its identity, as an origin of the log.
    origin: Option<Value>,
    /// For each strict policy, the events whose searches were complete while the version was at its path.
    searched: BTreeMap<String, u64>,
    /// A strict policy that the version might have inherited, had it stayed at its path.
    pub(super) missed_policy: Option<String>,
    pub(super) governing: Governing,
}

impl<'a> VersionWatch<'a> {
    pub(super) fn new(fs: &'a Fs, path: &'a str, id: Id) -> VersionWatch<'a> {
        VersionWatch {
            fs,
            path,
            id,
            place: None,
            ledger: None,
            is_at_path: false,
            origin: None,
            searched: BTreeMap::new(),
            missed_policy: None,
            governing: Governing::default(),
        }
    }

    pub(super) fn name(&self) -> String {
        format!("{}@{}", self.path, self.id.number)
    }

    /// Call it before the version answers.
    pub(super) async fn load_origin(&mut self) -> Result<()> {
        let dir = join(self.path, self.id.number);
        let mut own = Origins::default();
        own.add_path(self.fs, &dir, &dir).await?;
        let Some(resolved) = own.resolved(self.fs).await? else { return Ok(()) };
        self.origin = resolved.origins.first().map(|origin| json!(origin));
        Ok(())
    }

    /// Fails unless its policies are known afterwards.
    pub(super) async fn refresh(&mut self) -> Result<()> {
        // First, so that a search that is complete here has seen a version that is found below.
        let progress = Box::pin(self.fs.client().search_progress()).await?;

        let found = match self.fs.locate(join(self.path, self.id.number)).await.map_err(Error::from) {
            Err(error) if error.is_transient() || self.place.is_none() => return Err(error),
            found => found.ok().filter(|dir| dir.found.btime == self.id.created),
        };
        self.is_at_path = found.is_some();
        self.ledger = found.as_ref().map(|dir| dir.found.parent).or(self.ledger);

        let gone = || Error::NotFound(format!("{} has been replaced", self.name()));
        let (volume, ino) = found.map(|dir| (dir.volume, dir.found.ino)).or(self.place.clone()).ok_or_else(gone)?;
        let answer = volume.governing(self.fs.cred(), &[ino]).await.at(self.path);
        match answer.map(|mut all| all.pop().flatten()) {
            Ok(Some(now)) => self.governing = now,
            Err(error) if self.is_at_path => return Err(error),
            _ if self.place.is_none() => return Err(gone()),
            _ => self.add_policies_of_path().await,
        }
        self.place = Some((volume, ino));

        self.missed_policy = None;
        for (policy, (last_event, searched)) in progress {
            if self.is_at_path {
                self.searched.insert(policy, searched);
            } else if last_event > self.searched.get(&policy).copied().unwrap_or(0) {
                self.note_missed_search(policy);
            }
        }
        Ok(())
    }

    /// A version that is gone keeps the policies that it had.
    async fn add_policies_of_path(&mut self) {
        let Ok(path) = governing(self.fs, self.path).await else { return };
        let known = &mut self.governing;
        for (list, more) in [(&mut known.attached, path.attached), (&mut known.strict, path.strict)] {
            list.extend(more);
            list.sort();
            list.dedup();
        }
    }

    /// The search does not matter if the version has the policy anyway, or was cleared.
    fn note_missed_search(&mut self, policy: String) {
        let known = &mut self.governing;
        if known.strict.contains(&policy) || known.inherited.iter().any(|each| each.policy == policy) {
            return;
        }

        if known.attached.contains(&policy) {
            known.strict.push(policy);
        } else {
            self.missed_policy = Some(policy);
        }
    }

    pub(super) fn is_governed(&self) -> bool {
        !self.governing.attached.is_empty() || !self.governing.strict.is_empty()
    }

    pub(super) fn audit_target(&self) -> Option<AuditTarget> {
        let (volume, version) = self.place.clone()?;
        let ledger = self.ledger?;
        let dir = if self.is_at_path { version } else { ledger };
        self.is_governed().then_some(AuditTarget { volume, ledger, dir })
    }

    /// Once its directory is gone, only its restriction or the record tells an erasure from a retirement.
    pub(super) async fn is_erased(&self, digest: &str) -> Result<bool> {
        if self.governing.is_erased || self.is_at_path {
            return Ok(self.governing.is_erased);
        }

        // The volume may have been purged, so an error leaves the answer to the record.
        if let Some((volume, ino)) = &self.place {
            let dir = Birth { ino: *ino, time: self.id.created };
            if matches!(volume.is_erased(self.fs.cred(), dir).await, Ok(true)) {
                return Ok(true);
            }
        }
        Ok(Erasure::find(self.fs, self.path, self.id.number, Some(digest)).await?.is_some())
    }
}
