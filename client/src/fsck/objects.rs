//! Checks the chunks that are in a tier. The leader of their group asks the store.

use std::time::Duration;

use tokio::time::Instant;
use weft_core::ids::{GroupId, NodeId, SpaceId};
use weft_core::machine::ReferencedChunk;
use weft_core::storage::{Checked, Fault, StorageAsk, StorageReply};

use super::report::{DamageKind, DamagedChunk, FsckReport, MAX_DAMAGE};
use super::rpc::Rpc;
use super::{FsckOptions, FsckProgress, ProgressCallback};
use crate::error::Result;

pub(super) async fn check(
    rpc: &Rpc,
    group: GroupId,
    space: SpaceId,
    options: &FsckOptions,
    report: &mut FsckReport,
    watch: ProgressCallback<'_>,
) -> Result<()> {
    let mut after = None;
    loop {
        let began = Instant::now();
        let reply = rpc.shared.ask_storage(group, StorageAsk::Check { space, after, is_deep: options.deep }).await?;
        let StorageReply::Checked(page) = reply else { return Err(weft_proto::storage::unexpected().into()) };

        let read_bytes = if options.deep { page.bytes } else { 0 };
        report.reread += read_bytes;
        after = page.next;
        add(report, space, page);
        if after.is_none() {
            return Ok(());
        }

        watch(FsckProgress { what: "tiered chunks".into(), done: report.chunks, bytes: report.bytes });
        let pause_ms = (1000 * read_bytes).checked_div(options.bytes_per_s).unwrap_or(0);
        tokio::time::sleep_until(began + Duration::from_millis(pause_ms)).await;
    }
}

fn add(report: &mut FsckReport, space: SpaceId, page: Checked) {
    report.chunks += page.chunks;
    report.copies += page.chunks;
    report.bytes += page.bytes;

    for (ReferencedChunk { chunk, pg, len }, (fault, why)) in page.faults {
        if report.damage.len() >= MAX_DAMAGE {
            report.more_damage += 1;
            continue;
        }

        let what = match fault {
            Fault::Missing => DamageKind::Missing,
            Fault::Archived => DamageKind::Unreadable,
            _ => DamageKind::Rotten,
        };
        let node = NodeId(0);
        report.damage.push(DamagedChunk {
            space,
            chunk,
            pg,
            len,
            node,
            what,
            why,
            whole_on: Vec::new(),
            files: Vec::new(),
        });
    }
}
