//! The versions of a model, dataset, environment or report.

use std::collections::{BTreeMap, BTreeSet};

use axum::Extension;
use axum::extract::{Form, Query, State};
use axum::http::{HeaderMap, Uri};
use axum::response::Redirect;
use maud::{Markup, html};
use serde::Deserialize;
use weft_client::Whoami;
use weft_client::fs::Fs;
use weft_dataops::lineage::{lineage, trace};
use weft_dataops::release::{Action, Annotation, Details, Event, Kind, MANIFEST, Ref, Reference, Release, Releases};

use super::snippets::Api;
use super::tracking::runs_url;
use super::{LATEST, filled, models, preview, sharing, strict, text_path_of};
use crate::App;
use crate::auth::User;
use crate::chart::{self, Series};
use crate::error::{Error, Result};
use crate::layout::{PAGE_ROWS, Page, Paging, bytes, csrf, empty, hidden, number, pairs, stamp, table, tag, url};
use crate::rights;

const MAX_METRICS: usize = 6;
/// Such a comment fits a form in any script.
const MAX_COMMENT_CHARS: usize = 1500;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Selection {
    /// The version whose lineage or report is shown.
    v: Option<u64>,
    /// The alias that the buttons move.
    alias: String,
}

pub(super) fn version_url(path: &str, version: u64) -> String {
    format!("{}?v={version}", url("/releases", path))
}

pub(crate) async fn show(
    State(app): State<App>,
    Extension(user): Extension<User>,
    Extension(fs): Extension<Fs>,
    Query(selection): Query<Selection>,
    Query(paging): Query<Paging>,
    headers: HeaderMap,
    uri: Uri,
) -> Result {
    let path = text_path_of(&uri);
    let releases = Releases::at(fs.clone(), &path).await?;
    let all_details = releases.all_details(&path).await?;
    let mut all: Vec<Release> = all_details.iter().map(Details::annotated).collect();
    let history = releases.history(&path).await?;
    let protections = releases.protections(&path).await?;
    all.reverse();

    let (versions, aliases) = releases.summary(&path).await?.map(|it| (it.versions, it.aliases)).unwrap_or_default();
    let closed = html! {
        @if versions.len() > all.len() { p.muted { "Versions that you may not read: " (versions.len() - all.len()) } }
    };

    let tracking = app.tracking(fs.clone());
    let is_model = match all.first() {
        Some(newest) => newest.info.kind == Kind::Model,
        None => Releases::new(fs.clone(), Kind::Model).versions(&path).await.is_ok(),
    };
    let section = if is_model { models::SECTION } else { "/catalog" };
    let about = if is_model {
        models::about(&tracking, &path).await
    } else {
        html! {}
    };

    let Some(shown) = all.iter().find(|release| selection.v.is_none_or(|version| version == release.info.version))
    else {
        // The list lacks the versions that the user may not read.
        let name = selection.v.map_or_else(|| format!("@{LATEST}"), |version| version.to_string());
        if let Err(error) = fs.open(format!("{path}/{name}/{MANIFEST}")).await
            && error.errno() == rustix::io::Errno::ACCESS.raw_os_error()
        {
            return Err(error.into());
        }
        if let Some(version) = selection.v.or(versions.last().copied()) {
            if versions.contains(&version) {
                // This gives the denial.
                releases.show(&Reference { path: path.clone(), at: Ref::Version(version) }).await?;
            }
            return Err(Error::not_found(format!("{path} has no version {version}")));
        }
        let command = if is_model { "weft model publish DIR PATH" } else { "weft dataset publish DIR PATH" };
        return Ok(Page::new(section, &path, html! { (about) (empty("There are no versions.", command)) }));
    };

    let rights = rights::at(&fs, path.as_ref()).await?;
    let has_comments = fs.client().is_authenticated() && app.monitor.has_comments();
    let may_comment = if has_comments { rights.is_mutable } else { rights.may_write() };

    let inherited = strict::inherited(&fs, &shown.directory(), rights.is_mutable.then_some(&user)).await?;
    let kind = shown.info.kind;
    let shown_details = all_details.iter().find(|each| each.release.info.version == shown.info.version);
    let aliases: BTreeMap<_, _> = aliases.iter().map(|(alias, version)| (alias.as_str(), *version)).collect();
    let alias = filled(selection.alias.trim_start_matches('@')).unwrap_or_else(|| "champion".into());
    let metrics: Vec<_> = BTreeSet::from_iter(all.iter().flat_map(|each| each.info.metrics.keys()))
        .into_iter()
        .take(MAX_METRICS)
        .collect();

    // A protection takes the place of the directory's permissions.
    let caller = fs.client().whoami().await?;
    let tenant = Box::pin(fs.locate(&path)).await?.volume.info().tenant;
    let may_move = |alias: &str| match (protections.get(alias), &caller) {
        (Some(approvers), Whoami::User(user)) => {
            rights.is_mutable && rights.passes_policies && approvers.admits(user, tenant)
        }
        _ => rights.may_write() && alias != LATEST && matches!(alias.parse::<Ref>(), Ok(Ref::Alias(_))),
    };
    let may_move_any = rights.may_write() || protections.keys().any(|alias| may_move(alias.as_str()));
    let may_promote = may_move(alias.as_str());

    let mut reversible = BTreeSet::new();
    for &name in aliases.keys() {
        if may_move(name) && Box::pin(releases.rollback_target(&path, name)).await?.is_some() {
            reversible.insert(name);
        }
    }

    // Each form carries the state that the page showed, so that a stale one changes nothing.
    let form = |alias: &str, version: Option<u64>, label: &str| {
        html! {
            form method="post" {
                (csrf(&user.session)) (hidden("alias", alias)) (hidden("expect", aliases.get(alias).unwrap_or(&0)))
                @if let Some(version) = version { (hidden("version", version)) }
                button { (label) }
            }
        }
    };

    let current = |version| (version == shown.info.version).then_some("true");
    let rows = html! {
        @for Release { info, aliases, .. } in paging.of(&all) { tr aria-current=[current(info.version)] {
            th scope="row" {
                a href={ "?v=" (info.version) } { "Version " (info.version) }
                @for name in aliases { " " (tag("kind", name)) }
                @for name in &info.tags { " " (tag("", preview::cell(name))) }
            }
            td { @if may_promote && !aliases.contains(&alias) { (form(&alias, Some(info.version), "Promote")) } }
            @for name in &metrics { td { @if let Some(value) = info.metrics.get(*name) { (number(*value)) } } }
            td { (stamp(&info.time)) } td { (info.publisher.name) } td.wrap { (preview::cell(&info.message)) }
        } }
    };

    let head: Vec<_> = ["Version", ""]
        .into_iter()
        .chain(metrics.iter().map(|name| name.as_str()))
        .chain(["Published", "By", "Message"])
        .collect();

    let body = html! {
        @if let Some(shown) = shown_details.filter(|_| is_model) {
            (about) (models::version(&tracking, &Api::of(&app, &headers), shown).await)
        } @else {
            p.labels {
                (tag("kind", kind.name()))
                a href=(url("/files", shown.directory())) { "Files of version " (shown.info.version) }
                @if kind == Kind::Dataset { "·" a href=(runs_url(&path)) { "Runs that read this dataset" } }
            }
        }
        @if shown.info.kind == Kind::Report { (report(&releases, shown).await?) }
        (inherited)
        p.row { (sharing::link(&fs, &path)) }
        h2 { "Versions" } (closed)
        div.aliases {
            @for (name, version) in aliases.iter().filter(|(name, _)| **name != LATEST) {
                div.card.alias {
                    div {
                        h3 { "@" (name) } a href={ "?v=" (version) } { b { "Version " (version) } }
                        @if let Some(approvers) = protections.get(*name) {
                            p.muted { "Approvers: " code { (approvers) } }
                        }
                    }
                    @if reversible.contains(name) { (form(name, None, "Roll back")) }
                }
            }
            @if may_move_any { form.row {
                label { "Alias that Promote moves" input name="alias" value=(alias); } button { "Choose" }
            } }
        }
        div.versions { (table(&head, rows)) } (paging.links(all.len(), uri.query()))
        div.grid { @for name in &metrics { (metric_chart(name, &all)) } }
        @if let Some(shown) = shown_details { (details(&fs, shown).await?) (annotations(&user, shown, may_comment)) }
        (changes(&history, kind, &path))
    };
    Ok(Page::new(section, &path, body))
}

