//! After a promotion or a rollback, policies hold for the same paths. A table's name may then lead to another directory,
//! which must get the policies that the name had.

use std::collections::{BTreeMap, BTreeSet};

use weft_client::Volume;
use weft_client::fs::Fs;

use super::outlying::may_have_name;
use super::places::{Places, bucket_above};
use crate::error::{At, Result, optional};
use crate::governance::strict::{Orphans, after_attaching};
use crate::path::{is_within, overlap};

/// Paths in a volume, with their policies.
type Attachments = [(String, Vec<String>)];

/// Returns notes on what it has attached, and on what it could not check.
pub(crate) async fn keep_governed(fs: &Fs, promoted: &Volume, former: &Volume) -> Result<Vec<String>> {
    if !fs.client().is_authenticated() {
        return Ok(Vec::new());
    }
    let name = &promoted.info().name;
    let attached = promoted.attachments(fs.cred()).await.at(name)?.unwrap_or_default();
    if attached.is_empty() {
        return Ok(Vec::new());
    }

    let now = Fs::of_volume(fs.client().clone(), fs.cred().clone(), name).await?;
    let then = Fs::of_volume(fs.client().clone(), fs.cred().clone(), &former.info().name).await?;
    let mut notes = Vec::new();
    let mut tops = BTreeSet::new();
    for (path, _) in &attached {
        tops.extend(bucket_above(&now, path).await?);
        tops.extend(bucket_above(&then, path).await?);
    }

    let mut before = BTreeMap::new();
    let mut after = BTreeMap::new();
    for top in &tops {
        before.extend(Box::pin(Places::below(&then, top)).await?.by_name);
        let places = Box::pin(Places::below(&now, top)).await?;
        notes.extend(places.doubt().map(|doubt| format!("warning: in {name}, {doubt}")));
        after.extend(places.by_name);
    }

    let mut policies = BTreeSet::new();
    for (table, policy) in lacking(&attached, &before, &after) {
        let dir = &after[&table];
        if may_have_name(&now, dir, &table).await?
            && let Some(found) = optional(now.locate(dir).await)?
        {
            found.volume.set_policy(found.found.ino, &policy, true).await.at(dir)?;
            notes.push(format!("the table {name}:{table} is now in {dir}, so policy {policy} was attached there too"));
            policies.insert(policy);
        }
    }

    for policy in policies {
        notes.extend(Box::pin(after_attaching(fs, &policy, Orphans::Fail)).await?);
    }
    Ok(notes)
}

/// The names whose new directory lacks a policy of the name's own path, or of its former directory. Pure.
fn lacking(
    attached: &Attachments,
    before: &BTreeMap<String, String>,
    after: &BTreeMap<String, String>,
) -> BTreeSet<(String, String)> {
    let policies_at = |is_there: &dyn Fn(&str) -> bool| -> BTreeSet<&String> {
        attached.iter().filter(|(path, _)| is_there(path)).flat_map(|(_, policies)| policies).collect()
    };

    let mut lacking = BTreeSet::new();
    for (table, dir) in after.iter().filter(|(table, dir)| before.get(*table) != Some(dir)) {
        let places: Vec<&String> = before.get(table).into_iter().chain([table]).filter(|place| *place != dir).collect();
        let needed = policies_at(&|path| places.iter().any(|place| overlap(path, place)));
        let present = policies_at(&|path| is_within(dir, path));
        lacking.extend(needed.difference(&present).map(|policy| (table.clone(), policy.to_string())));
    }
    lacking
}
