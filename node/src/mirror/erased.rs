//! Checks that no snapshot or clone of a new source serves what its former source has erased.

use std::time::Duration;

use tokio::time::Instant;
use weft_core::access::guard::{Target, path_of};
use weft_core::entry::Cred;
use weft_core::governance::hints::Birth;
use weft_core::ids::{ClientId, Epoch, SpaceId, VolumeId};
use weft_core::limits::MAX_SNAPSHOTS_LISTED;
use weft_core::machine;
use weft_core::namespace::lease::Requester;
use weft_core::namespace::query::{Answer, Query};
use weft_core::namespace::restrictions::Restriction;
use weft_core::refusal::Refusal;

use crate::meta::Group;

const RECALL_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn check_copies(group: &Group, space: SpaceId, trees: &[Birth]) -> Result<(), Refusal> {
    let mut readable = Vec::new();
    for tree in trees {
        if !group.read_local(|view| Restriction::of(view, space, *tree))?.is_erased {
            readable.push(*tree);
        }
    }

    let mut volumes = group.read_local(machine::volume_list)?;
    volumes.retain(|(_, of)| *of == space);
    for (volume, _) in volumes {
        for epoch in epochs(group, volume).await? {
            for tree in &readable {
                check_absent(group, volume, epoch, *tree).await?;
            }
            tokio::task::yield_now().await;
        }
    }
    Ok(())
}

async fn check_absent(group: &Group, volume: VolumeId, epoch: Option<Epoch>, tree: Birth) -> Result<(), Refusal> {
    let mut query = Query::Getattr { ino: tree.ino };
    if let Some(epoch) = epoch {
        query = Query::At { epoch, query: Box::new(query) };
    }
    let Some(Answer::Attr(attr)) = ask(group, volume, &query).await? else { return Ok(()) };
    if attr.btime != tree.time || attr.nlink == 0 || attr.size == 0 {
        return Ok(());
    }

    // The common snapshot must stay, and the version may never have arrived.
    let path = group.read_local(|view| path_of(view, volume, &Target { epoch, ino: tree.ino, name: None }))?;
    let why = format!(
        "the source still serves data that was erased here, at {path} in volume {volume}: erase that version there. \
         If it lacks the version, publish these files with `weft model publish weft:PATH NEW`, and erase NEW@1"
    );
    Err(Refusal::Invalid { why })
}

/// `None` is the live volume.
async fn epochs(group: &Group, volume: VolumeId) -> Result<Vec<Option<Epoch>>, Refusal> {
    let mut all = vec![None];
    let mut after = None;
    loop {
        let page = Query::Snapshots { after, limit: MAX_SNAPSHOTS_LISTED };
        let Some(Answer::Snapshots { snapshots, end }) = ask(group, volume, &page).await? else { return Ok(all) };
        all.extend(snapshots.iter().map(|snapshot| Some(snapshot.epoch)));

        after = snapshots.last().map(|last| last.name.clone());
        if end || after.is_none() {
            return Ok(all);
        }
    }
}

/// `None` if the inode, its snapshot or its volume is gone.
async fn ask(group: &Group, volume: VolumeId, query: &Query) -> Result<Option<Answer>, Refusal> {
    loop {
        let answer = group.read_local(|view| machine::query(view, volume, ClientId(0), &Cred::root(), query))?;
        match answer {
            Err(Refusal::NoInode { .. } | Refusal::NoSnapshot { .. } | Refusal::NoVolume { .. }) => return Ok(None),
            Err(Refusal::Leased { volume, dir }) => {
                let requester = Requester { client: None, changes: false };
                group.recall_dir(volume, dir, requester, Instant::now() + RECALL_TIMEOUT).await?;
            }
            answer => return answer.map(Some),
        }
    }
}
