//! The only place that prints: data to standard output, everything else to standard error.

use std::io::{self, IsTerminal, Write};

use serde::Serialize;
use tracing_subscriber::EnvFilter;

use crate::failure::{Doing, Failure};
use crate::json_keys;

/// Writes bytes to standard output. A closed pipe (`weft ls | head`) ends the process quietly.
pub(crate) fn bytes(data: &[u8]) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    match out.write_all(data).and_then(|()| out.flush()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => std::process::exit(0),
        result => result.doing("write to standard output"),
    }
}

/// Writes text and a newline to standard output.
pub(crate) fn line(text: impl AsRef<str>) -> Result<(), Failure> {
    let mut data = text.as_ref().as_bytes().to_vec();
    data.push(b'\n');
    bytes(&data)
}

/// Writes a value as indented JSON to standard output, with the standard keys beside the released ones.
pub(crate) fn json(value: &impl Serialize) -> Result<(), Failure> {
    let mut value = serde_json::to_value(value).map_err(|error| Failure::new(format!("write JSON: {error}")))?;
    json_keys::add_standard(&mut value);
    line(format!("{value:#}"))
}

/// As [`json`], with no keys added: for output that has users' own keys.
pub(crate) fn exact_json(value: &impl Serialize) -> Result<(), Failure> {
    line(serde_json::to_string_pretty(value).map_err(|error| Failure::new(format!("write JSON: {error}")))?)
}

/// Reports what a command did: `value` with `--json`, and otherwise `text`.
pub(crate) fn done(json: bool, value: serde_json::Value, text: impl AsRef<str>) -> Result<(), Failure> {
    if json { exact_json(&value) } else { line(text) }
}

/// A JSON array that is streamed to standard output, formatted as if it had been written at once.
pub(crate) struct JsonArray {
    empty: bool,
}

impl JsonArray {
    /// Writes nothing yet.
    pub(crate) fn new() -> JsonArray {
        JsonArray { empty: true }
    }

    /// Writes more values.
    pub(crate) fn add(&mut self, values: &[impl Serialize]) -> Result<(), Failure> {
        bytes(self.text(values)?.as_bytes())
    }

    /// Closes the array.
    pub(crate) fn end(self) -> Result<(), Failure> {
        line(if self.empty { "[]" } else { "\n]" })
    }

    fn text(&mut self, values: &[impl Serialize]) -> Result<String, Failure> {
        if values.is_empty() {
            return Ok(String::new());
        }
        let text =
            serde_json::to_string_pretty(values).map_err(|error| Failure::new(format!("write JSON: {error}")))?;
        let begin = if std::mem::take(&mut self.empty) { "[" } else { "," };
        Ok(format!("{begin}{}", text.trim_start_matches('[').trim_end_matches("\n]")))
    }
}

/// Writes a message to standard error, so that it never mixes with data.
pub(crate) fn note(text: impl AsRef<str>) {
    // There is nowhere to report a failure to write to standard error.
    let _ = writeln!(io::stderr().lock(), "{}", text.as_ref());
}

/// Prints a non-fatal failure.
pub(crate) fn warning(failure: &Failure) {
    report(failure, "warning:", "33");
}

/// Prints a failure that makes the command fail, now or at its end.
pub(crate) fn failure(failure: &Failure) {
    report(failure, "error:", "31");
}

fn report(failure: &Failure, word: &str, color: &str) {
    let Some(what) = failure.what() else { return };
    note(format!("{} {what}", mark(word, color)));
    if let Some(next) = failure.next() {
        note(format!("  {} {next}", mark("next:", "36")));
    }
}

fn mark(text: &str, color: &str) -> String {
    let colored = io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    if colored { format!("\x1b[1;{color}m{text}\x1b[0m") } else { text.to_string() }
}

/// Whether standard error is a terminal, so that progress is worth showing.
pub(crate) fn stderr_is_terminal() -> bool {
    io::stderr().is_terminal()
}

/// Sends the log to standard error, filtered by `WEFT_LOG` in the syntax of tracing's `EnvFilter`.
pub(crate) fn log_to_stderr(default: &str) {
    // Keep these libraries quiet unless `WEFT_LOG` names them.
    const LIBRARIES: &str = "fjall=warn,lsm_tree=warn,sled=error,fuser=warn,rustls=off,s3s=off";
    let parse = |directives: &str| EnvFilter::try_new(format!("{LIBRARIES},{directives}")).ok();
    let filter = std::env::var("WEFT_LOG").ok().and_then(|text| parse(&text)).or_else(|| parse(default));
    tracing_subscriber::fmt()
        .with_env_filter(filter.unwrap_or_default())
        // Reporting a failed write would panic once the terminal has hung up.
        .log_internal_errors(false)
        .with_writer(io::stderr)
        .with_ansi(io::stderr().is_terminal())
        .init();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_streamed_array_equals_one_written_at_once() {
        let all = [vec!["[a]"], vec!["b"], vec!["\n]", "d"]];
        let mut array = JsonArray::new();
        let pieces = all.iter().map(|values| array.text(&values[..]).expect("JSON"));
        assert_eq!(pieces.collect::<String>() + "\n]", serde_json::to_string_pretty(&all.concat()).expect("JSON"));
        assert!(!array.empty);
    }
}
