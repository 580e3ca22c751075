//! The names of namespaces and tables, and the paths that stand for them. Pure.

use std::fmt;

use serde::{Deserialize, Serialize};
use weft_core::access::guard::tables;
pub(crate) use weft_core::access::guard::tables::follow;

use super::error::{Result, invalid};
use crate::path::components;

/// Leaves room for a suffix.
const MAX_NAME_BYTES: usize = 230;
const MAX_LEVELS: usize = 8;

/// The REST specification's `TableIdentifier`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TableName {
    /// The levels of its namespace.
    pub namespace: Vec<String>,
    /// Its name in that.
    pub name: String,
}

impl TableName {
    /// The table `name` in a namespace.
    pub fn new(namespace: &[String], name: &str) -> TableName {
        TableName { namespace: namespace.to_vec(), name: name.into() }
    }
}

impl fmt::Display for TableName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.namespace.join("."), self.name)
    }
}

/// A name as a file name.
pub(crate) fn escape(name: &str) -> Result<String> {
    let escaped = tables::escape(name);
    if !(1..=MAX_NAME_BYTES).contains(&escaped.len()) {
        return Err(invalid(format!("a name has 1 to {MAX_NAME_BYTES} bytes, of which a sign takes three")));
    }
    Ok(escaped)
}

/// `None` if no name is escaped so.
pub(crate) fn unescape(escaped: &str) -> Option<String> {
    let name = urlencoding::decode(&escaped.replace('~', "%")).ok()?.into_owned();
    (escape(&name).ok()? == escaped).then_some(name)
}

/// The directory of a namespace, from the warehouse.
pub(super) fn namespace_path(namespace: &[String]) -> Result<String> {
    if !(1..=MAX_LEVELS).contains(&namespace.len()) {
        return Err(invalid(format!("a namespace has 1 to {MAX_LEVELS} levels")));
    }
    namespace.iter().map(|level| Ok(format!("/{}", escape(level)?))).collect()
}

/// The way from one directory to another.
pub(super) fn relative(from: &str, to: &str) -> String {
    let shared = components(from).zip(components(to)).take_while(|(a, b)| a == b).count();
    let up = components(from).skip(shared).map(|_| "..");
    up.chain(components(to).skip(shared)).collect::<Vec<_>>().join("/")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_way_never_leaves_the_warehouse() {
        assert_eq!(relative("/a/b", "/a/c/t"), "../c/t");
        assert_eq!(follow("/a/b", "../c/t").unwrap(), "/a/c/t");
        assert_eq!(follow("/a", "../../b"), None);
    }

    proptest! {
        #[test]
        fn each_name_has_a_plain_file_name_of_its_own(name in "[a.~%/ 2Eé\u{1f}@]{1,8}") {
            let escaped = escape(&name).unwrap();
            prop_assert!(!escaped.starts_with('.') && !escaped.contains(['/', '%', ' ', '@']));
            prop_assert_eq!(unescape(&escaped), Some(name));
        }
    }
}