fn changes(history: &[Event], kind: Kind, path: &str) -> Markup {
    html! {
        h2 { "History" }
        (table(&["Time", "User", "Change"], html! { @for event in history.iter().rev().take(PAGE_ROWS) {
            tr { td { (stamp(&event.time)) } td { (event.user) } td { (change(event)) } }
        } }))
        @if history.len() > PAGE_ROWS {
            p.muted { "The rest is in " code { "weft " (kind.name()) " history " (path) } "." }
        }
    }
}

/// Nothing if all versions have the same value.
fn metric_chart(name: &str, newest_first: &[Release]) -> Markup {
    let (versions, values): (Vec<_>, Vec<_>) = newest_first
        .iter()
        .rev()
        .filter_map(|each| Some((format!("version {}", each.info.version), *each.info.metrics.get(name)?)))
        .unzip();
    match &versions[..] {
        [first, .., last] if values.iter().any(|value| *value != values[0]) => {
            chart::lines(name, &[Series { name: "in the newest", values }], None, [first, last], number)
        }
        _ => html! {},
    }
}

async fn report(releases: &Releases, release: &Release) -> Result<Markup> {
    let files = releases.files(release).await?;
    let ending = |end: &str| {
        files.iter().filter(|file| file.path.to_lowercase().ends_with(end)).min_by_key(|file| file.path.len())
    };
    match ["index.html", ".html", ".htm", ".md"].into_iter().find_map(ending) {
        Some(file) => preview::render(releases.fs(), format!("{}/{}", release.directory(), file.path).as_ref()).await,
        None => Ok(html! { p.muted { "This version has no HTML or Markdown file." } }),
    }
}

