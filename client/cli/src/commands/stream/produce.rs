//! `weft stream produce`.

use bytes::Bytes;
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, BufReader};
use weft_kafka::Producer;
use weft_kafka::records::Pair;
use weft_kafka::topic::Topics;

use crate::failure::{Doing, Failure};
use crate::interrupt::until_interrupted;
use crate::output;

/// The complete lines of one read share a batch.
const READ_BYTES: usize = 256 << 10;
const MAX_LINE_BYTES: usize = 4 << 20;

pub(super) async fn run(
    topics: Topics,
    topic: &str,
    chosen: Option<i32>,
    separator: Option<String>,
    json: bool,
) -> Result<(), Failure> {
    let partition = if separator.is_some() { chosen } else { Some(chosen.unwrap_or(0)) };
    let producer = async {
        match partition {
            Some(partition) => Producer::new(topics, topic, partition).await.doing("produce"),
            None => Producer::by_key(topics, topic).await.doing("produce"),
        }
    };
    let mut producer = until_interrupted(producer).await?.resuming();

    let mut lines = Lines::new(tokio::io::stdin());
    let mut records = 0;
    let sent = until_interrupted(async {
        if separator.is_none() && producer.topic().settings().is_compacted() {
            let failure = Failure::usage(format!("topic {topic} is compacted, so each record needs a key"));
            return Err(failure.hint("give lines such as KEY=VALUE, and --key-separator ="));
        }

        while let Some(values) = lines.next_batch().await? {
            let pairs: Vec<Pair> = values.iter().map_while(|line| pair(line, separator.as_deref())).collect();
            if !pairs.is_empty() {
                producer.send_pairs(&pairs).await.doing("produce")?;
            }
            records += pairs.len();

            if pairs.len() < values.len() {
                return Err(Failure::new(format!(
                    "record {} lacks the key separator, and the rest was not sent",
                    records + 1
                )));
            }
        }
        Ok(())
    });

    let sent = sent.await;
    let closed = producer.close().await.doing("revoke the temporary access key");

    output::line(match json {
        true => json!({ "topic": topic, "partition": partition, "records": records }).to_string(),
        false => format!("produced {records} records to {topic}"),
    })?;
    sent.and(closed)
}

/// `None` if the line lacks the separator.
fn pair(line: &Bytes, separator: Option<&str>) -> Option<Pair> {
    let Some(separator) = separator else { return Some((None, Some(line.clone()))) };
    let at = line.windows(separator.len()).position(|window| window == separator.as_bytes())?;
    let value = line.slice(at + separator.len()..);
    Some((Some(line.slice(..at)), (!value.is_empty()).then_some(value)))
}

struct Lines<R> {
    input: BufReader<R>,
    number: u64,
}

impl<R: AsyncRead + Unpin> Lines<R> {
    fn new(input: R) -> Lines<R> {
        Lines { input: BufReader::with_capacity(READ_BYTES, input), number: 0 }
    }

    /// Waits for one line, and takes those that arrived with it.
    async fn next_batch(&mut self) -> Result<Option<Vec<Bytes>>, Failure> {
        let mut values = Vec::new();
        while values.is_empty() || self.input.buffer().contains(&b'\n') {
            let Some(line) = self.next_line().await? else { return Ok(None) };
            if !line.is_empty() {
                values.push(line);
            }
        }
        Ok(Some(values))
    }

    async fn next_line(&mut self) -> Result<Option<Bytes>, Failure> {
        let mut line = Vec::new();
        let mut limited = (&mut self.input).take(MAX_LINE_BYTES as u64 + 1);
        self.number += 1;
        let mut text = match limited.read_until(b'\n', &mut line).await.doing("read standard input")? {
            0 => return Ok(None),
            1..=MAX_LINE_BYTES => &line[..],
            _ => return Err(Failure::new(format!("line {} is longer than {} MiB", self.number, MAX_LINE_BYTES >> 20))),
        };

        if self.number == 1 {
            if text.starts_with(b"\xff\xfe") || text.starts_with(b"\xfe\xff") {
                return Err(Failure::new("the input is UTF-16").hint("convert it with `iconv -f UTF-16 -t UTF-8`"));
            }
            text = text.strip_prefix(b"\xef\xbb\xbf").unwrap_or(text);
        }

        let text = text.strip_suffix(b"\n").unwrap_or(text);
        Ok(Some(Bytes::copy_from_slice(text.strip_suffix(b"\r").unwrap_or(text))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn lines_are_read_as_people_save_them() {
        let mut lines = Lines::new(&b"\xef\xbb\xbfa\r\n\r\n b\n\nc"[..]);
        assert_eq!(lines.next_batch().await, Ok(Some(vec!["a".into(), " b".into()])));
        assert_eq!(lines.next_batch().await, Ok(Some(vec!["c".into()])));
        assert_eq!(lines.next_batch().await, Ok(None));
        for (input, cause) in [(b"\xff\xfea\0".to_vec(), "UTF-16"), (vec![b'a'; MAX_LINE_BYTES + 1], "line 1")] {
            assert!(Lines::new(&input[..]).next_batch().await.unwrap_err().what().unwrap().contains(cause));
        }
    }
}
