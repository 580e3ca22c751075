//! The frame of every page, and the parts that pages share. `html!` escapes every value.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use axum::response::{IntoResponse, Response};
use maud::{DOCTYPE, Markup, Render, html};
use serde::Deserialize;

use crate::session::Session;

pub(crate) const PAGE_ROWS: usize = 50;

/// Only administrators are shown this link.
pub(crate) const USERS: &str = "/users";
pub(crate) const ACCOUNT: &str = "/account";

const NAVIGATION: [(&str, &[(&str, &str)]); 4] = [
    ("Data", &[("/catalog", "Catalog"), ("/files/", "Files"), ("/streams", "Streams")]),
    ("Machine learning", &[("/experiments", "Experiments"), ("/models", "Models")]),
    ("Governance", &[("/requests", "Requests"), ("/policies", "Policies"), ("/audit", "Audit"), (USERS, "Users")]),
    (
        "Cluster",
        &[
            ("/", "Overview"),
            ("/nodes", "Nodes"),
            ("/volumes", "Volumes"),
            ("/sites", "Sites"),
            ("/tenants", "Tenants"),
        ],
    ),
];

/// A page without its frame, which [`crate::auth::require_user`] adds.
#[derive(Clone)]
pub(crate) struct Page {
    /// The link in the navigation that it belongs to.
    section: &'static str,
    title: String,
    body: Markup,
    is_live: bool,
    is_wide: bool,
}

impl Page {
    pub(crate) fn new(section: &'static str, title: impl Into<String>, body: Markup) -> Page {
        Page { section, title: title.into(), body, is_live: false, is_wide: false }
    }

    /// The browser keeps it up to date.
    pub(crate) fn live(self) -> Page {
        Page { is_live: true, ..self }
    }

    /// The style sheet hides the forms that a standby refuses.
    pub(crate) fn on_standby(self) -> Page {
        let body = html! { p.banner.warn { "This cluster is a read-only standby." } div.standby { (self.body) } };
        Page { body, ..self }
    }

    /// It takes the whole width of the window.
    pub(crate) fn wide(self) -> Page {
        Page { is_wide: true, ..self }
    }
}

impl IntoResponse for Page {
    fn into_response(self) -> Response {
        axum::Extension(self).into_response()
    }
}

pub(crate) fn document(title: &str, body: Markup) -> Markup {
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) " · Weft" }
                link rel="stylesheet" href="/static/console.css";
                script src="/static/console.js" defer {}
            }
            body { (body) }
        }
    }
}

pub(crate) fn frame(page: &Page, session: &Session, notice: Option<Result<String, String>>, tasks: &Markup) -> Markup {
    let body = html! {
        a.skip href="#content" { "Skip to the content" }
        header {
            a.brand href="/" { img src="/favicon.ico" alt="" width="24" height="24"; "Weft" }
            nav aria-label="Main" {
                @for (group, links) in NAVIGATION {
                    h2 { (group) }
                    @for (href, name) in links.iter().filter(|(href, _)| *href != USERS || session.is_admin) {
                        a href=(href) aria-current=[(*href == page.section).then_some("page")] { (name) }
                    }
                }
                h2 { "You" }
                a href=(ACCOUNT) aria-current=[(page.section == ACCOUNT).then_some("page")] { "Your account" }
            }
            form.user method="post" action="/sign-out" { span { (session.user) } (csrf(session)) button { "Sign out" } }
        }
        main #content .wide[page.is_wide] {
            h1 { (page.title) }
            @if let Some(notice) = notice { (banner(&notice)) }
            (tasks)
            p.banner.bad #offline role="alert" hidden { "The console does not answer. This page is out of date." }
            div data-live[page.is_live] { (page.body) }
        }
    };
    document(&page.title, body)
}

pub(crate) fn banner(notice: &Result<String, String>) -> Markup {
    match notice {
        Ok(text) => html! { p.banner.good role="status" { (text) } },
        Err(text) => html! { p.banner.bad role="alert" { (text) } },
    }
}

pub(crate) fn csrf(session: &Session) -> Markup {
    hidden("csrf", &session.csrf)
}

pub(crate) fn hidden(name: &str, value: impl Render) -> Markup {
    html! { input type="hidden" name=(name) value=(value); }
}

