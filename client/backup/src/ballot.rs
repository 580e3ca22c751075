//! Decides which command writes an entry of the roster.
//!
//! A conditional write does that, but a store may ignore the condition, and one machine's settings may switch it off.
//! Such commands use single-decree Paxos over objects that are read by name, so that all write the same bytes. Each
//! ballot has at most one owner, which votes for the latest earlier vote, or else for its own value. The vote is chosen
//! if the next ballot has not begun after it was written: every later owner then finds it.
//!
//! The two ways exclude each other as in Dekker's algorithm: each writes its flag, and then looks for the other's.
//! Flags and ballots are deleted only once the entry exists, so a command looks for the entry last.

use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;

use crate::error::{Error, Result, damage};
use crate::format::ROSTER;
use crate::roster::overtaken;
use crate::seal::random;
use crate::store::Store;

/// How many ballots a command may lose, and how often it looks for another's conditional write.
const ATTEMPTS: u32 = 20;
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The flag of commands that rely on a conditional write. That of the others is the first ballot's [`BEGUN`].
const CONDITIONAL: &str = "conditional";
/// Reserves room for the entry, so that its vote does not take the last.
const ROOM: &str = "room";
/// The objects of a ballot.
const BEGUN: &str = "begun";
const VOTE: &str = "vote";
/// A contender's id has this many digits, in this radix.
const ID_DIGITS: usize = 12;
const ID_RADIX: u8 = 8;

/// One command's part in deciding one entry.
pub(crate) struct Ballots<'a> {
    store: &'a Store,
    entry: String,
    /// The first ballot that is not known to have begun.
    unused: u32,
    flags: Vec<String>,
}

impl<'a> Ballots<'a> {
    pub(crate) fn new(store: &'a Store, entry: String) -> Self {
        Ballots { store, entry, unused: 0, flags: Vec::new() }
    }

    /// Writes the entry, and returns whether it is `own`. Otherwise it is that of another command, which may have been
    /// killed.
    pub(crate) async fn decide(mut self, own: Bytes) -> Result<bool> {
        let has_conditions = has_conditions(self.store).await;
        if has_conditions {
            self.raise(CONDITIONAL).await?;
        }

        let mut earlier = None;
        if !has_conditions || self.has_begun(0).await? {
            let proposed = self.propose(&own).await;
            let _ = self.store.delete(&self.object(ROOM)).await;
            earlier = proposed?;
        }

        let chosen = earlier.as_ref().unwrap_or(&own);
        let found = if has_conditions { self.create(chosen).await? } else { self.overwrite(chosen).await? };
        self.clean_up().await;

        // A sealed value is unique.
        Ok(found.or(earlier).is_none_or(|value| !own.is_empty() && value == own))
    }

    /// Writes the entry if a command has voted for one, and may have failed since.
    pub(crate) async fn finish(mut self) -> Result<()> {
        self.skip_begun().await?;
        if let Some((_, vote)) = self.vote_before(self.unused).await? {
            self.decide(vote).await?;
        }
        Ok(())
    }

    /// Returns `None` if `own` is chosen, or else the earlier vote that is.
    async fn propose(&mut self, own: &Bytes) -> Result<Option<Bytes>> {
        for attempt in 1..=ATTEMPTS {
            if let Ok(written) = damage(self.store.get(&self.entry).await)? {
                return Ok(Some(written));
            }

            self.skip_begun().await?;
            let number = self.unused;
            // A full store has no room to repeat a vote.
            if let Some((cast_in, vote)) = self.vote_before(number).await?
                && !self.has_begun(cast_in + 1).await?
            {
                return Ok(Some(vote));
            }

            self.write(ROOM, own).await?;
            self.unused += 1;
            if self.acquire(number).await? {
                let earlier = self.vote_before(number).await?.map(|(_, vote)| vote);
                self.write(&format!("{number}.{VOTE}"), earlier.as_ref().unwrap_or(own)).await?;
                if !self.has_begun(number + 1).await? {
                    return Ok(earlier);
                }
            }
            tokio::time::sleep(Duration::from_millis(random::<1>()[0].into()) * attempt * attempt).await;
        }
        Err(overtaken())
    }

