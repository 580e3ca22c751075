//! What the derived help cannot say: the commands by task, and examples for each kind of release.

use std::fmt::Write;
use std::io::IsTerminal;

use clap::Command;

const TASKS: [(&str, &[&str]); 8] = [
    ("Get started", &["dev", "login", "logout", "context", "ui"]),
    ("Publish and deploy", &["model", "dataset", "env", "report", "lineage", "watch"]),
    ("Store data", &["stream", "table", "volume", "snapshot"]),
    ("Work with files", &["ls", "stat", "cat", "put", "get", "cp", "mv", "du", "rm", "mkdir", "share", "restore"]),
    ("Mount", &["mount", "unmount", "sync", "warm", "bench"]),
    ("Find and govern", &["catalog", "access", "policy", "audit", "user", "key", "team", "tenant"]),
    ("Operate", &["cluster", "node", "session", "gateway", "backup", "tier", "site", "mirror", "fsck"]),
    ("Set up your shell", &["completions", "man"]),
];

/// Examples and paragraphs are written for this many columns.
const WIDTH: usize = 120;

pub(super) fn finish(command: Command) -> Command {
    let command = by_task(command)
        .mut_subcommand("dataset", |group| examples_of(group, "/datasets/sales"))
        .mut_subcommand("env", |group| examples_of(group, "/envs/train"))
        .mut_subcommand("report", |group| examples_of(group, "/reports/weekly"));
    // In a pipe clap would wrap at 100 columns, and break the examples.
    if std::io::stdout().is_terminal() { command } else { command.term_width(WIDTH) }
}

/// Rewrites the examples of the subcommands that a group shares with `weft model`. Those that rank by metrics are left out.
fn examples_of(group: Command, path: &str) -> Command {
    let name = format!("weft {} ", group.get_name());
    group.mut_subcommands(|command| match command.get_after_help().map(ToString::to_string) {
        Some(text) if !text.contains(&name) => {
            let lines: Vec<&str> = text.lines().filter(|line| !line.contains("--sort")).collect();
            command.after_help(lines.join("\n").replace("weft model ", &name).replace("/models/churn", path))
        }
        _ => command,
    })
}

/// Replaces clap's single list of commands with one list for each task.
fn by_task(command: Command) -> Command {
    let header = *command.get_styles().get_header();
    let literal = *command.get_styles().get_literal();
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

    #[test]
    fn examples_name_their_own_command_and_fit_the_width() {
        let mut left = vec![("weft".to_string(), finish(Cli::command()))];
        while let Some((name, command)) = left.pop() {
            let text = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            assert!(text.lines().all(|line| line.len() <= WIDTH), "{name}");
            assert!(!name.starts_with("weft dataset ") || text.contains(&name), "{name}: {text}");
            left.extend(command.get_subcommands().map(|each| (format!("{name} {}", each.get_name()), each.clone())));
        }
    }
}
