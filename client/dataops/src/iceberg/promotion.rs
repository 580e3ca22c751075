//! Through a promotion or a rollback, policies hold for the same paths. Tables may have other names or directories then, and
//! must [keep their policies](weft_core::access::guard::moved_tables).

use std::collections::BTreeSet;

use weft_client::fs::Fs;
use weft_client::{Epoch, Volume};
use weft_core::access::guard::moved_tables::{MissingPolicy, TableComparison};
use weft_core::access::guard::tables::{TableLink, TableSearch};

use crate::error::{At, Error, Result};
use crate::governance::strict::after_attaching_unasked;

/// For a volume, or a snapshot of it, that takes the place of `former`. Returns notes on what it has attached.
pub(crate) async fn keep_governed(fs: &Fs, new: &Volume, epoch: Option<Epoch>, former: &Volume) -> Result<Vec<String>> {
    if !fs.client().is_authenticated() {
        return Ok(Vec::new());
    }

    let mut notes = Vec::new();
    let mut policies = BTreeSet::new();
    for MissingPolicy { table, dir, policy, .. } in Box::pin(missing_policies(fs, new, epoch, former)).await? {
        fs.client().attach_at(new.info(), &dir, &policy).await.map_err(Error::from).map_err(|error| {
            let why = format!("the table {table} will be in {dir}, which needs its policy {policy} ({error})");
            if error.is_transient() {
                error
            } else {
                Error::Denied(format!("{why}: let a governor of that policy do this"))
            }
        })?;
        notes.push(format!("policy {policy} was attached to {dir} too, since the table {table} is there now"));
        policies.insert(policy);
    }

    for policy in policies {
        notes.extend(Box::pin(after_attaching_unasked(fs, &policy)).await?);
    }
    Ok(notes)
}

async fn missing_policies(
    fs: &Fs,
    new: &Volume,
    epoch: Option<Epoch>,
    former: &Volume,
) -> Result<BTreeSet<MissingPolicy>> {
    let client = fs.client();
    let attached_before = client.attachments_in(fs.cred(), former.info()).await.at(&former.info().name)?;
    let attached_after = client.attachments_in(fs.cred(), new.info()).await.at(&new.info().name)?;
    let mut comparison = TableComparison::new(attached_before, attached_after);

    let before = find_tables(fs, former, comparison.searches(None)).await?;
    let after = find_tables(fs, new, comparison.searches(epoch)).await?;
    let (before, after) = comparison.set_tables(before, after);

    let new = (new.info(), epoch);
    let former = (former.info(), None);
    let of_before = client.places_in(former, &before, new).await?;
    let of_after = client.places_in(new, &after, former).await?;
    Ok(comparison.missing(of_before, of_after))
}

async fn find_tables(fs: &Fs, volume: &Volume, searches: Vec<TableSearch>) -> Result<Vec<TableLink>> {
    let mut all = Vec::new();
    for search in searches {
        all.extend(Box::pin(fs.client().tables(fs.cred(), volume.info(), search)).await.at(&volume.info().name)?);
    }
    Ok(all)
}
