//! Keeps the permissions of an [outlying](crate::iceberg::outlying) table within those of its namespace.

use std::path::Path;

use weft_client::Attr;
use weft_client::fs::Fs;

use super::Report;
use super::rights::Acls;
use super::tree::Node;
use crate::error::{Error, Result};
use crate::iceberg::outlying::Outlying;

/// Closes a directory to all whom the way to a namespace does not admit. Both paths are canonical.
pub(crate) async fn confine(fs: &Fs, dir: &str, namespace: &str) -> Result<()> {
    let mut gates = Vec::new();
    for gate in Path::new(namespace).ancestors().take_while(|gate| !Path::new(dir).starts_with(gate)) {
        gates.push(fs.locate(gate).await?.found);
    }
    if gates.is_empty() {
        return Ok(());
    }

    let change = |attr: &Attr| gates.iter().fold(Acls::of(attr), |acls, gate| acls.behind(attr, gate));
    Box::pin(Node::open(fs, dir)).await?.store_top(fs, &change).await.map(drop)
}

/// Adds what a change has done in the directories of tables to its report.
pub(super) fn include(mut report: Report, tables: Vec<(Outlying, Result<Report>)>) -> Result<Report> {
    let mut failures = Vec::new();
    for (Outlying { name, directory }, result) in tables {
        match result {
            Ok(Report { changed, warnings, .. }) => {
                report.changed += changed;
                report.warnings.push(format!("this includes {directory}, which has the files of the table {name}"));
                report.warnings.extend(warnings);
            }
            Err(error) if error.is_transient() => return Err(error),
            Err(error) => failures.push(format!("the table {name}, whose files are in {directory}: {error}")),
        }
    }

    if failures.is_empty() {
        return Ok(report);
    }
    let heading = format!("the shares of {} have changed, but not those of these", report.path);
    Err(Error::Denied(format!("{heading}:\n  {}", failures.join("\n  "))))
}
