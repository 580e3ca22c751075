//! A non-blocking semaphore with a total limit and a limit per key.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

/// A pool of permits, limited in total and per key. Clones share the same pool.
#[derive(Clone)]
pub struct Permits<K> {
    taken: Arc<Mutex<Taken<K>>>,
    all: usize,
    each: usize,
}

struct Taken<K> {
    all: usize,
    by: BTreeMap<K, usize>,
}

/// A permit, which is released on drop.
pub struct Permit<K: Ord> {
    taken: Arc<Mutex<Taken<K>>>,
    key: K,
}

impl<K: Ord + Clone> Permits<K> {
    /// A pool of `all` permits, of which one key may hold at most `each`.
    pub fn new(all: usize, each: usize) -> Permits<K> {
        Permits { taken: Arc::new(Mutex::new(Taken { all: 0, by: BTreeMap::new() })), all, each }
    }

    /// Takes a permit for a key, unless a limit is reached.
    pub fn take(&self, key: K) -> Option<Permit<K>> {
        let mut taken = self.taken.lock();
        if taken.all >= self.all || taken.by.get(&key).is_some_and(|own| *own >= self.each) {
            return None;
        }
        taken.all += 1;
        *taken.by.entry(key.clone()).or_default() += 1;
        Some(Permit { taken: self.taken.clone(), key })
    }
}

impl<K: Ord> Drop for Permit<K> {
    fn drop(&mut self) {
        let mut taken = self.taken.lock();
        taken.all -= 1;
        if let Some(own) = taken.by.get_mut(&self.key) {
            *own -= 1;
            if *own == 0 {
                taken.by.remove(&self.key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_per_key_limit_leaves_permits_for_others() {
        let permits = Permits::new(5, 3);
        let mut anna: Vec<_> = std::iter::from_fn(|| permits.take("anna")).collect();
        assert_eq!(anna.len(), 3);
        let bert: Vec<_> = std::iter::from_fn(|| permits.take("bert")).collect();
        assert_eq!(bert.len(), 2);
        assert!(permits.take("carl").is_none(), "all are taken");
        anna.pop();
        assert!(permits.take("carl").is_some());
        drop((anna, bert));
        assert!(permits.taken.lock().by.is_empty(), "keys without permits are removed");
    }
}
