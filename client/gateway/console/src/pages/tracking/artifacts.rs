//! The files of a run.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};

use futures::{StreamExt, TryStreamExt};
use maud::{Markup, html};
use rustix::io::Errno;
use weft_client::Kind;
use weft_client::fs::{self, Fs};

use crate::error::Result;
use crate::layout::{bytes, table, url};
use crate::pages::preview;

/// Files and directories, breadth first.
const MAX_ENTRIES: usize = 100;
const MAX_IMAGES: usize = 8;
const MAX_IMAGE_BYTES: u64 = 4 << 20;

struct Artifact {
    path: PathBuf,
    size: u64,
}

pub(super) struct Artifacts {
    pub(super) listing: Markup,
    /// The directories that hold a model, relative to the root. MLflow 2 logs its models there.
    pub(super) models: Vec<String>,
    /// Whether all entries were examined.
    pub(super) is_complete: bool,
}

pub(super) async fn render(fs: &Fs, root: &Path) -> Result<Artifacts> {
    let mut files = Vec::new();
    let mut dirs = VecDeque::from([root.to_path_buf()]);
    let mut budget = MAX_ENTRIES;
    while let Some(dir) = dirs.pop_front().filter(|_| budget > 0) {
        let entries: Vec<fs::DirEntry> = match fs.read_dir(&dir).await {
            Err(error) if error.cause.reason().rejects_credential() => return Err(error.into()),
            Err(error) if [Errno::NOENT, Errno::ACCESS].contains(&Errno::from_raw_os_error(error.errno())) => continue,
            entries => entries?.take(budget).try_collect().await?,
        };
        budget -= entries.len();

        for entry in entries {
            let path = entry.path().to_path_buf();
            match entry.kind() {
                Kind::Directory => dirs.push_back(path),
                _ => files.push(Artifact { path, size: entry.metadata().await?.size }),
            }
        }
    }

    let models: Vec<String> = files
        .iter()
        .filter(|file| file.path.ends_with("MLmodel"))
        .filter_map(|file| file.path.strip_prefix(root).unwrap_or(&file.path).parent()?.to_str().map(String::from))
        .collect();
    if files.is_empty() && budget > 0 {
        return Ok(Artifacts { listing: html! {}, models, is_complete: true });
    }

    let name = |file: &Artifact| file.path.strip_prefix(root).unwrap_or(&file.path).display().to_string();
    let is_image = |file: &&Artifact| {
        file.size <= MAX_IMAGE_BYTES && preview::media_type(&file.path).is_some_and(|kind| kind.starts_with("image/"))
    };
    let listing = html! {
        h2 { "Artifacts" }
        div.grid { @for file in files.iter().filter(is_image).take(MAX_IMAGES) {
            a.card href=(url("/files", &file.path)) {
                h3 { (name(file)) } img.preview src=(url("/raw", &file.path)) alt="" loading="lazy";
            }
        } }
        (table(&["File", "Size", ""], html! { @for file in &files { tr {
            th scope="row" { a href=(url("/files", &file.path)) { (name(file)) } }
            td { (bytes(file.size)) }
            td { a href={ (url("/raw", &file.path)) "?download" } { "Download" } }
        } } }))
        @if budget == 0 { p { a href=(url("/files", root)) { "Browse all artifacts" } } }
    };
    Ok(Artifacts { listing, models, is_complete: budget > 0 })
}
