//! `weft policy`, `access`, `audit`, `catalog` and `tenant`.

pub(super) mod access;
pub(super) mod audit;
pub(super) mod catalog;
pub(super) mod not_strict;
pub(super) mod policy;
pub(super) mod team;
pub(super) mod tenant;

use serde::Serialize;
use weft_client::fs::Fs;

use crate::args::ConnectArgs;
use crate::connect::{close, connect_fs};
use crate::failure::Failure;
use crate::interrupt::until_interrupted;
use crate::output;
use crate::path::escape;
use crate::table::{Align, Table};

/// Connects, runs a command until it ends or is interrupted, and disconnects.
pub(super) async fn connected(
    to: &ConnectArgs,
    run: impl AsyncFnOnce(&Fs) -> Result<(), Failure>,
) -> Result<(), Failure> {
    until_interrupted(async {
        let fs = connect_fs(to).await?;
        run(&fs).await.and(close(fs.client()).await)
    })
    .await
}

/// Prints a value as JSON or as text.
fn show<T: Serialize>(json: bool, value: &T, text: impl FnOnce(&T) -> String) -> Result<(), Failure> {
    if json {
        return output::exact_json(value);
    }
    let text = text(value);
    if text.is_empty() { Ok(()) } else { output::line(text) }
}

/// Users' text, safe for a terminal.
fn safe(text: &str) -> String {
    escape(text.as_bytes())
}

fn table<const N: usize>(head: [&str; N], rows: impl IntoIterator<Item = [String; N]>, if_empty: &str) -> String {
    let mut table = Table::new(head.map(|name| (name, Align::Left)));
    let mut rows = rows.into_iter().peekable();
    if rows.peek().is_none() {
        output::note(if_empty);
        return String::new();
    }

    rows.for_each(|row| table.row(row.map(|cell| safe(&cell))));
    table.render().trim_end().into()
}

/// Names and values, without the values that are empty.
fn fields(all: impl IntoIterator<Item = (&'static str, String)>) -> String {
    table(
        ["", ""],
        all.into_iter().filter(|(_, value)| !value.is_empty()).map(|(name, value)| [format!("{name}:"), value]),
        "",
    )
}

fn warn(warnings: &[String]) {
    warnings.iter().for_each(|warning| output::warning(&Failure::new(safe(warning))));
}
