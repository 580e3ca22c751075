//! The sites that mirror a policy's data. Each covers the results that were derived there.

use std::collections::BTreeSet;

use futures::future::BoxFuture;
use weft_client::fs::Fs;
use weft_client::site;

use super::strict::Coverage;
use crate::error::{At, Result};
use crate::locate::Outage;

/// Adds a warning for each such site. `is_attaching` if the policy is about to get another path.
pub(super) fn warn<'a>(
    fs: &'a Fs,
    policy: &'a str,
    is_attaching: bool,
    mut coverage: Coverage,
) -> BoxFuture<'a, Result<Coverage>> {
    Box::pin(async move {
        // In a dry run, some volumes do not have the policy yet. If they are known only by path, all count.
        let has_unknown_volumes = is_attaching || !coverage.volumes.is_empty();
        let mut sites = BTreeSet::new();
        let mut volumes = fs.client().volumes().await?;
        volumes.retain(|volume| volume.is_live());

        for volume in &volumes {
            let is_reached =
                has_unknown_volumes || coverage.covered.iter().any(|each| each.volume.space == volume.space);
            match Outage::Tolerated.answer(Box::pin(destinations(fs, policy, volume, is_reached))).await {
                Ok(Some(found)) => sites.extend(found),
                _ => coverage.warnings.push(format!(
                    "the mirrors of volume {} could not be listed: results at their sites may stay open",
                    volume.name
                )),
            }
        }

        for site in sites {
            coverage.warnings.push(format!(
                "site {site} may have earlier results of this data. It restricts them after the change has arrived, \
                 provided that policy {policy} is strict there. At that site, `weft site subscribe SITE --wait` or, for \
                 other mirrors, `weft mirror status VOLUME --wait` waits for that"
            ));
        }
        Ok(coverage)
    })
}

/// The sites that mirror a volume, unless it is known to have no data under the policy.
async fn destinations(fs: &Fs, policy: &str, volume: &site::Volume, is_reached: bool) -> Result<Vec<String>> {
    let opened = fs.client().volume_by_id(volume.id).await?;
    let state = opened.mirror_state(fs.cred()).await.at(&volume.name);
    if state.as_ref().is_ok_and(|state| state.followers.is_empty()) {
        return Ok(Vec::new());
    }

    let attached = opened.attachments(fs.cred()).await.at(&volume.name)?;
    let is_attached = attached.iter().flatten().any(|(_, names)| names.iter().any(|name| name == policy));
    if !is_reached && !is_attached && matches!(fs.client().find_heir(fs.cred(), volume, policy).await, Ok(None)) {
        return Ok(Vec::new());
    }
    Ok(state?.followers.into_iter().map(|follower| follower.site_name).collect())
}
