//! Directories, and the content of files.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use axum::body::Body;
use axum::http::Uri;
use axum::http::header::{CONTENT_DISPOSITION, CONTENT_LENGTH, CONTENT_SECURITY_POLICY, CONTENT_TYPE};
use axum::response::{IntoResponse, Redirect, Response};
use axum::{Extension, Form};
use futures::StreamExt;
use maud::{Markup, html};
use weft_client::fs::{self, Fs};
use weft_client::{Baseline, Dirent, Download, Flags, Ino, Kind, Name, Refusal, Resolved};
use weft_listener::{for_caller, start_download};

use super::{path_of, preview, sharing};
use crate::auth::User;
use crate::error::Result;
use crate::layout::{Page, bytes, csrf, empty, table, tag, time, url};
use crate::rights;

const PAGE_ENTRIES: u32 = 200;
const PIECE_BYTES: u64 = 1 << 20;
/// Gives published HTML and SVG an origin of their own, and no network.
const SANDBOX: &str = "sandbox allow-scripts; default-src 'none'; script-src 'unsafe-inline' 'unsafe-eval'; \
    style-src 'unsafe-inline'; img-src data: blob:; font-src data:; form-action 'none'; frame-ancestors 'self'";

fn breadcrumbs(path: &Path) -> Markup {
    let above: Vec<_> = path.ancestors().skip(1).collect();
    html! {
        nav.crumbs aria-label="Path" {
            @for dir in above.into_iter().rev() {
                a href=(url("/files", dir)) { (dir.file_name().map_or("Files".into(), OsStr::to_string_lossy)) } " / "
            }
        }
    }
}

pub(crate) async fn browse(Extension(user): Extension<User>, Extension(fs): Extension<Fs>, uri: Uri) -> Result {
    let path = path_of(&uri);
    let resolved = fs.locate(&path).await?;
    let content = match resolved.found.kind {
        Kind::Directory => {
            listing(&fs, &path, &resolved, uri.query().and_then(|query| query.strip_prefix("after="))).await?
        }
        _ => html! {
            p.row {
                span { (bytes(resolved.found.size)) ", changed " (time(resolved.found.mtime.secs)) }
                a.button href={ (url("/raw", &path)) "?download" } { "Download" }
            }
            (preview::render(&fs, &path).await?)
        },
    };

    let title = path.file_name().map_or("Files".into(), OsStr::to_string_lossy);
    let is_in_snapshot = !resolved.volume.is_live() && !resolved.volume.is_snapshot_dir();
    let body = html! {
        (breadcrumbs(&path)) @if is_in_snapshot { (restore_form(&user, &fs, &path, &resolved).await?) } (content)
    };
    Ok(Page::new("/files/", title, body))
}

/// A path in a snapshot, without `.snapshot/NAME`.
fn live_path(path: &Path) -> PathBuf {
    let is_ordinary = |name: &&OsStr| name.as_bytes() != b".snapshot";
    path.iter().take_while(is_ordinary).chain(path.iter().skip_while(is_ordinary).skip(2)).collect()
}

/// A user who may not write at the original path must name another.
async fn restore_form(user: &User, fs: &Fs, path: &Path, resolved: &Resolved) -> Result<Markup> {
    let mut dir = live_path(path);
    if resolved.found.kind != Kind::Directory {
        dir.pop();
    }
    let needs_target = !rights::at(fs, &dir).await?.may_write();
    let hint = if needs_target { "a path of yours" } else { "its own path" };

    Ok(html! {
        form.row method="post" {
            (csrf(&user.session))
            label { "Restore to" input name="to" placeholder=(hint) required[needs_target]; }
            label { input type="checkbox" name="overwrite"; " Replace changed files" }
            button.primary {
                "Restore this " @if resolved.found.kind == Kind::Directory { "directory" } @else { "file" }
            }
        }
    })
}

#[derive(serde::Deserialize)]
pub(crate) struct RestoreForm {
    #[serde(default)]
    to: String,
    overwrite: Option<String>,
}

/// Brings back the file or directory of a snapshot that the page shows.
pub(crate) async fn restore(
    Extension(user): Extension<User>,
    Extension(fs): Extension<Fs>,
    uri: Uri,
    Form(form): Form<RestoreForm>,
) -> Redirect {
    let path = path_of(&uri);
    let mut options = fs::RestoreOptions::default();
    options.to = super::filled(&form.to).map(Into::into);
    options.overwrite = form.overwrite.is_some();

    let notice = fs.restore(&path, &options).await.map(|restored| {
        let fs::Restored { snapshot, files, directories, kept, unlinked, releases, .. } = restored;
        let mut notice = format!("Restored from the snapshot {snapshot}. Files: {files}, directories: {directories}.");
        if !kept.is_empty() {
            notice += &format!(" Changed since then, and kept: {}.", kept.len());
        }
        if !unlinked.is_empty() {
            notice += &format!(" Hard links that became separate files: {}.", unlinked.len());
        }
        if !releases.is_empty() {
            notice += &format!(" Directories of releases, which were left out: {}.", releases.len());
        }
        notice
    });
    user.after(notice, &url("/files", &path))
}

