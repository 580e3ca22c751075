//! Loading many documents from a file.

use std::collections::{BTreeMap, HashSet};
use std::fs::File;
use std::io::{BufReader, BufWriter, Read, Seek, Write};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use serde::Serialize;
use weft_core::limits::{MAX_INLINE, MAX_PUT_FILES};

use super::records::{Record, Records, copy_as_utf8};
use super::{CONCURRENCY, Condition, Json, MODE, Table, key};
use crate::error::{At, Error, Result, blocking};
use crate::progress::Progress;

/// A batch ends once it has this many bytes.
const BATCH_BYTES: usize = 8 << 20;

/// The result of an import.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Imported {
    /// The records that were read.
    pub records: u64,
    /// Those whose key an earlier record of the file had too. The last one wins.
    pub duplicates: u64,
}

impl Table {
    /// Writes each record of JSON Lines or a JSON array under the value of its `field`. The whole input is checked
    /// first, so a bad record writes nothing. `name` stands for the input in messages.
    pub async fn import(
        &self,
        input: impl Read + Send + 'static,
        name: &str,
        field: &str,
        progress: &dyn Progress,
    ) -> Result<Imported> {
        let (shown, field) = (name.to_string(), field.to_string());
        let (mut records, imported, bytes) = blocking(move || check(input, &shown, &field)).await?;
        progress.expect(bytes);
        loop {
            let shown = name.to_string();
            let (batch, read);
            (records, batch, read) = blocking(move || {
                let (batch, read) = next_batch(&mut records).map_err(|why| invalid(&shown, &why))?;
                Ok((records, batch, read))
            })
            .await?;
            if batch.is_empty() {
                return Ok(imported);
            }
            self.write_batch(batch).await?;
            progress.advance(read);
        }
    }

    async fn write_batch(&self, batch: BTreeMap<String, Json>) -> Result<()> {
        let (small, large): (Vec<_>, Vec<_>) =
            batch.iter().partition(|(_, value)| value.as_str().len() <= MAX_INLINE as usize);
        let file = |(key, value): (&String, &Json)| Ok((key::file_name(key)?, Bytes::from(value.as_str().to_string())));
        let files = small.into_iter().map(file).collect::<Result<Vec<_>>>()?;
        if !files.is_empty() {
            self.volume.put_files(self.fs.cred(), self.dir, MODE, files).await.at(&self.path)?;
        }
        let put =
            |(key, value): (_, _)| async move { self.put(String::as_str(key), value, Condition::Any).await.map(drop) };
        stream::iter(large).map(Ok).try_for_each_concurrent(CONCURRENCY, put).await
    }
}

/// Reads every record once. The input may be a pipe, or change, so the second pass reads a private copy.
fn check(input: impl Read, name: &str, field: &str) -> Result<(Records<BufReader<File>>, Imported, u64)> {
    let mut copy = tempfile::tempfile().at(std::env::temp_dir())?;
    let mut output = BufWriter::new(&copy);
    copy_as_utf8(input, &mut output).and_then(|()| output.flush()).at(name)?;
    drop(output);
    let bytes = copy.stream_position().at(name)?;
    copy.rewind().at(name)?;
    let (mut imported, mut keys) = (Imported::default(), HashSet::new());
    for record in Records::new(BufReader::new(&copy), field) {
        imported.records += 1;
        imported.duplicates += u64::from(!keys.insert(record.map_err(|why| invalid(name, &why))?.key));
    }
    copy.rewind().at(name)?;
    Ok((Records::new(BufReader::new(copy), field), imported, bytes))
}

fn next_batch(records: &mut Records<BufReader<File>>) -> Result<(BTreeMap<String, Json>, u64), String> {
    let (mut batch, mut bytes) = (BTreeMap::new(), 0);
    while batch.len() < MAX_PUT_FILES
        && bytes < BATCH_BYTES as u64
        && let Some(Record { key, value, read }) = records.next().transpose()?
    {
        batch.insert(key, value);
        bytes += read;
    }
    Ok((batch, bytes))
}

fn invalid(name: &str, why: &str) -> Error {
    Error::Invalid(format!("{name}: {why}; nothing was imported"))
}
