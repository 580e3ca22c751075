//! Keeps the first row of a CSV file, which may be a record, from the users whom a policy denies.
//!
//! Such a row is in a catalog entry as columns without a type.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use serde::Deserialize;
use serde_json::Value;
use weft_core::access::guard::{self, Judge};
use weft_core::access::principal::Principal;
use weft_core::entry::Cred;
use weft_core::governance::catalog::CatalogEntry;
use weft_core::governance::{GovernAnswer, Inspection, VolumeAsk};
use weft_core::ids::{Ino, SlotId, VolumeId};
use weft_core::level::FeatureLevel;
use weft_core::name::Name;
use weft_core::refusal::Refusal;
use weft_core::site::Volume;
use weft_core::view::{View, ViewError};
use weft_proto::trust::Who;

use super::inspect::MAX_INSPECTED;
use super::{Enforcer, Request};
use crate::meta::Group;
use crate::site::lead::ClusterLeader;
use crate::site::query;

/// A group that does not answer in this time counts as denying.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(1);

/// What the servers read of an entry's document.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Document {
    versions: Vec<u64>,
}

/// An entry that may hold a record.
struct Doubtful {
    /// Its position in the page.
    at: usize,
    dir: Ino,
    version: u64,
}

/// On the leader of the system group: removes from a page what this user may not see.
pub(super) fn redact<'a>(
    leader: &'a ClusterLeader,
    user: &'a Principal,
    page: &'a mut [CatalogEntry],
) -> BoxFuture<'a, ()> {
    Box::pin(async move {
        let mut by_slot = BTreeMap::<SlotId, Vec<Doubtful>>::new();
        for (at, entry) in page.iter().enumerate() {
            if let Some(version) = doubtful_version(&entry.document) {
                by_slot.entry(entry.id.0).or_default().push(Doubtful { at, dir: entry.id.1, version });
            }
        }

        let map = leader.map();
        let mut requests = Vec::new();
        for (slot, entries) in &by_slot {
            let volume = map.volumes.iter().find(|volume| volume.slot == *slot && !volume.deleting);
            for some in entries.chunks(MAX_INSPECTED) {
                requests.push(denied(leader, user, volume, some));
            }
        }

        let found = join_all(requests).await;
        for at in found.into_iter().flatten() {
            page[at].document = without_headers(&page[at].document);
        }
    })
}

/// The positions of the entries whose data the user is not known to be allowed to read.
async fn denied(leader: &ClusterLeader, user: &Principal, volume: Option<&Volume>, entries: &[Doubtful]) -> Vec<usize> {
    let versions = entries.iter().map(|each| (each.dir, each.version)).collect();
    let ask = VolumeAsk::InspectVersions { user: Some(Box::new(user.clone())), versions };

    let mut found = Vec::new();
    if let Some(volume) = volume
        && let Ok(Ok(GovernAnswer::Inspections(all))) =
            tokio::time::timeout(INSPECT_TIMEOUT, query::guard(leader, volume, &ask)).await
    {
        found = all;
    }

    let is_readable = |nth: usize| matches!(found.get(nth), Some(Some(Inspection { readable: true, .. })));
    entries.iter().enumerate().filter(|(nth, _)| !is_readable(*nth)).map(|(_, each)| each.at).collect()
}

/// If a document may hold a record: the version that it describes, or 0.
fn doubtful_version(document: &str) -> Option<u64> {
    if !document.contains(r#""type":null"#) {
        return None;
    }
    // No version has the highest number, so a malformed document has no readers.
    let Ok(document) = serde_json::from_str::<Document>(document) else { return Some(u64::MAX) };
    Some(document.versions.last().copied().unwrap_or(0))
}

fn without_headers(document: &str) -> String {
    let mut document: Value = serde_json::from_str(document).unwrap_or_default();
    if let Some(Value::Array(columns)) = document.get_mut("columns") {
        columns.retain(|column| !column["type"].is_null());
    }
    document.to_string()
}

impl Enforcer {
    /// By the policies alone, since the system group does not know the uid with which the user acts.
    pub(super) async fn inspect_versions_for(
        &self,
        group: &Group,
        volume: VolumeId,
        user: &Principal,
        versions: &[(Ino, u64)],
    ) -> Result<GovernAnswer, Refusal> {
        let anyone = Who::Plain;
        let mut request = self.request(&anyone, None, volume.0).ok_or(Refusal::Denied)?;
        request.user = user;
        // Without an envelope it would count as an old client, which no strict policy admits.
        request.level = FeatureLevel::MAX;
        request.inspect_versions(group, &Cred::root(), versions).await
    }
}

impl Request<'_> {
    pub(super) async fn inspect_versions(
        &self,
        group: &Group,
        cred: &Cred,
        versions: &[(Ino, u64)],
    ) -> Result<GovernAnswer, Refusal> {
        Refusal::check_size("the list of versions", versions.len() as u64, MAX_INSPECTED as u64)?;
        let all = |view: &dyn View| {
            self.judging(view, cred, |judge| {
                versions.iter().map(|(dir, version)| self.inspect_version(view, judge, *dir, *version)).collect()
            })
        };
        group.read(all).await.map(GovernAnswer::Inspections)
    }

    fn inspect_version(
        &self,
        view: &dyn View,
        judge: &mut Judge<'_>,
        dir: Ino,
        version: u64,
    ) -> Result<Option<Inspection>, ViewError> {
        if version == 0 {
            return judge.inspect(dir);
        }

        let Ok(name) = Name::parse(version.to_string()) else { return Ok(None) };
        match guard::version_named(view, self.volume, dir, &name)? {
            Some(found) => judge.inspect(found.ino),
            None => Ok(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_redacted_entry_keeps_only_its_typed_columns() {
        let stored = r#"{"versions":[1,3],"columns":[{"name":"Ann","type":null},{"name":"id","type":"long"}]}"#;
        assert_eq!(doubtful_version(stored), Some(3));
        assert_eq!(doubtful_version(&stored.replace("[1,3]", "3")), Some(u64::MAX));

        let shown = without_headers(stored);
        assert!(!shown.contains("Ann") && shown.contains("long"), "{shown}");
    }
}
