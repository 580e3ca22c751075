//! Entries of releases whose versions have changed since they were described.
//!
//! An entry stays with its path through a rollback or a promotion, and is then *stale*: it was described in another
//! volume. It is *overtaken* if a client was killed between its change of the versions and that of the entry. Readers
//! correct both for themselves until it is stored again, so no answer depends on that client.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::{BoxFuture, join_all};
use weft_client::locate::DirLookup;
use weft_client::{Ino, SlotId};

use super::stored::{Stored, VersionId};
use super::{Catalog, Entry, EntryId, describe};
use crate::error::{Error, Result, optional};
use crate::governance::{INSPECTED, inspect_all};
use crate::locate::Outage;
use crate::release::Ledger;

/// The entries that are described at once.
const CONCURRENCY: usize = 16;

/// What brings an entry up to date.
pub(super) enum Revision {
    Keep,
    /// The directory has no version that may be described.
    Withdraw,
    /// Describe this version; 0 if all are retired.
    Describe(u64),
}

/// What a volume tells any user about a stale entry.
#[derive(Clone, Copy, Default)]
struct Evidence {
    is_readable: bool,
    lacks_version: bool,
}

impl Revision {
    /// An entry describes the newest version that was not published as unlisted, or that it describes already.
    pub(super) async fn of(ledger: &Ledger, stored: &Stored) -> Result<Revision> {
        let listed = &stored.entry.versions;
        let mut versions = ledger.versions().await?;
        let had_any = !versions.is_empty();
        while let Some(&newest) = versions.last()
            && !is_described(ledger, stored, newest).await?
            && !ledger.is_listed(newest).await?.unwrap_or_else(|| listed.contains(&newest))
        {
            versions.pop();
        }

        let shown = &versions[versions.len().saturating_sub(describe::MAX_VERSIONS)..];
        let mut is_current = shown == listed;
        if is_current
            && stored.is_stale
            && let Some(newest) = versions.last()
        {
            // An unlisted version is described only on request.
            is_current = ledger.is_listed(*newest).await? == Some(false);
        }

        Ok(match versions.last() {
            None if had_any => Revision::Withdraw,
            _ if is_current => Revision::Keep,
            newest => Revision::Describe(newest.copied().unwrap_or(0)),
        })
    }
}

/// A clone and its origin give the same numbers to different versions.
async fn is_described(ledger: &Ledger, stored: &Stored, version: u64) -> Result<bool> {
    if stored.entry.versions.last() != Some(&version) {
        return Ok(false);
    }
    match stored.version() {
        Some(described) => Ok(described == VersionId::of(ledger, version).await?),
        None => Ok(true),
    }
}

