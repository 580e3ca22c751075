//! `PATH@REF`: how users name a version.

use std::fmt;
use std::str::FromStr;

use crate::error::{Error, Result};
use crate::path;

/// The alias that `publish` maintains.
pub(crate) const LATEST: &str = "latest";
const MAX_ALIAS: usize = 64;

/// A version, or an alias such as `latest`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ref {
    /// A version number.
    Version(u64),
    /// An alias, without its `@`.
    Alias(String),
}

/// A path and a version in it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reference {
    /// The path that holds all versions.
    pub path: String,
    /// The version.
    pub at: Ref,
}

impl Ref {
    /// The newest version.
    pub fn latest() -> Ref {
        Ref::Alias(LATEST.into())
    }
}

impl Reference {
    /// The path and the number, for a step that is final and so takes no alias that may have moved.
    pub fn exact(self) -> Result<(String, u64)> {
        match self.at {
            Ref::Version(version) => Ok((self.path, version)),
            Ref::Alias(_) => Err(Error::Invalid(format!("name the version by its number, such as {}@3", self.path))),
        }
    }
}

/// An alias without its optional `@`. It begins with a letter, so that it is never taken for a version.
pub(super) fn parse_alias(given: &str) -> Result<&str> {
    let name = given.strip_prefix('@').unwrap_or(given);
    let allowed = |letter: char| letter.is_ascii_alphanumeric() || "._-".contains(letter);
    if name.starts_with(|first: char| first.is_ascii_alphabetic())
        && name.len() <= MAX_ALIAS
        && name.chars().all(allowed)
    {
        return Ok(name);
    }
    Err(Error::Invalid(format!(
        "{given:?} is not an alias: use a letter followed by letters, digits, `.`, `_` or `-`, at most {MAX_ALIAS} in all"
    )))
}

/// The number in the name of a version's directory, or in the target of an alias.
pub(super) fn parse_version(name: &[u8]) -> Option<u64> {
    let text = str::from_utf8(name).ok()?;
    text.parse().ok().filter(|version: &u64| version.to_string() == text)
}

impl FromStr for Ref {
    type Err = Error;

    fn from_str(text: &str) -> Result<Ref> {
        let text = text.trim();
        match text.trim_start_matches('@').parse() {
            Ok(version) => Ok(Ref::Version(version)),
            Err(_) => Ok(Ref::Alias(parse_alias(text)?.into())),
        }
    }
}

impl FromStr for Reference {
    type Err = Error;

    /// Accepts `PATH@REF`, `PATH/@REF` as on a mount, and `PATH` for the latest version.
    fn from_str(text: &str) -> Result<Reference> {
        let whole = path::normalize(text)?;
        match whole.rsplit_once('@').filter(|(_, at)| !at.contains('/')) {
            Some((path, at)) => Ok(Reference { path: path::normalize(path)?, at: at.parse()? }),
            None => Ok(Reference { path: whole, at: Ref::latest() }),
        }
    }
}

impl fmt::Display for Ref {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Ref::Version(version) => version.fmt(f),
            Ref::Alias(name) => f.write_str(name),
        }
    }
}

impl fmt::Display for Reference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.path, self.at)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn references_are_accepted_as_people_type_them() {
        for (given, meant) in [
            ("/m/churn@7", "/m/churn@7"),
            ("/m/churn/@champion/", "/m/churn@champion"),
            ("weft:///m/churn", "/m/churn@latest"),
            ("/home/ada@example.org/m", "/home/ada@example.org/m@latest"),
        ] {
            assert_eq!(given.parse::<Reference>().unwrap().to_string(), meant);
        }
        for bad in ["m@1", "/m@", "/m@1a", "/m@-1", "/m@a b", "/m@99999999999999999999"] {
            assert!(matches!(bad.parse::<Reference>(), Err(Error::Invalid(_))), "{bad}");
        }
    }

    proptest! {
        #[test]
        fn any_reference_that_parses_survives_printing(text in "[/@a1. é-]{0,12}") {
            if let Ok(reference) = text.parse::<Reference>() {
                prop_assert_eq!(reference.to_string().parse::<Reference>().unwrap(), reference);
            }
        }
    }
}
