//! A log of a repository's backups and prunes, which is read by name. Locks make commands take turns, but rest on
//! listings and timeouts. The roster keeps backups whole without either.
//!
//! Invariants:
//! - Entries are numbered from 1 without a gap, and are never deleted. The last is the one whose successor is absent.
//! - A backup is entered after its manifest, and only if no prune has made an entry since it began.
//! - A prune deletes only what it has condemned, in an entry that directly follows the last one that it knew.
//! - A backup uses nothing that is condemned, so a prune may resume after any pause.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;

use crate::ballot::Ballots;
use crate::error::{Error, Result, damage};
use crate::format::{ROSTER, RosterEntry};
use crate::repository::Repository;
use crate::store::Store;

/// How often a backup may find that another has taken its number.
const ATTEMPTS: u32 = 100;

/// The last entry of a repository's roster.
#[derive(Default)]
pub(crate) struct Roster {
    /// 0 if there is none.
    pub(crate) last: u64,
    /// Some of these backups may have been removed.
    pub(crate) ids: BTreeSet<String>,
    /// The number of the last entry that a prune made.
    last_prune: u64,
    /// The packs and layers that a prune may still delete, as names of objects.
    pub(crate) condemned: BTreeSet<String>,
    /// Unless it is intact, the fields above are those of an earlier entry.
    condition: Condition,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Condition {
    #[default]
    Intact,
    /// See [`Roster::block`].
    Blocked,
    Damaged,
}

/// How the attempt to enter a backup has ended.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    Entered,
    /// A prune has seen its manifest, and treated it like any other.
    Kept,
    /// A prune has run, and the roster does not have it.
    Missed,
}

impl Roster {
    pub(crate) async fn load(repository: &Repository) -> Result<Roster> {
        let store = &repository.store;
        let last = last_number(store).await?;

        let mut roster = Roster { last, ..Roster::default() };
        for number in (1..=last).rev() {
            if let Some(entry) = read(repository, number).await? {
                roster.ids.extend(entry.ids);
                roster.last_prune = entry.last_prune;
                roster.condemned.extend(entry.condemned);
                break;
            }

            let is_empty = matches!(damage(store.size(&object(number)).await)?, Ok(0));
            roster.condition = roster.condition.max(if is_empty { Condition::Blocked } else { Condition::Damaged });
        }
        Ok(roster)
    }

    /// Writes the entry that a failed command has left undecided. It would otherwise displace the caller's.
    pub(crate) async fn settle(store: &Store) -> Result<()> {
        Ballots::new(store, object(last_number(store).await? + 1)).finish().await
    }

    /// Fails if the latest backup may not be among the ids.
    pub(crate) fn check(&self) -> Result<()> {
        if self.condition != Condition::Damaged {
            return Ok(());
        }
        Err(Error::Invalid(format!(
            "{} is damaged, so the latest backup is unknown: make a backup. To rely on the store's listing, delete \
             that object, or restore with --skip-damaged",
            object(self.last)
        )))
    }

    pub(crate) fn is_blocked(&self) -> bool {
        self.condition == Condition::Blocked
    }

    /// Whether a prune has run without knowing of the backup `id`, which began after the entry `began`. Its manifest
    /// then does not count. One that a prune has removed does, as in a copy of the repository that deletes nothing.
    pub(crate) async fn has_missed(&self, repository: &Repository, id: &str, began: u64) -> Result<bool> {
        if self.last_prune <= began || self.ids.contains(id) {
            return Ok(false);
        }

        for number in began + 1..=self.last_prune {
            let Some(entry) = read(repository, number).await? else { continue };
            if entry.ids.iter().any(|entered| entered == id) {
                return Ok(false);
            } else if entry.last_prune > began {
                break;
            }
        }
        Ok(true)
    }

    /// Enters the backup `id`, which began with this roster, and the others that it has `found`. Drops the `gone` ones.
    pub(crate) async fn enter(
        &self,
        repository: &Repository,
        id: &str,
        found: &[String],
        gone: &BTreeSet<String>,
    ) -> Result<Standing> {
        for _ in 0..ATTEMPTS {
            let mut now = Roster::load(repository).await?;
            if now.last > self.last && now.condition != Condition::Intact {
                return Err(overtaken());
            } else if now.last_prune > self.last {
                return Ok(if now.ids.contains(id) { Standing::Kept } else { Standing::Missed });
            }

            now.ids.retain(|known| !gone.contains(known));
            now.ids.extend(found.iter().cloned());
            now.ids.insert(id.into());
            let sealed = now.seal(repository);
            if now.append(&repository.store, sealed).await? {
                return Ok(Standing::Entered);
            }
        }
        Err(Error::Invalid(format!("other backups keep taking the next entry in {ROSTER}/: run the command again")))
    }

    /// Stores the ids and the condemned objects as a prune's entry. Fails if another command has made one meanwhile.
    pub(crate) async fn record_prune(&mut self, repository: &Repository) -> Result<()> {
        self.last_prune = self.last + 1;
        let sealed = self.seal(repository);
        if !self.append(&repository.store, sealed).await? {
            return Err(overtaken());
        }
        self.condition = Condition::Intact;
        Ok(())
    }

    /// Stands in for [`Roster::record_prune`] in a full store, which still takes an empty object. What is condemned is
    /// then unknown, so no backup may run until a prune has recorded it.
    pub(crate) async fn block(&mut self, store: &Store) -> Result<()> {
        if !self.append(store, Bytes::new()).await? {
            return Err(overtaken());
        }
        self.condition = Condition::Blocked;
        Ok(())
    }

