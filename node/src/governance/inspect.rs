//! `Meta.Guard`: what governs an inode, and entries of the catalog.

use bytes::Bytes;
use weft_core::access::guard::{self, Judge};
use weft_core::entry::Cred;
use weft_core::governance::catalog::{CatalogEntry, MAX_DOCUMENT};
use weft_core::governance::{Change, GovernAnswer, VolumeAsk};
use weft_core::ids::Ino;
use weft_core::namespace::labels::Guard;
use weft_core::refusal::Refusal;
use weft_core::view::{View, ViewError};

use super::Request;
use super::leader::malformed;
use crate::meta::Group;

/// The most inodes of one request.
const MAX_INSPECTED: usize = 1024;

impl Request<'_> {
    pub(crate) async fn answer(&self, group: &Group, cred: &Cred, ask: &Bytes) -> Result<GovernAnswer, Refusal> {
        match VolumeAsk::decode(ask).map_err(malformed)? {
            VolumeAsk::Inspect(inos) => {
                Refusal::check_size("the list of inodes", inos.len() as u64, MAX_INSPECTED as u64)?;
                let all = |judge: &mut Judge<'_>| inos.iter().map(|ino| judge.inspect(*ino)).collect();
                group.read(|view| self.judging(view, cred, all)).await.map(GovernAnswer::Inspections)
            }
            VolumeAsk::Attachments => {
                let list = |view: &dyn View| {
                    let Some((_, record)) = Guard::of_volume(view, self.volume)? else { return Ok(None) };
                    guard::attachments(view, self.volume, &record, self.subject(cred)).map(Some)
                };
                group.read(list).await.map(GovernAnswer::Attachments)
            }
            VolumeAsk::Detach { path, policy } => self.detach(group, path, policy).await.map(|()| GovernAnswer::Done),
            VolumeAsk::Catalog { dir, document } => {
                self.describe(group, cred, dir, document).await.map(|()| GovernAnswer::Done)
            }
        }
    }

    async fn describe(&self, group: &Group, cred: &Cred, dir: Ino, document: Option<String>) -> Result<(), Refusal> {
        Refusal::check_size("the catalog entry", document.as_ref().map_or(0, String::len) as u64, MAX_DOCUMENT as u64)?;
        group.read(|view| self.judging(view, cred, |judge| judge.may_describe(dir, document.is_none()))).await??;
        let slot = self.enforcer.map.get().volume(self.volume).map(|volume| volume.slot);
        // A new volume may not be in this node's map yet.
        let id = (slot.ok_or(Refusal::Busy { retry_after_ms: 100 })?, dir);
        let entry = document.map(|document| CatalogEntry { id, user: self.user.name.clone(), document });
        self.enforcer.reporter.change(Change::Catalog { id, entry }).await
    }

    /// A space that is not guarded is judged as one without policies.
    fn judging<T>(
        &self,
        view: &dyn View,
        cred: &Cred,
        judge: impl FnOnce(&mut Judge<'_>) -> Result<T, ViewError>,
    ) -> Result<T, ViewError> {
        let guard = Guard::of_volume(view, self.volume)?.map(|(_, guard)| guard).unwrap_or_default();
        judge(&mut Judge::new(view, self.volume, &guard, self.subject(cred)))
    }
}
