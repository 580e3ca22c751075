//! The dialects in which spreadsheets save CSV and TSV.

use csv::ReaderBuilder;

/// The likeliest first.
const DELIMITERS: &[u8] = b",;\t|";

/// The delimiters that a file may have, and its text after the line `sep=;` with which Excel names one.
pub(crate) fn delimiters(text: &str) -> (&[u8], &str) {
    match text.strip_prefix("sep=").and_then(|rest| rest.split_once('\n')) {
        Some((line, rest)) if !line.is_empty() => (&line.as_bytes()[..1], rest),
        _ => (DELIMITERS, text),
    }
}

/// Rows may differ in length, and the header may be any of them.
pub(crate) fn reader(delimiter: u8) -> ReaderBuilder {
    let mut builder = ReaderBuilder::new();
    builder.has_headers(false).flexible(true).delimiter(delimiter);
    builder
}
