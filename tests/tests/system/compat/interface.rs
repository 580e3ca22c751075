//! Released commands, flags, environment variables, settings, JSON keys and metric names keep working.
//!
//! `fixtures/released/interface.txt` has one of them on each line, and is only ever added to. To record a release, run
//! this test with `WEFT_ADD_FIXTURES=1`, and save `weft node --print-config` beside the other settings files.

use std::collections::BTreeSet;
use std::io::Write;

use serde_json::Value;
use weft_tests::{Cluster, free_port, wait_for};

use super::fixture;
use crate::mirrors::trust;

/// Commands, flags and environment variables that the help of a command and its subcommands shows.
fn survey_help(cluster: &Cluster, command: &[&str], found: &mut BTreeSet<String>) {
    let help = cluster.weft(&[command, &["--help"]].concat());
    let name = command.join(" ");
    // An option's own line is indented by 2 or 6 columns, its description by more.
    let options = help.lines().filter(|line| line.starts_with("  -") || line.starts_with("      --"));
    let flags = options.flat_map(|line| line.split([' ', ',']).filter(|word| !word.is_empty()).take_while(is_flag));
    let flags = flags.map(|flag| flag.trim_end_matches("...").split('[').next().unwrap());
    found.extend(flags.filter(|flag| !["-h", "--help"].contains(flag)).map(|flag| format!("flag {name}: {flag}")));
    let variables = help.split("[env:").skip(1).filter_map(|rest| rest.trim_start().split(['=', ']']).next());
    found.extend(variables.map(|variable| format!("env {variable}")));

    let list: Vec<&str> = match command {
        // The top level has one list for each task.
        [] => help.lines().take_while(|line| *line != "Options:").filter(|line| line.starts_with("  ")).collect(),
        _ => help.lines().skip_while(|line| *line != "Commands:").skip(1).take_while(|line| !line.is_empty()).collect(),
    };
    let list = list.join("\n");
    let subcommands = list.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    for subcommand in subcommands.filter(|word| !["", "help"].contains(word)) {
        let command = [command, &[subcommand]].concat();
        found.insert(format!("command {}", command.join(" ")));
        survey_help(cluster, &command, found);
    }
}

fn is_flag(word: &&str) -> bool {
    word.starts_with('-')
}

/// Whether a command or flag that the help does not show is still accepted, as a hidden alias.
fn is_accepted(cluster: &Cluster, line: &str) -> bool {
    let Some(words) = line.strip_prefix("command ").or(line.strip_prefix("flag ")) else { return false };
    let words: Vec<&str> = words.split([' ', ':']).filter(|word| !word.is_empty()).chain(["--help"]).collect();
    let output = cluster.try_weft(&words);
    output.status.success() || String::from_utf8_lossy(&output.stderr).contains("a value is required")
}

fn keys(path: &str, value: &Value, found: &mut BTreeSet<String>) {
    match value {
        Value::Object(fields) => fields.iter().for_each(|(key, value)| {
            found.insert(format!("{path}.{key}"));
            keys(&format!("{path}.{key}"), value, found);
        }),
        Value::Array(items) => items.iter().for_each(|item| keys(&format!("{path}[]"), item, found)),
        _ => {}
    }
}

