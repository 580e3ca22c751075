//! `--exclude` and `.weftignore`, which have the syntax of `.gitignore`. Pure.

use std::collections::{BTreeSet, HashMap};
use std::ffi::OsStr;

use ignore::Match;
use ignore::gitignore::{Gitignore, GitignoreBuilder};

use crate::path::split;

pub(super) const IGNORE_FILE: &str = ".weftignore";

/// The patterns of one tree. Those of the options count first, and then those of the nearest directory.
pub(super) struct Exclusions {
    options: Gitignore,
    /// The patterns of the options that have matched nothing so far.
    unused: BTreeSet<String>,
    by_dir: HashMap<String, Gitignore>,
}

impl Exclusions {
    pub(super) fn new(patterns: &[String]) -> Result<Exclusions, String> {
        let literal = |pattern: &String| match pattern.trim() {
            comment if comment.starts_with('#') => format!("\\{comment}"),
            pattern => anchored(pattern),
        };
        let lines: Vec<String> = patterns.iter().map(literal).collect();
        let options = compile(&lines).map_err(|(nth, why)| format!("the pattern {:?}: {why}", patterns[nth]))?;
        Ok(Exclusions { options, unused: lines.into_iter().collect(), by_dir: HashMap::new() })
    }

    /// Adds the ignore file of a directory.
    pub(super) fn add(&mut self, dir: &str, text: &str) -> Result<(), String> {
        let lines: Vec<String> = text.lines().map(anchored).collect();
        let rules = compile(&lines).map_err(|(nth, why)| format!("line {}: {why}", nth + 1))?;
        self.by_dir.insert(dir.into(), rules);
        Ok(())
    }

    pub(super) fn excludes(&mut self, path: &str, is_dir: bool) -> bool {
        let found = self.options.matched(path, is_dir);
        if let Some(glob) = found.inner() {
            self.unused.remove(glob.original());
            return found.is_ignore();
        }

        let mut dir = path;
        while !dir.is_empty() && !self.by_dir.is_empty() {
            dir = split(dir).0;
            let below = path[dir.len()..].trim_start_matches('/');
            match self.by_dir.get(dir).map(|rules| rules.matched(below, is_dir)) {
                None | Some(Match::None) => {}
                Some(found) => return found.is_ignore(),
            }
        }
        false
    }

    pub(super) fn is_empty(&self) -> bool {
        self.options.is_empty() && self.by_dir.is_empty()
    }

    pub(super) fn unused(&self) -> impl Iterator<Item = &String> {
        self.unused.iter()
    }
}

/// Whether a name is that of an ignore file, or of the partial file of a copy that runs or was killed.
pub(super) fn is_internal(name: &OsStr) -> bool {
    let is_partial = |prefix: &&str| name.as_encoded_bytes().starts_with(prefix.as_bytes());
    name == IGNORE_FILE
        || name == super::partial::NAME
        || [".weft-put-", ".weft-get-", ".weft-write-"].iter().any(is_partial)
}

/// A shell completes `./name`, which git would never match.
fn anchored(pattern: &str) -> String {
    pattern.strip_prefix("./").map_or(pattern.into(), |rest| format!("/{rest}"))
}

fn compile(lines: &[String]) -> Result<Gitignore, (usize, String)> {
    let mut builder = GitignoreBuilder::new(".");
    for (nth, line) in lines.iter().enumerate() {
        builder.add_line(None, line).map_err(|error| (nth, error.to_string()))?;
    }
    builder.build().map_err(|error| (0, error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_count_before_the_nearest_ignore_file() {
        let mut rules = Exclusions::new(&["*.tmp", "./top", "#x", "never"].map(String::from)).unwrap();
        rules.add("", "# logs\n*.log\ncache/\n!a.tmp\n").unwrap();
        rules.add("d", "!keep.log\n/own\n").unwrap();

        for path in ["a.tmp", "d/e/a.tmp", "top", "#x", "keep.log", "d/x.log", "d/own"] {
            assert!(rules.excludes(path, false), "{path}");
        }
        for path in ["d/top", "d/keep.log", "d/e/keep.log", "own", "d/e/own", "cache", ".hidden"] {
            assert!(!rules.excludes(path, false), "{path}");
        }
        assert!(rules.excludes("d/cache", true));
        assert_eq!(rules.unused().collect::<Vec<_>>(), ["never"]);
        assert!(rules.add("", "ok\n{a,b\n").unwrap_err().starts_with("line 2"));
    }
}
