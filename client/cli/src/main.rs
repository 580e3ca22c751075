//! `weft`: the node, the mount, the command-line client and a local development cluster, in one binary.
//!
//! `args` defines the command line, and `commands/` has one file per command. Exit codes: 0 success, 1 failure, 2 usage
//! error, 130 interrupted; for `fsck` also 3 damage found and 4 incomplete.

mod args;
mod commands;
mod confirm;
mod connect;
mod covering;
mod dev;
mod failure;
mod human;
mod init;
mod interrupt;
mod json_keys;
mod local_node;
mod logins;
mod output;
mod path;
mod progress;
mod system;
mod table;
mod tier_stores;
mod transfer;

use std::ops::ControlFlow;
use std::process::ExitCode;

use args::{Cli, Command, ModelCommand, WithJson};
use failure::Failure;

fn main() -> ExitCode {
    if let Some(code) = weft_console::parquet::decode_if_asked().or_else(covering::run_if_asked) {
        return code;
    }

    let command_line = match commands::mount_helper::run(args::invocation()) {
        ControlFlow::Continue(command_line) => command_line,
        ControlFlow::Break(code) => return code,
    };
    let cli = Cli::from_args(command_line).unwrap_or_else(|error| error.exit());

    system::raise_open_files();
    output::log_to_stderr(cli.command.default_log());
    let starts_servers = matches!(cli.command, Command::Model(WithJson { command: ModelCommand::Serve(_), .. }));
    let ended =
        if starts_servers && std::process::id() == 1 { init::run() } else { run(cli).map(|()| ExitCode::SUCCESS) };
    match ended {
        Ok(code) => code,
        Err(failure) => {
            output::failure(&failure);
            ExitCode::from(failure.code())
        }
    }
}

fn run(cli: Cli) -> Result<(), Failure> {
    if let Command::Completions { shell } = cli.command {
        return commands::completions::run(shell);
    }

    let threads = commands::threads(&cli.command)?;
    system::tune_buffers(commands::is_small(&cli.command), threads);

    let mut runtime = match threads {
        Some(1) => tokio::runtime::Builder::new_current_thread(),
        threads => {
            let mut many = tokio::runtime::Builder::new_multi_thread();
            threads.map(|threads| many.worker_threads(threads));
            many
        }
    };
    let runtime = runtime.enable_all().build().map_err(|error| Failure::new(format!("start the runtime: {error}")))?;

    let result = runtime.block_on(commands::run(cli));
    // Do not wait long for leftover tasks: the command has already finished everything that matters.
    runtime.shutdown_timeout(std::time::Duration::from_secs(1));
    result
}
