//! Paths in the cluster's namespace, as given on the command line: `/volume/dir/file`.

use std::ffi::{OsStr, OsString};
use std::fmt;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;

/// An absolute path in the cluster, without `.` components or repeated slashes. `..` is kept, because its meaning
/// depends on symbolic links.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ClusterPath {
    bytes: Vec<u8>,
    directory: bool,
    dotted: bool,
}

impl ClusterPath {
    /// Parses a command-line argument.
    ///
    /// # Errors
    /// The path does not begin with `/`. Name lengths are checked later, on resolution.
    pub(crate) fn parse(given: OsString) -> Result<ClusterPath, String> {
        let mut given = given.into_vec();
        // `publish` needs this prefix to tell a path in the cluster from a local one. `weft://` would name a context.
        if given.starts_with(b"weft:/") && !given.starts_with(b"weft://") {
            given.drain(.."weft:".len());
        }

        let shown = String::from_utf8_lossy(&given).into_owned();
        if given.first() != Some(&b'/') {
            return Err(format!(
                "{shown:?} does not begin with `/`: paths in the cluster are absolute, like /dir/file"
            ));
        }

        let mut bytes = Vec::with_capacity(given.len());
        for part in given.split(|byte| *byte == b'/').filter(|part| !part.is_empty() && *part != b".") {
            bytes.push(b'/');
            bytes.extend_from_slice(part);
        }
        let directory = given.ends_with(b"/") || given.ends_with(b"/.") || given.ends_with(b"/..");
        if bytes.is_empty() {
            bytes.push(b'/');
        }

        let dotted = given.rsplit(|byte| *byte == b'/').find(|part| !part.is_empty()) == Some(b".");
        Ok(ClusterPath { bytes, directory, dotted })
    }

    /// The path in the form that the client library takes.
    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Whether it was written with a trailing `/`, `/.` or `/..`, and so must name a directory.
    pub(crate) fn must_be_directory(&self) -> bool {
        self.directory
    }

    /// Whether it was written with a name at its end, and not as the root or with a final `.` or `..`.
    pub(crate) fn ends_in_name(&self) -> bool {
        self.name().is_some() && !self.dotted
    }

    /// The last name; `None` for `/` and for paths that end in `..`.
    pub(crate) fn name(&self) -> Option<&[u8]> {
        let name = self.bytes.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
        (!name.is_empty() && name != b"..").then_some(name)
    }

    /// The path of a name in this directory.
    pub(crate) fn join(&self, name: &[u8]) -> ClusterPath {
        let mut bytes = self.bytes.clone();
        if bytes != b"/" {
            bytes.push(b'/');
        }
        bytes.extend_from_slice(name);
        ClusterPath { bytes, directory: false, dotted: false }
    }
}

impl AsRef<Path> for ClusterPath {
    fn as_ref(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.bytes))
    }
}

/// [`escape`] for a path.
pub(crate) fn escape_path(path: &Path) -> String {
    escape(path.as_os_str().as_bytes())
}

impl fmt::Display for ClusterPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&escape(&self.bytes))
    }
}

/// A name or path as text. Control characters and bytes that are not UTF-8 are escaped, and so is a backslash that would
/// read as the start of an escape. Different names never look the same.
pub(crate) fn escape(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len());
    let mut after_backslash = false;
    let mut push = |text: &str| {
        if after_backslash && text.starts_with(['\\', 'x', 'u', 'n', 'r', 't']) {
            out.push('\\');
        }
        out.push_str(text);
        after_backslash = text == "\\";
    };

    for piece in bytes.utf8_chunks() {
        for c in piece.valid().chars() {
            if c.is_control() { push(&c.escape_default().to_string()) } else { push(c.encode_utf8(&mut [0; 4])) }
        }
        piece.invalid().iter().for_each(|byte| push(&format!("\\x{byte:02x}")));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<ClusterPath, String> {
        ClusterPath::parse(text.into())
    }

    #[test]
    fn paths_are_normalised() {
        for (given, kept) in [
            ("/", "/"),
            ("//", "/"),
            ("/.", "/"),
            ("/a", "/a"),
            ("//a///b/", "/a/b"),
            ("/a/./b", "/a/b"),
            ("/a/../b", "/a/../b"),
        ] {
            assert_eq!(parse(given).unwrap().to_string(), kept);
        }
    }

    #[test]
    fn relative_paths_are_rejected() {
        assert!(parse("a/b").unwrap_err().contains("begin with `/`"));
        assert!(parse("").unwrap_err().contains("begin with `/`"));
    }

    #[test]
    fn last_component_trailing_slash_and_join() {
        assert_eq!(parse("/a/b").unwrap().name(), Some(&b"b"[..]));
        assert_eq!(parse("/").unwrap().name(), None);
        assert_eq!(parse("/a/..").unwrap().name(), None);
        assert!(parse("/a/").unwrap().must_be_directory());
        assert!(!parse("/a").unwrap().must_be_directory());
        assert_eq!(parse("/").unwrap().join(b"x").to_string(), "/x");
        assert_eq!(parse("/a").unwrap().join(b"x").as_bytes(), b"/a/x");
    }

    #[test]
    fn control_characters_and_invalid_utf8_are_escaped() {
        assert_eq!(escape("grün".as_bytes()), "grün");
        assert_eq!(escape(b"a\xffb\n\x1b[31m"), "a\\xffb\\n\\u{1b}[31m");
        assert_eq!((escape(br"\xe9"), escape(br"a\b")), (r"\\xe9".into(), r"a\b".into()));
    }

    #[test]
    fn different_names_never_look_the_same() {
        let mut names = vec![Vec::new()];
        let mut seen = std::collections::BTreeSet::new();
        for _ in 0..5 {
            let longer = |name: &Vec<u8>| b"\\xe9n\n\xe9".map(|byte| [&name[..], &[byte]].concat());
            names = names.iter().flat_map(longer).collect();
            names.iter().for_each(|name| assert!(seen.insert(escape(name)), "{name:?}"));
        }
    }
}
