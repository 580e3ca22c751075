//! Through a promotion or a rollback, policies hold for the same paths. A table's name may then lead to another directory,
//! which must get the policies that the name had. And a table may get back a former name, and must keep its policies.

use std::collections::{BTreeMap, BTreeSet};

use weft_client::fs::Fs;
use weft_client::{Epoch, Found, Ino, Volume};
use weft_core::access::guard::tables::{TableLink, TableSearch};
use weft_core::governance::hints::Birth;

use crate::error::{At, Error, Result, visible};
use crate::governance::strict::{Orphans, after_attaching};
use crate::path::{components, is_within, name, overlap};

/// Paths in a volume, with their policies.
type Attachments = [(String, Vec<String>)];
/// The directories of tables, by their names.
type Tables = BTreeMap<String, String>;

/// For a volume, or a snapshot of it, that takes the place of `former`. Returns notes on what it has attached.
pub(crate) async fn keep_governed(fs: &Fs, new: &Volume, epoch: Option<Epoch>, former: &Volume) -> Result<Vec<String>> {
    if !fs.client().is_authenticated() {
        return Ok(Vec::new());
    }
    let attached = new.attachments(fs.cred()).await.at(&new.info().name)?.unwrap_or_default();
    let before = tables_near(fs, former, None, &attached).await?;
    let before: Tables = before.into_iter().map(|table| (table.name, table.directory)).collect();
    let after = tables_near(fs, new, epoch, &attached).await?.into_iter().filter(|table| table.is_current);
    let after: Tables = after.map(|table| (table.name, table.directory)).collect();

    let then = match epoch {
        Some(epoch) => new.snapshots(fs.cred()).await?.iter().find(|each| each.epoch == epoch).map(|each| new.at(each)),
        None => None,
    };
    let left = Box::pin(births(fs, former, &before, &after)).await?;
    let entered = Box::pin(births(fs, then.as_ref().unwrap_or(new), &after, &before)).await?;
    let moved =
        entered.iter().filter_map(|(birth, name)| Some((name.clone(), before[left.get(birth)?].clone()))).collect();

    let mut notes = Vec::new();
    let mut policies = BTreeSet::new();
    for (table, policy) in lacking(&attached, &before, &moved, &after) {
        let dir = &after[&table];
        fs.client().attach_at(new.info(), dir, &policy).await.map_err(Error::from).map_err(|error| {
            let why = format!("the table {table} will be in {dir}, which needs its policy {policy} ({error})");
            if error.is_transient() {
                error
            } else {
                Error::Denied(format!("{why}: let a governor of that policy do this"))
            }
        })?;
        notes.push(format!("the table {table} is now in {dir}, so policy {policy} was attached there too"));
        policies.insert(policy);
    }

    for policy in policies {
        notes.extend(Box::pin(after_attaching(fs, &policy, Orphans::Fail)).await?);
    }
    Ok(notes)
}

/// The tables of all buckets that may hold a governed path.
async fn tables_near(fs: &Fs, volume: &Volume, epoch: Option<Epoch>, attached: &Attachments) -> Result<Vec<TableLink>> {
    let above = attached.iter().flat_map(|(path, _)| path.match_indices('/').map(|(end, _)| &path[..end]));
    let mut all = Vec::new();
    for bucket in above.collect::<BTreeSet<_>>() {
        let mut search = TableSearch::new(epoch, bucket);
        search.is_bucket = true;
        all.extend(Box::pin(fs.client().tables(fs.cred(), volume.info(), search)).await.at(&volume.info().name)?);
    }
    Ok(all)
}

/// The names of those `tables` that `others` lacks or has elsewhere, by the identities of their directories.
async fn births(fs: &Fs, volume: &Volume, tables: &Tables, others: &Tables) -> Result<BTreeMap<Birth, String>> {
    let mut births = BTreeMap::new();
    for (table, dir) in tables.iter().filter(|(table, dir)| others.get(*table) != Some(dir)) {
        let mut birth = Some(Birth { ino: Ino::ROOT, ..Birth::default() });
        for part in components(dir) {
            let Some(parent) = birth else { break };
            birth = match visible(volume.lookup(fs.cred(), parent.ino, name(part)?).await.at(dir))? {
                Some(Found::Inode(attr)) => Some(Birth { ino: attr.ino, time: attr.btime }),
                _ => None,
            };
        }
        births.extend(birth.map(|birth| (birth, table.clone())));
    }
    Ok(births)
}

/// The names whose new directory lacks a policy of the name's own path, of its former directory, or of the place from which
/// it has `moved`. Pure.
fn lacking(attached: &Attachments, before: &Tables, moved: &Tables, after: &Tables) -> BTreeSet<(String, String)> {
    let policies_at = |is_there: &dyn Fn(&str) -> bool| -> BTreeSet<&String> {
        attached.iter().filter(|(path, _)| is_there(path)).flat_map(|(_, policies)| policies).collect()
    };

    let mut lacking = BTreeSet::new();
    for (table, dir) in after.iter().filter(|(table, dir)| before.get(*table) != Some(dir)) {
        let places: Vec<&String> = before
            .get(table)
            .into_iter()
            .chain(moved.get(table))
            .chain([table])
            .filter(|place| *place != dir)
            .collect();
        let needed = policies_at(&|path| places.iter().any(|place| overlap(path, place)));
        let present = policies_at(&|path| is_within(dir, path));
        lacking.extend(needed.difference(&present).map(|policy| (table.clone(), policy.to_string())));
    }
    lacking
}
