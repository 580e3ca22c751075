//! `weft watch`.

use std::process::Stdio;
use std::time::Duration;

use serde_json::json;
use tokio::time::sleep;
use weft_client::fs::Fs;
use weft_dataops::release::{Action, Notice, Watcher};
use weft_kafka::Feed;

use crate::args::{ConnectArgs, EventKind, WatchArgs};
use crate::connect::{close, connect_lasting, open_feed};
use crate::failure::{Doing, Failure};
use crate::interrupt::until_interrupted;
use crate::output;

const POLL: Duration = Duration::from_millis(500);
const FIRST_RETRY: Duration = Duration::from_secs(1);
const LONGEST_RETRY: Duration = Duration::from_secs(60);

pub(crate) async fn run(to: &ConnectArgs, args: WatchArgs) -> Result<(), Failure> {
    let fs = until_interrupted(connect_lasting(to)).await?;
    let mut feed = None;
    let watched = until_interrupted(async {
        if let Some(topic) = &args.topic {
            feed = Some(open_feed(to, &args.streams, topic).await?);
        }
        follow(&fs, &args, feed.as_mut()).await
    });
    let watched = watched.await;

    let closed = until_interrupted(async {
        if let Some(feed) = &mut feed {
            feed.close().await;
        }
        close(fs.client()).await
    });
    watched.and(closed.await)
}

async fn follow(fs: &Fs, args: &WatchArgs, mut feed: Option<&mut Feed>) -> Result<(), Failure> {
    let started = Watcher::start(fs.clone(), &args.path, args.cursor.as_deref(), args.from_beginning).await;
    let mut watcher = started.doing("watch")?;
    if !watcher.exists().await.doing("watch")? {
        output::note(format!("nothing is published at {} yet", args.path));
    }

    loop {
        let Some(notice) = persist(args, async || watcher.peek().await.doing("watch")).await? else {
            if args.once {
                return Ok(());
            }
            sleep(POLL).await;
            continue;
        };

        if is_wanted(args, &notice) {
            let line = json!(notice).to_string();
            if let Some(feed) = &mut feed {
                let record = [line.clone().into()];
                persist(args, async || feed.send(&record).await.doing("write to the topic")).await?;
            }
            run_command(args, &notice, &line).await?;
            output::line(line)?;
        }

        watcher.advance().doing("store the cursor")?;
    }
}

fn is_wanted(args: &WatchArgs, Notice { event, .. }: &Notice) -> bool {
    if let Some(alias) = &args.alias {
        return event.alias.as_ref() == Some(alias) && event.version.is_some();
    }
    match event.action {
        Action::Publish => args.on.contains(&EventKind::Publish),
        Action::Alias | Action::Rollback if event.version.is_none() => args.on.contains(&EventKind::Unalias),
        Action::Alias | Action::Rollback => args.on.contains(&EventKind::Alias),
        Action::Retire => args.on.contains(&EventKind::Retire),
        Action::Create => false,
    }
}

/// The event reaches the command only in variables, so that no name can become code.
async fn run_command(args: &WatchArgs, notice: &Notice, line: &str) -> Result<(), Failure> {
    let Some((program, arguments)) = args.command.split_first() else { return Ok(()) };
    let Notice { id, path, event, .. } = notice;
    let version = event.version.map(|version| version.to_string());

    let mut command = tokio::process::Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stdout(std::io::stderr()).kill_on_drop(true);
    command.env("WEFT_EVENT", line).env("WEFT_EVENT_ID", id).env("WEFT_PATH", path);
    command.env("WEFT_ACTION", json!(event.action).as_str().unwrap_or_default());
    command.env("WEFT_ALIAS", event.alias.as_deref().unwrap_or_default());
    command.env("WEFT_RELEASE", version.as_ref().map(|version| format!("{path}@{version}")).unwrap_or_default());
    command.env("WEFT_VERSION", version.unwrap_or_default());

    // A program that cannot be started is a mistake, and is not tried again.
    let attempt = async || match command.status().await {
        Ok(status) if !status.success() => {
            Err(Failure::new(format!("{} failed for event {id} ({status})", program.display())))
        }
        started => Ok(started.map(drop)),
    };
    persist(args, attempt).await?.doing(format!("run {}", program.display()))
}

/// Repeats a step with exponential backoff until it succeeds, except with `--once`.
async fn persist<T>(args: &WatchArgs, mut step: impl AsyncFnMut() -> Result<T, Failure>) -> Result<T, Failure> {
    let mut pause = FIRST_RETRY;
    loop {
        match step().await {
            Err(failure) if !args.once => {
                let what = failure.what().unwrap_or_default();
                output::warning(&Failure::new(format!("{what}; next attempt in {} s", pause.as_secs())));
            }
            result => return result,
        }

        sleep(pause).await;
        pause = (pause * 2).min(LONGEST_RETRY);
    }
}
