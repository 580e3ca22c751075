//! `weft model`, `dataset`, `env`, `report` and `lineage`.

mod govern;
mod publish;
mod run;
mod text;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use serde_json::json;
use weft_dataops::Error;
use weft_dataops::release::{Annotation, Details, Kind, Mismatch, PruneOptions, Query, Ref, Reference, Releases};

pub(crate) use self::publish::publish;
pub(crate) use self::run::{env_run, serve};
use crate::args::{ConnectArgs, DatasetCommand, LineageArgs, LineageFormat, ListArgs, ReleaseCommand};
use crate::connect::{close, connect_fs};
use crate::failure::{Doing, Failure};
use crate::interrupt::until_interrupted;
use crate::output;
use crate::progress::Progress;

/// How long `show` looks for inputs, whose volumes may be unavailable.
const INPUTS_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs a command that all kinds have.
pub(crate) async fn common(to: &ConnectArgs, kind: Kind, command: DatasetCommand, json: bool) -> Result<(), Failure> {
    match command {
        DatasetCommand::Publish(args) => publish(to, kind, *args, false, json).await,
        DatasetCommand::Other(command) => other(to, kind, command, json).await,
    }
}

fn unique<T>(option: &str, pairs: Vec<(String, T)>) -> Result<BTreeMap<String, T>, Failure> {
    let mut map = BTreeMap::new();
    for (name, value) in pairs {
        if map.insert(name.clone(), value).is_some() {
            return Err(Failure::usage(format!("{option} {name} is given twice")));
        }
    }
    Ok(map)
}

pub(crate) async fn other(to: &ConnectArgs, kind: Kind, command: ReleaseCommand, json: bool) -> Result<(), Failure> {
    until_interrupted(async {
        let releases = Releases::new(connect_fs(to).await?, kind);
        let done = dispatch(&releases, command, json).await;
        done.and(close(releases.fs().client()).await)
    })
    .await
}

async fn dispatch(releases: &Releases, command: ReleaseCommand, json: bool) -> Result<(), Failure> {
    let with_bar = || releases.clone().with_progress(Arc::new(Progress::new(json)));
    match command {
        ReleaseCommand::List(args) => list(releases, args, json).await,
        ReleaseCommand::Show { release } => show(releases, &release, json).await,
        ReleaseCommand::Annotate { release, metrics, tags, message } => {
            let mut annotation = Annotation::default();
            annotation.metrics = unique("--metric", metrics)?;
            annotation.tags = tags;
            annotation.comment = message.unwrap_or_default();

            let (details, warnings) = releases.annotate(&release, annotation).await.doing("annotate")?;
            warn(&warnings);
            print(json, &details, || format!("annotated {}\n", text::plain(&details.release)))
        }
        ReleaseCommand::Prune { path, keep, older_than, dry_run } => {
            let mut options = PruneOptions::keep(keep);
            options.older_than = older_than;
            options.dry_run = dry_run;

            let pruned = releases.prune(&path, options).await.doing("prune")?;
            warn(&pruned.warnings);
            print(json, &pruned, || text::pruned(&pruned))
        }
        ReleaseCommand::Path { release, s3, buckets } => {
            let release = releases.show(&release).await.doing("find the version")?;
            releases.check_directory(&release).await.doing("find the version")?;
            let directory = release.directory();
            let url =
                directory.strip_prefix(&format!("{}/", buckets.trim_end_matches('/'))).map(|key| format!("s3://{key}"));
            let line = if s3 { url.as_ref() } else { Some(&directory) };
            let line = line.ok_or_else(|| Failure::usage(format!("{directory} is in no bucket below {buckets}")))?;

            let shown =
                json!({ "path": release.path, "version": release.info.version, "directory": directory, "url": url });
            print(json, &shown, || format!("{line}\n"))
        }
        ReleaseCommand::History { path } => {
            let events = releases.history(&path).await.doing("read the history")?;
            print(json, &events, || text::history(&events))
        }
        ReleaseCommand::Diff { from, to } => {
            let diff = releases.diff(&from, &to).await.doing("compare")?;
            print(json, &diff, || text::diff(&diff))
        }
        ReleaseCommand::Get { release, dir, manifest } => {
            let release = releases.show(&release).await.doing("get")?;
            let with_manifest = manifest || release.info.kind.copies_manifest();
            with_bar().get_with(&release, &dir, with_manifest).await.doing("get")?;

            let shown = json!({ "path": release.path, "version": release.info.version, "digest": release.info.digest, "dir": dir.to_string_lossy() });
            print(json, &shown, || format!("copied {release} to {}: {}\n", dir.display(), text::size(&release)))
        }
        ReleaseCommand::Verify { release, dir } => {
            let release = releases.show(&release).await.doing("verify")?;
            let found = with_bar().verify(&release, dir.as_deref()).await.doing("verify")?;
            let shown = json!({ "path": release.path, "version": release.info.version, "ok": found.is_empty(), "mismatches": found });
            print(json, &shown, || text::verified(&release, &found))?;

            let what = dir.map_or_else(|| release.directory(), |dir| dir.display().to_string());
            if found.is_empty() {
                Ok(())
            } else if found.iter().all(|each| each.problem == Mismatch::POINTS_OUTSIDE) {
                let failure =
                    Failure::new(format!("{release} is intact, but a table in it reads the files of its source"));
                Err(failure.hint(format!("publish it again, with the source weft:{release}")))
            } else {
                Err(Failure::new(format!("{what} does not match the manifest of {release}")))
            }
        }
        ReleaseCommand::Alias { path, name, version, expect, remove: _ } => {
            let version = match version {
                None => None,
                Some(Ref::Version(version)) => Some(version),
                Some(at) => Some(
                    releases.show(&Reference { path: path.clone(), at }).await.doing("set the alias")?.info.version,
                ),
            };

            let change = releases.alias(&path, &name, version, expect).await.doing("change the alias")?;
            print(json, &change, || text::alias(&change))
        }
        ReleaseCommand::Rollback { path, name, expect } => {
            let change = releases.rollback_from(&path, &name, expect).await.doing("roll back")?;
            print(json, &change, || text::alias(&change))
        }
        ReleaseCommand::Protect { path, alias: None, .. } => govern::list_protections(releases, &path, json).await,
        ReleaseCommand::Protect { path, alias: Some(alias), approvers, remove: _ } => {
            govern::protect(releases, &path, &alias, approvers, json).await
        }
        ReleaseCommand::Propose { path, alias, version, message } => {
            govern::propose(releases, &path, &alias, &version, &message, json).await
        }
        ReleaseCommand::Erase { release: (path, version), reason, dry_run, skip_unreadable } => {
            govern::erase(releases, &path, version, reason.as_deref().filter(|_| !dry_run), skip_unreadable, json).await
        }
        ReleaseCommand::Retire { release: (path, version), force } => {
            let retired =
                if force { releases.force_retire(&path, version).await } else { releases.retire(&path, version).await };
            let warnings = retired.doing("retire")?;
            warn(&warnings);
            print(json, &json!({ "path": path, "version": version, "warnings": warnings }), || {
                format!("retired {path}@{version}\n")
            })
        }
        ReleaseCommand::Delete { path } => {
            let warnings = releases.delete(&path).await.doing("delete")?;
            warn(&warnings);
            print(json, &json!({ "path": path, "warnings": warnings }), || format!("deleted {path}\n"))
        }
    }
}

