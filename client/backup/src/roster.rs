//! The ids of a repository's backups, found by name, since a listing may omit an object.
//!
//! Invariants:
//! - Entries are numbered from 1 without a gap, and are never deleted. The last is the one whose successor is absent.
//! - A backup adds an entry before it writes its manifest, so the last entry names every backup that has one.

use std::collections::BTreeSet;

use prost::Message;

use crate::error::{Error, Result, damage};
use crate::format::{ROSTER, RosterEntry};
use crate::repository::Repository;

/// How often a backup may find that another has taken its number.
const ATTEMPTS: u32 = 100;

/// The last entry of a repository's roster.
#[derive(Default)]
pub(crate) struct Roster {
    /// 0 if there is none.
    last: u64,
    /// Some of these backups may have been removed, or never finished.
    pub(crate) ids: BTreeSet<String>,
    /// The last entry does not open, so the ids are those of an earlier one.
    is_damaged: bool,
}

impl Roster {
    pub(crate) async fn load(repository: &Repository) -> Result<Roster> {
        // The listing only shortens the search.
        let listed = repository.store.list(ROSTER).await?;
        let mut last = listed.keys().filter_map(|name| number_of(name)).max().unwrap_or(0);
        while damage(repository.store.find(&object(last + 1)).await)?.is_ok() {
            last += 1;
        }

        let mut roster = Roster { last, ..Roster::default() };
        for number in (1..=last).rev() {
            if let Ok(entry) = damage(repository.read::<RosterEntry>(&object(number)).await)? {
                roster.ids.extend(entry.ids);
                break;
            }
            roster.is_damaged = true;
        }
        Ok(roster)
    }

    /// Fails if the latest backup may not be among the ids.
    pub(crate) fn check(&self) -> Result<()> {
        if !self.is_damaged {
            return Ok(());
        }
        Err(Error::Invalid(format!(
            "{} is damaged, so the latest backup is unknown: make a backup, or delete that object to rely on the \
             store's listing",
            object(self.last)
        )))
    }

    /// Adds an entry with the new backup `id` and those that were `found`, and without the `removed` ones.
    pub(crate) async fn enter(
        repository: &Repository,
        id: &str,
        found: &[String],
        removed: &BTreeSet<String>,
    ) -> Result<()> {
        let mut is_conditional = true;
        for _ in 0..ATTEMPTS {
            let Roster { last, mut ids, .. } = Roster::load(repository).await?;
            // It is there already if only the reply was lost.
            if !ids.insert(id.into()) {
                return Ok(());
            }
            ids.extend(found.iter().cloned());

            let name = object(last + 1);
            let entry = RosterEntry { ids: ids.difference(removed).cloned().collect() };
            let sealed = repository.sealer.seal(&name, &entry.encode_to_vec());
            if !is_conditional {
                return repository.store.put(&name, vec![sealed]).await;
            }

            match repository.store.put_new(&name, sealed).await {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                // Some stores have no conditional writes. Any other cause fails the plain write too.
                Err(_) => is_conditional = false,
            }
        }
        Err(Error::Invalid(format!("other backups keep taking the next entry in {ROSTER}/: run the command again")))
    }
}

fn object(number: u64) -> String {
    format!("{ROSTER}/{number:024}")
}

/// Far more than there can be is the name of a stray file.
fn number_of(name: &str) -> Option<u64> {
    name.parse::<u32>().ok().map(u64::from)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::repository::tests::in_memory;

    async fn ids(repository: &Repository) -> Vec<String> {
        Roster::load(repository).await.unwrap().ids.into_iter().collect()
    }

    #[tokio::test]
    async fn simultaneous_backups_are_all_entered_and_removed_ones_leave() {
        let repository = in_memory();
        let none = BTreeSet::new();
        let enter = |id| Roster::enter(&repository, id, &[], &none);
        futures::future::try_join_all(["a", "b", "c"].map(enter)).await.unwrap();
        assert_eq!(ids(&repository).await, ["a", "b", "c"]);

        Roster::enter(&repository, "d", &["old".into()], &BTreeSet::from(["a".into()])).await.unwrap();
        assert_eq!(ids(&repository).await, ["b", "c", "d", "old"]);
    }

    #[tokio::test]
    async fn a_damaged_last_entry_proves_nothing_until_the_next_backup() {
        let repository = in_memory();
        Roster::enter(&repository, "a", &[], &BTreeSet::new()).await.unwrap();
        repository.store.put(&object(2), vec!["damaged".into()]).await.unwrap();
        assert!(Roster::load(&repository).await.unwrap().check().is_err());

        Roster::enter(&repository, "c", &["b".into()], &BTreeSet::new()).await.unwrap();
        assert!(Roster::load(&repository).await.unwrap().check().is_ok());
        assert_eq!(ids(&repository).await, ["a", "b", "c"]);
    }
}
