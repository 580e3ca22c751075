//! Arguments of `weft table`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use weft_dataops::table::{ColumnType, Version};

#[derive(Debug, Subcommand)]
pub(crate) enum TableCommand {
    /// Create a table: a directory with one JSON file for each key
    #[command(after_help = "Example:\n  weft table create /tables/users")]
    Create {
        /// The table's directory
        path: String,
    },
    /// Write a document atomically, and print its version
    #[command(after_help = r#"Examples:
  weft table put /tables/users ada '{"plan": "pro"}' --if-absent
  weft table put /tables/users ada --if-version 57-1 < ada.json"#)]
    Put {
        /// The table's directory
        path: String,
        /// Any text of up to 83 bytes, or 250 without spaces and slashes
        key: String,
        /// The document, or - for standard input
        #[arg(value_name = "JSON", default_value = "-", allow_negative_numbers = true)]
        value: String,
        /// Fail if the key exists
        #[arg(long, conflicts_with = "if_version")]
        if_absent: bool,
        /// Fail unless the document has this version
        #[arg(long, value_name = "V")]
        if_version: Option<Version>,
    },
    /// Print a document; with --json, also its key and version
    #[command(after_help = "Example:\n  weft table get /tables/users ada --json | jq -r .version")]
    Get {
        /// The table's directory
        path: String,
        /// The document's key
        key: String,
    },
    /// Remove a document
    #[command(after_help = "Example:\n  weft table delete /tables/users ada")]
    Delete {
        /// The table's directory
        path: String,
        /// The document's key
        key: String,
        /// Fail unless the document has this version
        #[arg(long, value_name = "V")]
        if_version: Option<Version>,
    },
    /// Print documents as JSON Lines, in the byte order of their keys
    #[command(after_help = "Example:\n  weft table scan /tables/orders --prefix 2026/03/ --limit 100 | jq .value")]
    Scan {
        /// The table's directory
        path: String,
        /// Only keys that begin with this
        #[arg(long, value_name = "P")]
        prefix: Option<String>,
        /// The first key
        #[arg(long, value_name = "K")]
        from: Option<String>,
        /// Stop before this key
        #[arg(long, value_name = "K")]
        to: Option<String>,
        /// At most this many documents
        #[arg(long, value_name = "N")]
        limit: Option<usize>,
    },
    /// Load JSON Lines, a JSON array of objects, CSV or TSV
    ///
    /// The whole file is checked first, so a bad record imports nothing. Existing documents are replaced. The values of
    /// CSV and TSV stay text, unless --type says otherwise.
    #[command(after_help = "\
Examples:
  weft table import /tables/users users.jsonl --key id
  weft table import /tables/users users.csv --key id --type age=int --type spend=float --decimal ,")]
    Import {
        /// The table's directory
        path: String,
        /// A local file, or - for standard input
        file: PathBuf,
        /// The field or column that holds each record's key: a string or a number
        #[arg(long, value_name = "FIELD")]
        key: String,
        #[command(flatten)]
        csv: CsvArgs,
    },
}

#[derive(Debug, Args)]
pub(crate) struct CsvArgs {
    /// The type of a column: text, int, float, bool or json
    #[arg(long = "type", alias = "types", value_name = "COLUMN=TYPE", value_parser = column_types)]
    pub(crate) types: Vec<ColumnTypes>,
    /// Between the fields: a character, or `tab`. Default: a comma, a semicolon, a tab or |, as the header shows
    #[arg(long, value_name = "CHAR")]
    pub(crate) delimiter: Option<String>,
    /// The decimal mark. With it, numbers may have groups of digits
    #[arg(long, value_name = "CHAR", value_parser = [".", ","])]
    pub(crate) decimal: Option<String>,
    /// The encoding, such as windows-1250. Default: UTF-8 or UTF-16, or else windows-1252
    #[arg(long, value_name = "NAME")]
    pub(crate) encoding: Option<String>,
}

type ColumnTypes = Vec<(String, ColumnType)>;

/// `a=int`, or `a=int,b=float`. A comma that follows no type is part of a column's name.
fn column_types(text: &str) -> Result<ColumnTypes, String> {
    let mut types = Vec::new();
    let mut rest = text;
    while !rest.trim().is_empty() {
        let (name, after) = rest.split_once('=').ok_or("expected COLUMN=TYPE, such as age=int")?;
        let (kind, after) = after.split_once(',').unwrap_or((after, ""));
        types.push((name.into(), kind.parse::<ColumnType>().map_err(|error| error.to_string())?));
        rest = after;
    }
    Ok(types)
}
