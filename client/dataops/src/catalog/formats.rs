//! The current columns of Delta and Iceberg tables. Their data files may be removed ones, with dropped columns.

use std::sync::Arc;

use bytes::{Buf, Bytes};
use futures::TryStreamExt;
use parquet::column::reader::{ColumnReader, get_column_reader};
use parquet::errors::ParquetError;
use parquet::file::metadata::{ColumnChunkMetaData, ParquetMetaDataReader};
use parquet::file::reader::{ChunkReader, Length};
use parquet::file::serialized_reader::SerializedPageReader;
use weft_client::fs::Fs;

use super::columns::{self, Column, on_large_stack};
use super::describe::{read, read_footer};
use crate::error::optional;
use crate::iceberg::Summary;
use crate::path::join;

const DELTA_LOG: &str = "_delta_log";
const ICEBERG_METADATA: &str = "metadata";
/// How much is read of a commit, a checkpoint's footer or schema column, or Iceberg's metadata.
const MAX_BYTES: usize = 64 << 20;

/// `None` if the directory is not such a table.
pub(super) async fn columns_of(fs: &Fs, dir: &str) -> Option<Result<Vec<Column>, String>> {
    if let Some(table) = Summary::read(fs, dir).await.transpose() {
        return Some(table.map(|table| table.columns).map_err(|error| error.to_string()));
    }

    let log = numbered(fs, &join(dir, DELTA_LOG)).await;
    if log.as_ref().is_ok_and(Vec::is_empty) {
        let mut files = numbered(fs, &join(dir, ICEBERG_METADATA)).await.unwrap_or_default();
        files.retain(|file| file.ends_with(".metadata.json"));
        let metadata = read(fs, files.first()?, 0, MAX_BYTES).await;
        return Some(metadata.and_then(|json| columns::of_iceberg(&json).ok_or("its metadata has no schema".into())));
    }
    Some(async { delta(fs, &log?).await }.await)
}

/// The files whose names begin with a version number, newest first.
async fn numbered(fs: &Fs, dir: &str) -> Result<Vec<String>, String> {
    let list = async {
        if optional(fs.metadata(dir).await)?.is_none_or(|found| found.kind != weft_client::Kind::Directory) {
            return Ok(Vec::new());
        }
        let names = fs.read_dir(dir).await?.map_ok(|entry| entry.name().to_string());
        crate::Result::<Vec<String>>::Ok(names.try_collect().await?)
    };
    let number = |name: &str| name.trim_start_matches('v').split(['.', '-']).next()?.parse::<u64>().ok();

    let names = list.await.map_err(|error| error.to_string())?;
    let mut files: Vec<_> = names.into_iter().filter_map(|name| Some((number(&name)?, join(dir, name)))).collect();
    files.sort_by(|a, b| b.cmp(a));
    Ok(files.into_iter().map(|(_, path)| path).collect())
}

/// The newest commit or checkpoint that has a schema counts. Every checkpoint has one, in one of its parts.
async fn delta(fs: &Fs, newest_first: &[String]) -> Result<Vec<Column>, String> {
    for file in newest_first {
        let found = match file.rsplit('.').next() {
            _ if file.ends_with(".compacted.json") => None,
            Some("json") => columns::of_delta(&read(fs, file, 0, MAX_BYTES).await?),
            Some("parquet") => checkpoint_schema(fs, file).await?.and_then(|schema| columns::of_schema(&schema)),
            _ => None,
        };
        if let Some(columns) = found {
            return Ok(columns);
        }
    }
    Err("its log has no schema".into())
}

async fn checkpoint_schema(fs: &Fs, file: &str) -> Result<Option<Vec<u8>>, String> {
    let footer = read_footer(fs, file, MAX_BYTES).await?;
    let groups =
        on_large_stack(move || ParquetMetaDataReader::decode_metadata(&footer).map(|all| all.row_groups().to_vec()))
            .await?;

    for group in groups {
        let is_schema = |column: &&ColumnChunkMetaData| column.column_path().string() == "metaData.schemaString";
        let Some(column) = group.columns().iter().find(is_schema).cloned() else { continue };
        let start = u64::try_from(column.dictionary_page_offset().unwrap_or(column.data_page_offset())).ok();
        let sizes = [column.compressed_size(), column.uncompressed_size()];
        let start = start.filter(|_| sizes.iter().all(|size| (0..MAX_BYTES as i64).contains(size)));
        let start = start.ok_or("its checkpoint is damaged")?;

        let range = Range { start, bytes: read(fs, file, start, sizes[0] as usize).await? };
        let rows = group.num_rows() as usize;
        if let Some(schema) = on_large_stack(move || first_value(range, &column, rows)).await? {
            return Ok(Some(schema));
        }
    }
    Ok(None)
}

fn first_value(range: Range, column: &ColumnChunkMetaData, rows: usize) -> Result<Option<Vec<u8>>, ParquetError> {
    const BATCH: usize = 4096;
    let pages = SerializedPageReader::new(Arc::new(range), column, rows, None)?;
    let ColumnReader::ByteArrayColumnReader(mut reader) = get_column_reader(column.column_descr_ptr(), Box::new(pages))
    else {
        return Ok(None);
    };

    let mut values = Vec::new();
    while values.is_empty() && reader.read_records(BATCH, Some(&mut Vec::new()), None, &mut values)?.0 > 0 {}
    Ok(values.first().map(|value| value.data().to_vec()))
}

/// The part of a file that holds one column of one row group.
struct Range {
    start: u64,
    bytes: Bytes,
}

impl Range {
    fn from(&self, offset: u64, at_least: usize) -> Result<Bytes, ParquetError> {
        let skipped = offset.checked_sub(self.start).and_then(|skipped| usize::try_from(skipped).ok());
        let skipped = skipped.filter(|skipped| skipped.saturating_add(at_least) <= self.bytes.len());
        skipped
            .map(|skipped| self.bytes.slice(skipped..))
            .ok_or(ParquetError::EOF("a page lies outside its column".into()))
    }
}

impl Length for Range {
    fn len(&self) -> u64 {
        self.start + self.bytes.len() as u64
    }
}

impl ChunkReader for Range {
    type T = bytes::buf::Reader<Bytes>;

    fn get_read(&self, offset: u64) -> Result<Self::T, ParquetError> {
        Ok(self.from(offset, 0)?.reader())
    }

    fn get_bytes(&self, offset: u64, len: usize) -> Result<Bytes, ParquetError> {
        Ok(self.from(offset, len)?.slice(..len))
    }
}