async fn details(fs: &Fs, details: &Details) -> Result<Markup> {
    let Release { path, info, .. } = &details.annotated();
    let reference = Reference { path: path.clone(), at: Ref::Version(info.version) };
    let upstream = trace(fs, &reference, false).await?;
    let graphs = [upstream.graph, lineage(fs, &reference, true).await?];
    Ok(html! {
        h2 { "Lineage of version " (info.version) }
        (chart::lineage(&graphs))
        @for (id, erasure) in &upstream.erasures {
            p { (tag("warn", "erased")) " " (id) " by " (erasure.by) ", " (stamp(&erasure.time)) }
        }
        dl.card {
            dt { "Size" }
            dd { (bytes(info.size)) " in " (info.file_count) @if info.file_count == 1 { " file" } @else { " files" } }
            dt { "Digest" } dd { code { (info.digest) } }
            @if let Some(git) = &info.git {
                dt { "Commit" } dd { code { (git.commit) } @if git.dirty { " with changes" } }
            }
            @if let Some(origin) = &details.provenance.origin { dt { "Copy of" } dd { (origin) } }
            @if let Some(python) = &details.provenance.python { dt { "Python" } dd { (python) } }
        }
        div.halves { (pairs("Metrics", &info.metrics)) (pairs("Parameters", &info.params)) }
    })
}

fn annotations(user: &User, Details { release, annotations, .. }: &Details, may_comment: bool) -> Markup {
    let rows = html! {
        @for each in annotations { tr {
            td { (stamp(&each.time)) } td { (each.author) @if each.verified { " " (tag("good", "verified")) } }
            td.wrap {
                @for (name, value) in &each.metrics { code { (name) "=" (value) } " " }
                @for name in &each.tags { (tag("", name)) " " }
                (each.remarks().join("; "))
            }
        } }
    };
    html! {
        h2 { "Annotations of version " (release.info.version) }
        @if !annotations.is_empty() { (table(&["Time", "Author", "Annotation"], rows)) }
        @if may_comment { form.row method="post" action=(url("/comments", &release.path)) {
            (csrf(&user.session)) (hidden("version", release.info.version)) (hidden("digest", &release.info.digest))
            label { "Comment" input name="comment" required maxlength=(MAX_COMMENT_CHARS); }
            button { "Add comment" }
        } }
    }
}

fn change(event: &Event) -> String {
    let version = event.version.unwrap_or(0);
    let alias = event.alias.as_deref().unwrap_or_default();
    match event.action {
        Action::Create => "created the path".into(),
        Action::Publish => format!("published version {version}"),
        Action::Retire => format!("retired version {}", event.version.or(event.previous).unwrap_or(0)),
        Action::Alias if event.version.is_none() => format!("removed @{alias}"),
        Action::Alias => format!("moved @{alias} to version {version}"),
        Action::Rollback => format!("rolled @{alias} back to version {version}"),
    }
}

#[derive(Deserialize)]
pub(crate) struct Move {
    alias: String,
    /// `None` rolls back.
    version: Option<u64>,
    expect: u64,
}

pub(crate) async fn move_alias(
    Extension(user): Extension<User>,
    Extension(fs): Extension<Fs>,
    uri: Uri,
    Form(form): Form<Move>,
) -> Redirect {
    let path = text_path_of(&uri);
    let Move { alias, version, expect } = form;
    let moved = async {
        let releases = Releases::at(fs, &path).await?;
        match version {
            Some(_) => releases.alias(&path, &alias, version, Some(expect)).await,
            None => releases.rollback_from(&path, &alias, Some(expect)).await,
        }
    };

    let said = moved.await.map(|moved| format!("@{} is now version {}.", moved.alias, moved.version.unwrap_or(0)));
    user.after(said, &format!("{}?alias={}", url("/releases", &path), urlencoding::encode(&alias)))
}

#[derive(Deserialize)]
pub(crate) struct Comment {
    version: u64,
    /// Of the version that the page showed.
    digest: String,
    comment: String,
}

pub(crate) async fn comment(
    Extension(user): Extension<User>,
    Extension(fs): Extension<Fs>,
    uri: Uri,
    Form(form): Form<Comment>,
) -> Redirect {
    let reference = Reference { path: text_path_of(&uri), at: Ref::Version(form.version) };
    let mut annotation = Annotation::default();
    annotation.comment = form.comment;

    let add = async {
        let releases = Releases::at(fs, &reference.path).await?;
        if releases.show(&reference).await?.info.digest != form.digest {
            return Err(weft_dataops::Error::Conflict(format!("{reference} has been replaced meanwhile")));
        }
        releases.annotate(&reference, annotation).await.map(|_| "The comment was added.".to_string())
    };
    user.after(add.await, &version_url(&reference.path, form.version))
}
