//! Feature levels.

use weft_core::ids::NodeId;
use weft_core::level::{Blocker, FeatureLevel};

use crate::pb;

/// The highest level that the sender of a request can decode.
pub fn sender_level(envelope: Option<&pb::Envelope>) -> FeatureLevel {
    FeatureLevel(envelope.map_or(0, |envelope| envelope.max_level))
}

impl From<Blocker> for pb::UpgradeBlocker {
    fn from(blocker: Blocker) -> pb::UpgradeBlocker {
        pb::UpgradeBlocker { node: blocker.node.0, max_level: blocker.max_level.map(|level| level.0) }
    }
}

impl From<pb::UpgradeBlocker> for Blocker {
    fn from(wire: pb::UpgradeBlocker) -> Blocker {
        Blocker { node: NodeId(wire.node), max_level: wire.max_level.map(FeatureLevel) }
    }
}
