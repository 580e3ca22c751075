//! `weft table`.

use std::io::Read;

use futures::{StreamExt, TryStreamExt};
use serde_json::json;
use weft_client::fs::Fs;
use weft_dataops::table::{Condition, Document, ImportOptions, Json, MAX_DOCUMENT_BYTES, Range, Table};

use crate::args::{ConnectArgs, TableCommand};
use crate::connect::{close, connect_fs};
use crate::failure::{Doing, Failure};
use crate::output;
use crate::progress::Progress;

/// The most documents printed by one write.
const PRINT_BATCH: usize = 16;

pub(crate) async fn run(to: &ConnectArgs, command: TableCommand, json: bool) -> Result<(), Failure> {
    let fs = connect_fs(to).await?;
    let done = dispatch(&fs, command, json).await;
    done.and(close(fs.client()).await)
}

async fn dispatch(fs: &Fs, command: TableCommand, json: bool) -> Result<(), Failure> {
    let open = async |path: &str| Table::open(fs, path).await.doing("open the table");
    let print = |value: serde_json::Value, text: String| output::line(if json { value.to_string() } else { text });

    match command {
        TableCommand::Create { path } => {
            let table = Table::create(fs, &path).await.doing("create the table")?;
            print(json!({ "path": table.path() }), format!("table {} is ready", table.path()))
        }
        TableCommand::Put { path, key, value, if_absent, if_version } => {
            let table = open(&path).await?;
            let text = if value == "-" { read_stdin().await? } else { value.into_bytes() };
            let value = Json::parse(&text).map_err(|why| Failure::new(format!("put {key:?}: {why}")))?;

            let condition =
                if if_absent { Condition::Absent } else { if_version.map_or(Condition::Any, Condition::Version) };
            let version = table.put(&key, &value, condition).await.doing("put")?;
            print(json!({ "key": key, "version": version }), version.to_string())
        }
        TableCommand::Get { path, key } => {
            let table = open(&path).await?;
            let document =
                table.get(&key).await.and_then(|found| found.ok_or_else(|| table.missing(&key))).doing("get")?;
            if json { output::bytes(line(&document).as_bytes()) } else { output::line(document.value.as_str()) }
        }
        TableCommand::Delete { path, key, if_version } => {
            open(&path)
                .await?
                .delete(&key, if_version.map_or(Condition::Any, Condition::Version))
                .await
                .doing("delete")?;
            print(json!({ "key": key }), format!("deleted {key:?}"))
        }
        TableCommand::Scan { path, prefix, from, to, limit } => {
            let table = open(&path).await?;
            let range = Range { prefix: prefix.unwrap_or_default(), from: from.unwrap_or_default(), to, limit };
            let mut batches =
                std::pin::pin!(table.scan(range).map_ok(|document| line(&document)).ready_chunks(PRINT_BATCH));
            while let Some(batch) = batches.next().await {
                let mut text = String::new();
                let mut lines = batch.into_iter();
                let read = lines.try_for_each(|line| line.map(|line| text += &line));
                output::bytes(text.as_bytes())?;
                read.doing("scan")?;
            }
            Ok(())
        }
        TableCommand::Import { path, file, key, csv } => {
            let mut options = ImportOptions::default();
            options.types = csv.types.concat();
            options.decimal = csv.decimal.and_then(|mark| mark.chars().next());
            options.encoding = csv.encoding;
            csv.delimiter.iter().try_for_each(|given| options.set_delimiter(given)).doing("import")?;

            let table = open(&path).await?;
            let (input, name): (Box<dyn Read + Send>, _) = match file.as_os_str() == "-" {
                true => (Box::new(std::io::stdin()), "standard input".into()),
                false => (
                    Box::new(std::fs::File::open(&file).doing(format!("read {}", file.display()))?),
                    file.to_string_lossy(),
                ),
            };

            let (imported, warnings) =
                table.import_with(input, &name, &key, options, &Progress::new(json)).await.doing("import")?;
            warnings.into_iter().for_each(|warning| output::warning(&Failure::new(warning)));
            print(json!(imported), format!("imported {} records into {}", imported.records, table.path()))
        }
    }
}

fn line(document: &Document) -> String {
    serde_json::to_string(document).expect("a document is JSON") + "\n"
}

async fn read_stdin() -> Result<Vec<u8>, Failure> {
    use tokio::io::AsyncReadExt;
    let mut text = Vec::new();
    tokio::io::stdin().take(MAX_DOCUMENT_BYTES as u64 + 1).read_to_end(&mut text).await.doing("read standard input")?;
    Ok(text)
}
