//! One file for each group of pages.

pub(crate) mod account;
pub(crate) mod catalog;
pub(crate) mod cluster;
pub(crate) mod files;
pub(crate) mod governance;
pub(crate) mod models;
pub(crate) mod preview;
mod proposal;
pub(crate) mod release;
pub(crate) mod sharing;
mod snippets;
pub(crate) mod streams;
pub(crate) mod strict;
pub(crate) mod tracking;
pub(crate) mod users;
pub(crate) mod volumes;

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use axum::http::Uri;

/// The alias of the newest version.
const LATEST: &str = "latest";

/// The cluster path in a URL, after its first component. Names need not be UTF-8.
fn path_of(uri: &Uri) -> PathBuf {
    let encoded = uri.path()[1..].split_once('/').map_or("", |(_, rest)| rest.trim_end_matches('/'));
    OsString::from_vec([b"/", &urlencoding::decode_binary(encoded.as_bytes())[..]].concat()).into()
}

fn text_path_of(uri: &Uri) -> String {
    path_of(uri).to_string_lossy().into_owned()
}

/// A field of a form, unless it was left empty.
fn filled(field: &str) -> Option<String> {
    Some(field.trim().to_string()).filter(|field| !field.is_empty())
}
