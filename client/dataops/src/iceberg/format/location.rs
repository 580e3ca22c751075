//! The absolute URLs by which a table names its directory and its files.

use super::Parsed;

/// A directory's URL, in one spelling: `s3://` for each S3 scheme, and a bare path for `file:`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Location(String);

impl Location {
    pub(crate) fn new(url: &str) -> Location {
        let (scheme, path) = match url.split_once(':') {
            Some(("s3" | "s3a" | "s3n", path)) => ("s3:/", path),
            Some(("file", path)) => ("", path),
            _ if url.starts_with('/') => ("", url),
            _ => return Location(url.trim_end_matches('/').into()),
        };

        let parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
        Location(format!("{scheme}/{}", parts.join("/")))
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    /// The path from here to `url`, which is empty for the directory itself. `None` if it lies outside.
    pub(crate) fn path_to(&self, url: &str) -> Option<String> {
        let url = Location::new(url);
        let rest = url.0.strip_prefix(&self.0)?;
        if rest.is_empty() {
            return Some(String::new());
        }

        let path = rest.strip_prefix('/')?;
        let is_plain = |part: &str| !matches!(part, "" | "." | "..") && !part.contains('\0');
        path.split('/').all(is_plain).then(|| path.into())
    }

    /// The path of one of the table's files.
    pub(crate) fn file(&self, url: &str) -> Parsed<String> {
        self.path_to(url).filter(|path| !path.is_empty()).ok_or_else(|| self.outside(url))
    }

    pub(super) fn outside(&self, url: &str) -> String {
        format!(
            "{url} is outside the table's directory {}, so a snapshot, a clone or a release would not have it: keep \
             all of a table's files in its directory",
            self.0
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_of_one_place_are_equal() {
        for url in ["s3://lake/t", "s3a://lake/t/", "s3n://lake//t"] {
            assert_eq!(Location::new(url).as_str(), "s3://lake/t");
        }
        for url in ["/mnt/t", "file:/mnt/t", "file:///mnt/t/"] {
            assert_eq!(Location::new(url).as_str(), "/mnt/t");
        }
    }

    #[test]
    fn only_a_path_below_the_directory_is_a_file_of_the_table() {
        let table = Location::new("s3://lake/t");
        assert_eq!(table.file("s3a://lake/t/data/a=%2F/f").unwrap(), "data/a=%2F/f");
        for url in ["s3://lake/t", "s3://lake/t2/f", "s3://lake/t/../u/f", "/lake/t/f", "gs://lake/t/f", "data/f"] {
            assert!(table.file(url).is_err(), "{url}");
        }
    }
}
