//! Governing strict policies: finding and restricting derived data, and lifts. `weft_dataops` has the same by path.

use std::collections::BTreeSet;

use bytes::Bytes;
use weft_core::access::guard::FIND_EARLIER_LOGS;
pub use weft_core::access::guard::{LiftAsk, Product};
use weft_core::entry::Cred;
use weft_core::governance::hints::Birth;
pub use weft_core::governance::lifts::{Lift, LiftRequest};
use weft_core::governance::{GovernAnswer, GovernAsk, Governing, VolumeAsk};
use weft_core::namespace::restrictions::Inherited;
use weft_core::site;

use crate::client::Client;
use crate::error::Result;
use crate::governance::{is_too_new, unexpected};
use crate::volume::Volume;

impl Client {
    /// The requests for lifts that the caller made, may decide or governs, each with whether it may decide it. `None`
    /// below feature level 12.
    pub async fn lift_requests(&self) -> Result<Option<Vec<(LiftRequest, bool)>>> {
        match self.ask(GovernAsk::LiftRequests).await {
            Ok(GovernAnswer::LiftRequests(all)) => Ok(Some(all)),
            Ok(_) => Err(unexpected()),
            Err(error) if is_too_new(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The releases, runs and logged models of a volume and its snapshots. The volume may be deleted. Governors only.
    pub async fn products(&self, cred: &Cred, volume: &site::Volume) -> Result<Vec<Product>> {
        self.products_from(cred, volume, Bytes::new()).await
    }

    /// As [`Client::products`], with the log topics of Weft 0.2.1 or earlier. The leader reads topics to find those.
    pub async fn products_with_earlier_logs(&self, cred: &Cred, volume: &site::Volume) -> Result<Vec<Product>> {
        let mut all = self.products_from(cred, volume, Bytes::from_static(FIND_EARLIER_LOGS)).await?;

        // A log is reported for each of its parts.
        let mut logs = BTreeSet::new();
        all.retain(|each| !each.inputs.contains(r#""is_log":true"#) || logs.insert((each.dir, each.inputs.clone())));
        Ok(all)
    }

    async fn products_from(&self, cred: &Cred, volume: &site::Volume, mut cursor: Bytes) -> Result<Vec<Product>> {
        let volume = self.make_volume(volume);
        let mut all = Vec::new();
        loop {
            let GovernAnswer::Products { list, next } = volume.ask(cred, VolumeAsk::Products(cursor)).await? else {
                return Err(unexpected());
            };
            all.extend(list);
            if next.is_empty() {
                return Ok(all);
            }
            cursor = next;
        }
    }

    /// [`Volume::inherit`] for one of [`Client::products`].
    pub async fn cover(&self, cred: &Cred, volume: &site::Volume, dir: Birth, inherited: Inherited) -> Result<()> {
        self.make_volume(volume).ask(cred, VolumeAsk::CoverDerived { dir, inherited }).await.map(drop)
    }

    /// The path in a volume of some directory that inherits a policy. The volume may be deleted. Governors only.
    pub async fn find_heir(&self, cred: &Cred, volume: &site::Volume, policy: &str) -> Result<Option<String>> {
        let volume = self.make_volume(volume);
        let mut after = 0;
        loop {
            match volume.ask(cred, VolumeAsk::FindHeir { policy: policy.into(), after }).await {
                Ok(GovernAnswer::Heir { path, next: 0 }) => return Ok(path),
                Ok(GovernAnswer::Heir { next, .. }) => after = next,
                Ok(_) => return Err(unexpected()),
                Err(error) if is_too_new(&error) => return Ok(None),
                Err(error) => return Err(error),
            }
        }
    }
}

impl Volume {
    /// Lifts an inherited policy, or asks for that. Returns the directory's policies afterwards.
    ///
    /// # Errors
    /// The caller is no approver, the directory has not inherited the policy, or the volume is a mirror.
    pub async fn lift(&self, cred: &Cred, ask: LiftAsk) -> Result<Governing> {
        let GovernAnswer::Governing(mut left) = self.ask(cred, VolumeAsk::Lift(ask)).await? else {
            return Err(unexpected());
        };
        Ok(left.pop().flatten().unwrap_or_default())
    }
}
