//! Keys that can be paths. Pure.

use s3s::{S3Result, s3_error};
use weft_client::Name;

/// Holds a bucket's multipart uploads. No key leads into it.
pub(crate) const UPLOADS: &str = ".weft-uploads";

/// A checked key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Key {
    /// Relative to the bucket, without a trailing slash.
    pub(crate) path: String,
    pub(crate) name: Name,
    /// The key ends in `/`, and so stands for a directory.
    pub(crate) is_directory: bool,
}

impl Key {
    pub(crate) fn parse(key: &str) -> S3Result<Key> {
        let path = key.strip_suffix('/').unwrap_or(key);
        let names: Result<Vec<Name>, _> = path.split('/').map(|part| Name::parse(part.as_bytes().to_vec())).collect();
        match names.ok().and_then(|mut names| names.pop()) {
            _ if path.split('/').any(|part| part == UPLOADS) => {
                Err(s3_error!(InvalidArgument, "{UPLOADS} is a reserved name"))
            }
            Some(name) => Ok(Key { path: path.into(), name, is_directory: path.len() < key.len() }),
            None => Err(s3_error!(
                InvalidArgument,
                "keys are paths: no part between slashes may be empty, `.`, `..` or longer than 255 bytes, or contain NUL"
            )),
        }
    }

    /// The directories above it, nearest first. The last is the bucket, as the empty path.
    pub(crate) fn parents(&self) -> impl Iterator<Item = &str> {
        self.path.rmatch_indices('/').map(|(at, _)| &self.path[..at]).chain([""])
    }

    pub(crate) fn parent(&self) -> &str {
        self.path.rsplit_once('/').map_or("", |(parent, _)| parent)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn keys_that_cannot_be_paths_are_refused() {
        for key in ["", "/", "/a", "a//b", "a//", "./a", "a/..", "a\0", &"a".repeat(256), ".weft-uploads/x"] {
            assert!(Key::parse(key).is_err(), "{key}");
        }
        assert_eq!(Key::parse("a/b/c/").unwrap().parents().collect::<Vec<_>>(), ["a/b", "a", ""]);
    }

    proptest! {
        #[test]
        fn a_key_is_never_taken_for_another(text in "[a./ \0]{0,8}") {
            if let Ok(key) = Key::parse(&text) {
                let components = std::path::Path::new(&key.path).components().collect::<std::path::PathBuf>();
                prop_assert_eq!(components.to_str().unwrap().to_string() + if key.is_directory { "/" } else { "" }, text);
            }
        }
    }
}
