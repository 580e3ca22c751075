//! A simulated object store for tiers. It fails, delays, loses replies, and completes a write after its caller gave up.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use weft_core::storage::{Tier, TierId};
use weft_node::storage::{StoreError, TierStore, TierStores};

use crate::world;

/// How long a write is postponed: less than the nodes allow for a late upload.
const POSTPONEMENT: Duration = Duration::from_secs(2);

thread_local! {
    /// The store of the run on this thread.
    static STORE: RefCell<SimStore> = RefCell::new(SimStore::new(0));
}

/// How often requests go wrong, per thousand.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct StoreFaults {
    /// Refused without an effect.
    pub refused: u32,
    /// Carried out, but reported as failed.
    pub reply_lost: u32,
    /// Reported as failed, and carried out with a later request.
    pub postponed: u32,
    /// Delayed by up to `delay`.
    pub slow: u32,
    /// The longest delay.
    pub delay: Duration,
}

/// What goes wrong with a single request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StoreFault {
    /// Any request fails without an effect.
    Error,
    /// A write or a deletion is carried out, but reported as failed.
    LostReply,
    /// A listing omits an entry.
    Omission,
}

/// One bucket, which all nodes share.
#[derive(Clone)]
pub struct SimStore(Arc<Mutex<State>>);

struct State {
    objects: BTreeMap<String, Bytes>,
    /// Each with the time at which it is due.
    postponed: Vec<(Duration, String, Option<Bytes>)>,
    /// By the directory of a tier: a fault, and how many requests that it could strike it still lets pass.
    planned: BTreeMap<String, (StoreFault, usize)>,
    faults: StoreFaults,
    rng: SmallRng,
}

/// Starts a run with an empty store.
pub fn begin(seed: u64) {
    STORE.set(SimStore::new(seed));
}

/// The store of this run.
pub fn get() -> SimStore {
    STORE.with_borrow(SimStore::clone)
}

impl SimStore {
    fn new(seed: u64) -> SimStore {
        let rng = SmallRng::seed_from_u64(seed);
        SimStore(Arc::new(Mutex::new(State {
            objects: BTreeMap::new(),
            postponed: Vec::new(),
            planned: BTreeMap::new(),
            faults: Default::default(),
            rng,
        })))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the faults. Postponed writes take effect now.
    pub fn turn(&self, faults: StoreFaults) {
        let mut state = self.state();
        state.faults = faults;
        state.carry_out_postponed(Duration::MAX);
    }

    /// Lets a fault strike the `n`-th of a tier's requests that it applies to, counting from 0.
    pub(crate) fn plan(&self, tier: TierId, fault: StoreFault, n: usize) {
        self.state().planned.insert(tier.to_string(), (fault, n));
    }

    /// Returns whether the fault had yet to strike.
    pub(crate) fn cancel_plan(&self, tier: TierId) -> bool {
        self.state().planned.remove(&tier.to_string()).is_some()
    }

    /// Writes or deletes an object, without a request.
    pub(crate) fn set(&self, name: String, data: Option<Bytes>) {
        self.state().write(name, data);
    }

    /// The names of all objects.
    pub fn names(&self) -> Vec<String> {
        self.state().objects.keys().cloned().collect()
    }

    async fn admit(&self) -> Result<(), StoreError> {
        let delay = {
            let mut state = self.state();
            let longest =
                if state.happens(|faults| faults.slow) { state.faults.delay } else { Duration::from_millis(20) };
            longest.mul_f64(state.rng.random())
        };
        tokio::time::sleep(delay).await;

        self.state().carry_out_postponed(world::now());
        if self.state().happens(|faults| faults.refused) { Err(failed()) } else { Ok(()) }
    }

    async fn write(&self, name: &str, data: Option<Bytes>) -> Result<(), StoreError> {
        self.admit().await?;

        let mut state = self.state();
        if state.strikes(name, StoreFault::Error) {
            return Err(failed());
        }
        if state.happens(|faults| faults.postponed) {
            state.postponed.push((world::now() + POSTPONEMENT, name.into(), data));
            return Err(failed());
        }
        state.write(name.into(), data);

        let is_lost = state.strikes(name, StoreFault::LostReply) || state.happens(|faults| faults.reply_lost);
        if is_lost { Err(failed()) } else { Ok(()) }
    }
}

impl State {
    fn happens(&mut self, rate: fn(&StoreFaults) -> u32) -> bool {
        self.rng.random_range(0..1000) < rate(&self.faults)
    }

    /// Counts a request for `name` that `fault` applies to.
    fn strikes(&mut self, name: &str, fault: StoreFault) -> bool {
        let tier = name.split('/').next().unwrap_or_default();
        match self.planned.get(tier).copied() {
            Some((planned, 0)) if planned == fault => return self.planned.remove(tier).is_some(),
            Some((planned, left)) if planned == fault => _ = self.planned.insert(tier.into(), (fault, left - 1)),
            _ => {}
        }
        false
    }

    fn carry_out_postponed(&mut self, now: Duration) {
        for (due, name, data) in std::mem::take(&mut self.postponed) {
            if due <= now {
                self.write(name, data);
            } else {
                self.postponed.push((due, name, data));
            }
        }
    }

    fn write(&mut self, name: String, data: Option<Bytes>) {
        match data {
            Some(data) => self.objects.insert(name, data),
            None => self.objects.remove(&name),
        };
    }
}

fn failed() -> StoreError {
    StoreError::Unavailable("a simulated fault".into())
}

#[async_trait::async_trait]
impl TierStores for SimStore {
    async fn open(&self, _: &Tier) -> Result<Arc<dyn TierStore>, StoreError> {
        Ok(Arc::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl TierStore for SimStore {
    async fn put(&self, name: &str, data: Bytes) -> Result<(), StoreError> {
        self.write(name, Some(data)).await
    }

    async fn get(&self, name: &str) -> Result<Bytes, StoreError> {
        // A store that keeps its marker available gets further with its other requests, and so meets more faults.
        if !name.ends_with("/marker") || self.state().faults.refused == 1000 {
            self.admit().await?;
        }
        if self.state().strikes(name, StoreFault::Error) {
            return Err(failed());
        }
        self.state().objects.get(name).cloned().ok_or(StoreError::Missing)
    }

    async fn find(&self, name: &str) -> Result<(), StoreError> {
        self.get(name).await.map(drop)
    }

    async fn delete(&self, name: &str) -> Result<(), StoreError> {
        self.write(name, None).await
    }

    fn list(&self, directory: &str) -> BoxStream<'static, Result<String, StoreError>> {
        let prefix = format!("{directory}/");
        let mut names: Vec<_> =
            self.names().iter().filter_map(|name| Some(Ok(name.strip_prefix(&prefix)?.into()))).collect();

        let mut state = self.state();
        if !names.is_empty() && state.strikes(directory, StoreFault::Omission) {
            names = names.split_off(1);
        }
        if state.strikes(directory, StoreFault::Error) || state.happens(|faults| faults.refused) {
            names.insert(names.len() / 2, Err(failed()));
        }
        Box::pin(stream::iter(names))
    }

    async fn check_key(&self) -> Result<(), StoreError> {
        Ok(())
    }
}
