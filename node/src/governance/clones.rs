//! Finds the policies that a new clone needs for the tables that have moved in its origin since the snapshot.

use std::collections::BTreeSet;
use std::time::Duration;

use weft_core::access::guard::moved_tables::{MissingPolicy, TableComparison, attachments_at};
use weft_core::access::guard::tables::{self, TableLink, TableSearch};
use weft_core::entry::Command;
use weft_core::governance::audit::Event;
use weft_core::ids::{Epoch, VolumeId};
use weft_core::level::FeatureLevel;
use weft_core::namespace::clone::{GovernedClone, Origin};
use weft_core::namespace::restrictions::space_of;
use weft_core::namespace::step::Step;
use weft_core::refusal::Refusal;
use weft_core::site::Volume;

use super::Enforcer;
use crate::meta::Group;

const DIRS_PER_READ: usize = 512;
/// The leader's other duties wait meanwhile.
const MOVES_WAIT: Duration = Duration::from_secs(1);

impl Enforcer {
    /// The command that creates a clone's records.
    pub(crate) async fn plan_clone(&self, group: &Group, clone: &Volume, from: Origin) -> Result<Command, Refusal> {
        let plain = Command::CloneVolume { volume: clone.id, from };
        let may_have_policies = self.key_store.is_some() && group.cluster_level() >= FeatureLevel::REFERENCES;
        if !may_have_policies || group.read(|view| space_of(view, clone.id)).await?.is_some() {
            return Ok(plain);
        }

        if !self.await_moves(group, from.volume, MOVES_WAIT).await? {
            return Err(Refusal::Busy { retry_after_ms: 200 });
        }

        let needed = missing_policies(group, from).await?;
        if needed.is_empty() {
            return Ok(plain);
        }

        let bounds = needed.iter().map(MissingPolicy::bound).collect::<Result<_, _>>()?;
        let governed = GovernedClone::new(clone, from, bounds);
        group.read(|view| governed.check(view)).await??;

        // The records come first, because a later leader that finds the clone makes none.
        for MissingPolicy { table, dir, policy, .. } in needed {
            self.reporter.push(Event {
                time_ms: self.clock.now().millis(),
                tenant: clone.tenant,
                action: "policy-attached".into(),
                volume: clone.id,
                path: dir,
                detail: format!("policy {policy}, which the table {table} has in the origin of this clone"),
                ..Event::default()
            });
        }
        self.reporter.flush().await?;
        Ok(Command::Step(Step::CloneGoverned(Box::new(governed))))
    }
}

async fn missing_policies(group: &Group, from: Origin) -> Result<BTreeSet<MissingPolicy>, Refusal> {
    let volume = from.volume;
    let then = Some(from.epoch);
    let attached = async |epoch| group.query(|view| attachments_at(view, volume, epoch)).await?;
    let mut comparison = TableComparison::new(attached(None).await?, attached(then).await?);

    let present = find_tables(group, volume, comparison.searches(None)).await?;
    let new = find_tables(group, volume, comparison.searches(then)).await?;
    let (present, new) = comparison.set_tables(present, new);

    let of_present = places(group, volume, &present, None, then).await?;
    let of_new = places(group, volume, &new, then, None).await?;
    Ok(comparison.missing(of_present, of_new))
}

async fn find_tables(group: &Group, volume: VolumeId, mut left: Vec<TableSearch>) -> Result<Vec<TableLink>, Refusal> {
    let mut all = Vec::new();
    while let Some(search) = left.pop() {
        let page = group.query(|view| tables::page(view, volume, &search)).await??;
        left.extend(page.further(&search));
        all.extend(page.tables);
        tokio::task::yield_now().await;
    }
    Ok(all)
}

/// Where one state of a volume has the directories of another.
async fn places(
    group: &Group,
    volume: VolumeId,
    dirs: &[String],
    of: Option<Epoch>,
    other: Option<Epoch>,
) -> Result<Vec<Option<String>>, Refusal> {
    let mut all = Vec::new();
    for dirs in dirs.chunks(DIRS_PER_READ) {
        all.extend(group.query(|view| tables::places_in(view, (volume, of), dirs, (volume, other))).await??);
        tokio::task::yield_now().await;
    }
    Ok(all)
}
