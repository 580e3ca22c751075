//! The files that a repository's `.gitignore` leaves out, as git decides it. Pure.

use ignore::gitignore::{Gitignore, GitignoreBuilder};

use crate::error::{Cause, Result};

pub(super) struct Rules(Gitignore);

impl Rules {
    pub(super) fn parse(text: &str) -> Result<Rules> {
        let mut builder = GitignoreBuilder::new("");
        for (nth, line) in text.trim_start_matches('\u{feff}').lines().enumerate() {
            let Some(pattern) = pattern(line) else { continue };
            let invalid = |error| Cause::Invalid.with(format!("line {} of .gitignore: {error}", nth + 1));
            builder.add_line(None, &pattern).map_err(invalid)?;
        }
        builder.build().map(Rules).map_err(|error| Cause::Invalid.with(format!(".gitignore: {error}")))
    }

    /// No `!` brings back a file from a directory that is left out.
    pub(super) fn exclude(&self, file: &str) -> bool {
        let file = file.trim_start_matches('/');
        let mut dirs = file.match_indices('/').map(|(end, _)| &file[..end]);
        dirs.any(|dir| self.0.matched(dir, true).is_ignore()) || self.0.matched(file, false).is_ignore()
    }
}

/// A line for the library, in which braces would list alternatives. `None` if it ends within an escape or a class, or
/// with two slashes: git lets such a line match nothing.
fn pattern(line: &str) -> Option<String> {
    let mut pattern = String::new();
    let mut is_in_class = false;
    let dir = line.trim_end_matches(' ').strip_suffix('/');
    let mut letters = dir.unwrap_or(line).chars();
    while let Some(letter) = letters.next() {
        match letter {
            '\\' => pattern.extend([letter, letters.next()?]),
            '{' | '}' if !is_in_class => pattern.extend(['\\', letter]),
            '[' | ']' => {
                is_in_class = letter == '[';
                pattern.push(letter);
            }
            _ => pattern.push(letter),
        }
    }
    pattern.extend(dir.map(|_| '/'));
    (!is_in_class && !pattern.ends_with("//")).then_some(pattern)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_left_out_as_by_git() {
        for (text, excluded, kept) in [
            ("secrets/\n*.json\n!config.json", "secrets/a/config.json", "a/config.json"),
            ("*\n!*.bin", "a/model.bin", "model.bin"),
            ("*.log\n!logs/", "logs/a.log", "logs/a.txt"),
            ("a/*\n!a/keep", "a/b/keep", "a/keep"),
            ("*.{bin,pt}", "model.{bin,pt}", "model.bin"),
            ("${OUT\n\\{a}", "{a}", "a"),
            ("x[{}]", "x{", "x"),
            ("build\\\n[a\n*.py[cod]", "a.pyc", "[a"),
            ("\\/\n**//\nb/ ", "b/c", "a/c"),
            ("\u{feff}/top \r\n# [\r\n", "/top", "a/top"),
        ] {
            let rules = Rules::parse(text).unwrap();
            assert!(rules.exclude(excluded) && !rules.exclude(kept), "{text}");
        }
        assert!(Rules::parse("a\n[z-a]").is_err_and(|error| error.message.starts_with("line 2")));
    }

    #[test]
    fn no_short_pattern_for_a_name_is_refused() {
        let letters = ["", "a", "\\", "{", "}", ",", "[", "]", "!", "*"];
        for number in 0..letters.len().pow(3) {
            let line: String = (0..3).map(|place| letters[number / letters.len().pow(place) % letters.len()]).collect();
            assert!(Rules::parse(&line).is_ok(), "{line}");
        }
    }
}
