//! The drill that fails the n-th request to a tier's store, for every n, while data moves there and back and its objects
//! are deleted.
//!
//! Each *lane* has a tier and a volume of its own, so that many values of n are tried at once.

use std::time::Duration;

use bytes::Bytes;
use weft_client::fs::Fs;
use weft_client::storage::{StorageCommand, TierId};
use weft_client::{Cred, Volume};
use weft_core::ids::ChunkId;

use super::tier::{self, Files};
use super::{Operator, POLL_INTERVAL, WAIT_TIMEOUT, unavailable};
use crate::invariants::locators;
use crate::run::Violation;
use crate::state::NodeState;
use crate::store::{self, StoreFault};
use crate::world;

/// As many as a cluster may have tiers.
const LANES: usize = 16;
const FILES_PER_LANE: usize = 2;

struct Lane {
    tier: TierId,
    volume: Volume,
    files: Files,
}

pub(super) async fn fail_each_request(operator: &mut Operator) -> Result<(), Violation> {
    let machines = operator.machines.clone();
    machines.start(&machines.all()).await;
    operator.wait_healthy().await?;
    let client = operator.connect().await?;
    let fs = Fs::new(client.clone(), Cred::root());
    client.set_retention(Duration::ZERO).await.map_err(unavailable)?;

    let mut lanes = Vec::new();
    for number in 0..LANES {
        lanes.push(Lane::new(operator, &fs, number).await?);
    }

    for fault in [StoreFault::Error, StoreFault::LostReply, StoreFault::Omission] {
        let mut struck = 0;
        for first in (0..).step_by(LANES) {
            let trips = lanes.iter().zip(first..).map(|(lane, n)| lane.round_trip(&fs, &machines.states, fault, n));
            let outcomes = futures::future::try_join_all(trips).await?;
            operator.faults.reads += (LANES * FILES_PER_LANE) as u64;

            struck += outcomes.iter().filter(|has_struck| **has_struck).count();
            // That trip had fewer requests than its n.
            if outcomes.contains(&false) {
                break;
            }
        }

        if struck == 0 {
            return Err(unavailable(format!("no request met the fault {fault:?}")));
        }
    }
    client.close().await.map_err(unavailable)
}

impl Lane {
    async fn new(operator: &mut Operator, fs: &Fs, number: usize) -> Result<Lane, Violation> {
        let name = format!("lane{number}");
        let at = format!("/{name}");
        let tier = TierId(tier::TIER.0 + number as u64);
        tier::add_tier(fs.client(), tier, &name, 0).await?;
        let volume = fs.client().create_volume(&name, 3, Some(at.as_bytes())).await.map_err(unavailable)?;

        let mut files = Files::new();
        for file in 0..FILES_PER_LANE {
            let path = format!("{at}/{file}");
            let data = operator.bulk();
            fs.write(&path, &data).await.map_err(unavailable)?;
            files.insert(path, data);
            operator.faults.acknowledged += 1;
        }
        Ok(Lane { tier, volume, files })
    }

    /// Moves the files to the tier and back, and waits until their objects are gone. Returns whether the fault struck.
    async fn round_trip(&self, fs: &Fs, nodes: &[NodeState], fault: StoreFault, n: usize) -> Result<bool, Violation> {
        let in_context = |violation: Violation| {
            let what = format!("with {fault:?} at request {n}: {}", violation.what);
            Violation { what, ..violation }
        };

        store::get().plan(self.tier, fault, n);
        self.move_and_recall(fs, nodes).await.map_err(in_context)?;
        Ok(!store::get().cancel_plan(self.tier))
    }

    async fn move_and_recall(&self, fs: &Fs, nodes: &[NodeState]) -> Result<(), Violation> {
        let client = fs.client();
        let volume = self.volume.id();

        let rule = StorageCommand::SetRule { volume, tier: self.tier, after_s: 0 };
        client.change_storage(rule).await.map_err(unavailable)?;
        tier::settle(&self.volume, true).await?;
        tier::read(fs, &self.files, true).await?;
        let stranger = self.add_stranger()?;

        client.change_storage(StorageCommand::ClearRule { volume }).await.map_err(unavailable)?;
        tier::settle(&self.volume, false).await?;
        self.wait_until_only(&stranger, nodes).await?;
        tier::read(fs, &self.files, false).await?;

        store::get().set(stranger, None);
        Ok(())
    }

    fn directory(&self) -> String {
        self.tier.directory(self.volume.client().cluster_map().site, self.volume.info().space)
    }

    /// Adds an object that the mover's session could have uploaded later, in a cluster of which this one is a copy.
    fn add_stranger(&self) -> Result<String, Violation> {
        let prefix = format!("{}/", self.directory());
        let names = store::get().names();
        let last = names.iter().rev().find_map(|name| TierId::parse_object(name.strip_prefix(&prefix)?));
        let (chunk, copy) = last.ok_or_else(|| unavailable("no chunk is in the tier"))?;

        let later = ChunkId { counter: copy.counter + 1000, ..copy };
        let name = self.tier.object(self.volume.client().cluster_map().site, self.volume.info().space, chunk, later);
        store::get().set(name.clone(), Some(Bytes::new()));
        Ok(name)
    }

    async fn wait_until_only(&self, stranger: &str, nodes: &[NodeState]) -> Result<(), Violation> {
        let violation = |what: String| Violation { invariant: locators::INVARIANT, what };
        let prefix = format!("{}/", self.directory());

        let started = world::now();
        loop {
            if !store::get().names().iter().any(|name| name == stranger) {
                return Err(violation(format!("the unknown object {stranger} was deleted")));
            }

            let mut left = locators::settled_objects(nodes, self.volume.info().group, self.volume.info().space);
            left.retain(|name| name.starts_with(&prefix) && name != stranger);
            if left.is_empty() {
                return Ok(());
            }
            if world::now() - started > WAIT_TIMEOUT {
                return Err(violation(format!("objects outlive their chunks: {left:?}")));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
