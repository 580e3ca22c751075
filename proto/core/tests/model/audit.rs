//! The incremental audit reports the same findings as the simple recount, even on corrupt records.

use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::prelude::*;
use weft_core::machine;
use weft_core::namespace::audit::Audit;

use crate::model::{Harness, seed};

/// Runs a complete audit, with `piece` records per step and `window` inodes per window.
fn audit(records: &BTreeMap<Bytes, Bytes>, window: usize, piece: usize) -> Vec<String> {
    let mut audit = Audit::new(records, None, window).expect("in-memory store");
    let mut wrong = Vec::new();
    for _ in 0..100_000 {
        let more = audit.step(records, piece).expect("in-memory store");
        wrong.extend(audit.take_findings());
        if !more {
            wrong.sort();
            return wrong;
        }
    }
    panic!("did not finish within the step limit")
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, max_shrink_iters: 2000, ..ProptestConfig::default() })]

    #[test]
    fn audit_matches_the_full_recount(
        seeds in prop::collection::vec(seed(), 1..80),
        lost in prop::collection::vec(any::<prop::sample::Index>(), 0..4),
        swapped in prop::collection::vec(any::<[prop::sample::Index; 2]>(), 0..3),
        (window, piece) in (1usize..8, 1usize..8),
    ) {
        let mut pair = Harness::new();
        seeds.iter().for_each(|seed| pair.step(seed));
        let mut records = pair.records.clone();
        prop_assert_eq!(audit(&records, window, piece), Vec::<String>::new());
        // Corrupt the store: delete volume records and reference counts, or overwrite them with another value from
        // their table.
        for index in lost {
            let keys: Vec<Bytes> = records.keys().filter(|key| key[0] == 0x09 || key[0] == 0x10).cloned().collect();
            if !keys.is_empty() {
                records.remove(index.get(&keys));
            }
        }
        for [from, to] in swapped {
            let from = records.iter().nth(from.index(records.len())).map(|(key, value)| (key.clone(), value.clone()));
            let Some((from, value)) = from else { continue };
            let table = |key: &Bytes| key.get(..if key[0] == 0x10 { 10 } else { 1 }).map(<[u8]>::to_vec);
            let alike: Vec<Bytes> = records.keys().filter(|key| table(key) == table(&from)).cloned().collect();
            if from[0] == 0x09 || from[0] == 0x10 {
                records.insert(to.get(&alike).clone(), value);
            }
        }
        let mut whole = machine::recount(&records).expect("in-memory store");
        whole.sort();
        prop_assert_eq!(audit(&records, window, piece), whole);
    }
}
