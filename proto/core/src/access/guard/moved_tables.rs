//! The policies that Iceberg tables would lack in another state of their volume: a clone of a snapshot, or the contents
//! that a promotion or a rollback brings. A name may lead to another directory there, which must get the policies that the
//! name has now. And a table may have a former name there, and must keep its policies.

use std::collections::{BTreeMap, BTreeSet};

use super::paths::shown;
use super::place::locate;
use super::tables::{TableLink, TableSearch};
use super::{seen, split};
use crate::ids::{Epoch, VolumeId};
use crate::name::Name;
use crate::namespace::bindings::{Bindings, Bound};
use crate::namespace::fail::Fail;
use crate::namespace::labels::Guard;
use crate::refusal::Refusal;
use crate::view::{View, ViewError};

/// Paths in a volume, with their policies.
pub type Attachments = Vec<(String, Vec<String>)>;

/// Compares the present state of a volume with a new one. The caller finds their tables, and then their directories' places.
#[derive(Clone, Debug)]
pub struct TableComparison {
    /// Those of both states.
    attached: Attachments,
    attached_in_new: Attachments,
    /// The directories of tables, by their names.
    present: BTreeMap<String, String>,
    new: BTreeMap<String, String>,
}

/// A policy that a table needs in the new state.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct MissingPolicy {
    /// `NAMESPACE/NAME`.
    pub table: String,
    /// The path of its directory.
    pub dir: String,
    /// The policy.
    pub policy: String,
}

impl TableComparison {
    /// Begins with the attachments of each state.
    pub fn new(present: Attachments, new: Attachments) -> TableComparison {
        let attached = BTreeSet::from_iter(present.into_iter().chain(new.clone())).into_iter().collect();
        TableComparison { attached, attached_in_new: new, present: BTreeMap::new(), new: BTreeMap::new() }
    }

    /// The searches in a state: one for each directory that may be the bucket of a governed path.
    pub fn searches(&self, epoch: Option<Epoch>) -> Vec<TableSearch> {
        let above = self.attached.iter().flat_map(|(path, _)| path.match_indices('/').map(|(end, _)| &path[..end]));
        let search = |bucket| TableSearch { is_bucket: true, ..TableSearch::new(epoch, bucket) };
        above.collect::<BTreeSet<_>>().into_iter().map(search).collect()
    }

    /// Takes the results of the searches. Returns the directories of each state, to be found in the other.
    pub fn set_tables(&mut self, present: Vec<TableLink>, new: Vec<TableLink>) -> (Vec<String>, Vec<String>) {
        self.present = present.into_iter().map(|table| (table.name, table.directory)).collect();
        let current = new.into_iter().filter(|table| table.is_current);
        self.new = current.map(|table| (table.name, table.directory)).collect();

        (self.present.values().cloned().collect(), self.new.values().cloned().collect())
    }

    /// Takes the [places](super::tables::places_in) of those directories. A table in the new state needs the policies of its
    /// name's own path, of that name's present directory, and of its own directory's present places.
    pub fn missing(&self, of_present: Vec<Option<String>>, of_new: Vec<Option<String>>) -> BTreeSet<MissingPolicy> {
        let mut moved = BTreeMap::<String, Vec<&String>>::new();
        // A present table may be a plain directory in the new state.
        let mut unregistered = Vec::new();
        let registered = BTreeSet::from_iter(self.new.values());
        for ((table, place), dir) in self.present.iter().zip(&of_present) {
            let Some(dir) = dir else { continue };
            moved.entry(dir.clone()).or_default().push(place);
            unregistered.extend((!registered.contains(dir)).then_some((table, dir)));
        }
        for (dir, place) in self.new.values().zip(&of_new) {
            moved.entry(dir.clone()).or_default().extend(place);
        }

        let mut missing = BTreeSet::new();
        for (table, dir) in self.new.iter().chain(unregistered) {
            let mut places = moved.get(dir).cloned().unwrap_or_default();
            if self.present.get(table) != Some(dir) {
                places.extend(self.present.get(table).into_iter().chain([table]));
            }
            places.retain(|place| *place != dir);
            if places.is_empty() {
                continue;
            }

            let overlaps = |path: &str| places.iter().any(|place| is_within(path, place) || is_within(place, path));
            let needed = policies_at(&self.attached, overlaps);
            let held = policies_at(&self.attached_in_new, |path| is_within(dir, path));
            for policy in needed.difference(&held) {
                missing.insert(MissingPolicy { table: table.clone(), dir: dir.clone(), policy: policy.to_string() });
            }
        }
        missing
    }
}

impl MissingPolicy {
    /// Binds the policy to the path of the directory.
    ///
    /// # Errors
    /// The path has an invalid name.
    pub fn bound(&self) -> Result<Bound, Refusal> {
        let names = self.dir.split('/').filter(|name| !name.is_empty()).map(|name| Name::parse(name.to_string()));
        Ok(Bound { policy: self.policy.clone(), path: names.collect::<Result<_, _>>()?, dir: None })
    }
}

/// All attachments of a volume, or those that a clone of its snapshot would have.
///
/// # Errors
/// The store failed. The inner error: the volume or the snapshot is gone.
pub fn attachments_at(
    view: &dyn View,
    volume: VolumeId,
    epoch: Option<Epoch>,
) -> Result<Result<Attachments, Refusal>, ViewError> {
    let find = || -> Result<Attachments, Fail> {
        let Some((space, guard)) = Guard::of_volume(view, volume)? else { return Ok(Vec::new()) };
        let layers = seen(view, volume, epoch)?;
        let own = Bindings::of(view, space)?.list.into_iter().filter(|each| each.holds_in(volume));

        let mut found = Vec::new();
        for bound in own.map(|each| each.bound).chain(guard.bounds()) {
            if bound.dir.is_none() || locate(&layers, volume, &bound)?.is_some() {
                found.push((shown(&layers, volume, &bound)?, vec![bound.policy]));
            }
        }
        Ok(found)
    };
    split(find())
}

fn policies_at(attached: &Attachments, is_there: impl Fn(&str) -> bool) -> BTreeSet<&String> {
    attached.iter().filter(|(path, _)| is_there(path)).flat_map(|(_, policies)| policies).collect()
}

fn is_within(path: &str, dir: &str) -> bool {
    path.strip_prefix(dir.trim_end_matches('/')).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}
