//! Consensus on an entry of the roster, for a store without conditional writes. All commands then write the same bytes,
//! so a late write does no harm.
//!
//! It is single-decree Paxos over objects that are read by name. Lamport's splitter gives each ballot at most one
//! owner, which votes for the latest earlier vote, or else for its own value. The vote is chosen if the next ballot has
//! not begun after it was written: every later owner then finds it. A killed command holds up no other.

use std::time::Duration;

use bytes::Bytes;

use crate::error::{Result, damage};
use crate::roster::overtaken;
use crate::seal::random;
use crate::store::Store;

/// How many ballots a command may lose.
const ATTEMPTS: u32 = 20;

/// Proposes `own` for the object `name`. Returns `None` if that is chosen, or else the earlier vote that is.
pub(crate) async fn propose(store: &Store, name: &str, own: &Bytes) -> Result<Option<Bytes>> {
    // A copy of a repository may have the entry without its ballots.
    if let Ok(written) = damage(store.get(name).await)? {
        return Ok(Some(written));
    }

    let ballots = Ballots { store, name };
    let mut number = 0;
    for attempt in 1..=ATTEMPTS {
        while ballots.has_begun(number).await? {
            number += 1;
        }

        if ballots.acquire(number, own).await? {
            let earlier = ballots.vote_before(number).await?;
            ballots.write(number, VOTE, earlier.as_ref().unwrap_or(own)).await?;
            if !ballots.has_begun(number + 1).await? {
                // It leaves a store that is nearly full room for the entry. If it stays, it does no harm.
                let _ = store.delete(&ballots.object(number, OWNER)).await;
                return Ok(earlier);
            }
        }
        tokio::time::sleep(Duration::from_millis(random::<1>()[0].into()) * attempt).await;
    }
    Err(overtaken())
}

/// The objects of a ballot.
const OWNER: &str = "owner";
const BEGUN: &str = "begun";
const VOTE: &str = "vote";

struct Ballots<'a> {
    store: &'a Store,
    name: &'a str,
}

impl Ballots<'_> {
    /// The splitter. A command goes by its value: a sealed one is unique, and an empty one fits into a full store.
    async fn acquire(&self, number: u32, own: &Bytes) -> Result<bool> {
        self.write(number, OWNER, own).await?;
        if self.has_begun(number).await? {
            return Ok(false);
        }

        self.write(number, BEGUN, &Bytes::new()).await?;
        Ok(self.read(number, OWNER).await?.as_ref() == Some(own))
    }

    async fn has_begun(&self, number: u32) -> Result<bool> {
        Ok(self.read(number, BEGUN).await?.is_some())
    }

    async fn vote_before(&self, number: u32) -> Result<Option<Bytes>> {
        for earlier in (0..number).rev() {
            if let Some(vote) = self.read(earlier, VOTE).await? {
                return Ok(Some(vote));
            }
        }
        Ok(None)
    }

    async fn read(&self, number: u32, part: &str) -> Result<Option<Bytes>> {
        Ok(damage(self.store.get(&self.object(number, part)).await)?.ok())
    }

    async fn write(&self, number: u32, part: &str, data: &Bytes) -> Result<()> {
        self.store.put(&self.object(number, part), vec![data.clone()]).await
    }

    fn object(&self, number: u32, part: &str) -> String {
        format!("{}.{number}.{part}", self.name)
    }
}
