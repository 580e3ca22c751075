//! A non-blocking semaphore with a total limit and a limit per key.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

/// A pool of permits, limited in total and per key. Clones share the same pool.
#[derive(Clone)]
pub struct Places<K> {
    taken: Arc<Mutex<Taken<K>>>,
    all: usize,
    each: usize,
}

struct Taken<K> {
    all: usize,
    by: BTreeMap<K, usize>,
}

/// A permit, which is released on drop.
pub struct Place<K: Ord> {
    taken: Arc<Mutex<Taken<K>>>,
    whose: K,
}

impl<K: Ord + Clone> Places<K> {
    /// A pool of `all` permits, of which one key may hold at most `each`.
    pub fn new(all: usize, each: usize) -> Places<K> {
        Places { taken: Arc::new(Mutex::new(Taken { all: 0, by: BTreeMap::new() })), all, each }
    }

    /// Takes a permit for a key, unless a limit is reached.
    pub fn take(&self, whose: K) -> Option<Place<K>> {
        let mut taken = self.taken.lock();
        if taken.all >= self.all || taken.by.get(&whose).is_some_and(|own| *own >= self.each) {
            return None;
        }
        taken.all += 1;
        *taken.by.entry(whose.clone()).or_default() += 1;
        Some(Place { taken: self.taken.clone(), whose })
    }
}

impl<K: Ord> Drop for Place<K> {
    fn drop(&mut self) {
        let mut taken = self.taken.lock();
        taken.all -= 1;
        if let Some(own) = taken.by.get_mut(&self.whose) {
            *own -= 1;
            if *own == 0 {
                taken.by.remove(&self.whose);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_gets_some_and_leaves_the_rest_to_others() {
        let places = Places::new(5, 3);
        let mut anna: Vec<_> = std::iter::from_fn(|| places.take("anna")).collect();
        assert_eq!(anna.len(), 3);
        let bert: Vec<_> = std::iter::from_fn(|| places.take("bert")).collect();
        assert_eq!(bert.len(), 2);
        assert!(places.take("carl").is_none(), "all are taken");
        anna.pop();
        assert!(places.take("carl").is_some());
        drop((anna, bert));
        assert!(places.taken.lock().by.is_empty(), "keys without permits are removed");
    }
}
