//! The flag `--if-not-exists`, which all commands that create something by name share.

use clap::{Arg, ArgAction, ArgMatches, Command};

const FLAG: &str = "if-not-exists";
/// `commands/existing.rs` looks for the result of each.
const COMMANDS: [[&str; 2]; 12] = [
    ["backup", "init"],
    ["cluster", "init"],
    ["cluster", "join"],
    ["mirror", "create"],
    ["policy", "create"],
    ["snapshot", "create"],
    ["stream", "create"],
    ["tenant", "create"],
    ["tier", "create"],
    ["user", "add"],
    ["volume", "clone"],
    ["volume", "create"],
];

pub(super) fn add(command: Command) -> Command {
    let flag = Arg::new(FLAG).long(FLAG).action(ArgAction::SetTrue);
    let flag = flag.help("If it exists already, leave it as it is and succeed");

    // Unlike `mut_subcommand`, this keeps the order of the help.
    command.mut_subcommands(|group| {
        let name = group.get_name().to_string();
        group.mut_subcommands(|each| if COMMANDS.contains(&[&name, each.get_name()]) { each.arg(&flag) } else { each })
    })
}

pub(super) fn is_given(matches: &ArgMatches) -> bool {
    let Some((group, matches)) = matches.subcommand() else { return false };
    matches.subcommand().is_some_and(|(name, matches)| COMMANDS.contains(&[group, name]) && matches.get_flag(FLAG))
}
