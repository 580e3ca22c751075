//! Subcommands that do the same to different objects accept each other's names.

use clap::Command;

const SYNONYMS: [&[&str]; 5] =
    [&["list", "ls"], &["show", "info", "status"], &["create", "add"], &["set", "change"], &["delete", "remove", "rm"]];

/// Gives the subcommands of a group, at every depth, the synonyms that are not in use there.
pub(super) fn add(group: Command) -> Command {
    let names = |command: &Command| command.get_all_aliases().chain([command.get_name()]).map(String::from).collect();
    let mut taken: Vec<String> = group.get_subcommands().flat_map::<Vec<_>, _>(names).collect();

    group.mut_subcommands(|command| {
        let same = SYNONYMS.iter().filter(|same| same.contains(&command.get_name())).flat_map(|same| same.iter());
        let free: Vec<&str> = same.copied().filter(|name| !taken.iter().any(|used| used == name)).collect();
        taken.extend(free.iter().map(ToString::to_string));
        add(command.aliases(free))
    })
}

#[cfg(test)]
mod tests {
    use crate::args::{Cli, command};

    #[test]
    fn a_synonym_parses_as_the_command_itself() {
        command().debug_assert();
        let parsed = |line: &str| format!("{:?}", Cli::from_args(line.split(' ')).expect(line));
        assert_eq!(parsed("weft volume show a"), parsed("weft volume info a"));
        assert_eq!(parsed("weft site trust rm a"), parsed("weft site trust remove a"));
        assert_eq!(parsed("weft model ls --json"), parsed("weft model --json list"));
    }
}
