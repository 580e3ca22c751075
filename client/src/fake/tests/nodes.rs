//! Node commands when replies are lost.

use super::model::run;
use crate::fake::{Fake, Faults};
use crate::{Error, NodeId};

#[test]
fn drain_and_remove_succeed_when_replies_are_lost() {
    run(async {
        let fake = Fake::new(11);
        let client = fake.client().await;
        fake.faults(Faults { lost_answers: 700, ..Faults::default() });
        for on in [true, false] {
            let map = client.drain_node(NodeId(2), on).await.expect("done");
            assert!(map.nodes.iter().any(|node| node.id == NodeId(2) && node.draining == on));
        }
        let map = client.remove_node(NodeId(2), false).await.expect("done");
        assert!(!map.nodes.iter().any(|node| node.id == NodeId(2)));
        let again = client.remove_node(NodeId(2), false).await;
        assert!(matches!(again, Err(Error::Refused(_))), "{again:?}");
    });
}
