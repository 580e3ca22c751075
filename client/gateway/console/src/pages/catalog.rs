//! Searching the catalog, an entry, and asking for access to it.

use std::time::Duration;

use axum::Extension;
use axum::extract::{Form, Query};
use axum::http::Uri;
use axum::response::{IntoResponse, Redirect, Response};
use maud::{Markup, html};
use serde::Deserialize;
use weft_client::fs::Fs;
use weft_dataops::catalog::{Catalog, Entry, KINDS, Listed, Search};
use weft_dataops::governance::requests;
use weft_dataops::iceberg::Summary;
use weft_dataops::release::{Kind, Reference, Releases};

use super::tracking::runs_url;
use super::{LATEST, filled, preview, text_path_of};
use crate::auth::User;
use crate::error::Result;
use crate::layout::{Page, Paging, bytes, csrf, empty, table, tag, url};

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Filters {
    q: String,
    kind: String,
    tag: String,
}

fn labels(Listed { entry, access, .. }: &Listed) -> Markup {
    html! {
        p.labels {
            (tag("kind", &entry.kind)) (if *access { tag("good", "you have access") } else { tag("warn", "no access") })
            (tag_links(entry))
        }
    }
}

pub(super) fn tag_links(entry: &Entry) -> Markup {
    html! { @for name in &entry.tags { a.tag href={ "/catalog?tag=" (urlencoding::encode(name)) } { (name) } } }
}

pub(super) fn summary(Listed { entry, policies, .. }: &Listed) -> Markup {
    html! { (entry.owner) " · " (bytes(entry.size)) @for policy in policies { " · policy " (policy) } }
}

/// The start of the first table in the latest version.
async fn first_rows(fs: &Fs, path: &str) -> Result<Markup> {
    let releases = Releases::new(fs.clone(), Kind::Dataset);
    let release = releases.show(&format!("{path}@{LATEST}").parse::<Reference>()?).await?;
    let files = releases.files(&release).await?;
    let Some(file) = files.iter().find(|file| preview::is_table(file.path.as_ref())) else { return Ok(html! {}) };

    let location = format!("{}/{}", release.directory(), file.path);
    let rows = preview::render(fs, location.as_ref()).await?;
    Ok(html! { h2 { "First rows of " a href=(url("/files", &location)) { (file.path) } } div.sample { (rows) } })
}

fn history(iceberg: &Summary) -> Markup {
    let count = |rows: Option<u64>| rows.map_or("–".into(), |rows| rows.to_string());
    html! {
        h2 { "History" }
        (table(&["Snapshot", "Time", "Operation", "Rows added", "Rows in files"], html! { @for each in &iceberg.snapshots {
            tr {
                th scope="row" { (each.id) @if each.is_current { " " (tag("good", "current")) } }
                td { (each.time) } td { (each.operation) } td { (count(each.added_rows)) } td { (count(each.total_rows)) }
            }
        } }))
    }
}

pub(crate) async fn search(
    Extension(fs): Extension<Fs>,
    Query(filters): Query<Filters>,
    Query(paging): Query<Paging>,
    uri: Uri,
) -> Result {
    let tags = filled(&filters.tag).into_iter().collect();
    let search = Search { words: filters.q.clone(), kind: filled(&filters.kind), tags, limit: Some(paging.needed()) };
    let found = Catalog::new(fs).search(&search).await?;

    let body = html! {
        form.row role="search" {
            label.wide {
                "Search" input type="search" name="q" value=(filters.q) placeholder="Titles, columns, tags, owners";
            }
            label {
                "Kind" select name="kind" {
                    option value="" { "any" } @for kind in KINDS { option selected[kind == filters.kind] { (kind) } }
                }
            }
            label { "Tag" input name="tag" value=(filters.tag) size="12"; }
            button.primary { "Search" }
        }
        @if found.is_empty() {
            (empty("Nothing matches. Publishing lists data here.", "weft dataset publish DIR /datasets/NAME"))
        }
        @for listed in paging.of(&found) {
            @let entry = &listed.entry;
            article.card.result {
                h2 { a href=(url("/catalog", &entry.path)) { (entry.title) } }
                p.muted { (entry.path) " · " (entry.owner) " · " (bytes(entry.size)) }
                @if !entry.description.is_empty() { p { (preview::cell(&entry.description)) } }
                (labels(listed))
            }
        }
        (paging.links(found.len(), uri.query()))
    };
    Ok(Page::new("/catalog", "Catalog", body))
}

