//! The top-level help, which lists the commands by task.

use std::fmt::Write;

use clap::Command;

const TASKS: [(&str, &[&str]); 8] = [
    ("Get started", &["dev", "context", "ui"]),
    ("Publish and deploy", &["model", "dataset", "env", "report", "lineage"]),
    ("Store data", &["stream", "table", "volume", "snapshot"]),
    ("Work with files", &["ls", "stat", "cat", "put", "get", "cp", "mv", "du", "rm", "mkdir"]),
    ("Mount", &["mount", "unmount", "sync", "warm", "bench"]),
    ("Find and govern", &["catalog", "access", "policy", "audit", "user", "key", "tenant"]),
    ("Operate", &["cluster", "node", "gateway", "site", "mirror", "fsck"]),
    ("Set up your shell", &["completions", "man"]),
];

/// Replaces clap's single list of commands with one list for each task.
pub(super) fn by_task(command: Command) -> Command {
    let (header, literal) = (*command.get_styles().get_header(), *command.get_styles().get_literal());
    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    // Writing to a string cannot fail.
    for (task, names) in TASKS {
        let _ = write!(template, "\n{header}{task}:{header:#}\n");
        for name in names {
            let about = command.find_subcommand(name).and_then(Command::get_about).cloned().unwrap_or_default();
            let _ = writeln!(template, "  {literal}{name:<12}{literal:#} {about}");
        }
    }
    let _ = write!(template, "\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    command.help_template(template)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::args::Cli;

    #[test]
    fn each_command_belongs_to_one_task() {
        let command = Cli::command();
        let mut all: Vec<&str> = command.get_subcommands().map(Command::get_name).collect();
        let mut listed: Vec<&str> = TASKS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        all.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, all);
        let help = by_task(command).render_help().to_string();
        assert!(help.contains("Operate:\n  cluster      Create, join") && help.contains("--connect"), "{help}");
    }
}
