//! The first rows of a Parquet file. A malformed file can make a decoder allocate or recurse without bound, so it runs
//! in a child process with limits, and asks its parent for the ranges that it needs.

use std::io::{self, Read, Write};
use std::process::{ExitCode, Stdio};

use bytes::Bytes;
use parquet::basic::{LogicalType, TimeUnit};
use parquet::errors::ParquetError;
use parquet::file::reader::{ChunkReader, FileReader, Length, SerializedFileReader};
use parquet::record::Field;
use parquet::schema::types::Type;
use rustix::process::{Resource, Rlimit, setrlimit};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::sync::Semaphore;
use weft_client::fs::File;

use crate::pages::preview::{MAX_COLUMNS, MAX_ROWS, cell};

const ARGUMENT: &str = "--decode-parquet";
const MAX_MEMORY_BYTES: u64 = 512 << 20;
const MAX_CPU_S: u64 = 10;
const MAX_READ_BYTES: usize = 128 << 20;
const PIECE_BYTES: usize = 4 << 20;
static DECODERS: Semaphore = Semaphore::const_new(2);

/// One line from the child.
#[derive(Serialize, Deserialize)]
enum Message {
    Read(u64, usize),
    /// The header, and the rows.
    Done(Result<Vec<Vec<String>>, String>),
}

pub(crate) async fn rows(file: &mut File, size: u64) -> Result<Vec<Vec<String>>, String> {
    let _turn = DECODERS.acquire().await;
    let run_decoder = async {
        let mut command = tokio::process::Command::new("/proc/self/exe");
        command.args([ARGUMENT, &size.to_string()]).env_clear().kill_on_drop(true);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
        let mut input = child.stdin.take().expect("it is piped");
        let output = child.stdout.take().expect("it is piped");

        let mut lines = BufReader::new(output).lines();
        let mut left = MAX_READ_BYTES;
        while let Some(line) = lines.next_line().await? {
            match serde_json::from_str(&line)? {
                Message::Done(rows) => return Ok(rows),
                Message::Read(_, len) if len > left => break,
                Message::Read(offset, len) => {
                    let data = file.read_at(offset, len).await?;
                    if data.len() < len {
                        break;
                    }
                    left -= len;
                    input.write_all(&data).await?;
                }
            }
        }
        io::Result::Ok(Err("it is damaged, or its first rows need too much memory".into()))
    };
    run_decoder.await.map_err(|error| error.to_string())?
}

/// Runs the decoder if this process was started as one.
pub fn decode_if_asked() -> Option<ExitCode> {
    let mut args = std::env::args_os().skip(1);
    let size = args.next().filter(|first| first == ARGUMENT).and(args.next())?.to_str()?.parse().ok()?;

    let limit = |resource, most| setrlimit(resource, Rlimit { current: Some(most), maximum: Some(most) });
    let limited =
        limit(Resource::Data, MAX_MEMORY_BYTES).and(limit(Resource::Cpu, MAX_CPU_S)).and(limit(Resource::Core, 0));

    let rows =
        limited.map_err(|error| error.to_string()).and_then(|()| decode(size).map_err(|error| error.to_string()));
    Some(if send(&Message::Done(rows)).is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn decode(size: u64) -> Result<Vec<Vec<String>>, ParquetError> {
    let reader = SerializedFileReader::new(Remote { offset: 0, size })?;
    let schema = reader.metadata().file_metadata().schema();
    let fields: Vec<_> = schema.get_fields().iter().take(MAX_COLUMNS).cloned().collect();

    let mut rows = vec![fields.iter().map(|field| cell(field.name())).collect()];
    let shown = Type::group_type_builder(schema.name()).with_fields(fields.clone()).build()?;
    for row in reader.get_row_iter(Some(shown))?.with_batch_size(MAX_ROWS).take(MAX_ROWS) {
        rows.push(row?.get_column_iter().zip(&fields).map(|((_, value), column)| text(value, column)).collect());
    }
    Ok(rows)
}

fn text(value: &Field, column: &Type) -> String {
    match (value, column.get_basic_info().logical_type_ref()) {
        (Field::Str(text), _) => cell(text),
        (Field::Double(number), _) => format!("{number:?}"),
        (Field::Float(number), _) => format!("{number:?}"),
        // The decoder knows times only down to microseconds, and returns nanoseconds as plain numbers.
        (Field::Long(nanos), Some(LogicalType::Timestamp(kind))) if kind.unit == TimeUnit::NANOS => {
            Field::TimestampMicros(nanos.div_euclid(1000)).to_string()
        }
        (Field::Long(nanos), Some(LogicalType::Time(kind))) if kind.unit == TimeUnit::NANOS => {
            Field::TimeMicros(nanos.div_euclid(1000)).to_string()
        }
        (other, _) => cell(&other.to_string()),
    }
}

fn send(message: &Message) -> io::Result<()> {
    writeln!(io::stdout(), "{}", serde_json::to_string(message)?)
}

/// The file, as the child sees it.
struct Remote {
    offset: u64,
    size: u64,
}

impl Read for Remote {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.size.saturating_sub(self.offset).min(buffer.len().min(PIECE_BYTES) as u64) as usize;
        send(&Message::Read(self.offset, len))?;
        io::stdin().read_exact(&mut buffer[..len])?;
        self.offset += len as u64;
        Ok(len)
    }
}

impl Length for Remote {
    fn len(&self) -> u64 {
        self.size
    }
}

impl ChunkReader for Remote {
    type T = io::BufReader<Remote>;

    fn get_read(&self, offset: u64) -> Result<Self::T, ParquetError> {
        Ok(io::BufReader::new(Remote { offset, size: self.size }))
    }

    fn get_bytes(&self, offset: u64, len: usize) -> Result<Bytes, ParquetError> {
        let mut data = vec![0; len];
        Remote { offset, size: self.size }.read_exact(&mut data)?;
        Ok(data.into())
    }
}
