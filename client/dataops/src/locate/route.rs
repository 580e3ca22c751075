//! Paths of which some names may be hidden.

use weft_client::Name;

use crate::path::components;

/// Stands for a hidden name.
const HIDDEN: &str = "…";

/// The names of a path, with `None` for each that the caller does not know.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Route(Vec<Option<String>>);

impl Route {
    /// A name that is not UTF-8 counts as hidden: no text leads through it.
    pub(crate) fn of(path: &[Option<Name>]) -> Route {
        let text = |name: &Option<Name>| String::from_utf8(name.as_ref()?.as_bytes().to_vec()).ok();
        Route(path.iter().map(text).collect())
    }

    pub(crate) fn parse(path: &str) -> Route {
        Route(components(path).map(|name| Some(name.to_string())).collect())
    }

    pub(crate) fn depth(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn is_whole(&self) -> bool {
        self.0.iter().all(Option::is_some)
    }

    /// The last name, if there is one and it is known.
    pub(crate) fn name(&self) -> Option<&str> {
        self.0.last()?.as_deref()
    }

    pub(crate) fn join(&self, below: &Route) -> Route {
        Route(self.0.iter().chain(&below.0).cloned().collect())
    }

    /// The start, and the last `depth` names.
    pub(crate) fn split_end(&self, depth: usize) -> (Route, Route) {
        let (start, end) = self.0.split_at(self.depth().saturating_sub(depth));
        (Route(start.to_vec()), Route(end.to_vec()))
    }

    /// Whether one of the two may lead through the other: no two names that are known differ.
    pub(crate) fn agrees_with(&self, other: &Route) -> bool {
        self.0.iter().zip(&other.0).all(|(own, theirs)| own.is_none() || theirs.is_none() || own == theirs)
    }

    /// Takes its hidden names from an earlier path of the same directory. If the depth has changed, only the last names
    /// correspond.
    pub(crate) fn or_earlier(&self, earlier: &Route) -> Route {
        let corresponding = if self.depth() == earlier.depth() { self.depth() } else { 1 };
        let mut names = self.0.clone();
        for (name, before) in names.iter_mut().rev().zip(earlier.0.iter().rev()).take(corresponding) {
            if name.is_none() {
                name.clone_from(before);
            }
        }
        Route(names)
    }

    /// An absolute path, with `…` for each hidden name.
    pub(crate) fn text(&self) -> String {
        let names: Vec<&str> = self.0.iter().map(|name| name.as_deref().unwrap_or(HIDDEN)).collect();
        format!("/{}", names.join("/"))
    }

    /// The reverse of [`Route::text`].
    #[cfg(test)]
    pub(crate) fn with_hidden(path: &str) -> Route {
        Route(components(path).map(|name| (name != HIDDEN).then(|| name.to_string())).collect())
    }
}