impl Catalog {
    /// The entries to show, of those that have been followed.
    pub(super) fn current(&self, entries: Vec<Stored>) -> BoxFuture<'_, Result<Vec<(EntryId, Entry)>>> {
        Box::pin(async move {
            let overtaken = Box::pin(self.overtaken(&entries)).await?;

            let mut current = Vec::new();
            let mut stale = BTreeMap::<SlotId, Vec<Stored>>::new();
            for stored in entries {
                if (stored.is_stale || overtaken.contains(&stored.id)) && !stored.is_gone {
                    stale.entry(stored.id.0).or_default().push(stored);
                } else if !stored.is_gone && !stored.is_withdrawn {
                    current.push((stored.id, stored.entry));
                }
            }

            for (slot, entries) in stale {
                let evidence = Outage::Tolerated.answer(self.evidence(slot, &entries)).await?.unwrap_or_default();
                for some in entries.chunks(CONCURRENCY) {
                    let mut requests = Vec::new();
                    for stored in some {
                        requests.push(self.corrected(stored, evidence.get(&stored.id.1).copied().unwrap_or_default()));
                    }
                    let corrected = join_all(requests).await;
                    current.extend(some.iter().zip(corrected).filter_map(|(stored, entry)| Some((stored.id, entry?))));
                }
            }
            Ok(current)
        })
    }

    /// The entries of releases that do not end with their latest version.
    async fn overtaken(&self, entries: &[Stored]) -> Result<BTreeSet<EntryId>> {
        let mut by_slot = BTreeMap::<SlotId, Vec<&Stored>>::new();
        for stored in entries.iter().filter(|each| each.is_release() && !each.is_stale && !each.is_gone) {
            by_slot.entry(stored.id.0).or_default().push(stored);
        }

        let mut overtaken = BTreeSet::new();
        let client = self.fs.client();
        for volume in client.volumes().await?.iter().filter(|volume| volume.is_live()) {
            for some in by_slot.remove(&volume.slot).unwrap_or_default().chunks(INSPECTED) {
                let dirs: Vec<Ino> = some.iter().map(|stored| stored.id.1).collect();
                let ask = async {
                    let volume = client.volume_by_id(volume.id).await?;
                    Ok::<_, Error>(volume.latest_listed(self.fs.cred(), &dirs).await?)
                };

                let found = Outage::Tolerated.answer(ask).await?.unwrap_or_default();
                for (stored, latest) in some.iter().zip(found) {
                    let described = stored.entry.versions.last().copied().unwrap_or(0);
                    if latest.is_some_and(|latest| latest != described) {
                        overtaken.insert(stored.id);
                    }
                }
            }
        }
        Ok(overtaken)
    }

    /// The revision of a stale entry; `None` if the caller has no path to its directory.
    pub(super) async fn revision(&self, stored: &Stored) -> Result<Option<Revision>> {
        // Where the current path is not known, the entry's may lead to another directory.
        let path = &stored.entry.path;
        if !path.starts_with('/') || optional(self.id_of(path).await)? != Some(stored.id) {
            return Ok(None);
        }

        Ok(Some(match optional(Ledger::open(&self.fs, path).await)? {
            Some(ledger) => Revision::of(&ledger, stored).await?,
            None if stored.is_release() => Revision::Withdraw,
            None => Revision::Keep,
        }))
    }

    async fn evidence(&self, slot: SlotId, entries: &[Stored]) -> Result<BTreeMap<Ino, Evidence>> {
        let mut all = BTreeMap::<Ino, Evidence>::new();
        let Some(volume) = self.volume(slot).await? else { return Ok(all) };

        let dirs: Vec<Ino> = entries.iter().map(|stored| stored.id.1).collect();
        let inspections = inspect_all(&self.fs, &volume, &dirs).await?;
        for (dir, inspection) in dirs.into_iter().zip(inspections) {
            all.entry(dir).or_default().is_readable = inspection.is_some_and(|found| found.readable);
        }

        let versions: Vec<_> = entries.iter().filter_map(|stored| Some((stored.id.1, stored.version()?))).collect();
        let inos: Vec<Ino> = versions.iter().map(|(_, version)| Ino(version.ino)).collect();
        let lookups = volume.find_directories(self.fs.cred(), &inos).await?.unwrap_or_default();
        for ((dir, version), lookup) in versions.into_iter().zip(lookups) {
            all.entry(dir).or_default().lacks_version = match lookup {
                DirLookup::Present { born, .. } => (born.secs, born.nanos) != version.born,
                DirLookup::Absent | DirLookup::NotDirectory => true,
                _ => false,
            };
        }
        Ok(all)
    }

    /// A stale entry as the caller can describe it. Without access, it only drops what is about a missing version.
    async fn corrected(&self, stored: &Stored, evidence: Evidence) -> Option<Entry> {
        let known = if evidence.lacks_version { stored.bare_entry() } else { stored.entry.clone() };
        let known = (!stored.is_withdrawn).then_some(known);
        if !evidence.is_readable {
            return known;
        }

        let described = async {
            match self.revision(stored).await? {
                None | Some(Revision::Keep) => Ok::<_, Error>(known.clone()),
                Some(Revision::Withdraw) => Ok(None),
                Some(Revision::Describe(newest)) => {
                    let (entry, _) = describe::describe(&self.fs, &stored.entry.path, newest).await?;
                    Ok(Some(Entry { owner: stored.entry.owner.clone(), ..entry }))
                }
            }
        };
        let described = described.await;

        // One damaged release must not fail a search.
        described.unwrap_or_else(|error| {
            if !error.is_denied() {
                tracing::warn!(%error, path = stored.entry.path, "the catalog entry may be out of date");
            }
            known
        })
    }
}
