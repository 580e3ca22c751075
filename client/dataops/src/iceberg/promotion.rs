//! Through a promotion or a rollback, policies hold for the same paths. A table's name may then lead to another directory,
//! which must get the policies that the name had. And a table may get back a former name, and must keep its policies.

use std::collections::{BTreeMap, BTreeSet};

use weft_client::fs::Fs;
use weft_client::{Epoch, Volume};
use weft_core::access::guard::tables::{TableLink, TableSearch};

use crate::error::{At, Error, Result};
use crate::governance::strict::after_attaching_unasked;
use crate::path::{is_within, overlap};

/// Paths in a volume, with their policies.
type Attachments = [(String, Vec<String>)];
/// The directories of tables, by their names.
type Tables = BTreeMap<String, String>;
/// The present paths of directories, by their future ones.
type Places = BTreeMap<String, Vec<String>>;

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

    let moved = Box::pin(present_places(fs, (new, epoch), &after, former, &before)).await?;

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
        notes.push(format!("policy {policy} was attached to {dir} too, since the table {table} is there now"));
        policies.insert(policy);
    }

    for policy in policies {
        notes.extend(Box::pin(after_attaching_unasked(fs, &policy)).await?);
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

/// Where `former` has the directories of `after`, or restored copies of them.
async fn present_places(
    fs: &Fs,
    (new, epoch): (&Volume, Option<Epoch>),
    after: &Tables,
    former: &Volume,
    before: &Tables,
) -> Result<Places> {
    let new = (new.info(), epoch);
    let former = (former.info(), None);
    let after = Vec::from_iter(after.values().cloned());
    let before = Vec::from_iter(before.values().cloned());

    let forth = fs.client().places_in(new, &after, former).await?;
    let back = fs.client().places_in(former, &before, new).await?;

    let mut places = Places::new();
    let forth = after.into_iter().zip(forth).filter_map(|(dir, place)| Some((dir, place?)));
    for (dir, place) in forth.chain(back.into_iter().zip(before).filter_map(|(dir, place)| Some((dir?, place)))) {
        places.entry(dir).or_default().push(place);
    }
    Ok(places)
}

/// The names whose new directory lacks a policy of the name's own path, of its former directory, or of the new one's
/// present places. Pure.
fn lacking(attached: &Attachments, before: &Tables, moved: &Places, after: &Tables) -> BTreeSet<(String, String)> {
    let policies_at = |is_there: &dyn Fn(&str) -> bool| -> BTreeSet<&String> {
        attached.iter().filter(|(path, _)| is_there(path)).flat_map(|(_, policies)| policies).collect()
    };

    let mut lacking = BTreeSet::new();
    for (table, dir) in after {
        let mut places: Vec<&String> = moved.get(dir).into_iter().flatten().collect();
        if before.get(table) != Some(dir) {
            places.extend(before.get(table).into_iter().chain([table]));
        }
        places.retain(|place| *place != dir);

        let needed = policies_at(&|path| places.iter().any(|place| overlap(path, place)));
        let present = policies_at(&|path| is_within(dir, path));
        lacking.extend(needed.difference(&present).map(|policy| (table.clone(), policy.to_string())));
    }
    lacking
}
