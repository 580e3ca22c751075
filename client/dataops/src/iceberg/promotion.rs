//! After a promotion or a rollback, policies hold for the same paths. A table's name may then lead to another directory,
//! which must get the policies that the name had.

use std::collections::BTreeSet;

use weft_client::Volume;
use weft_client::fs::Fs;

use super::outlying::{Places, is_namespace, may_have_name, places};
use crate::dir::Dir;
use crate::error::{At, Result, optional, visible};
use crate::governance::strict::{Orphans, after_attaching};
use crate::path::{is_within, overlap, split};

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
        if is_closed_beside_namespaces(&now, path).await? {
            notes.push(format!(
                "warning: {name}:{path} is closed to you, and may have Iceberg tables in other directories: have a \
                 governor who may read it attach its policies again"
            ));
        }
    }

    let after = places_below(&now, &tops).await?;
    let mut policies = BTreeSet::new();
    for (table, policy) in lacking(&attached, &places_below(&then, &tops).await?, &after) {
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
fn lacking(attached: &Attachments, before: &Places, after: &Places) -> BTreeSet<(String, String)> {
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

/// The directory that holds the highest namespace at or above a path.
async fn bucket_above(fs: &Fs, path: &str) -> Result<Option<String>> {
    let ends = path.match_indices('/').map(|(end, _)| end).chain([path.len()]).filter(|end| *end > 1);
    for dir in ends.map(|end| &path[..end]) {
        if visible(is_namespace(fs, dir).await)? == Some(true) {
            return Ok(Some(split(dir).0.into()));
        }
    }
    Ok(None)
}

/// A table can come into a namespace only from another.
async fn is_closed_beside_namespaces(fs: &Fs, path: &str) -> Result<bool> {
    if !is_namespace(fs, path).await.is_err_and(|error| error.is_denied()) {
        return Ok(false);
    }

    let Some(parent) = visible(Dir::open(fs, &format!("{}/", split(path).0)).await)? else { return Ok(false) };
    for (name, _) in visible(parent.subdirectories().await)?.unwrap_or_default() {
        if visible(is_namespace(fs, &format!("{}{name}", parent.path)).await)? == Some(true) {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn places_below(fs: &Fs, tops: &BTreeSet<String>) -> Result<Places> {
    let mut all = Places::new();
    for top in tops {
        if let Some(dir) = optional(Dir::open(fs, &format!("{top}/")).await)? {
            all.extend(Box::pin(places(&dir)).await?);
        }
    }
    Ok(all)
}
