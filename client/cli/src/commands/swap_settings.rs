//! Quotas and snapshot schedules stay with their names when a clone is promoted. They are stored in the volumes, and a
//! clone has those of the day on which it was made.

use weft_client::Volume;

use crate::failure::Doing;
use crate::{output, system};

/// The volumes have been swapped, so a failure is only a warning.
pub(super) async fn swap(promoted: &Volume, former: &Volume, name: &str) {
    let quotas = swap_quotas(promoted, former).await.doing(format!("keep the quotas of {name}"));
    let schedules = swap_schedules(promoted, former).await.doing(format!("keep the snapshot schedule of {name}"));
    for failure in [quotas, schedules].into_iter().filter_map(Result::err) {
        output::warning(&failure.hint(format!("check `weft volume info {name}` and `weft snapshot schedule {name}`")));
    }
}

async fn swap_quotas(promoted: &Volume, former: &Volume) -> weft_client::Result<()> {
    let own = promoted.usage().await?;
    let wanted = former.usage().await?;
    let exceeds = |used: u64, quota: u64| (1..used).contains(&quota);
    if exceeds(own.live.bytes, wanted.live.max_bytes) || exceeds(own.live.inodes, wanted.live.max_inodes) {
        output::note("the new contents exceed the previous quota, so they keep their own");
        return Ok(());
    }

    // In a tenant with a quota, one share must shrink before the other can grow.
    let mut changes = [(promoted, &own, &wanted), (former, &wanted, &own)];
    changes.sort_by_key(|(_, _, new)| new.live.max_bytes);
    for (volume, old, new) in changes {
        if (old.live.max_bytes, old.live.max_inodes) != (new.live.max_bytes, new.live.max_inodes) {
            volume.set_quota(new.live.max_bytes, new.live.max_inodes).await?;
        }
        if (old.soft_bytes, old.soft_inodes) != (new.soft_bytes, new.soft_inodes) {
            volume.set_soft_quota(new.soft_bytes, new.soft_inodes).await?;
        }
    }
    Ok(())
}

async fn swap_schedules(promoted: &Volume, former: &Volume) -> weft_client::Result<()> {
    let cred = system::cred();
    let own = promoted.snapshot_schedule(&cred).await?;
    let wanted = former.snapshot_schedule(&cred).await?;
    if own == wanted {
        return Ok(());
    }

    promoted.schedule_snapshots(&cred, wanted).await?;
    former.schedule_snapshots(&cred, own).await
}
