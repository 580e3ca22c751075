//! Consensus on an entry of the roster. All commands then write the same bytes, so a late write does no harm. It needs
//! no conditional write, which a store may ignore, and one machine's settings may switch off.
//!
//! It is single-decree Paxos over objects that are read by name. Each ballot has at most one owner, which votes for the
//! latest earlier vote, or else for its own value. The vote is chosen if the next ballot has not begun after it was
//! written: every later owner then finds it. A killed command holds up no other.

use std::time::Duration;

use bytes::Bytes;

use crate::error::{Error, Result, damage};
use crate::roster::overtaken;
use crate::seal::random;
use crate::store::Store;

/// How many ballots a command may lose.
const ATTEMPTS: u32 = 20;

/// The objects of a ballot.
const OWNER: &str = "owner";
const BEGUN: &str = "begun";
const VOTE: &str = "vote";

/// One command's part in the ballots for one entry.
pub(crate) struct Ballots<'a> {
    store: &'a Store,
    entry: String,
    written: Vec<String>,
}

impl<'a> Ballots<'a> {
    pub(crate) fn new(store: &'a Store, entry: String) -> Self {
        Ballots { store, entry, written: Vec::new() }
    }

    /// Writes the entry, and returns whether it is `own`. Otherwise it is that of another command, which may have been
    /// killed.
    pub(crate) async fn decide(mut self, own: Bytes) -> Result<bool> {
        let earlier = self.propose(&own).await?;
        // A sealed value is unique.
        let is_own = |value: &Bytes| !own.is_empty() && *value == own;

        // Once the entry exists, its ballots are deleted and prove nothing.
        let found = match self.get(&self.entry).await? {
            None => self.create(earlier.as_ref().unwrap_or(&own)).await?,
            found => found,
        };

        for object in &self.written {
            // If it stays, it does no harm.
            let _ = self.store.delete(object).await;
        }
        Ok(found.or(earlier).as_ref().is_none_or(is_own))
    }

    /// Writes the entry if a command has voted for one, and may have failed since.
    pub(crate) async fn finish(self) -> Result<()> {
        let unused = self.first_unused(0).await?;
        if let Some(vote) = self.vote_before(unused).await? {
            self.decide(vote).await?;
        }
        Ok(())
    }

    /// Returns `None` if `own` is chosen, or else the earlier vote that is.
    async fn propose(&mut self, own: &Bytes) -> Result<Option<Bytes>> {
        let mut number = 0;
        for attempt in 1..=ATTEMPTS {
            number = self.first_unused(number).await?;
            // The two ways to own a ballot do not exclude each other, so empty entries have the odd ones.
            while number.is_multiple_of(2) == own.is_empty() {
                self.write(number, BEGUN, Bytes::new()).await?;
                number = self.first_unused(number + 1).await?;
            }

            let is_owner =
                if own.is_empty() { self.acquire_when_full(number).await? } else { self.acquire(number, own).await? };
            if is_owner {
                let earlier = self.vote_before(number).await?;
                self.write(number, VOTE, earlier.as_ref().unwrap_or(own).clone()).await?;
                if !self.has_begun(number + 1).await? {
                    let _ = self.store.delete(&self.object(number, OWNER)).await;
                    return Ok(earlier);
                }
            }
            tokio::time::sleep(Duration::from_millis(random::<1>()[0].into()) * attempt).await;
        }
        Err(overtaken())
    }

    /// Lamport's splitter. The id includes the value, to reserve room for the entry in a store that is nearly full.
    async fn acquire(&mut self, number: u32, own: &Bytes) -> Result<bool> {
        let id = Bytes::from([&random::<16>()[..], own].concat());
        self.write(number, OWNER, id.clone()).await?;
        if self.has_begun(number).await? {
            return Ok(false);
        }

        self.write(number, BEGUN, Bytes::new()).await?;
        Ok(self.get(&self.object(number, OWNER)).await? == Some(id))
    }

    /// A full store takes only empty objects, so each bit of the id is one. Two commands differ in some bit, and the
    /// later one to write that finds the other's.
    async fn acquire_when_full(&mut self, number: u32) -> Result<bool> {
        self.write(number, BEGUN, Bytes::new()).await?;

        let id = u64::from_be_bytes(random());
        for position in 0..u64::BITS {
            let bit = (id >> position) & 1;
            self.write(number, &format!("bit{position}-{bit}"), Bytes::new()).await?;
            if self.get(&self.object(number, &format!("bit{position}-{}", 1 - bit))).await?.is_some() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the entry if another command has written it first. The condition serves where a cache, as in NFS, has
    /// hidden that command's ballot.
    async fn create(&self, chosen: &Bytes) -> Result<Option<Bytes>> {
        match self.store.put_new(&self.entry, chosen.clone()).await {
            Ok(true) => Ok(None),
            Ok(false) => self.store.get(&self.entry).await.map(Some),
            Err(Error::Store { .. }) => self.store.put(&self.entry, vec![chosen.clone()]).await.map(|()| None),
            Err(error) => Err(error),
        }
    }

    async fn first_unused(&self, mut number: u32) -> Result<u32> {
        while self.has_begun(number).await? {
            number += 1;
        }
        Ok(number)
    }

    async fn has_begun(&self, number: u32) -> Result<bool> {
        Ok(self.get(&self.object(number, BEGUN)).await?.is_some())
    }

    async fn vote_before(&self, number: u32) -> Result<Option<Bytes>> {
        for earlier in (0..number).rev() {
            if let Some(vote) = self.get(&self.object(earlier, VOTE)).await? {
                return Ok(Some(vote));
            }
        }
        Ok(None)
    }

    async fn get(&self, object: &str) -> Result<Option<Bytes>> {
        Ok(damage(self.store.get(object).await)?.ok())
    }

    async fn write(&mut self, number: u32, part: &str, data: Bytes) -> Result<()> {
        let object = self.object(number, part);
        self.store.put(&object, vec![data]).await?;
        self.written.push(object);
        Ok(())
    }

    fn object(&self, number: u32, part: &str) -> String {
        format!("{}.{number}.{part}", self.entry)
    }
}
