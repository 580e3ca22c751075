//! Hands this cluster's [withdrawals](weft_core::image::withdrawals) to its source, before a round can discard them.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use weft_core::ids::{GroupId, SpaceId};
use weft_core::image::revivals::Attachment;
use weft_core::image::withdrawals::Withdrawal;
use weft_core::image::{Description, END, ImageAsk, ImageReply, Part, Record, START, revivals, unreplicated};
use weft_core::level::FeatureLevel;
use weft_core::refusal::Refusal;
use weft_proto::image::{Export, ImageCalls};

use super::Source;
use crate::image::Images;
use crate::meta::Group;
use crate::mirror::link::unexpected;

/// The most revocations that an error names.
const MAX_NAMED: usize = 5;

/// The cluster state is last, so the source records an erasure only once it withholds the version.
pub(super) async fn hand_over(images: &Images, system: &Group, source: &Source) -> Result<(), Refusal> {
    if system.cluster_level() < FeatureLevel::REFERENCES {
        return Ok(());
    }

    let here = system.read(Description::read).await?;
    for (group, part) in here.parts() {
        let space = part.space();
        let mut from = START;
        while from != END {
            let reply = images.call(group, ImageAsk::Withdrawals { space, from }).await?;
            let ImageReply::Withdrawals { list, next } = reply else { return Err(unexpected()) };
            if !list.is_empty() {
                send(source, space, list).await?;
            }
            from = next;
        }
    }
    Ok(())
}

/// Refuses an image that would undo an erasure or a revocation, as when a site is below feature level 12.
pub(super) async fn check_kept(system: &Group, source: &Source, export: &Export<'_, Source>) -> Result<(), Refusal> {
    if system.cluster_level().min(export.survey().cluster.level) < FeatureLevel::REFERENCES {
        let theirs = read_table(export, unreplicated::users()).await?;
        let revived = system.read(|view| unreplicated::revived(view, &theirs)).await?;
        if let Some(first) = revived.first() {
            let why = format!(
                "following site {} would undo the revocation of user {first} ({} in all): revoke it there too",
                source.name,
                revived.len()
            );
            return Err(Refusal::Invalid { why });
        }
    }

    Box::pin(check_access(system, source, export)).await?;

    if system.read(unreplicated::erasures).await?.is_empty() {
        return Ok(());
    }

    let theirs = read_table(export, unreplicated::table()).await?;
    let missing = system.read(|view| unreplicated::missing(view, &theirs)).await?;
    let Some(first) = missing.first() else { return Ok(()) };
    let why = format!(
        "following site {} would undo the erasure of {}@{} ({} in all): erase it there too. If that site no longer has \
         the version or never had it, run `weft cluster upgrade` at both sites, or set up a new standby",
        source.name,
        first.path,
        first.version,
        missing.len()
    );
    Err(Refusal::Invalid { why })
}

/// These revocations are not handed over, so an operator must repeat them.
async fn check_access(system: &Group, source: &Source, export: &Export<'_, Source>) -> Result<(), Refusal> {
    let mut theirs: BTreeMap<Bytes, Bytes> = BTreeMap::new();
    for table in revivals::tables() {
        theirs.extend(read_table(export, table).await?);
    }

    let mut revived = Vec::new();
    for revival in system.read(|view| revivals::find(view, &theirs)).await? {
        if let Some(event) = &revival.event
            && has_event(export, event).await?
        {
            continue;
        }
        revived.push(revival.what);
    }
    revived.extend(Box::pin(missing_attachments(system, export)).await?);

    let count = revived.len();
    if count == 0 {
        return Ok(());
    }

    revived.truncate(MAX_NAMED);
    let why = format!(
        "following site {} would undo the revocation of {} ({count} in all): repeat each there",
        source.name,
        revived.join("; ")
    );
    Err(Refusal::Invalid { why })
}

/// The attachments of policies that the source lacks, and has never known of.
async fn missing_attachments(system: &Group, export: &Export<'_, Source>) -> Result<Vec<String>, Refusal> {
    let attachments = system.read(revivals::attachments).await?;
    let cluster = &export.survey().cluster;

    let mut missing = Vec::new();
    for (group, part) in Part::of_volumes(&cluster.volumes) {
        let space = part.space();
        let mut expected = Vec::new();
        for volume in &cluster.volumes {
            if volume.space == space && !volume.deleting {
                expected.extend(attachments.iter().filter(|each| each.volume == volume.id).map(|each| (volume, each)));
            }
        }
        if expected.is_empty() {
            continue;
        }

        let theirs = read_part(export, group, &part, only(Attachment::key(space))).await?;
        for (volume, attachment) in expected {
            let is_kept =
                attachment.is_in(&theirs, space).map_err(|error| Refusal::Invalid { why: error.to_string() })?;
            if !is_kept && !has_event(export, &attachment.event).await? {
                let Attachment { policy, path, .. } = attachment;
                missing.push(format!("rights under policy {policy} (attach it to /{path} in volume {})", volume.name));
            }
        }
    }
    Ok(missing)
}

async fn has_event(export: &Export<'_, Source>, (key, value): &Record) -> Result<bool, Refusal> {
    Ok(read_table(export, only(key.clone())).await?.get(key) == Some(value))
}

fn only(key: Bytes) -> Range<Bytes> {
    let after = Bytes::from([&key[..], &[0_u8][..]].concat());
    key..after
}

async fn read_table(export: &Export<'_, Source>, table: Range<Bytes>) -> Result<BTreeMap<Bytes, Bytes>, Refusal> {
    read_part(export, GroupId::SYSTEM, &Part::Cluster, table).await
}

async fn read_part(
    export: &Export<'_, Source>,
    group: GroupId,
    part: &Part,
    mut left: Range<Bytes>,
) -> Result<BTreeMap<Bytes, Bytes>, Refusal> {
    let mut records = BTreeMap::new();
    while left.start < left.end {
        let page = export.read(group, part, &left.start, &left.end).await?;
        records.extend(page.records);
        left.start = page.end;
    }
    Ok(records)
}

async fn send(source: &Source, space: SpaceId, list: Vec<Withdrawal>) -> Result<(), Refusal> {
    let ImageReply::Found { cluster: Some(theirs), .. } = source.ask(GroupId::SYSTEM, &ImageAsk::Probe).await? else {
        return Err(unexpected());
    };
    let Some((group, part)) = theirs.parts().into_iter().find(|(_, part)| part.space() == space) else { return Ok(()) };

    if theirs.level >= FeatureLevel::REFERENCES {
        return source.ask(group, &ImageAsk::Withdraw { space, list }).await.map(drop);
    }
    // A standby is upgraded before its source, and has that one's own records then. `check_kept` finds any others.
    if part == Part::Cluster {
        return Ok(());
    }

    let why = format!(
        "following site {} would undo erasures, which it cannot take below feature level 12: install a newer weft \
         there, and run `weft cluster upgrade`",
        source.name
    );
    Err(Refusal::Invalid { why })
}
