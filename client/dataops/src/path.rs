//! Cluster paths as text, as manifests store them.

use weft_client::fs::Fs;
use weft_client::{Kind, Name};
use weft_core::path_walk::PathWalk;

use crate::error::{At, Error, Result};

/// An absolute path without a `weft:` prefix, `.` components, or repeated or trailing slashes.
pub(crate) fn normalize(given: &str) -> Result<String> {
    let path = given.strip_prefix("weft:").unwrap_or(given);
    if given.strip_prefix("weft://").is_some_and(|rest| !rest.is_empty() && !rest.starts_with('/')) {
        return Err(Error::Invalid(format!(
            "{given:?} names a context, but a path is expected here: write weft:/PATH"
        )));
    }
    if !path.starts_with('/') {
        return Err(Error::Invalid(format!("{given:?} does not begin with `/`: paths in the cluster are absolute")));
    }
    Ok(format!("/{}", components(path).collect::<Vec<_>>().join("/")))
}

pub(crate) fn components(path: &str) -> impl DoubleEndedIterator<Item = &str> {
    path.split('/').filter(|part| !matches!(*part, "" | "."))
}

pub(crate) fn join(dir: &str, name: impl std::fmt::Display) -> String {
    format!("{}/{name}", dir.trim_end_matches('/'))
}

/// The directory and the last component. The directory of a name without a slash is empty.
pub(crate) fn split(path: &str) -> (&str, &str) {
    path.rsplit_once('/').unwrap_or(("", path))
}

/// Whether a path is `dir`, or below it.
pub(crate) fn is_within(path: &str, dir: &str) -> bool {
    path.strip_prefix(dir.trim_end_matches('/')).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

pub(crate) fn overlap(a: &str, b: &str) -> bool {
    is_within(a, b) || is_within(b, a)
}

/// For a path that begins at the root of its volume.
pub(crate) fn without_snapshot(path: &str) -> &str {
    path.strip_prefix("/.snapshot/").and_then(|rest| Some(&rest[rest.find('/')?..])).unwrap_or(path)
}

pub(crate) fn name(text: &str) -> Result<Name> {
    Name::parse(text.as_bytes().to_vec()).map_err(weft_client::Error::from).at(text)
}

/// The path without symlinks and `..`, as `realpath` gives it.
pub(crate) async fn canonicalize(fs: &Fs, path: &str) -> Result<String> {
    let mut walk = PathWalk::<String>::new(path.as_bytes());
    while let Some(name) = walk.next_name() {
        let next = join(walk.here().map_or("", String::as_str), String::from_utf8_lossy(&name));
        if fs.symlink_metadata(&next).await.map_err(|error| error.cause).at(path)?.kind != Kind::Symlink {
            walk.enter(next);
            continue;
        }

        let target = fs.read_link(&next).await?;
        let target = target.to_str().ok_or_else(|| Error::Invalid(format!("the target of {next} is not UTF-8")))?;
        walk.follow(target.as_bytes()).map_err(weft_client::Error::from).at(path)?;
    }
    Ok(walk.here().cloned().unwrap_or_else(|| "/".into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_accepted_as_people_type_them() {
        for given in ["/a/b", "/a//b/", "/./a/b/.", "weft:/a/b", "weft:///a/b"] {
            assert_eq!(normalize(given).unwrap(), "/a/b");
        }
        assert_eq!(normalize("//").unwrap(), "/");
        assert!(normalize("a/b").unwrap_err().to_string().contains("absolute"));
        assert!(normalize("weft://edge/b").unwrap_err().to_string().contains("names a context"));
    }
}
