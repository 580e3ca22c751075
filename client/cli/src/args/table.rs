//! Arguments of `weft table`.

use std::path::PathBuf;

use clap::Subcommand;
use weft_dataops::table::Version;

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
    /// Load JSON Lines or a JSON array of objects, in UTF-8 or UTF-16
    ///
    /// The whole file is checked first, so a bad record imports nothing. Existing documents are replaced.
    #[command(after_help = "Example:\n  weft table import /tables/users users.jsonl --key id")]
    Import {
        /// The table's directory
        path: String,
        /// A local file, or - for standard input
        file: PathBuf,
        /// The field that holds each record's key: a string or a number
        #[arg(long, value_name = "FIELD")]
        key: String,
    },
}