/// The URL of a cluster path below `base`.
pub(crate) fn url(base: &str, path: impl AsRef<Path>) -> String {
    let names = path.as_ref().as_os_str().as_bytes().split(|byte| *byte == b'/').filter(|name| !name.is_empty());
    format!("{base}/{}", names.map(urlencoding::encode_binary).collect::<Vec<_>>().join("/"))
}

/// A table that scrolls by itself on a narrow screen.
pub(crate) fn table(head: &[impl AsRef<str>], rows: Markup) -> Markup {
    html! {
        div.table tabindex="0" {
            table { thead { tr { @for name in head { th scope="col" { (name.as_ref()) } } } } tbody { (rows) } }
        }
    }
}

/// Names with their values, under a heading. Without any, nothing.
pub(crate) fn pairs(title: &str, all: impl IntoIterator<Item = (impl Render, impl Render)>) -> Markup {
    let rows = html! { @for (name, value) in all { tr { th scope="row" { (name) } td { (value) } } } };
    html! {
        @if !rows.0.is_empty() {
            section { h2 { (title) } div.table.pairs tabindex="0" { table { tbody { (rows) } } } }
        }
    }
}

pub(crate) fn copyable(text: &str) -> Markup {
    html! { div.copyable { pre { (text) } button type="button" data-copy { "Copy" } } }
}

/// What a page shows in place of an empty list.
pub(crate) fn empty(what: &str, command: &str) -> Markup {
    html! { div.empty { p { (what) } code { (command) } } }
}

pub(crate) fn tag(tone: &str, text: impl Render) -> Markup {
    html! { span class={ "tag " (tone) } { (text) } }
}

/// With at least six significant digits, so that close scores differ.
pub(crate) fn number(value: f64) -> String {
    let rounded: f64 = format!("{value:.5e}").parse().unwrap_or(value);
    match value.abs() {
        100.0..1e9 => ((value * 1e4).round() / 1e4).to_string(),
        0.0 | 0.001..100.0 => rounded.to_string(),
        _ => format!("{rounded:e}"),
    }
}

pub(crate) fn bytes(count: u64) -> String {
    weft_client::health::units::bytes(count)
}

/// Usage against a limit, which is 0 if there is none.
pub(crate) fn usage(used: u64, limit: u64) -> Markup {
    html! {
        (bytes(used))
        @if limit > 0 {
            span.muted { " of " (bytes(limit)) }
            meter value=(used) max=(limit) high=(limit / 10 * 9) optimum="0" aria-label="used" {}
        }
    }
}

/// Unix seconds.
pub(crate) fn time(secs: i64) -> Markup {
    const END_OF_9999: i64 = 253_402_300_799;
    stamp(
        &humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(secs.clamp(0, END_OF_9999) as u64))
            .to_string(),
    )
}

/// A time in RFC 3339.
pub(crate) fn stamp(text: &str) -> Markup {
    html! { time datetime=(text) title="UTC" { (text.replace('T', " ").trim_end_matches('Z')) } }
}

/// The `page` of a query.
#[derive(Clone, Copy, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Paging {
    page: u16,
}

impl Paging {
    /// The items to fetch, to show this page and to know whether another follows.
    pub(crate) fn needed(self) -> usize {
        (usize::from(self.page) + 1) * PAGE_ROWS + 1
    }

    pub(crate) fn of<T>(self, all: &[T]) -> &[T] {
        all.chunks(PAGE_ROWS).nth(self.page.into()).unwrap_or_default()
    }

    /// Links that keep the rest of the query.
    pub(crate) fn links(self, count: usize, query: Option<&str>) -> Markup {
        let kept = query.unwrap_or_default().split('&').filter(|part| !part.is_empty() && !part.starts_with("page="));
        let kept: String = kept.flat_map(|part| [part, "&"]).collect();
        html! {
            nav.pages aria-label="Pages" {
                @if self.page > 0 { a.button rel="prev" href={ "?" (kept) "page=" (self.page - 1) } { "Previous" } }
                @if count >= self.needed() {
                    a.button rel="next" href={ "?" (kept) "page=" (self.page.saturating_add(1)) } { "Next" }
                }
            }
        }
    }
}
