//! Where the names of Iceberg tables lead, and policies on those places. The volumes may be deleted.

use weft_core::access::guard::tables::{TableLink, TableSearch};
use weft_core::entry::Cred;
use weft_core::governance::{GovernAnswer, VolumeAsk};
use weft_core::ids::Epoch;
use weft_core::refusal::Refusal;
use weft_core::site;

use crate::client::Client;
use crate::error::Result;
use crate::governance::{is_too_new, unexpected};

const DIRS_PER_REQUEST: usize = 512;

impl Client {
    /// The tables at and below a path. A governor finds those that it may not read too. A cluster below feature level 12
    /// has none.
    pub async fn tables(&self, cred: &Cred, volume: &site::Volume, search: TableSearch) -> Result<Vec<TableLink>> {
        Ok(self.search_tables(cred, volume, search).await?.0)
    }

    /// As [`Client::tables`], in a volume and all its snapshots. Governors only.
    pub async fn tables_ever(&self, cred: &Cred, volume: &site::Volume, path: &str) -> Result<Vec<TableLink>> {
        let (mut all, mut later) = self.search_tables(cred, volume, TableSearch::new(None, path)).await?;
        while later.is_some() {
            match self.search_tables(cred, volume, TableSearch::new(later, path)).await {
                Ok((tables, next)) => {
                    all.extend(tables);
                    all.sort();
                    all.dedup();
                    later = next;
                }
                // It has been deleted meanwhile.
                Err(error) if matches!(error.refusal(), Some(Refusal::NoSnapshot { .. })) => {
                    return Box::pin(self.tables_ever(cred, volume, path)).await;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(all)
    }

    /// The epochs of a volume's snapshots, which a governor need not be able to list. Governors only.
    pub async fn snapshot_epochs(&self, cred: &Cred, volume: &site::Volume) -> Result<Vec<Epoch>> {
        let mut all = Vec::new();
        loop {
            match self.search_tables(cred, volume, TableSearch::new(all.last().copied(), "")).await {
                Ok((_, Some(later))) => all.push(later),
                Ok((_, None)) => return Ok(all),
                // It has been deleted meanwhile.
                Err(error) if matches!(error.refusal(), Some(Refusal::NoSnapshot { .. })) && all.pop().is_some() => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// The paths that directories have in another volume or snapshot of their space. Governors only.
    pub async fn places_in(
        &self,
        (volume, epoch): (&site::Volume, Option<Epoch>),
        dirs: &[String],
        (other, other_epoch): (&site::Volume, Option<Epoch>),
    ) -> Result<Vec<Option<String>>> {
        let mut all = Vec::new();
        for dirs in dirs.chunks(DIRS_PER_REQUEST) {
            let ask = VolumeAsk::PlacesIn { epoch, dirs: dirs.to_vec(), other: other.id, other_epoch };
            match self.make_volume(volume).ask(&Cred::root(), ask).await? {
                GovernAnswer::Places(some) => all.extend(some),
                _ => return Err(unexpected()),
            }
        }
        Ok(all)
    }

    /// Attaches a policy to a path of a volume, at which nothing need be. Governors only.
    pub async fn attach_at(&self, volume: &site::Volume, path: &str, policy: &str) -> Result<()> {
        let ask = VolumeAsk::AttachAt { path: path.into(), policy: policy.into() };
        self.make_volume(volume).ask(&Cred::root(), ask).await.map(drop)
    }

    /// As [`crate::Volume::set_policy`], for the directory at a path that the governor need not be able to follow.
    pub async fn attach_to_directory(&self, volume: &site::Volume, path: &str, policy: &str) -> Result<()> {
        let ask = VolumeAsk::AttachToDirectory { path: path.into(), policy: policy.into() };
        self.make_volume(volume).ask(&Cred::root(), ask).await.map(drop)
    }

    /// As [`crate::Volume::attachments`].
    pub async fn attachments_in(&self, cred: &Cred, volume: &site::Volume) -> Result<Vec<(String, Vec<String>)>> {
        Ok(self.make_volume(volume).attachments(cred).await?.unwrap_or_default())
    }

    /// Also returns the next snapshot that has something at the path.
    async fn search_tables(
        &self,
        cred: &Cred,
        volume: &site::Volume,
        first: TableSearch,
    ) -> Result<(Vec<TableLink>, Option<Epoch>)> {
        let volume = self.make_volume(volume);
        let mut all = Vec::new();
        let mut later = None;
        let mut left = vec![first];
        while let Some(search) = left.pop() {
            let page = match volume.ask(cred, VolumeAsk::Tables(search.clone())).await {
                Ok(GovernAnswer::Tables(page)) => page,
                Ok(_) => return Err(unexpected()),
                Err(error) if later.is_none() && is_too_new(&error) => break,
                Err(error) => return Err(error),
            };

            left.extend(page.further(&search));
            later.get_or_insert(page.later);
            all.extend(page.tables);
        }
        Ok((all, later.flatten()))
    }
}
