//! Records the protected aliases that a promotion or a rollback has moved, each in the audit trail of its path.
//!
//! The volumes are compared after their fence, when the protections hold in the new contents. The promotion counts as
//! fenced only afterwards, so a crash may repeat a record but loses none.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::timeout;
use weft_core::governance::audit::{Event, MAX_BATCH};
use weft_core::governance::{Change, GovernAnswer, VolumeAsk, protection};
use weft_core::ids::{PrincipalId, VolumeId};
use weft_core::refusal::Refusal;
use weft_core::site::SiteCommand;
use weft_core::site::promotion::Promotion;

use super::lead::{Act, ClusterLeader};
use super::query::guard;
use crate::meta::Group;

const COMPARE_TIMEOUT: Duration = Duration::from_secs(3);

/// The user that is promoting each volume, as far as this leader knows. It is locked while a promotion is recorded.
pub(super) type Promoters = tokio::sync::Mutex<BTreeMap<VolumeId, PrincipalId>>;

pub(super) async fn record(
    leader: &ClusterLeader,
    group: &Group,
    promotion: Promotion,
    by: PrincipalId,
) -> Result<(), Refusal> {
    super::refresh(group, &leader.map)?;
    let map = leader.map();
    let cause = if promotion.rollback.is_some() { "rollback" } else { "promotion" };

    // Both slots have new contents.
    let mut events = Vec::new();
    for (id, former) in [(promotion.promoted, promotion.former), (promotion.former, promotion.promoted)] {
        let Some(volume) = map.volume(id) else { continue };
        let protections = group.read_local(|view| protection::list(view, volume.slot))?;

        let mut moved = Vec::new();
        for page in protections.chunks(protection::COMPARED_AT_ONCE) {
            let ask = VolumeAsk::MovedAliases { former, protections: page.to_vec() };
            match timeout(COMPARE_TIMEOUT, guard(leader, volume, &ask)).await {
                Ok(Ok(GovernAnswer::MovedAliases(some))) => moved.extend(some),
                _ => return Err(Refusal::Busy { retry_after_ms: 100 }),
            }
        }

        for (path, change) in moved {
            let act = Act::new("alias moved", format!("{change}, by a {cause} of its volume")).in_tenant(volume.tenant);
            events.push(Event { volume: id, path, ..leader.event_of(group, by, &act)? }.bounded());
        }
    }

    for batch in events.chunks(MAX_BATCH) {
        let change = Change::Record(batch.to_vec());
        leader.propose(group, SiteCommand::Govern { by: PrincipalId(0), change }).await?;
    }
    Ok(())
}