async fn list(releases: &Releases, args: ListArgs, json: bool) -> Result<(), Failure> {
    let path = &args.path;
    let is_filtered = !args.filters.is_empty() || !args.tags.is_empty();
    let versions = match releases.all_details(path).await {
        Err(Error::NotFound(_)) if !is_filtered => {
            let found = releases.find(path).await.doing("list")?;
            return print(json, &found, || text::summaries(&found));
        }
        Err(error @ Error::NotFound(_)) => {
            return Err(Failure::new(format!("list: {error}")).hint("--where and --tag need the path of one release"));
        }
        versions => versions.doing("list")?,
    };
    for version in releases.erased_versions(path).await.doing("list")? {
        output::note(format!("version {version} is erased: `erase` or `retire` removes what is left of it"));
    }

    let count = releases.summary(path).await.doing("list")?.map_or(0, |all| all.versions.len());
    if count > versions.len() {
        warn(&[format!("{path} has {count} versions, of which you may read {}", versions.len())]);
    }

    let mut query = Query::default();
    query.filters = args.filters;
    query.tags = args.tags;
    query.sort = args.sort;
    query.ascending = args.ascending;
    let versions = query.apply(versions).doing("list")?;
    print(json, &versions, || text::versions(&versions))
}

pub(crate) async fn lineage(to: &ConnectArgs, args: LineageArgs) -> Result<(), Failure> {
    let fs = connect_fs(to).await?;
    let found = weft_dataops::lineage::trace(&fs, &args.release, args.downstream).await.doing("trace the lineage")?;
    match if args.json { LineageFormat::Json } else { args.format } {
        LineageFormat::Tree => output::bytes(found.tree().as_bytes())?,
        LineageFormat::Json => output::exact_json(&found.json())?,
        LineageFormat::Dot => output::bytes(found.graph.dot().as_bytes())?,
        LineageFormat::Openlineage => {
            found.openlineage().iter().try_for_each(|event| output::line(event.to_string()))?
        }
    }
    close(fs.client()).await
}

async fn show(releases: &Releases, release: &Reference, json: bool) -> Result<(), Failure> {
    #[derive(Serialize)]
    struct Shown {
        #[serde(flatten)]
        details: Details,
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        moved_inputs: BTreeMap<String, String>,
    }

    let details = releases.details(release).await.doing("show")?;
    let search = Box::pin(weft_dataops::lineage::moved_inputs(releases.fs(), &details.release));
    let found = tokio::time::timeout(INPUTS_TIMEOUT, search).await.ok().and_then(Result::ok);
    if found.is_none() {
        warn(&["cannot tell whether its inputs have moved: see `weft lineage`".into()]);
    }

    let shown = Shown { details, moved_inputs: found.unwrap_or_default() };
    print(json, &shown, || text::details(&shown.details, &shown.moved_inputs))
}

fn print(json: bool, value: &impl Serialize, text: impl FnOnce() -> String) -> Result<(), Failure> {
    if json { output::exact_json(value) } else { output::bytes(text().as_bytes()) }
}

fn warn(warnings: &[String]) {
    warnings.iter().for_each(|warning| output::warning(&Failure::new(warning)));
}
