//! `weft env run` and `weft model serve`: the commands that run other programs.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use serde_json::json;
use tokio::time::timeout;
use weft_client::CredentialFile;
use weft_client::inheritance::Inherited;
use weft_dataops::env::Environment;
use weft_dataops::release::{Kind, Reference, Releases};
use weft_dataops::serve::{self, Event, LogSink, ServeOptions, ServeSettings};
use weft_kafka::Feed;

use crate::args::{ConnectArgs, ServeArgs};
use crate::commands::gateway;
use crate::connect::{self, close, connect_fs, connect_lasting, open_feed};
use crate::failure::{Doing, Failure};
use crate::interrupt::{Interrupts, until_interrupted};
use crate::output;

const CREDENTIAL_INTERVAL: Duration = Duration::from_secs(5);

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

    if let Err(error) = environment.check_program(program) {
        output::warning(&Failure::new(error.to_string()));
    }
    Err(environment.command(program).args(args).exec()).doing(format!("run {} in {env}", program.display()))
}

pub(crate) async fn serve(to: &ConnectArgs, args: ServeArgs, json: bool) -> Result<(), Failure> {
    let ServeArgs { path, listen, route, ready, start_timeout, command, tls, .. } = args;
    let options = ServeOptions { routes: route, ready, command, start_timeout };
    let mut settings = ServeSettings::default();
    settings.replicas = args.replicas;
    settings.request_timeout = args.request_timeout;
    settings.shadow = args.shadow;
    settings.tls = gateway::certificate(&tls)?.map(|certificate| certificate.server_config());
    settings.allow_plaintext = tls.allow_plaintext;
    settings.trusted_proxies = tls.trusted_proxies();
    settings.allow_local_users = args.allow_local_users;
    settings.require_key = args.require_key.then(|| connect::options(to));

    let is_tls = settings.tls.is_some();
    let listener = gateway::listen(&listen, is_tls || tls.allow_plaintext || !args.require_key).await?;
    let credential = connect::credential(to)?;
    let models = Releases::new(until_interrupted(connect_lasting(to)).await?, Kind::Model);
    if let Some(topic) = &args.log_topic {
        settings.log = Some(Box::new(TopicLog(until_interrupted(open_feed(to, &args.streams, topic)).await?)));
    }

    let mut interrupts = Interrupts::take()?;
    let report = |event: Event| {
        let line = if json { json!(event).to_string() } else { describe(&event, is_tls) };
        // A closed output must not end the service.
        let _ = std::io::Write::write_all(&mut std::io::stdout(), format!("{line}\n").as_bytes());
    };

    // The former user can follow no alias, so the endpoint would keep its version for good.
    let is_replaced = || credential.as_ref().is_some_and(CredentialFile::has_successor);
    let stop = async { while timeout(CREDENTIAL_INTERVAL, interrupts.next()).await.is_err() && !is_replaced() {} };
    serve::serve_with(&models, &path, listener, &options, settings, &report, stop).await.doing("serve")?;

    if is_replaced() {
        return Err(Failure::new("the credential's user was revoked and added again, or its cluster was restored")
            .hint("restart the endpoint"));
    }
    until_interrupted(close(models.fs().client())).await
}

struct TopicLog(Feed);

impl LogSink for TopicLog {
    fn send<'a>(&'a mut self, records: &'a [Bytes]) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move { self.0.send(records).await.map_err(|error| error.to_string()) })
    }

    fn inherit<'a>(&'a mut self, policies: &'a [Inherited]) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move { self.0.inherit(policies).await.map_err(|error| error.to_string()) })
    }

    fn set_origins(&mut self, origins: &[serde_json::Value]) {
        self.0.set_origins(origins);
    }

    fn close(&mut self) -> BoxFuture<'_, ()> {
        self.0.close()
    }
}

fn describe(event: &Event, is_tls: bool) -> String {
    match event {
        Event::Listening { address } => format!("listening on http{}://{address}", if is_tls { "s" } else { "" }),
        Event::Starting { version } => format!("starting version {version}"),
        Event::Serving { route, version, previous: None } => format!("{route}: serving version {version}"),
        Event::Serving { route, version, previous: Some(previous) } => {
            format!("{route}: serving version {version} in place of {previous}")
        }
        Event::Failed { version, reason, retry_in_s } => {
            format!("version {version} failed: {reason}; next attempt in {retry_in_s} s")
        }
        Event::Unresolved { route, reason } => format!("{route} cannot be followed: {reason}"),
    }
}
