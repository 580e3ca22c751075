//! `weft catalog`.

use serde::Serialize;
use serde_json::json;
use weft_client::fs::Fs;
use weft_dataops::catalog::{Catalog, Entry, Listed, Search};
use weft_dataops::iceberg::{SnapshotSummary, Summary};

use super::{fields, safe, show, table, warn};
use crate::args::CatalogCommand;
use crate::failure::{Doing, Failure};
use crate::{human, output};

pub(crate) async fn run(fs: &Fs, command: CatalogCommand, json: bool) -> Result<(), Failure> {
    let catalog = Catalog::new(fs.clone());
    match command {
        CatalogCommand::Search { words, kind, tags, limit } => {
            let search = Search { words: words.join(" "), kind, tags, limit: Some(limit.saturating_add(1)) };
            let mut found = catalog.search(&search).await.doing("search the catalog")?;
            if found.len() > limit {
                found.pop();
                output::note(format!("more than {limit} entries match: add words, or raise --limit"));
            }

            show(json, &found, |found| {
                let row = |Listed { entry, access, .. }: &Listed| {
                    let Entry { path, kind, title, owner, size, .. } = entry.clone();
                    [path, kind, if *access { "yes" } else { "no" }.into(), human::bytes(size), owner, title]
                };
                table(["PATH", "KIND", "ACCESS", "SIZE", "OWNER", "TITLE"], found.iter().map(row), "no entries match")
            })
        }
        CatalogCommand::Show { path } => {
            let listed = catalog.show(&path).await.doing("show the entry")?;
            let may_have_history = listed.access && listed.entry.tags.iter().any(|tag| tag == "iceberg");
            let iceberg = if may_have_history { Summary::read(fs, &listed.entry.path).await } else { Ok(None) };
            show(json, &Shown { listed, iceberg: iceberg.doing("read the table")? }, describe)
        }
        CatalogCommand::Add { path } => {
            let (entry, warnings) = catalog.add(&path).await.doing("add to the catalog")?;
            warn(&warnings);
            show(json, &entry, |entry| safe(&format!("listed {} {}: {}", entry.kind, entry.path, entry.title)))
        }
        CatalogCommand::Remove { path } => {
            catalog.remove(&path).await.doing("remove from the catalog")?;
            show(json, &json!({ "path": path }), |_| format!("removed {} from the catalog", safe(&path)))
        }
    }
}

#[derive(Serialize)]
struct Shown {
    #[serde(flatten)]
    listed: Listed,
    #[serde(skip_serializing_if = "Option::is_none")]
    iceberg: Option<Summary>,
}

fn history(iceberg: &Summary) -> String {
    let count = |rows: Option<u64>| rows.map(|rows| rows.to_string()).unwrap_or_default();
    let row = |each: &SnapshotSummary| {
        let id = format!("{}{}", each.id, if each.is_current { " (current)" } else { "" });
        [id, each.time.clone(), each.operation.clone(), count(each.added_rows), count(each.total_rows)]
    };
    table(["SNAPSHOT", "TIME", "OPERATION", "ROWS ADDED", "ROWS IN FILES"], iceberg.snapshots.iter().map(row), "")
}

fn describe(Shown { listed: Listed { entry, access, policies }, iceberg }: &Shown) -> String {
    let Entry { path, kind, title, description, tags, owner, size, versions, columns } = entry.clone();
    let access = match (access, policies.is_empty()) {
        (true, _) => "yes".into(),
        (false, true) => "no: ask its owner".into(),
        (false, false) => format!("no: ask with `weft access request {path} --reason TEXT`"),
    };
    let about = fields([
        ("path", path),
        ("kind", kind),
        ("title", title),
        ("description", description),
        ("tags", tags.join(", ")),
        ("owner", owner),
        ("size", human::bytes(size)),
        ("versions", versions.iter().map(u64::to_string).collect::<Vec<_>>().join(", ")),
        ("policies", policies.join(", ")),
        ("access", access),
    ]);
    let columns =
        table(["COLUMN", "TYPE"], columns.into_iter().map(|each| [each.name, each.kind.unwrap_or_default()]), "");
    let history = iceberg.as_ref().map(history).unwrap_or_default();
    format!("{about}\n\n{}\n\n{history}", columns.trim_end()).trim_end().into()
}