/// Runs every command that has `--json`, on two clusters with a mirror between them, and then reads the metrics.
fn survey_output(home: &mut Cluster, found: &mut BTreeSet<String>) {
    let edge = home.start_beside();
    trust(home, &edge, "edge", &edge.nodes[0].addr);
    trust(&edge, home, "home", &home.nodes[0].addr);
    let dir = home.directory().to_str().unwrap().to_string();
    std::fs::write(format!("{dir}/file"), vec![7; 100_000]).unwrap();
    std::fs::write(format!("{dir}/other"), "other").unwrap();
    edge.weft(&["volume", "create", "photos"]);
    edge.weft(&["put", &format!("{dir}/file"), "/photos/"]);

    // A node that joins and never starts, to be drained and removed.
    let settings = format!("data = \"{dir}/spare\"\nlisten = \"127.0.0.1:{}\"\nmeta = false\n", free_port());
    std::fs::write(format!("{dir}/spare.toml"), settings).unwrap();
    let (token, config) = (home.weft(&["cluster", "token"]), format!("{dir}/spare.toml"));

    let mut json = |cluster: &Cluster, command: &str, args: &str| {
        let args = args.replace("DIR", &dir);
        let words: Vec<&str> = command.split(' ').chain(args.split_whitespace()).chain(["--json"]).collect();
        let output = cluster.weft(&words);
        for value in serde_json::Deserializer::from_str(&output).into_iter() {
            keys(&format!("json {command}: "), &value.unwrap_or_else(|error| panic!("{error}: {output}")), found);
        }
    };
    for (command, args) in [
        ("volume create", "data"),
        ("put", "DIR/file /data/"),
        ("get", "/data/file DIR/back"),
        ("ls", "-l /data"),
        ("ls", "/"),
        ("ls", "-l /"),
        ("stat", "/data/file"),
        ("snapshot create", "data@one"),
        ("put", "DIR/other /data/"),
        ("snapshot create", "data@two"),
        ("cp", "/data/file /data/copy"),
        ("mv", "/data/copy /data/moved"),
        ("du", "/data"),
        ("snapshot diff", "data@one data@two"),
        ("snapshot schedule", "data daily:1"),
        ("volume clone", "data@one fork"),
        ("snapshot list", "data"),
        ("snapshot show", "data@one"),
        ("volume info", "fork"),
        ("volume list", ""),
        ("volume settle", "fork"),
        ("volume clone", "data@one flat"),
        ("volume flatten", "flat"),
        ("volume clone", "data@two next"),
        ("volume promote", "next"),
        ("snapshot create", "fork@three"),
        ("snapshot rollback", "fork@three"),
        ("volume limit", "fork --bytes 1G"),
        ("volume quota", "fork --bytes 2G"),
        ("volume info", "fork"),
        ("mirror create", "--from edge:photos --to photos --continuous --wait"),
        ("mirror list", ""),
        ("mirror verify", "photos"),
        ("mirror status", "photos"),
        ("site trust list", ""),
        ("user add", "alice --uids 1000 --out DIR/alice"),
        ("user list", ""),
        ("user whoami", ""),
        ("node list", ""),
        ("cluster wait", ""),
        ("cluster status", ""),
        ("fsck", "--deep"),
    ] {
        json(home, command, args);
    }
    json(&edge, "mirror list", "");
    json(&edge, "volume info", "photos");

    home.weft(&["cluster", "join", "--config", &config, "--peer", &home.nodes[0].addr, "--token", token.trim()]);
    json(home, "node drain", "2 --no-wait");
    json(home, "node undrain", "2");
    wait_for("the spare node to be marked down", || home.status().is_some_and(|of| of["nodes"][1]["status"] == "away"));
    json(home, "node remove", "2 --force");

    for page in [home.metrics(0), edge.metrics(0)] {
        let page = page.expect("the metrics");
        let samples = page.lines().filter(|line| line.starts_with("weft_"));
        for sample in samples {
            let (name, labels) = sample.split_at(sample.find(['{', ' ']).unwrap());
            found.insert(format!("metric {name}"));
            let labels = labels.split(['{', ',']).filter_map(|label| Some(label.split_once("=\"")?.0));
            found.extend(labels.map(|label| format!("metric {name}{{{label}}}")));
        }
    }
}

#[test]
fn nothing_that_was_released_has_disappeared() {
    let mut home = Cluster::start_secure(1);
    let mut found = BTreeSet::new();
    survey_help(&home, &[], &mut found);
    survey_output(&mut home, &mut found);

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
