//! Promotions and rollbacks, with the catalog and the shares of a tenant's quota. They need an administrator.
//!
//! Each returns when the promotion has taken effect in full. Call [`Promoted::finish`] last: until then the promotion
//! is among the [unfinished ones](weft_client::Client::unfinished_promotions), and the same call resumes it.

use weft_client::fs::Fs;
use weft_client::releases::HeldReleases;
use weft_client::{Client, Epoch, Promotion, Snapshot, SwappedSettings, Volume};

use crate::catalog::Catalog;
use crate::error::Result;
use crate::governance::{below, tenants};
use crate::iceberg::outlying::gather_all;
use crate::iceberg::promotion::keep_governed;

const ALIASES_UNKNOWN: &str = "protected aliases may have moved";
const SHARES_LOST: &str = "shares that had been removed or reduced stay so";
const QUOTAS_KEPT: &str = "the new contents exceed the previous quota, so they keep their own";

/// A promotion or rollback that has taken effect.
#[derive(Clone)]
#[non_exhaustive]
#[must_use = "a promotion that is not finished is resumed by the next one"]
pub struct Promoted {
    /// The promotion.
    pub promotion: Promotion,
    /// What the user should know, such as a catalog entry that could not be updated.
    pub notes: Vec<String>,
}

impl Promoted {
    /// Ends the operation, so that the same call starts a new one. Any client of the same user will do.
    pub async fn finish(self, client: &Client) -> Result<()> {
        Ok(client.finish_promotion(&self.promotion).await?)
    }
}

/// As [`Client::begin_promotion`].
pub async fn promote(fs: &Fs, volume: &Volume, name: &str, held: HeldReleases) -> Result<Promoted> {
    let former = fs.client().volume(name).await?;
    Box::pin(below::check_swap(fs, volume, &former)).await?;
    let mut notes = Box::pin(govern_tables(fs, volume, None, &former)).await?;
    let promotion = fs.client().begin_promotion(volume, name, held).await?;

    if promotion.settings == SwappedSettings::Nothing && former.id() != volume.id() {
        notes.extend(swap_settings(fs, volume, &former).await);
    }
    complete(fs, promotion, notes).await
}

/// As [`Client::begin_rollback`].
pub async fn roll_back(
    fs: &Fs,
    volume: &Volume,
    snapshot: &Snapshot,
    kept: &str,
    at: Option<&[u8]>,
    held: HeldReleases,
) -> Result<Promoted> {
    let mut notes = Box::pin(govern_tables(fs, volume, Some(snapshot.epoch), volume)).await?;
    let promotion = fs.client().begin_rollback(volume, snapshot, kept, at, held).await?;

    // The share has moved with the name, and the kept volume needs one of its own.
    let tenant = volume.info().tenant;
    if tenant.0 != 0 {
        let shared = tenants::allocate(fs.client(), tenant).await;
        let remedy = "give each volume its share of the tenant's quota with `weft volume quota`";
        notes.extend(noted(&promotion, shared, remedy)?);
    }
    complete(fs, promotion, notes).await
}

async fn complete(fs: &Fs, promotion: Promotion, mut notes: Vec<String>) -> Result<Promoted> {
    if promotion.settings == SwappedSettings::Schedules {
        notes.push(QUOTAS_KEPT.into());
    }

    // The next command may look a volume up by name, at any node.
    fs.client().wait_for_same_map().await?;

    let unshared = Box::pin(keep_unshared(fs, &promotion)).await;
    notes.extend(noted(&promotion, unshared, "shares that were removed may be back: check them with `weft share`")?);

    // A table may have been renamed during the swap.
    if let Some(former) = replaced_by(fs.client(), &promotion.volume).await? {
        notes.extend(Box::pin(keep_governed(fs, &promotion.volume, None, &former)).await?);
    }

    let refreshed = refresh_catalog(fs, &promotion.volume).await;
    notes.extend(noted(&promotion, refreshed, "the catalog may be out of date")?);

    let moved = Box::pin(moved_aliases(fs, &promotion.volume)).await;
    notes.extend(noted(&promotion, moved, ALIASES_UNKNOWN)?);
    Ok(Promoted { promotion, notes })
}

/// The volume that an unfinished promotion has replaced.
async fn replaced_by(client: &Client, volume: &Volume) -> Result<Option<Volume>> {
    let unfinished = client.unfinished_promotions().await?.into_iter().find(|each| each.volume == volume.id());
    let Some(promotion) = unfinished else { return Ok(None) };
    Ok(Some(client.volume(&promotion.kept).await?))
}

/// A share may have been removed during the swap.
async fn keep_unshared(fs: &Fs, promotion: &Promotion) -> Result<Vec<String>> {
    let mut has_lost_shares = promotion.has_lost_shares;
    if let Some(former) = replaced_by(fs.client(), &promotion.volume).await? {
        has_lost_shares |= promotion.volume.keep_unshared(&former).await?;
    }
    if !has_lost_shares {
        return Ok(Vec::new());
    }
    Ok([vec![SHARES_LOST.into()], Box::pin(gather_all(fs, &promotion.volume)).await?].concat())
}

/// Before the swap, so that no table is ever open under a governed name.
async fn govern_tables(fs: &Fs, new: &Volume, epoch: Option<Epoch>, former: &Volume) -> Result<Vec<String>> {
    let is_swapped = replaced_by(fs.client(), former).await?.is_some();
    if is_swapped { Ok(Vec::new()) } else { keep_governed(fs, new, epoch, former).await }
}

async fn moved_aliases(fs: &Fs, volume: &Volume) -> Result<Vec<String>> {
    let client = fs.client();
    // Only a cluster with users has protections.
    if !client.is_authenticated() {
        return Ok(Vec::new());
    }

    let former = replaced_by(client, volume).await?;
    let Some(moved) = volume.moved_aliases(former.as_ref()).await? else { return Ok(vec![ALIASES_UNKNOWN.into()]) };

    let name = &volume.info().name;
    let notes = moved.iter().map(|(path, how)| format!("warning: the protected alias {name}:{path} has moved {how}"));
    Ok(notes.collect())
}

async fn refresh_catalog(fs: &Fs, volume: &Volume) -> Result<Vec<String>> {
    if !volume.holds_releases(fs.cred()).await? {
        return Ok(Vec::new());
    }
    Catalog::new(fs.clone()).refresh_volume(volume).await
}

/// Turns an error into a note, unless resuming the promotion could cure it.
fn noted(promotion: &Promotion, result: Result<Vec<String>>, what: &str) -> Result<Vec<String>> {
    let is_resumable = promotion.settings != SwappedSettings::Nothing;
    match result {
        Err(error) if is_resumable && error.is_transient() => Err(error),
        Err(error) => Ok(vec![format!("{what}: {error}")]),
        Ok(notes) => Ok(notes),
    }
}

/// For a cluster that does not swap the settings, and records nothing that a repetition could resume.
async fn swap_settings(fs: &Fs, promoted: &Volume, former: &Volume) -> Vec<String> {
    let name = &former.info().name;
    let mut notes = Vec::new();
    match promoted.swap_quotas(former).await {
        Ok(true) => {}
        Ok(false) => notes.push(QUOTAS_KEPT.into()),
        Err(error) => notes.push(format!("check the quotas with `weft volume info {name}`: {error}")),
    }
    if let Err(error) = promoted.swap_schedules(fs.cred(), former).await {
        notes.push(format!("check the snapshot schedule with `weft snapshot schedule {name}`: {error}"));
    }
    notes
}