async fn request_form(user: &User, fs: &Fs, path: &str) -> Result<Markup> {
    let all = requests::list(fs).await?;
    let pending =
        all.iter().find(|each| each.state == "pending" && each.path == path && each.user == user.session.user);
    Ok(html! {
        section.card {
            h2 { "Request access" }
            @if let Some(request) = pending {
                p {
                    a href="/requests" { "Your request " (request.id) }
                    " waits for the approvers of policy " (request.policy) "."
                }
            } @else if let Err(why) = Box::pin(requests::denying_policies(fs, path)).await {
                p.muted { (why) }
            } @else {
                form.row method="post" {
                    (csrf(&user.session))
                    label.wide { "Reason" input name="reason" required maxlength="250"; }
                    label { "Days" input name="days" type="number" min="1" max="3650" value="30" required; }
                    button.primary { "Request access" }
                }
            }
        }
    })
}

pub(crate) async fn show(Extension(user): Extension<User>, Extension(fs): Extension<Fs>, uri: Uri) -> Result<Response> {
    let path = text_path_of(&uri);
    let listed = match Catalog::new(fs.clone()).show(&path).await {
        Err(weft_dataops::Error::NotFound(_)) => {
            let body = html! {
                p.muted { "This path is not in the catalog." }
                (super::strict::inherited(&fs, &path, None).await?)
                (request_form(&user, &fs, &path).await?)
            };
            return Ok(Page::new("/catalog", &path, body).into_response());
        }
        listed => listed?,
    };

    let Entry { kind, title, description, owner, versions, columns, .. } = &listed.entry;
    if listed.access && Kind::parse(kind) == Some(Kind::Model) {
        return Ok(Redirect::to(&url("/releases", &path)).into_response());
    }

    let is_dataset = Kind::parse(kind) == Some(Kind::Dataset);
    let rows = if listed.access && is_dataset { first_rows(&fs, &path).await.ok() } else { None };
    let is_release = Kind::parse(kind).is_some();
    let dir = if is_release { format!("{path}/@latest") } else { path.clone() };
    let card = if listed.access { preview::render(&fs, format!("{dir}/README.md").as_ref()).await.ok() } else { None };

    let summarized = if listed.access { Box::pin(Summary::read(&fs, &dir)).await } else { Ok(None) };
    let iceberg = summarized.as_ref().ok().and_then(Option::as_ref);
    let columns = iceberg.map_or(columns, |table| &table.columns);

    let strict = fs.client().strict_policies().await?;
    let may_inherit = is_release && listed.policies.iter().any(|policy| strict.contains(policy));

    let body = html! {
        p.muted { (path) " · " (summary(&listed)) }
        (labels(&listed))
        @if may_inherit { (super::strict::inherited(&fs, &dir, None).await?) }
        @if listed.access {
            p.row {
                a.button.primary href=(url("/files", &dir)) { "Browse the files" }
                @if is_release { a.button href=(url("/releases", &path)) { "Versions and lineage" } }
                @if is_dataset { a.button href=(runs_url(&path)) { "Runs that read it" } }
            }
        } @else if listed.policies.is_empty() { p { "Its file permissions keep you out. Ask " (owner) "." } }
        @else { (request_form(&user, &fs, &path).await?) }
        @if let Some(card) = card { (card) } @else if !description.is_empty() { p.card { (description) } }
        @if let Some(rows) = rows { (rows) }
        @if !columns.is_empty() {
            h2 { "Columns" }
            (table(&["Name", "Type"], html! { @for column in columns {
                tr { th scope="row" { (column.name) } td { (column.kind.as_deref().unwrap_or("–")) } }
            } }))
        }
        @if let Some(table) = iceberg.filter(|table| !table.snapshots.is_empty()) { (history(table)) }
        @if let Err(error) = &summarized { p.card { "Its history cannot be read: " (error) } }
        @if !versions.is_empty() {
            h2 { "Versions" }
            p.labels {
                @for version in versions.iter().rev() {
                    a.tag href={ (url("/releases", &path)) "?v=" (version) } { (version) }
                }
            }
        }
    };
    Ok(Page::new("/catalog", title, body).into_response())
}

#[derive(Deserialize)]
pub(crate) struct Wanted {
    reason: String,
    days: u16,
}

pub(crate) async fn request(
    Extension(user): Extension<User>,
    Extension(fs): Extension<Fs>,
    uri: Uri,
    Form(wanted): Form<Wanted>,
) -> Redirect {
    let path = text_path_of(&uri);
    let duration = Duration::from_secs(u64::from(wanted.days) * 86_400);
    let made = requests::create(&fs, &path, &wanted.reason, duration).await;
    user.after(made.map(|made| format!("Request {} was sent to the approvers.", made[0].id)), &url("/catalog", &path))
}