async fn listing(fs: &Fs, path: &Path, dir: &Resolved, after: Option<&str>) -> Result<Markup> {
    let after = after.and_then(|name| Name::parse(urlencoding::decode_binary(name.as_bytes()).into_owned()).ok());
    let page = dir.volume.readdir(fs.cred(), dir.found.ino, after.clone(), PAGE_ENTRIES, true).await;
    let page = page.map_err(|cause| fs::Error::new(path, cause))?;

    let rows = html! {
        @for entry in &page.entries { tr {
            @let kind = entry.attr.as_ref().map_or(Kind::Directory, |attr| attr.kind);
            th.wrap scope="row" {
                a href=(url("/files", path.join(OsStr::from_bytes(entry.name.as_bytes())))) {
                    (String::from_utf8_lossy(entry.name.as_bytes())) @if kind == Kind::Directory { "/" }
                }
                @if kind == Kind::Symlink { " " (tag("", "link")) }
                @if matches!(entry.dirent, Dirent::Junction { .. }) { " " (tag("", "volume")) }
            }
            td { @if let Some(attr) = entry.attr.as_ref().filter(|_| kind == Kind::File) { (bytes(attr.size)) } }
            td { @if let Some(attr) = &entry.attr { (time(attr.mtime.secs)) } }
        } }
    };

    Ok(html! {
        p.row {
            @if dir.found.flags().has(Flags::LEDGER) { a.button href=(url("/releases", path)) { "Versions" } }
            @if let Some(path) = path.to_str().filter(|_| dir.volume.is_live()) { (sharing::link(fs, path)) }
            @if dir.found.ino == Ino::ROOT && dir.volume.is_live() {
                a.button href=(url("/files", path.join(".snapshot"))) { "Snapshots" }
            }
        }
        @if !page.entries.is_empty() { (table(&["Name", "Size", "Changed"], rows)) }
        @else if dir.volume.is_snapshot_dir() {
            (empty("There are no snapshots.", &format!("weft snapshot create {}@NAME", dir.volume.info().name)))
        }
        @else { (empty("There is nothing here.", &format!("weft put FILE {}", path.display()))) }
        nav.pages aria-label="Pages" {
            @if after.is_some() { a.button href=(url("/files", path)) { "First" } }
            @if let Some(last) = page.entries.last().filter(|_| !page.end) {
                a.button rel="next" href={ "?after=" (urlencoding::encode_binary(last.name.as_bytes())) } { "Next" }
            }
        }
    })
}

/// A file's bytes: to download, or for a preview's frame or image.
pub(crate) async fn raw(Extension(user): Extension<User>, Extension(fs): Extension<Fs>, uri: Uri) -> Result<Response> {
    let path = path_of(&uri);
    let mut file = fs.open(&path).await?;
    let attr = file.metadata().await?;
    if attr.kind == Kind::Directory {
        return Err(fs::Error::new(&path, Refusal::IsDirectory { ino: attr.ino }).into());
    }
    let baseline = Baseline::of(file.handle()).await.map_err(|cause| fs::Error::new(&path, cause))?;
    let size = baseline.attr().size;

    let kind = preview::media_type(&path).filter(|_| uri.query() != Some("download"));
    let name = urlencoding::encode_binary(path.file_name().unwrap_or_default().as_bytes());
    let headers = [
        (CONTENT_TYPE, kind.unwrap_or("application/octet-stream").to_string()),
        (
            CONTENT_DISPOSITION,
            format!("{}; filename*=UTF-8''{name}", if kind.is_some() { "inline" } else { "attachment" }),
        ),
        (CONTENT_SECURITY_POLICY, SANDBOX.into()),
        (CONTENT_LENGTH, size.to_string()),
    ];

    let download = Download::new(baseline, 0..size);
    let state = (download, file, path.clone(), 0);
    let pieces = futures::stream::try_unfold(state, move |(mut download, mut file, path, offset)| async move {
        if offset == size {
            return Ok(None);
        }

        let piece = file.read_at(offset, PIECE_BYTES.min(size - offset) as usize).await?;
        download.confirm(std::slice::from_ref(&piece)).await.map_err(|cause| fs::Error::new(&path, cause))?;

        let next = offset + piece.len() as u64;
        Ok::<_, fs::Error>(Some((piece, (download, file, path, next))))
    });
    let pieces = match user.caller {
        Some(caller) => for_caller(caller, path.clone(), pieces.boxed()),
        None => pieces.boxed(),
    };
    let body = start_download(pieces).await?;

    Ok((headers, Body::new(body)).into_response())
}
