//! No id names two things, however often the cluster returns to an older copy.

use std::collections::BTreeMap;
use std::fmt::Display;

use crate::run::Violation;

/// The invariant's name in violation reports.
pub const INVARIANT: &str = "no id names two things";

/// What each id has named so far, by kind and id.
#[derive(Debug, Default)]
pub struct Names(BTreeMap<(&'static str, String), String>);

impl Names {
    /// Records that an id of some kind names `thing`.
    ///
    /// # Errors
    /// It has named something else.
    pub fn note(&mut self, kind: &'static str, id: impl Display, thing: &str) -> Result<(), Violation> {
        match self.0.insert((kind, id.to_string()), thing.to_string()) {
            Some(before) if before != thing => {
                Err(Violation { invariant: INVARIANT, what: format!("{kind} {id} named {before}, and now {thing}") })
            }
            _ => Ok(()),
        }
    }
}
