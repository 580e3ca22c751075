//! Finds commands, flags and environment variables in the help.

use std::collections::BTreeSet;

use weft_tests::Cluster;

/// Commands, flags and environment variables that the help of a command and its subcommands shows.
pub(super) fn survey_help(cluster: &Cluster, command: &[&str], found: &mut BTreeSet<String>) {
    let help = cluster.weft(&[command, &["--help"]].concat());
    let name = command.join(" ");

    // An option's own line is indented by 2 or 6 columns, its description by more.
    let options = help.lines().filter(|line| line.starts_with("  -") || line.starts_with("      --"));
    let flags = options.flat_map(|line| line.split([' ', ',']).filter(|word| !word.is_empty()).take_while(is_flag));
    let flags = flags.map(|flag| flag.trim_end_matches("...").split('[').next().unwrap());
    found.extend(flags.filter(|flag| !["-h", "--help"].contains(flag)).map(|flag| format!("flag {name}: {flag}")));

    // Some variables have no flag, and are only mentioned.
    let words = help.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let variables = words.filter(|word| word.starts_with("WEFT_"));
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
pub(super) fn is_accepted(cluster: &Cluster, line: &str) -> bool {
    let Some(words) = line.strip_prefix("command ").or(line.strip_prefix("flag ")) else { return false };
    let words: Vec<&str> = words.split([' ', ':']).filter(|word| !word.is_empty()).chain(["--help"]).collect();
    let output = cluster.try_weft(&words);
    output.status.success() || String::from_utf8_lossy(&output.stderr).contains("a value is required")
}
