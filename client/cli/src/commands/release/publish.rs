//! `weft KIND publish`.

use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use weft_dataops::release::{Git, Kind, Packaging, Provenance, PublishOptions, Published, Releases, Source};
use weft_dataops::report;

use super::{print, text, unique, warn};
use crate::args::{ConnectArgs, PublishArgs};
use crate::connect::{close, connect_fs};
use crate::failure::{Doing, Failure};
use crate::interrupt::until_interrupted;
use crate::progress::Progress;

/// How long an interrupted publisher tries to remove its staged files.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Serialize)]
struct Shown {
    #[serde(flatten)]
    published: Published,
    #[serde(flatten)]
    provenance: Provenance,
}

pub(crate) async fn publish(
    to: &ConnectArgs,
    kind: Kind,
    args: PublishArgs,
    execute: bool,
    json: bool,
) -> Result<(), Failure> {
    let source = Source::parse(args.source).doing("publish")?;
    let options = PublishOptions {
        inputs: args.inputs,
        env: args.env,
        params: unique("--param", args.params)?,
        metrics: unique("--metric", args.metrics)?,
        tags: args.tags,
        alias: args.alias,
        message: args.message.unwrap_or_default(),
        git: Git::of(".".as_ref()).await,
        unlisted: args.unlisted,
    };

    let mut packaging = Packaging::default();
    packaging.exclude = args.exclude;
    packaging.follow_symlinks = args.follow_symlinks;
    packaging.python = args.python;

    let releases = Releases::new(connect_fs(to).await?, kind).with_packaging(packaging);
    let job = Job { releases: &releases, source, path: args.path, options, json };
    let done = if args.dry_run { until_interrupted(job.plan()).await } else { job.publish(execute).await };
    done.and(until_interrupted(close(releases.fs().client())).await)
}

struct Job<'a> {
    releases: &'a Releases,
    source: Source,
    path: String,
    options: PublishOptions,
    json: bool,
}

impl Job<'_> {
    async fn plan(&self) -> Result<(), Failure> {
        let plan = self.releases.plan_publish(&self.source, &self.path, &self.options).await.doing("publish")?;
        warn(&plan.warnings);
        print(self.json, &plan, || text::plan(&plan))
    }

    async fn publish(&self, execute: bool) -> Result<(), Failure> {
        let Job { source, path, options, .. } = self;
        let published = until_interrupted(async {
            let releases = self.releases.clone().with_progress(Arc::new(Progress::new(self.json || execute)));
            match execute {
                true => report::execute(&releases, source, path, options).await.doing("publish"),
                false => releases.publish(source, path, options).await.doing("publish"),
            }
        });
        let published = published.await;
        if published == Err(Failure::interrupted()) {
            // What remains is removed by the next publish.
            let _ = tokio::time::timeout(CLEANUP_TIMEOUT, self.releases.reclaim(path)).await;
        }

        let published = published?;
        warn(&published.warnings);

        // The version exists, so the command has succeeded even if this cannot be read.
        let provenance = self.releases.provenance(&published.release).await.unwrap_or_default();
        let shown = Shown { published, provenance };
        print(self.json, &shown, || text::published(&shown.published, &shown.provenance))
    }
}
