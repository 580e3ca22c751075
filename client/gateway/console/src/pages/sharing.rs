//! The groups and users that a path is shared with.

use axum::Extension;
use axum::extract::Form;
use axum::http::Uri;
use axum::response::Redirect;
use maud::{Markup, html};
use serde::Deserialize;
use weft_client::Ino;
use weft_client::fs::Fs;
use weft_dataops::sharing::{self, Access, Grantee};

use super::text_path_of;
use crate::auth::User;
use crate::error::Result;
use crate::layout::{Page, csrf, hidden, table, url};
use crate::rights;

const BASE: &str = "/sharing";

#[derive(Deserialize)]
enum Wanted {
    Read,
    Write,
    Nothing,
}

#[derive(Deserialize)]
pub(crate) struct Change {
    with: String,
    access: Wanted,
}

/// Nothing in a cluster without users.
pub(super) fn link(fs: &Fs, path: &str) -> Markup {
    html! { @if fs.client().is_authenticated() && path != "/" { a.button href=(url(BASE, path)) { "Sharing" } } }
}

pub(crate) async fn show(Extension(user): Extension<User>, Extension(fs): Extension<Fs>, uri: Uri) -> Result {
    let path = text_path_of(&uri);
    let fs = sharing::as_administrator(&fs, &path).await?;
    let found = sharing::show(&fs, &directory(&path)).await?;
    let rights = rights::at(&fs, path.as_ref()).await?;
    let may_change = found.may_change && rights.is_mutable && rights.passes_policies;
    let attr = fs.metadata(&path).await?;
    let is_open_to_writes = attr.mode & 0o002 != 0;
    let has_team = found.shares.iter().any(|share| share.write && share.with.starts_with("g:"));
    let may_change_readers = has_team && rights.may_write() && !is_open_to_writes && attr.ino != Ino::ROOT;

    let removal = |with: &str, write: bool| {
        let may_remove = may_change || (may_change_readers && !write && with.starts_with("g:"));
        html! {
            @if may_remove && with.parse::<Grantee>().is_ok() { form method="post" {
                (csrf(&user.session)) (hidden("with", with)) (hidden("access", "Nothing"))
                button { "Remove" }
            } }
        }
    };
    let rows = html! {
        tr { th scope="row" { (found.owner) } td { "owner" } td {} }
        @for share in &found.shares { tr {
            th scope="row" { (share.with) }
            td { @if share.write { "read and write" } @else { "read" } }
            td { (removal(share.with.as_str(), share.write)) }
        } }
        @if found.public { tr {
            th scope="row" { "All other users" }
            td { @if is_open_to_writes { "read and write" } @else { "read" } }
            td { (removal("others", is_open_to_writes)) }
        } }
    };

    let hint = if may_change { "g:GROUP or u:USER" } else { "g:GROUP" };
    let body = html! {
        p.crumbs { a href=(url("/files", &path)) { (path) } }
        (table(&["Group or user", "Access", ""], rows))
        @if may_change || may_change_readers {
            form.row method="post" {
                (csrf(&user.session))
                label { "Share with" input name="with" required placeholder=(hint); }
                label { "Access" select name="access" {
                    option value="Read" { "read" }
                    @if may_change { option value="Write" { "read and write" } }
                } }
                button.primary { "Share" }
            }
        }
        p.muted { "Sharing covers everything below this path. Policies still apply." }
    };
    Ok(Page::new("/files/", "Sharing", body))
}

pub(crate) async fn change(
    Extension(user): Extension<User>,
    Extension(fs): Extension<Fs>,
    uri: Uri,
    Form(form): Form<Change>,
) -> Redirect {
    let path = text_path_of(&uri);
    let page = url(BASE, &path);
    let title = format!("Changing the access of {} to {path}", form.with.trim());
    user.after_task(Box::pin(apply(fs, path, form)), title, &page).await
}

async fn apply(fs: Fs, path: String, form: Change) -> weft_dataops::Result<String> {
    let with = [form.with.trim().parse::<Grantee>()?];
    let fs = sharing::as_administrator(&fs, &path).await?;
    let report = match form.access {
        Wanted::Read => sharing::share(&fs, &directory(&path), &with, Access::Read).await?,
        Wanted::Write => sharing::share(&fs, &directory(&path), &with, Access::Write).await?,
        Wanted::Nothing => sharing::unshare(&fs, &directory(&path), &with).await?,
    };

    let mut notice = vec![format!("The access of {} was changed.", with[0])];
    notice.extend(report.warnings.iter().map(|warning| format!("Warning: {warning}.")));
    Ok(notice.join(" "))
}

/// The page is about a directory, even if an Iceberg table elsewhere has its name.
fn directory(path: &str) -> String {
    format!("{path}/.")
}
