//! Loading many documents from a file.

use std::collections::{BTreeMap, HashSet};
use std::fs::File;
use std::io::{BufRead, BufReader, BufWriter, Read, Seek};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use serde::Serialize;
use weft_client::Name;
use weft_core::limits::{MAX_INLINE, MAX_PUT_FILES};

use super::records::{Record, Records, copy_as_utf8};
use super::{CONCURRENCY, ColumnType, Condition, Json, MODE, Table, csv, encoding, key};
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

/// How to read a file of records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ImportOptions {
    /// The types of CSV columns, by name. All others are text.
    pub types: Vec<(String, ColumnType)>,
    /// Between the fields of CSV. By default a comma, a semicolon, a tab or `|`, as the header shows.
    pub delimiter: Option<u8>,
    /// The decimal mark of CSV, `.` or `,`. Without it, an ambiguous number is refused.
    pub decimal: Option<char>,
    /// The encoding of CSV that is not Unicode, such as `windows-1250`.
    pub encoding: Option<String>,
}

impl ImportOptions {
    /// Sets the delimiter: one ASCII character, or `tab`.
    pub fn set_delimiter(&mut self, given: &str) -> Result<()> {
        self.delimiter = match given.as_bytes() {
            b"tab" | b"\\t" => Some(b'\t'),
            [one] if !b"\"\r\n".contains(one) => Some(*one),
            _ => return Err(Error::Invalid(format!("{given:?} is not a delimiter such as `;` or `tab`"))),
        };
        Ok(())
    }
}

/// A private copy of the input, in which every record is good.
struct Checked {
    records: Records<BufReader<File>>,
    imported: Imported,
    bytes: u64,
    warnings: Vec<String>,
}

impl Table {
    /// Writes each record of JSON Lines, a JSON array, CSV or TSV under the value of its `field`. The whole input is
    /// checked first, so a bad record writes nothing. `name` stands for the input in messages.
    pub async fn import(
        &self,
        input: impl Read + Send + 'static,
        name: &str,
        field: &str,
        progress: &dyn Progress,
    ) -> Result<Imported> {
        Ok(self.import_with(input, name, field, ImportOptions::default(), progress).await?.0)
    }

    /// As [`Table::import`], with options. Also returns warnings.
    pub async fn import_with(
        &self,
        input: impl Read + Send + 'static,
        name: &str,
        field: &str,
        options: ImportOptions,
        progress: &dyn Progress,
    ) -> Result<(Imported, Vec<String>)> {
        let shown = name.to_string();
        let field = field.to_string();
        let Checked { mut records, imported, bytes, warnings } =
            blocking(move || check(input, &shown, field, &options)).await?;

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
                return Ok((imported, warnings));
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
            self.put_files(files).await?;
        }

        let put =
            |(key, value): (_, _)| async move { self.put(String::as_str(key), value, Condition::Any).await.map(drop) };
        stream::iter(large).map(Ok).try_for_each_concurrent(CONCURRENCY, put).await
    }

    async fn put_files(&self, files: Vec<(Name, Bytes)>) -> Result<()> {
        loop {
            let place = self.place();
            match place.volume.put_files(self.fs.cred(), place.dir, MODE, files.clone()).await.at(&self.path) {
                Ok(()) => return Ok(()),
                Err(error) => self.follow(error).await?,
            }
        }
    }
}

/// Reads every record once. The input may be a pipe, or change, so the second pass reads a private copy.
fn check(input: impl Read, name: &str, mut field: String, options: &ImportOptions) -> Result<Checked> {
    let refuse = |why: String| invalid(name, &why);
    if let Some(mark) = options.decimal.filter(|mark| !".,".contains(*mark)) {
        return Err(refuse(format!("{mark:?} is not a decimal mark")));
    }

    let (mut copy, ()) = spool(|output| copy_as_utf8(input, output).at(name))?;
    let mut warnings = Vec::new();

    if is_csv(&mut copy, name).at(name)? {
        let label = options.encoding.as_deref();
        let (text, guessed) = spool(|output| encoding::normalize(copy, label, output).map_err(refuse))?;
        (copy, warnings) = spool(|output| csv::to_json_lines(text, &field, options, output).map_err(refuse))?;
        warnings.extend(guessed);

        let mut first = String::new();
        copy.read_line(&mut first).and_then(|_| copy.rewind()).at(name)?;
        field = csv::key_field(&first, &field).unwrap_or(field);
    } else if *options != ImportOptions::default() {
        return Err(refuse("it is JSON, which has its own types and notation".into()));
    }

    let mut imported = Imported::default();
    let mut keys = HashSet::new();
    for record in Records::new(&mut copy, &field) {
        imported.records += 1;
        imported.duplicates += u64::from(!keys.insert(record.map_err(refuse)?.key));
    }
    if imported.duplicates > 0 {
        warnings.push(format!("{} records repeat an earlier key: the last one of each is kept", imported.duplicates));
    }

    let bytes = copy.stream_position().at(name)?;
    copy.rewind().at(name)?;
    Ok(Checked { records: Records::new(copy, &field), imported, bytes, warnings })
}

/// A temporary file with what `write` has written, to be read from its start.
fn spool<T>(write: impl FnOnce(&mut BufWriter<File>) -> Result<T>) -> Result<(BufReader<File>, T)> {
    let dir = std::env::temp_dir();
    let mut output = BufWriter::new(tempfile::tempfile().at(&dir)?);
    let result = write(&mut output)?;

    let mut file = output.into_inner().map_err(|error| error.into_error()).at(&dir)?;
    file.rewind().at(&dir)?;
    Ok((BufReader::new(file), result))
}

/// By the file's ending, or else by its first character.
fn is_csv(input: &mut BufReader<File>, name: &str) -> std::io::Result<bool> {
    Ok(match name.rsplit_once('.').map(|(_, ending)| ending.to_lowercase()).as_deref() {
        Some("csv" | "tsv") => true,
        Some("json" | "jsonl" | "ndjson") => false,
        _ => !matches!(input.fill_buf()?.trim_ascii_start(), [] | [b'{' | b'[', ..]),
    })
}

fn next_batch(records: &mut Records<BufReader<File>>) -> Result<(BTreeMap<String, Json>, u64), String> {
    let mut batch = BTreeMap::new();
    let mut bytes = 0;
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
