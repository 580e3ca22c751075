//! The start of a file, in the form that suits it.

use std::path::Path;

use maud::{Markup, html};
use weft_client::fs::Fs;
use weft_dataops::catalog::{csv_rows, decode_text};

use crate::error::Result;
use crate::layout::{bytes, table, url};
use crate::{markdown, parquet};

pub(crate) const MAX_ROWS: usize = 100;
pub(crate) const MAX_COLUMNS: usize = 50;
const MAX_CELL_BYTES: usize = 200;
const START_BYTES: usize = 256 << 10;
/// Of an image or a page, which the browser loads whole.
const MAX_EMBEDDED_BYTES: u64 = 32 << 20;

fn extension(path: &Path) -> String {
    path.extension().unwrap_or_default().to_string_lossy().to_lowercase()
}

/// The types that a browser may show. All other files are downloads.
pub(super) fn media_type(path: &Path) -> Option<&'static str> {
    Some(match extension(path).as_str() {
        "png" => "image/png",
        "jpg" | "jpeg" => "image/jpeg",
        "gif" => "image/gif",
        "webp" => "image/webp",
        "svg" => "image/svg+xml",
        "html" | "htm" => "text/html; charset=utf-8",
        _ => return None,
    })
}

pub(crate) fn cell(text: &str) -> String {
    if text.len() <= MAX_CELL_BYTES {
        text.into()
    } else {
        format!("{}…", &text[..text.floor_char_boundary(MAX_CELL_BYTES)])
    }
}

pub(super) fn is_table(path: &Path) -> bool {
    matches!(extension(path).as_str(), "parquet" | "pq" | "csv" | "tsv")
}

pub(super) async fn render(fs: &Fs, path: &Path) -> Result<Markup> {
    let mut file = fs.open(path).await?;
    let size = file.metadata().await?.size;

    let raw = url("/raw", path);
    let shown = match (media_type(path), extension(path).as_str()) {
        _ if size == 0 => Err("it is empty".into()),
        (Some(_), _) if size > MAX_EMBEDDED_BYTES => Err(format!("it is larger than {}", bytes(MAX_EMBEDDED_BYTES))),
        (Some(kind), _) if kind.starts_with("image/") => {
            Ok(html! { div.card { img.preview src=(raw) alt="The image"; } })
        }
        (Some(_), _) => Ok(html! { iframe src=(raw) sandbox="allow-scripts" title="The page, in a sandbox" {} }),
        (None, "parquet" | "pq") => parquet::rows(&mut file, size).await.map(grid),
        (None, extension) => {
            let start = file.read_at(0, START_BYTES).await?;
            let note = html! {
                @if size > START_BYTES as u64 { p.muted { "This is the first " (bytes(START_BYTES as u64)) "." } }
            };
            match extension {
                "csv" | "tsv" => csv_rows(&start, MAX_ROWS + 1).map(grid),
                "md" | "markdown" => decode_text(&start).map(|text| html! { (markdown::render(&text)) (note) }),
                _ => decode_text(&start).map(|text| html! { pre.card tabindex="0" { (text) } (note) }),
            }
        }
    };

    Ok(shown.unwrap_or_else(|why| html! { div.empty { p { "There is no preview: " (why) "." } } }))
}

fn grid(rows: Vec<Vec<String>>) -> Markup {
    let is_cut = rows.len() > MAX_ROWS || rows.iter().any(|row| row.len() >= MAX_COLUMNS);
    let mut rows = rows.iter().map(|row| row.iter().take(MAX_COLUMNS).map(|text| cell(text)).collect::<Vec<_>>());
    html! {
        (table(&rows.next().unwrap_or_default(), html! {
            @for row in rows { tr { @for text in row { td { (text) } } } }
        }))
        @if is_cut { p.muted { "A preview has at most " (MAX_ROWS) " rows and " (MAX_COLUMNS) " columns." } }
    }
}