    /// Raises a flag for each digit of a random id. Two commands differ in some digit, and the later one to write that
    /// finds the other's. Flags are empty, so they fit into a full store, and a repeated write changes nothing.
    async fn acquire(&mut self, number: u32) -> Result<bool> {
        self.write(&format!("{number}.{BEGUN}"), &Bytes::new()).await?;

        for (position, byte) in random::<ID_DIGITS>().into_iter().enumerate() {
            let mut others: Vec<String> = (0..ID_RADIX).map(|digit| format!("{number}.{position}-{digit}")).collect();
            let own = others.remove(usize::from(byte % ID_RADIX));
            self.raise(&own).await?;
            if try_join_all(others.iter().map(|flag| self.read(flag))).await?.iter().any(Option::is_some) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Writes the entry on the condition that it is absent. Returns it if it was not.
    async fn create(&self, chosen: &Bytes) -> Result<Option<Bytes>> {
        let is_new = match self.store.put_new(&self.entry, chosen.clone()).await {
            // Only the reply may have been lost, and `object_store` repeats no conditional write.
            Err(Error::Store { .. }) => self.store.put_new(&self.entry, chosen.clone()).await?,
            created => created?,
        };
        if is_new { Ok(None) } else { self.store.get(&self.entry).await.map(Some) }
    }

    /// As [`Ballots::create`], without a condition.
    async fn overwrite(&self, chosen: &Bytes) -> Result<Option<Bytes>> {
        for _ in 0..ATTEMPTS {
            let is_contested = self.read(CONDITIONAL).await?.is_some();
            if let Ok(found) = damage(self.store.get(&self.entry).await)? {
                return Ok(Some(found));
            } else if !is_contested {
                return self.store.put(&self.entry, vec![chosen.clone()]).await.map(|()| None);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        Err(Error::Invalid(format!(
            "another command has begun a conditional write, which this machine cannot finish: run this one where \
             conditional writes are on or, if no other is running, delete the object {}",
            self.object(CONDITIONAL)
        )))
    }

    /// What stays does no harm.
    async fn clean_up(&self) {
        let ballots = (0..self.unused).flat_map(|number| [VOTE, BEGUN].map(|part| format!("{number}.{part}")));
        for part in self.flags.iter().cloned().chain(ballots).collect::<Vec<_>>() {
            let _ = self.store.delete(&self.object(&part)).await;
        }
    }

    async fn skip_begun(&mut self) -> Result<()> {
        while self.has_begun(self.unused).await? {
            self.unused += 1;
        }
        Ok(())
    }

    async fn has_begun(&self, number: u32) -> Result<bool> {
        Ok(self.read(&format!("{number}.{BEGUN}")).await?.is_some())
    }

    /// The latest vote before a ballot, with the number of its own.
    async fn vote_before(&self, number: u32) -> Result<Option<(u32, Bytes)>> {
        for earlier in (0..number).rev() {
            if let Some(vote) = self.read(&format!("{earlier}.{VOTE}")).await? {
                return Ok(Some((earlier, vote)));
            }
        }
        Ok(None)
    }

    async fn raise(&mut self, flag: &str) -> Result<()> {
        self.flags.push(flag.into());
        self.write(flag, &Bytes::new()).await
    }

    async fn read(&self, part: &str) -> Result<Option<Bytes>> {
        Ok(damage(self.store.get(&self.object(part)).await)?.ok())
    }

    async fn write(&self, part: &str, data: &Bytes) -> Result<()> {
        self.store.put(&self.object(part), vec![data.clone()]).await
    }

    fn object(&self, part: &str) -> String {
        format!("{}.{part}", self.entry)
    }
}

/// Whether the store refuses to create an object that exists. Some refuse any condition, and some ignore it.
async fn has_conditions(store: &Store) -> bool {
    // The first attempt may create it.
    for _ in 0..2 {
        if matches!(store.put_new(&format!("{ROSTER}/probe"), Bytes::new()).await, Ok(false)) {
            return true;
        }
    }
    false
}