    /// The next entry.
    fn seal(&self, repository: &Repository) -> Bytes {
        let entry = RosterEntry {
            ids: self.ids.iter().cloned().collect(),
            last_prune: self.last_prune,
            condemned: self.condemned.iter().cloned().collect(),
        };
        repository.sealer.seal(&object(self.last + 1), &entry.encode_to_vec())
    }

    /// Returns `false` if another command has taken the next number.
    async fn append(&mut self, store: &Store, data: Bytes) -> Result<bool> {
        let is_own = Ballots::new(store, object(self.last + 1)).decide(data).await?;
        self.last += u64::from(is_own);
        Ok(is_own)
    }
}

/// The error of a command that has met another in the roster.
pub(crate) fn overtaken() -> Error {
    Error::Invalid(
        "a prune and another command ran at the same time despite their locks, so this one has stopped: run it again"
            .into(),
    )
}

async fn last_number(store: &Store) -> Result<u64> {
    // The listing only shortens the search.
    let listed = store.list(ROSTER).await?;
    let mut last = listed.keys().filter_map(|name| number_of(name)).max().unwrap_or(0);
    while damage(store.find(&object(last + 1)).await)?.is_ok() {
        last += 1;
    }
    Ok(last)
}

/// `None` if it does not open.
async fn read(repository: &Repository, number: u64) -> Result<Option<RosterEntry>> {
    Ok(damage(repository.read(&object(number)).await)?.ok())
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
    use crate::format::{BACKUPS, Manifest};
    use crate::repository::tests::in_memory;
    use crate::transfer::Transfer;

    async fn load(repository: &Repository) -> Roster {
        Roster::load(repository).await.unwrap()
    }

    async fn ids(repository: &Repository) -> Vec<String> {
        load(repository).await.ids.into_iter().collect()
    }

    async fn enter(began: &Roster, repository: &Repository, id: &str) -> Result<Standing> {
        began.enter(repository, id, &[], &BTreeSet::new()).await
    }

    #[tokio::test]
    async fn simultaneous_backups_are_all_entered_and_removed_ones_leave() {
        let repository = in_memory();
        let began = load(&repository).await;
        futures::future::try_join_all(["a", "b", "c"].map(|id| enter(&began, &repository, id))).await.unwrap();
        assert_eq!(ids(&repository).await, ["a", "b", "c"]);

        began.enter(&repository, "d", &["old".into()], &BTreeSet::from(["a".into()])).await.unwrap();
        assert_eq!(ids(&repository).await, ["b", "c", "d", "old"]);
    }

    #[tokio::test]
    async fn a_damaged_last_entry_proves_nothing_until_the_next_backup() {
        let repository = in_memory();
        enter(&Roster::default(), &repository, "a").await.unwrap();
        repository.store.put(&object(2), vec!["damaged".into()]).await.unwrap();
        let began = load(&repository).await;
        assert!(began.check().is_err());

        began.enter(&repository, "c", &["b".into()], &BTreeSet::new()).await.unwrap();
        assert!(load(&repository).await.check().is_ok());
        assert_eq!(ids(&repository).await, ["a", "b", "c"]);
    }

    #[tokio::test]
    async fn of_a_prune_and_a_backup_that_overlap_the_later_stops() {
        let repository = in_memory();
        let mut prune = load(&repository).await;
        enter(&Roster::default(), &repository, "a").await.unwrap();
        assert!(prune.record_prune(&repository).await.is_err());

        let backup = load(&repository).await;
        let mut prune = load(&repository).await;
        prune.block(&repository.store).await.unwrap();
        assert!(load(&repository).await.is_blocked());
        assert!(enter(&backup, &repository, "b").await.is_err());

        prune.ids.insert("seen".into());
        prune.record_prune(&repository).await.unwrap();
        assert_eq!(enter(&backup, &repository, "b").await.unwrap(), Standing::Missed);
        assert_eq!(enter(&backup, &repository, "seen").await.unwrap(), Standing::Kept);
    }

    #[tokio::test]
    async fn the_vote_of_a_killed_command_becomes_the_entry_and_leaves_no_parts() {
        let repository = in_memory();
        let vote = Roster { ids: BTreeSet::from(["killed".into()]), ..Roster::default() }.seal(&repository);
        let parts = ["room", "0.begun", "0.vote"].map(|part| format!("{}.{part}", object(1)));
        for part in &parts {
            repository.store.put(part, vec![vote.clone()]).await.unwrap();
        }

        Roster::settle(&repository.store).await.unwrap();
        assert_eq!(ids(&repository).await, ["killed"]);
        for part in &parts {
            assert!(repository.store.find(part).await.is_err(), "{part}");
        }
    }

    #[tokio::test]
    async fn a_manifest_counts_unless_a_prune_has_missed_it() {
        let repository = in_memory();
        let [removed, missed, old, later] = ["a", "b", "c", "d"].map(|digit| digit.repeat(24));
        enter(&Roster::default(), &repository, &removed).await.unwrap();
        let mut prune = load(&repository).await;
        prune.ids.clear();
        prune.record_prune(&repository).await.unwrap();

        for (id, sequence, roster) in [(&removed, 1, 0), (&missed, 2, 1), (&later, 3, 2), (&old, 0, 0)] {
            let manifest = Manifest { sequence, roster, ..Manifest::default() };
            repository.write(&format!("{BACKUPS}/{id}"), manifest, &Transfer::default()).await.unwrap();
        }
        assert_eq!(repository.ids().await.unwrap(), [removed, later, old]);
    }
}
