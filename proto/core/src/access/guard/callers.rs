//! The callers that no strict policy admits, whatever their user: the [guests](crate::entry::Cred::into_guest) of a shared
//! mount, and clients that would not pass the policy on. Neither gets a lease there, so no cache answers them.

use super::place::{Place, locate};
use super::{Judge, Subject, seen, split};
use crate::governance::{Decision, Right, governs};
use crate::ids::{Epoch, Ino};
use crate::level::FeatureLevel;
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Dirent, Kind};
use crate::namespace::lease::LeaseInfo;
use crate::namespace::records;
use crate::refusal::Refusal;
use crate::view::ViewError;

impl<'a> Judge<'a> {
    /// Names the highest feature level that the client supports.
    #[must_use]
    pub fn with_client_level(self, level: FeatureLevel) -> Judge<'a> {
        Judge { is_old_client: level < FeatureLevel::REFERENCES, ..self }
    }

    /// Refuses a client that is too old for the policies of an inode.
    ///
    /// # Errors
    /// The store failed.
    pub fn admits_client(&self, ino: Ino) -> Result<Result<(), Refusal>, ViewError> {
        if !self.is_old_client {
            return Ok(Ok(()));
        }
        let Ok(place) = split(self.place(None, ino))? else { return Ok(Ok(())) };
        split(self.check_client(&place))
    }

    /// The decision that replaces a policy's own, for such a caller.
    pub(super) fn exclusion(&self, policy: &str) -> Option<Decision<'a>> {
        let is_excluded = self.is_old_client && self.is_enforced(policy) || self.subject.cred.is_guest();
        if !is_excluded || !self.is_strict(policy) {
            return None;
        }
        Some(if self.is_enforced(policy) { Decision::Denied } else { Decision::WouldDeny })
    }

    pub(super) fn check_client(&self, place: &Place) -> Result<(), Fail> {
        if self.is_old_client
            && let Some(policy) = self.strict_policy(place)
        {
            // A newer client would not help, and searches pass over only this error.
            let Subject { user, rules, tenant, now, .. } = self.subject;
            if !rules.decide_inherited(policy, user, now).allows() && !governs(user, tenant) {
                return Err(Refusal::Denied.into());
            }

            let what = format!("data under the strict policy {policy} needs a client of Weft 0.2.2 or later");
            return Err(Refusal::Unsupported { what }.into());
        }
        Ok(())
    }

    /// The checks for following a path, from which governors are not exempt.
    pub(super) fn check_caller(&mut self, place: &Place) -> Result<(), Fail> {
        self.check_client(place)?;
        if self.subject.cred.is_guest()
            && let Some(policy) = self.strict_policy(place)
        {
            return Err(self.deny(place, Right::Read, policy));
        }
        Ok(())
    }

    /// A pin does not name its input, which could be anywhere in the volume.
    pub(super) fn check_pin(&self) -> Result<(), Fail> {
        if !self.is_old_client {
            return Ok(());
        }

        let mut everything = self.place(None, Ino::ROOT)?.with(self.all_policies()?);
        everything.restrictions.push((Ino::ROOT, self.all_inherited()?));
        self.check_client(&everything)
    }

    /// A directory in a named snapshot becomes an input without a pin, and without being read.
    pub(super) fn check_snapshot_entry(&self, epoch: Option<Epoch>, dir: Ino, name: &Name) -> Result<(), Fail> {
        if !self.is_old_client || epoch.is_none() {
            return Ok(());
        }

        match records::dirent(&seen(self.view, self.volume, epoch)?, self.volume, dir, name)? {
            Some(Dirent::Inode { ino, .. }) => self.check_client(&self.place(epoch, ino)?),
            Some(Dirent::Junction(_)) | None => Ok(()),
        }
    }

    /// Whether a lease that was granted under other rules may stay.
    ///
    /// # Errors
    /// The store failed.
    pub fn may_keep(&mut self, lease: &LeaseInfo) -> Result<bool, ViewError> {
        let mut decide = || {
            if !lease.shared {
                self.write_lease(lease.dir)?;
            }
            Ok(self.may_cache(lease.dir)? && self.place(None, lease.dir)?.is_reachable(self.subject.cred))
        };
        Ok(split(decide())?.unwrap_or(false))
    }

    /// A read lease also covers the directory's files, which may have policies that it lacks.
    pub(super) fn may_cache(&self, dir: Ino) -> Result<bool, Fail> {
        let place = self.place(None, dir)?;
        if !self.allows_strictly(&place, Right::Read) || self.has_version_files(&place)? {
            return Ok(false);
        }

        let list = self.bindings()?;
        let layers = seen(self.view, self.volume, None)?;
        for bound in place.ways.iter().map(|way| &list[*way].bound) {
            if bound.path.len() != place.chain.len() || self.passes(&bound.policy) {
                continue;
            }

            let is_covered = match locate(&layers, self.volume, bound)? {
                Some((_, inode)) => inode.kind != Kind::Directory,
                // The user who mounted may create one under the lease.
                None => self.subject.cred.is_guest() && self.is_strict(&bound.policy),
            };
            if is_covered {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Whether an attached policy would let the caller read if it were enforced.
    fn passes(&self, policy: &str) -> bool {
        let Subject { user, rules, tenant, now, gateway, .. } = self.subject;
        let decision = rules.decide(policy, tenant, user, Right::Read, now);
        self.exclusion(policy).is_none() && (gateway || matches!(decision, Decision::Matches | Decision::Granted(_)))
    }

    /// The first one that is enforced.
    fn strict_policy<'p>(&self, place: &'p Place) -> Option<&'p str> {
        let all = place.deciding(Right::Read);
        all.into_iter().find(|policy| self.is_strict(policy) && self.is_enforced(policy))
    }

    fn is_enforced(&self, policy: &str) -> bool {
        self.subject.rules.policy(policy).is_none_or(|policy| !policy.audit_only)
    }
}
