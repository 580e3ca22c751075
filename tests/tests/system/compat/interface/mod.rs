//! Released commands, flags, environment variables, settings, JSON keys, metric names, RPCs and routes keep working.
//!
//! `fixtures/released/interface.txt` has one of them on each line, and is only ever added to. To record a release, run
//! this test with `WEFT_ADD_FIXTURES=1`. Settings and routes have files of their own, which
//! `docs/internals/formats.md` describes.

mod gateways;
mod help;
mod output;
pub(crate) mod provider;
mod routes;
mod schema;
mod survey;

use std::collections::BTreeSet;
use std::io::Write;
use std::path::PathBuf;
use std::process::Command;

use weft_tests::{Cluster, weft};

use self::help::{is_accepted, survey_help};
use self::output::survey_output;
use self::schema::survey_schema;
use super::fixture;

/// Commands with `--json` that the survey cannot run. `warm` needs a mount.
const UNSURVEYED: [&str; 1] = ["warm"];

/// The commands that take `--json`, and of which no key was found.
fn without_keys(found: &BTreeSet<String>) -> Vec<&str> {
    let has = |prefix: String| found.iter().any(|line| line.starts_with(&prefix));
    let commands = found.iter().filter_map(|line| line.strip_prefix("flag ")?.strip_suffix(": --json"));

    commands.filter(|name| !has(format!("command {name} ")) && !has(format!("json {name}: "))).collect()
}

#[test]
fn nothing_that_was_released_has_disappeared() {
    let home = Cluster::start_secure(1);
    let mut found = BTreeSet::new();
    survey_help(&home, &[], &mut found);
    found.extend(survey_output(&home));
    found.extend(survey_schema());
    assert_eq!(without_keys(&found), UNSURVEYED, "add each new command to output.rs");

    let path = fixture("released/interface.txt");
    let released = std::fs::read_to_string(&path).unwrap();
    let gone: Vec<&str> = released.lines().filter(|line| !found.contains(*line) && !is_accepted(&home, line)).collect();
    assert!(gone.is_empty(), "these were released and must keep working:\n{}", gone.join("\n"));
    assert!(is_accepted(&home, "flag node: --end-with-stdin"), "a hidden flag counts");
    assert!(!is_accepted(&home, "flag node: --none-such") && !is_accepted(&home, "command cluster none-such"));

    if std::env::var_os("WEFT_ADD_FIXTURES").is_some() {
        let mut file = std::fs::OpenOptions::new().append(true).open(path).unwrap();
        let known: BTreeSet<&str> = released.lines().collect();
        found.iter().filter(|line| !known.contains(line.as_str())).for_each(|line| writeln!(file, "{line}").unwrap());
    }
}

fn settings_files(prefix: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(fixture("released")).unwrap().map(Result::unwrap);
    let entries = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix));

    let files: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    assert!(!files.is_empty());
    files
}

/// Each file sets every key of its release, and an unknown key is an error.
#[test]
fn released_settings_still_load() {
    for file in settings_files("settings-") {
        weft_node::settings::Settings::load(&file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
    }
}

/// The command checks the keys and values of the file before it prints its template.
#[test]
fn released_settings_of_gateways_still_load() {
    let config = tempfile::tempdir().unwrap();
    let run = |args: &[&str]| {
        let output = Command::new(weft()).args(args).env("XDG_CONFIG_HOME", config.path()).output().unwrap();
        assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    };

    run(&["context", "add", "lab", "--connect", "127.0.0.1:7400"]);
    for file in settings_files("gateway-") {
        run(&["gateway", "--config", file.to_str().unwrap(), "--print-config"]);
    }
}
