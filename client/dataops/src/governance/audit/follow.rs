//! Reading the audit trail forwards from a cursor, for export.

use std::collections::VecDeque;
use std::fmt;
use std::str::FromStr;

use serde::{Serialize, Serializer};
use weft_client::fs::Fs;
use weft_client::governance::{Event, Standbys};

use super::{Filter, Origin, Record, Selector, Traced, trace, warnings};
use crate::error::{Error, Result};

/// A place in the trail. It stays valid across restarts and restores of the cluster. The default is the beginning.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cursor {
    /// The next positions among the accesses and among the changes.
    next: [u64; 2],
}

/// A record, and the cursor that leads to the records after it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Followed {
    /// The record.
    #[serde(flatten)]
    pub record: Record,
    /// Where its request came from.
    #[serde(flatten)]
    pub origin: Origin,
    /// Where to go on.
    pub cursor: Cursor,
}

/// Returns each record once, in the order in which the cluster stored them.
pub struct Follower {
    fs: Fs,
    selector: Selector,
    /// After the last event that was taken from `rings`.
    cursor: Cursor,
    rings: [Ring; 2],
    /// Taken from `rings`, and not selected yet. They stay here if a volume's path cannot be looked up.
    taken: Vec<(Cursor, Event)>,
    /// `None` until the first records are fetched.
    standbys: Option<Standbys>,
}

/// The events of one ring that have been fetched and not returned.
struct Ring {
    events: VecDeque<(u64, Event)>,
    next_page: u64,
}

impl Follower {
    /// Begins after `cursor`. The filter's `limit` is not used.
    ///
    /// # Errors
    /// The filter's path is malformed.
    pub fn new(fs: Fs, filter: &Filter, cursor: Cursor) -> Result<Follower> {
        let rings = cursor.next.map(|next_page| Ring { events: VecDeque::new(), next_page });
        Ok(Follower { fs, selector: Selector::new(filter)?, cursor, rings, taken: Vec::new(), standbys: None })
    }

    /// The next records; none once it has reached the end of the trail. It may then be called again.
    pub async fn next_records(&mut self) -> Result<Vec<Followed>> {
        if self.standbys.is_none() {
            self.standbys = Some(Box::pin(self.fs.client().read_only_copies()).await?);
        }

        // A volume may have been rolled back since the last call.
        self.selector.forget_volumes();
        self.selector.since_ms(&self.fs).await?;
        loop {
            if self.taken.is_empty() {
                self.fetch().await?;
                self.taken = self.merge();
            }
            if self.taken.is_empty() {
                return Ok(Vec::new());
            }

            let selected = self.selector.select(&self.fs, self.taken.clone()).await?;
            self.taken.clear();
            if !selected.is_empty() {
                let followed = |(cursor, event)| {
                    let Traced { record, origin } = trace(event);
                    Followed { record, origin, cursor }
                };
                return Ok(selected.into_iter().map(followed).collect());
            }
        }
    }

    /// As [`super::Findings::warnings`], for the records so far.
    pub fn warnings(&self) -> Vec<&'static str> {
        let mut all = self.selector.doubts.warnings();
        let Some(standbys) = &self.standbys else { return all };
        if !standbys.sites.is_empty() {
            all.push(warnings::STANDBYS);
        }
        if standbys.deferred > 0 {
            all.push(warnings::DEFERRED);
        }
        all
    }

    /// Afterwards a ring is empty only if it has no more events for this user.
    async fn fetch(&mut self) -> Result<()> {
        for (ring, changes) in self.rings.iter_mut().zip([false, true]) {
            while ring.events.is_empty() {
                let (events, next) = self.fs.client().audit_from(changes, ring.next_page).await?;
                if next < ring.next_page {
                    return Err(Error::Invalid(format!("{} is not a cursor of this cluster's trail", self.cursor)));
                }

                ring.events.extend(events);
                if std::mem::replace(&mut ring.next_page, next) == next {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Takes events from both rings in the order of their times, until one ring needs another page.
    fn merge(&mut self) -> Vec<(Cursor, Event)> {
        let mut taken = Vec::new();
        loop {
            let fronts = (0..2).filter_map(|nth| Some((self.rings[nth].events.front()?.1.time_ms, nth)));
            let Some((_, nth)) = fronts.min() else { return taken };
            let Some((position, event)) = self.rings[nth].events.pop_front() else { return taken };

            self.cursor.next[nth] = position + 1;
            taken.push((self.cursor, event));
            if self.rings[nth].events.is_empty() {
                return taken;
            }
        }
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.next[0], self.next[1])
    }
}

impl FromStr for Cursor {
    type Err = Error;

    /// Also accepts it in quotes, as `jq` prints it, and nothing at all for the beginning.
    fn from_str(text: &str) -> Result<Cursor> {
        let bare = text.trim().trim_matches('"');
        if bare.is_empty() {
            return Ok(Cursor::default());
        }

        let parse = |(accesses, changes): (&str, &str)| Some([accesses.parse().ok()?, changes.parse().ok()?]);
        let next = bare.split_once('-').and_then(parse);
        let malformed = || Error::Invalid(format!("{text:?} is not a cursor: give the `cursor` of the last record"));
        Ok(Cursor { next: next.ok_or_else(malformed)? })
    }
}

impl Serialize for Cursor {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_cursor_is_read_as_it_is_printed_and_saved(next: [u64; 2], other: String) {
            let cursor = Cursor { next };
            for text in [cursor.to_string(), format!("\"{cursor}\"\r\n")] {
                prop_assert_eq!(text.parse::<Cursor>().unwrap(), cursor);
            }
            let with_suffix = format!("{cursor}x{other}");
            prop_assert!(with_suffix.parse::<Cursor>().is_err());
        }
    }
}
