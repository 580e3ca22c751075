//! Tells whether a `uv.lock` would install other packages than its `pyproject.toml` asks for. Pure.
//!
//! `uv sync --locked` cannot decide this: it also refuses a good lock file on a machine with another package index.

use std::cmp::Ordering;

use toml::{Table, Value};

use super::lock::PYPROJECT;
use crate::error::{Error, Result};

/// Bounds a cycle of groups that include each other.
const MAX_INCLUDES: usize = 8;

/// `shown` names the lock file. Files that cannot be parsed are left to uv.
pub(super) fn check(shown: &str, pyproject: &str, lock: &str) -> Result<()> {
    let parse = |text: &str| text.parse::<Table>().ok().map(Value::Table);
    match parse(pyproject).zip(parse(lock)).and_then(|(pyproject, lock)| changed_package(&pyproject, &lock)) {
        Some(name) => Err(Error::Invalid(format!(
            "{shown} is out of date, since {PYPROJECT} has changed its requirement of {name}: run `uv lock`, and \
             publish again"
        ))),
        None => Ok(()),
    }
}

/// Compares what `uv sync` installs: the dependencies, and the default groups.
fn changed_package(pyproject: &Value, lock: &Value) -> Option<String> {
    let project = normalize(at(pyproject, &["project", "name"])?.as_str()?);
    let root = items(lock, &["package"]).iter().find(|package| name_of(package) == project)?;
    let is_dynamic = strings(pyproject, &["project", "dynamic"]).contains(&"dependencies");

    let mut sections = Vec::new();
    if !is_dynamic {
        sections.push(Section {
            declared: strings(pyproject, &["project", "dependencies"]),
            recorded: items(root, &["metadata", "requires-dist"]),
            installed: items(root, &["dependencies"]),
        });
    }

    let setting = ["tool", "uv", "default-groups"];
    let groups = if at(pyproject, &setting).is_some() { strings(pyproject, &setting) } else { vec!["dev"] };
    for group in groups.into_iter().map(normalize) {
        let mut declared = group_requirements(pyproject, &group, MAX_INCLUDES);
        if group == "dev" {
            declared.extend(strings(pyproject, &["tool", "uv", "dev-dependencies"]));
        }
        sections.push(Section {
            declared,
            recorded: items(root, &["metadata", "requires-dev", group.as_str()]),
            installed: items(root, &["dev-dependencies", group.as_str()]),
        });
    }
    sections.iter().find_map(|section| section.changed_package(&project, lock))
}

/// A project's dependencies, or one of its groups.
struct Section<'a> {
    /// The requirements in `pyproject.toml`.
    declared: Vec<&'a str>,
    /// The requirements from which the lock file was made.
    recorded: &'a [Value],
    /// Those of them whose markers can hold.
    installed: &'a [Value],
}

impl Section<'_> {
    fn changed_package(&self, project: &str, lock: &Value) -> Option<String> {
        let declared: Vec<Requirement> = self.declared.iter().copied().map(Requirement::parse).collect();
        if let Some(added) = declared.iter().find(|each| each.name != project && !self.is_locked(each)) {
            return Some(added.name.clone());
        }

        // A reference to the project's own extras may have been replaced by their contents.
        let is_open_ended = declared.iter().any(|each| each.name == project);
        self.installed.iter().map(name_of).find(|name| {
            let mut own = declared.iter().filter(|each| each.name == *name).peekable();
            if own.peek().is_none() { !is_open_ended } else { !own.any(|each| each.is_met(lock)) }
        })
    }

    fn is_locked(&self, requirement: &Requirement) -> bool {
        // Some lock files record no requirements.
        if self.recorded.is_empty() {
            return !self.installed.is_empty();
        }

        let is_optional = |entry: &Value| text_at(entry, "marker").contains("extra ==");
        let own: Vec<&Value> =
            self.recorded.iter().filter(|entry| name_of(entry) == requirement.name && !is_optional(entry)).collect();
        let extras: Vec<String> = own.iter().flat_map(|entry| strings(entry, &["extras"])).map(normalize).collect();
        !own.is_empty() && requirement.extras.iter().all(|extra| extras.contains(extra))
    }
}

/// A PEP 508 requirement, without its marker.
struct Requirement {
    name: String,
    extras: Vec<String>,
    specifiers: String,
}

impl Requirement {
    fn parse(text: &str) -> Requirement {
        let text = text.split([';', '@']).next().unwrap_or_default().replace([' ', '\t', '(', ')'], "");
        let (name, rest) = text.split_at(text.find(['[', '<', '>', '=', '!', '~']).unwrap_or(text.len()));
        let (extras, specifiers) = rest.strip_prefix('[').and_then(|rest| rest.split_once(']')).unwrap_or(("", rest));

        let extras = extras.split(',').filter(|extra| !extra.is_empty()).map(normalize).collect();
        Requirement { name: normalize(name), extras, specifiers: specifiers.into() }
    }

    /// An override, or a source such as a Git repository, takes the place of the specifiers.
    fn is_met(&self, lock: &Value) -> bool {
        let is_admitted = |package: &Value| {
            let version = text_at(package, "version");
            at(package, &["source", "registry"]).is_none()
                || self.specifiers.split(',').all(|specifier| may_admit(specifier, version))
        };
        at(lock, &["manifest", "overrides"]).is_some()
            || items(lock, &["package"]).iter().any(|package| name_of(package) == self.name && is_admitted(package))
    }
}

