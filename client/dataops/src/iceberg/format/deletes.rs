//! Position-delete files. They name data files by URL, so a copy that kept them would bring deleted rows back.

use std::sync::Arc;

use bytes::Bytes;
use parquet::basic::{Compression, LogicalType, Repetition, Type as Physical};
use parquet::column::reader::ColumnReaderImpl;
use parquet::data_type::{ByteArray, ByteArrayType, DataType, Int64Type};
use parquet::errors::{ParquetError, Result};
use parquet::file::properties::WriterProperties;
use parquet::file::reader::{FileReader, RowGroupReader, SerializedFileReader};
use parquet::file::writer::{SerializedFileWriter, SerializedRowGroupWriter};
use parquet::schema::types::{ColumnDescPtr, Type};
use serde_json::Value as Json;

use super::avro::{self, Container, text};
use super::{Parsed, Relocation};

pub(super) const FILE_PATH: i32 = 2_147_483_546;
const POS: i32 = 2_147_483_545;
pub(super) const PARQUET_MAGIC: &[u8] = b"PAR1";
const PUFFIN_MAGIC: &[u8] = b"PFA1";

const BATCH_ROWS: usize = 256 << 10;
const MAX_ROWS: usize = 200_000_000;

pub(super) fn rewrite(relocation: &Relocation, bytes: Bytes) -> Parsed<Vec<u8>> {
    match bytes.get(..4) {
        Some(PARQUET_MAGIC) => rewrite_parquet(relocation, bytes).map_err(text),
        Some(PUFFIN_MAGIC) => rewrite_puffin(relocation, &bytes),
        Some(avro::MAGIC) => Container::parse(&bytes)?.rewrite(|record| {
            relocation.move_url(avro::string(record, FILE_PATH).ok_or("a row has no file_path")?);
            Ok(())
        }),
        _ => Err("Weft relocates position deletes in Parquet, Avro and Puffin, but not in ORC: compact the original \
                  table, expire its older snapshots, and copy it again"
            .into()),
    }
}

/// Leaves out the optional column `row`.
fn rewrite_parquet(relocation: &Relocation, bytes: Bytes) -> Result<Vec<u8>> {
    let reader = SerializedFileReader::new(bytes)?;
    let properties =
        WriterProperties::builder().set_compression(Compression::SNAPPY).set_statistics_truncate_length(None);
    let mut writer = SerializedFileWriter::new(Vec::new(), Arc::new(schema()?), Arc::new(properties.build()))?;
    let mut rows = 0;

    for group in 0..reader.num_row_groups() {
        let group = reader.get_row_group(group)?;
        let missing = || damaged("it lacks the column file_path or pos");
        let mut paths = column::<ByteArrayType>(&*group, "file_path")?.ok_or_else(missing)?;
        let mut positions = column::<Int64Type>(&*group, "pos")?.ok_or_else(missing)?;

        loop {
            let (count, mut paths) = batch(&mut paths)?;
            let (_, positions) = batch(&mut positions)?;
            rows += count;
            if paths.len() != count || positions.len() != count || rows > MAX_ROWS {
                return Err(damaged("it has a null, or too many rows"));
            }
            if count == 0 {
                break;
            }

            for run in paths.chunk_by_mut(|a, b| a == b) {
                let mut url = run[0].as_utf8()?.to_string();
                relocation.move_url(&mut url);
                run.fill(ByteArray::from(url.into_bytes()));
            }

            let mut written = writer.next_row_group()?;
            write_column::<ByteArrayType>(&mut written, &paths)?;
            write_column::<Int64Type>(&mut written, &positions)?;
            written.close()?;
        }
    }
    writer.into_inner()
}

/// Whether a Parquet file has a text in the column with this dotted name that `wanted` accepts. Returns the first.
pub(crate) fn find_text(bytes: Bytes, name: &str, mut wanted: impl FnMut(&str) -> bool) -> Result<Option<String>> {
    let reader = SerializedFileReader::new(bytes)?;
    for group in 0..reader.num_row_groups() {
        let Some(mut values) = column::<ByteArrayType>(&*reader.get_row_group(group)?, name)? else { continue };
        while let (1.., texts) = batch(&mut values)? {
            if let Some(found) = texts.iter().filter_map(|text| text.as_utf8().ok()).find(|text| wanted(text)) {
                return Ok(Some(found.into()));
            }
        }
    }
    Ok(None)
}

fn schema() -> Result<Type> {
    let required = |name, kind, id| {
        Type::primitive_type_builder(name, kind).with_repetition(Repetition::REQUIRED).with_id(Some(id))
    };
    let path = required("file_path", Physical::BYTE_ARRAY, FILE_PATH).with_logical_type(Some(LogicalType::String));
    let pos = required("pos", Physical::INT64, POS);
    Type::group_type_builder("table").with_fields(vec![Arc::new(path.build()?), Arc::new(pos.build()?)]).build()
}

fn column<T: DataType>(group: &dyn RowGroupReader, name: &str) -> Result<Option<ColumnReaderImpl<T>>> {
    let is_wanted = |column: &ColumnDescPtr| column.path().string() == name && column.max_rep_level() == 0;
    let Some(at) = group.metadata().schema_descr().columns().iter().position(is_wanted) else { return Ok(None) };
    Ok(T::get_column_reader(group.get_column_reader(at)?))
}

/// The number of rows, and the values that are not null.
fn batch<T: DataType>(column: &mut ColumnReaderImpl<T>) -> Result<(usize, Vec<T::T>)> {
    let mut values = Vec::new();
    let (rows, ..) = column.read_records(BATCH_ROWS, Some(&mut Vec::new()), None, &mut values)?;
    Ok((rows, values))
}

fn write_column<T: DataType>(group: &mut SerializedRowGroupWriter<'_, Vec<u8>>, values: &[T::T]) -> Result<()> {
    let mut column = group.next_column()?.expect("the schema has both columns");
    column.typed::<T>().write_batch(values, None, None)?;
    column.close()
}

fn damaged(why: &str) -> ParquetError {
    ParquetError::General(why.into())
}

/// Only the footer names data files, so the offsets of the deletion vectors stay valid.
fn rewrite_puffin(relocation: &Relocation, bytes: &[u8]) -> Parsed<Vec<u8>> {
    const DAMAGED: &str = "its Puffin footer is damaged or compressed";
    let end = [&[0; 4], PUFFIN_MAGIC].concat();
    let (rest, len) = bytes.strip_suffix(end.as_slice()).and_then(<[u8]>::split_last_chunk).ok_or(DAMAGED)?;
    let (blobs, footer) = rest.split_at(rest.len().checked_sub(u32::from_le_bytes(*len) as usize).ok_or(DAMAGED)?);

    let mut footer: Json = serde_json::from_slice(footer).map_err(|_| DAMAGED)?;
    for blob in footer.get_mut("blobs").and_then(Json::as_array_mut).ok_or(DAMAGED)? {
        if let Some(Json::String(url)) = blob.pointer_mut("/properties/referenced-data-file") {
            relocation.move_url(url);
        }
    }

    let footer = footer.to_string();
    Ok([blobs, footer.as_bytes(), &(footer.len() as u32).to_le_bytes(), &end].concat())
}
