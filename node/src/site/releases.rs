//! Keeps a volume with releases from being deleted or replaced by mistake, on the leader of the system group. Seals
//! bind only within a volume.

use std::time::Duration;

use weft_core::governance::{GovernAnswer, VolumeAsk};
use weft_core::ids::Ino;
use weft_core::level::FeatureLevel;
use weft_core::limits::MAX_READDIR;
use weft_core::namespace::query::{Answer, Query};
use weft_core::refusal::Refusal;
use weft_core::site::Volume;

use super::lead::ClusterLeader;
use super::query::{guard, query};
use crate::meta::Group;

/// It is less than a forwarding node waits for the reply.
const TIMEOUT: Duration = Duration::from_millis(1200);
const INPUTS: &str = "the pinned inputs of releases";

/// What is to become of a volume.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Fate {
    /// It is kept under another name, with its pins.
    Replaced,
    Deleted,
}

/// With `keep`, fails if releases would lose their versions or their inputs. Otherwise returns what the audit record
/// says about them. A volume whose group is lost can then still be deleted.
pub(super) async fn check(
    leader: &ClusterLeader,
    system: &Group,
    volume: &Volume,
    fate: Fate,
    keep: bool,
) -> Result<String, Refusal> {
    if volume.deleting {
        return Ok(String::new());
    }

    let found = tokio::time::timeout(TIMEOUT, held(leader, system, volume, fate)).await;
    match found.unwrap_or(Err(Refusal::Busy { retry_after_ms: 200 })) {
        Ok(None) => Ok(String::new()),
        Ok(Some(what)) if keep => Err(Refusal::InUse { why: format!("volume {} holds {what}", volume.name) }),
        Ok(Some(what)) => Ok(format!("; discarded {what}")),
        Err(refusal) if keep => Err(refusal),
        Err(_) => Ok("; it may have held releases".into()),
    }
}

async fn held(
    leader: &ClusterLeader,
    system: &Group,
    volume: &Volume,
    fate: Fate,
) -> Result<Option<&'static str>, Refusal> {
    let root = query(leader, volume, &Query::Getattr { ino: Ino::ROOT }).await?;
    if matches!(root, Some(Answer::Attr(root)) if root.flags().holds_ledger()) {
        return Ok(Some("published releases"));
    }
    if fate == Fate::Replaced {
        return Ok(None);
    }

    let mut after = None;
    loop {
        let Some(Answer::Snapshots { snapshots, end }) =
            query(leader, volume, &Query::Snapshots { after, limit: MAX_READDIR }).await?
        else {
            return Ok(None);
        };

        let mut own = snapshots.iter().filter(|snapshot| snapshot.was_taken_in(volume));
        if system.cluster_level() < FeatureLevel::REFERENCES {
            if own.any(|snapshot| snapshot.is_pin()) {
                return Ok(Some(INPUTS));
            }
        } else if own.any(|snapshot| snapshot.protected) {
            let answer = guard(leader, volume, &VolumeAsk::KeepsInputs(None)).await?;
            return Ok((answer != GovernAnswer::KeepsInputs(false)).then_some(INPUTS));
        }

        after = snapshots.last().map(|last| last.name.clone());
        if end || after.is_none() {
            return Ok(None);
        }
    }
}
