//! Finding the chunks that no member can supply.

use std::collections::BTreeMap;

use weft_core::machine::ReferencedChunk;

use super::*;
use crate::chunk::Census;

#[tokio::test(start_paused = true)]
async fn a_chunk_is_lost_if_every_serving_member_lacks_it_or_knows_it_to_be_damaged() {
    let mut three = TestCluster::start().await;
    for counter in 0..100 {
        assert_eq!(three.send(0, three.put(counter, 100)).await, Ok(3));
    }
    three.lose(0, &[1, 2, 90, 91]).await;
    three.lose(1, &[2, 90, 91]).await;
    three.lose(2, &[2, 90]).await;

    let known = |counter| ReferencedChunk { chunk: ChunkId { client: ClientId(7), counter }, pg: PG, len: 100 };
    let key = |counter| ChunkKey { pg: PG, space: SPACE, chunk: known(counter).chunk };
    let damaged = BTreeMap::from([(key(91), vec![replica(3)]), (key(99), vec![replica(1), replica(2)])]);
    let map = three.nodes[0].map.clone();
    let census = Census::with_damage(Peers::new(Arc::new(TestNet), map.clone()), map, damaged);

    let lost = census.lost(SPACE, [99, 0, 1, 2, 90, 91].map(known).to_vec()).await;
    assert_eq!(lost, Ok([2, 90, 91].map(known).to_vec()));

    // A silent member matters only for the chunks that the others lack.
    three.addrs[0] = TestNet::new_address();
    three.members([Serving; 3]);
    assert_eq!(census.lost(SPACE, vec![known(1)]).await, Ok(Vec::new()));
    assert!(census.lost(SPACE, vec![known(2)]).await.is_err());
}
