//! Released commands, flags, environment variables, settings, JSON keys and metric names keep working.
//!
//! `fixtures/released/interface.txt` has one of them on each line, and is only ever added to. To record a release, run
//! this test with `WEFT_ADD_FIXTURES=1`, and save `weft node --print-config` beside the other settings files.

mod help;
mod output;
mod survey;

use std::collections::BTreeSet;
use std::io::Write;

use weft_tests::Cluster;

use self::help::{is_accepted, survey_help};
use self::output::survey_output;
use super::fixture;

/// Commands with `--json` that the survey cannot run. `warm` needs a mount, and the others an identity provider.
const UNSURVEYED: [&str; 4] = ["login", "logout", "user readmit", "warm"];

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

/// Each file sets every key of its release, and an unknown key is an error.
#[test]
fn released_settings_still_load() {
    let files = std::fs::read_dir(fixture("released")).unwrap().map(|file| file.unwrap().path());
    let files: Vec<_> = files.filter(|path| path.extension().is_some_and(|extension| extension == "toml")).collect();
    assert!(!files.is_empty());
    for file in files {
        weft_node::settings::Settings::load(&file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
    }
}
