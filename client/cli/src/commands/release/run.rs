//! `weft env run` and `weft model serve`: the commands that run other programs.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;

use serde_json::json;
use weft_dataops::env::Environment;
use weft_dataops::release::{Kind, Reference, Releases};
use weft_dataops::serve::{self, Event, ServeOptions};

use crate::args::{ConnectArgs, ServeArgs};
use crate::connect::{close, connect_fs};
use crate::failure::{Doing, Failure};
use crate::interrupt::{Interrupts, until_interrupted};
use crate::output;

/// Replaces this process, so that signals and the exit code are the command's own.
pub(crate) async fn env_run(to: &ConnectArgs, env: &Reference, command: &[OsString]) -> Result<(), Failure> {
    let environment = until_interrupted(async {
        let fs = connect_fs(to).await?;
        let built = Environment::build(&fs, env).await.doing("build the environment")?;
        close(fs.client()).await.map(|()| built)
    });
    let environment = environment.await?;
    let Some((program, args)) = command.split_first() else {
        return output::exact_json(&json!({ "venv": environment.venv().map(|venv| venv.to_string_lossy()) }));
    };
    Err(environment.command(program).args(args).exec()).doing(format!("run {} in {env}", program.display()))
}

pub(crate) async fn serve(to: &ConnectArgs, args: ServeArgs, json: bool) -> Result<(), Failure> {
    let ServeArgs { path, listen, route, ready, start_timeout, command } = args;
    let models = Releases::new(until_interrupted(connect_fs(to)).await?, Kind::Model);
    let mut interrupts = Interrupts::take()?;
    let listener = tokio::net::TcpListener::bind(&listen).await.doing(format!("listen on {listen}"))?;
    let options = ServeOptions { routes: route, ready, command, start_timeout };
    let report = |event: Event| {
        let line = if json { json!(event).to_string() } else { describe(&event) };
        // A closed output must not end the service.
        let _ = std::io::Write::write_all(&mut std::io::stdout(), format!("{line}\n").as_bytes());
    };
    serve::serve((&models, &path), listener, &options, &report, interrupts.next()).await.doing("serve")?;
    until_interrupted(close(models.fs().client())).await
}

fn describe(event: &Event) -> String {
    match event {
        Event::Listening { address } => format!("listening on http://{address}"),
        Event::Starting { version } => format!("starting version {version}"),
        Event::Serving { route, version, previous: None } => format!("{route}: serving version {version}"),
        Event::Serving { route, version, previous: Some(previous) } => {
            format!("{route}: serving version {version} in place of {previous}")
        }
        Event::Failed { version, reason, retry_in_s } => {
            format!("version {version} failed: {reason}; next attempt in {retry_in_s} s")
        }
        Event::Unresolved { route, reason } => format!("{route} keeps its version: {reason}"),
    }
}
