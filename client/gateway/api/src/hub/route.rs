//! The repository and the action in a URL. Pure.

use weft_dataops::release::Kind;

use crate::error::{Cause, Result};

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Route<'a> {
    pub(super) kind: Kind,
    /// `TEAM/NAME`, or `NAME` alone.
    pub(super) id: String,
    /// Empty for the repository itself.
    pub(super) action: &'a str,
    pub(super) rest: &'a [&'a str],
}

/// Those that follow a repository, with the least number of components after each.
const ACTIONS: [(&str, usize); 15] = [
    ("auth-check", 0),
    ("branch", 1),
    ("commit", 1),
    ("commits", 1),
    ("info", 3),
    ("paths-info", 1),
    ("preupload", 1),
    ("refs", 0),
    ("resolve", 2),
    ("revision", 1),
    ("tag", 1),
    ("tree", 1),
    ("upload", 1),
    ("xet-read-token", 1),
    ("xet-write-token", 1),
];

impl<'a> Route<'a> {
    pub(super) fn parse(path: &'a [&'a str]) -> Option<Route<'a>> {
        let (kind, path) = match path {
            ["api", "models", rest @ ..] => (Kind::Model, rest),
            ["api", "datasets", rest @ ..] | ["datasets", rest @ ..] => (Kind::Dataset, rest),
            ["api", ..] => return None,
            rest => (Kind::Model, rest),
        };
        let has_action =
            |at: &usize| ACTIONS.iter().any(|(name, least)| path.get(*at) == Some(name) && path.len() > at + least);
        // `TEAM/settings` is a repository, so this action needs both components.
        if let [team, name, "settings"] = path
            && !has_action(&1)
        {
            return Some(Route { kind, id: format!("{team}/{name}"), action: "settings", rest: &[] });
        }
        let len = [2, 1].into_iter().find(has_action).or(Some(path.len()).filter(|len| (1..=2).contains(len)))?;

        let action = path.get(len).copied().unwrap_or_default();
        let id = path[..len].join("/");
        let id = id.strip_suffix(".git").filter(|_| action == "info").unwrap_or(&id).into();
        Some(Route { kind, id, action, rest: path.get(len + 1..).unwrap_or_default() })
    }
}

/// The Hub's rule, which also keeps the path below its directory.
pub(super) fn check_id(id: &str) -> Result<()> {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-_.".contains(letter);
    let is_name = |name: &str| (1..=96).contains(&name.len()) && !name.starts_with('.') && name.chars().all(is_plain);
    if id.split('/').count() <= 2 && id.split('/').all(is_name) {
        return Ok(());
    }
    Err(Cause::Invalid.with(format!("{id:?} is not TEAM/NAME, with letters, digits, `-`, `_` and `.`")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repository_has_one_or_two_components() {
        for (url, id, action) in [
            ("api/models/team/m", "team/m", ""),
            ("api/models/team/settings", "team/settings", ""),
            ("api/models/team/m/settings", "team/m", "settings"),
            ("api/models/churn/tree/settings", "churn", "tree"),
            ("api/models/team/tree", "team/tree", ""),
            ("api/models/churn/tree/main", "churn", "tree"),
            ("team/resolve/resolve/main/a", "team/resolve", "resolve"),
            ("churn/resolve/main/tree/a", "churn", "resolve"),
            ("datasets/team/d.git/info/lfs/objects/batch", "team/d", "info"),
        ] {
            let path: Vec<&str> = url.split('/').collect();
            let route = Route::parse(&path).unwrap();
            assert_eq!((route.id.as_str(), route.action), (id, action), "{url}");
        }
        assert!(["../a", "a/..", "a/b/c", "a@1", ""].iter().all(|id| check_id(id).is_err()));
    }
}