/// Applies a PEP 440 specifier to the release numbers. True where an epoch or a suffix, such as `rc1`, would decide.
fn may_admit(specifier: &str, version: &str) -> bool {
    let bound = specifier.trim_start_matches(['<', '>', '=', '!', '~']);
    let operator = &specifier[..specifier.len() - bound.len()];
    if bound.contains('!') || version.contains('!') {
        return true;
    }

    let mut ours = release_numbers(version);
    let mut theirs = release_numbers(bound);
    let given = theirs.len();
    let width = given.max(ours.len());
    ours.resize(width, 0);
    theirs.resize(width, 0);

    let order = ours.cmp(&theirs);
    let has_prefix = |length: usize| ours[..length] == theirs[..length];
    let has_suffix = bound.chars().chain(version.chars()).any(|letter| !is_numeric(letter));
    match operator {
        "==" if bound.ends_with('*') => has_prefix(given),
        "!=" if bound.ends_with('*') => !has_prefix(given),
        _ if order == Ordering::Equal && has_suffix => true,
        "==" => order.is_eq(),
        "!=" => order.is_ne(),
        "<" => order.is_lt(),
        "<=" => order.is_le(),
        ">" => order.is_gt(),
        ">=" => order.is_ge(),
        "~=" => order.is_ge() && has_prefix(given.saturating_sub(1)),
        _ => true,
    }
}

fn release_numbers(version: &str) -> Vec<u64> {
    let release = version.trim_start_matches(['v', 'V']).split(|letter: char| !is_numeric(letter)).next();
    release.unwrap_or_default().split('.').map_while(|number| number.parse().ok()).collect()
}

fn is_numeric(letter: char) -> bool {
    letter.is_ascii_digit() || letter == '.'
}

fn group_requirements<'a>(pyproject: &'a Value, group: &str, depth: usize) -> Vec<&'a str> {
    let groups = pyproject.get("dependency-groups").and_then(Value::as_table);
    let own = groups.into_iter().flatten().find(|(name, _)| normalize(name) == group);

    let mut found = Vec::new();
    for entry in own.and_then(|(_, entries)| entries.as_array()).into_iter().flatten() {
        if let Some(requirement) = entry.as_str() {
            found.push(requirement);
        } else if depth > 0 {
            found.extend(group_requirements(pyproject, &normalize(text_at(entry, "include-group")), depth - 1));
        }
    }
    found
}

/// As PEP 503 does.
fn normalize(name: &str) -> String {
    let words: Vec<&str> = name.split(['-', '_', '.']).filter(|word| !word.is_empty()).collect();
    words.join("-").to_lowercase()
}

fn name_of(entry: &Value) -> String {
    normalize(text_at(entry, "name"))
}

fn text_at<'a>(table: &'a Value, key: &str) -> &'a str {
    table.get(key).and_then(Value::as_str).unwrap_or_default()
}

fn strings<'a>(table: &'a Value, keys: &[&str]) -> Vec<&'a str> {
    items(table, keys).iter().filter_map(Value::as_str).collect()
}

fn items<'a>(table: &'a Value, keys: &[&str]) -> &'a [Value] {
    at(table, keys).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default()
}

fn at<'a>(table: &'a Value, keys: &[&str]) -> Option<&'a Value> {
    keys.iter().try_fold(table, |value, key| value.get(*key))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PROJECT: &str = r#"
        [project]
        name = "My_P"
        dependencies = ["Six (>=1.0, <2)", "idna[all]", "tomli; python_version < '3.8'"]
        [dependency-groups]
        dev = [{ include-group = "lint" }]
        lint = ["ruff"]
    "#;
    const LOCK: &str = r#"
        [[package]]
        name = "my-p"
        dependencies = [{ name = "idna", extra = ["all"] }, { name = "six" }]
        dev-dependencies.dev = [{ name = "ruff" }]
        metadata.requires-dev.dev = [{ name = "ruff" }]
        metadata.requires-dist = [
            { name = "idna", extras = ["all"] },
            { name = "packaging", marker = "extra == 'x'" },
            { name = "six", specifier = ">=1.0,<2" },
            { name = "tomli", marker = "python_full_version < '3.8'" },
        ]
        [[package]]
        name = "six"
        version = "1.17.0"
        source = { registry = "https://pypi.org/simple" }
        [[package]]
        name = "idna"
        [[package]]
        name = "ruff"
    "#;

    #[test]
    fn a_lock_file_is_stale_if_it_installs_other_packages_than_are_required() {
        check("uv.lock", PROJECT, LOCK).unwrap();
        check("uv.lock", &PROJECT.replace("<2", "<3"), LOCK).unwrap();

        for (old, new, name) in [
            ("<2", "<1.17", "six"),
            ("[all]", "[all,more]", "idna"),
            (r#""idna[all]","#, "", "idna"),
            (r#""idna[all]","#, r#""idna[all]", "packaging","#, "packaging"),
            (r#"["ruff"]"#, r#"["ruff", "mypy"]"#, "mypy"),
        ] {
            let error = check("uv.lock", &PROJECT.replace(old, new), LOCK).unwrap_err().to_string();
            assert!(error.contains(&format!("requirement of {name}:")), "{error}");
        }
    }

    #[test]
    fn specifiers_are_applied_to_release_numbers() {
        for specifier in ["", "==2.10", "==2.*", "!=2.9.*", ">2.9", "<=2.10.0", "~=2.4", ">2.10rc1"] {
            assert!(may_admit(specifier, "2.10.0"), "{specifier}");
        }
        for specifier in ["==2.1", "==2.1.*", "!=2.*", ">2.10", "<2.10", "~=2.4.0", ">=3rc1"] {
            assert!(!may_admit(specifier, "2.10.0"), "{specifier}");
        }
        assert!(may_admit("==2.10.0", "2.10.0+cpu"));
    }
}
