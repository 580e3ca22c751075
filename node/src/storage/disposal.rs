//! Deletes the [`unneeded`] objects of the groups that this node leads, once the cluster's retention period has passed.
//!
//! The wait protects another copy of the cluster that still needs them. This is one task for all spaces, since a
//! space's objects outlive its keeper and its volumes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use weft_core::ids::{ChunkId, GroupId};
use weft_core::refusal::Refusal;
use weft_core::storage::locator::LocatorStep;
use weft_core::storage::unneeded::{self, Row};
use weft_core::storage::{Fault, StorageAsk, StorageReply, TierId};
use weft_proto::storage::unexpected;

use super::keeper::{Keeper, Keepers, PAGE, PAGE_PAUSE, scan_pause};
use super::tiers::Connection;
use super::{CALL_TIMEOUT, Storage};
use crate::meta::Group;

/// Objects that are deleted at a time.
const DELETIONS: usize = 16;
/// The store of a deleted tier may be gone for good. How often it is tried, and for how long.
const DELETED_TIER_PAUSE: Duration = Duration::from_secs(60);
const DELETED_TIER_PATIENCE: Duration = Duration::from_secs(7 * 86_400);

/// The state of one pass through the tables of all groups.
#[derive(Default)]
struct Pass {
    rows: u64,
    has_stamped: bool,
    retention: Option<Duration>,
    /// Why a tier failed. It is not tried again in this pass.
    troubles: BTreeMap<TierId, String>,
}

impl Keepers {
    /// Runs for ever.
    pub(super) async fn run_disposal(self: Arc<Self>) {
        let storage = &self.copier.storage;
        loop {
            let mut pass = Pass::default();
            let groups = storage.groups.as_ref().map(|groups| groups.at_work()).unwrap_or_default();
            for group in &groups {
                if let Err(refusal) = self.dispose_in(group, &mut pass).await {
                    tracing::info!(group = %group.id(), %refusal, "cannot delete unneeded objects; will retry");
                }
            }

            let mut pause = scan_pause(pass.rows, pass.has_stamped);
            if pass.troubles.keys().any(|tier| storage.is_deleted(*tier)) {
                pause = pause.max(DELETED_TIER_PAUSE);
            }
            storage.set_deletion_troubles(pass.troubles);
            tokio::time::sleep(pause).await;
        }
    }

    async fn dispose_in(self: &Arc<Self>, group: &Arc<Group>, pass: &mut Pass) -> Result<(), Refusal> {
        let mut after = None;
        loop {
            let page = group.read_local(|view| unneeded::list(view, after, PAGE))?;
            let Some(last) = page.last() else { return Ok(()) };
            after = Some((last.space, last.copy));
            pass.rows += page.len() as u64;

            let mut parts = BTreeMap::<_, Vec<Row>>::new();
            for row in page {
                parts.entry((row.space, row.object.tier)).or_default().push(row);
            }
            for ((space, tier), rows) in parts {
                let storage = self.copier.storage.clone();
                let keeper = Keeper { node: self.clone(), storage, group: group.clone(), space };
                pass.has_stamped |= keeper.stamp(&rows).await?;
                keeper.dispose(tier, &rows, pass).await?;
            }
            tokio::time::sleep(PAGE_PAUSE).await;
        }
    }
}

impl Keeper {
    /// Begins the waits that can begin, and returns whether there were any.
    async fn stamp(&self, rows: &[Row]) -> Result<bool, Refusal> {
        let now = self.group.stamp();
        let mut copies = Vec::new();
        for row in rows {
            if self.group.read_local(|view| row.needs_stamp(view, now))? {
                copies.push(row.copy);
            }
        }

        if copies.is_empty() {
            return Ok(false);
        }
        self.commit(LocatorStep::Stamp { copies }).await.map(|()| true)
    }

    /// Deletes the objects that are due, and then their rows.
    async fn dispose(&self, tier: TierId, rows: &[Row], pass: &mut Pass) -> Result<(), Refusal> {
        let retention = match pass.retention {
            Some(known) => known,
            None => self.storage.retention().await?,
        };
        let due = self.due(rows, retention, Duration::ZERO);
        // Deleting takes time, in which an operator may raise the retention to stop it.
        pass.retention = due.is_empty().then_some(retention);
        if due.is_empty() {
            return Ok(());
        }

        let mut copies = Vec::new();
        let has_failed = pass.troubles.contains_key(&tier);
        if !has_failed && let Err(refusal) = self.delete_objects(tier, &due, &mut copies).await {
            pass.troubles.insert(tier, refusal.to_string());
        }

        if pass.troubles.contains_key(&tier) && self.storage.is_deleted(tier) {
            for row in self.due(rows, retention, DELETED_TIER_PATIENCE) {
                tracing::warn!(name = self.object_name(&row), "giving up on an object of a deleted tier");
                copies.push(row.copy);
            }
            copies.sort();
            copies.dedup();
        }

        if copies.is_empty() { Ok(()) } else { self.commit(LocatorStep::Forget { copies }).await }
    }

    /// The rows that have been due for at least `overdue`.
    fn due(&self, rows: &[Row], retention: Duration, overdue: Duration) -> Vec<Row> {
        let settled = self.group.settled_now();
        let wait = |row: &Row| if row.object.is_upload { retention.max(self.node.late_uploads) } else { retention };
        rows.iter().filter(|row| row.object.is_due(settled, wait(row).saturating_add(overdue))).copied().collect()
    }

    /// Adds the copies that are known to be gone to `gone`, also if it fails.
    async fn delete_objects(&self, tier: TierId, rows: &[Row], gone: &mut Vec<ChunkId>) -> Result<(), Refusal> {
        let connection = self.storage.connect(tier).await?;
        connection.check_marker().await?;

        let deletions: Vec<_> = rows.iter().map(|row| self.delete_object(&connection, *row)).collect();
        let mut deletions = futures::stream::iter(deletions).buffered(DELETIONS);
        let mut deleted = Vec::new();
        let mut result = Ok(());
        while result.is_ok()
            && let Some(outcome) = deletions.next().await
        {
            result = outcome.map(|copy| deleted.extend(copy));
        }
        drop(deletions);

        // In a directory that is no longer mounted, the deletions would have seemed to succeed.
        connection.check_marker().await?;
        gone.append(&mut deleted);
        result
    }

    /// Returns the copy, unless its object has to stay.
    async fn delete_object(&self, connection: &Connection, row: Row) -> Result<Option<ChunkId>, Refusal> {
        let name = self.object_name(&row);
        // Most failed uploads leave nothing, and the next check reads a whole chunk.
        if row.object.is_upload && connection.call(connection.store.find(&name)).await? == Err(Fault::Missing) {
            return Ok(Some(row.copy));
        }
        if self.may_need_orphan(row.object.chunk).await? {
            return Ok(None);
        }

        connection.require(connection.store.delete(&name)).await?;
        Ok(Some(row.copy))
    }

    fn object_name(&self, row: &Row) -> String {
        row.object.tier.object(self.storage.identity.site, row.space, row.object.chunk, row.copy)
    }
}

impl Storage {
    /// The cluster's retention period, by a linearizable read.
    pub(crate) async fn retention(&self) -> Result<Duration, Refusal> {
        match self.ask_leader(GroupId::SYSTEM, &StorageAsk::Retention, CALL_TIMEOUT).await? {
            StorageReply::Retention(seconds) => Ok(Duration::from_secs(seconds.into())),
            _ => Err(unexpected()),
        }
    }

    fn is_deleted(&self, tier: TierId) -> bool {
        self.directory().tier(tier).is_some_and(|tier| tier.is_deleted)
    }
}
