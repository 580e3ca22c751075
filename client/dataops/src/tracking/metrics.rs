//! The points of metrics, and the log that holds them: one line of JSON for each batch.
//!
//! An append is atomic across clients. A retried batch is appended again, and readers drop the repeated points.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;

use serde::de::{self, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use weft_client::{File, SetAttr, SetTime};

use crate::dir::{Dir, encode};
use crate::error::{At, Result};
use crate::path::{join, name};

pub(super) const LOG: &str = "metrics.jsonl";
const PIECE_BYTES: u64 = 1 << 20;
/// No batch is longer.
const MAX_LINE_BYTES: usize = 8 << 20;

/// A number in protobuf's JSON, where `NaN`, `Infinity` and `-Infinity` are strings, and any other may be one.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Number(pub f64);

/// One value of a metric. The latest is the greatest: by step, then by time, then by value.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Point {
    /// The value.
    pub value: Number,
    /// When it was measured, in Unix milliseconds.
    pub time_ms: i64,
    /// The step of the training.
    pub step: i64,
}

/// A point with its key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "Row", into = "Row")]
#[non_exhaustive]
pub struct Metric {
    /// The name of the metric.
    pub key: String,
    /// The value.
    pub point: Point,
    /// Only the points of logged models keep it.
    pub subject: Option<Box<Subject>>,
}

/// What a point was measured on. Texts are empty if that is unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Subject {
    /// The logged model.
    #[serde(skip)]
    pub model_id: String,
    /// The run that measured it.
    pub run_id: String,
    /// The name of the dataset.
    pub dataset_name: String,
    /// Its digest.
    pub dataset_digest: String,
}

/// A [`Metric`] in the log: key, value, time and step.
#[derive(Serialize, Deserialize)]
struct Row(String, Number, i64, i64, #[serde(default, skip_serializing_if = "Option::is_none")] Option<Box<Subject>>);

impl Metric {
    /// A point without a subject.
    pub fn new(key: impl Into<String>, value: f64, time_ms: i64, step: i64) -> Metric {
        Metric { key: key.into(), point: Point { value: Number(value), time_ms, step }, subject: None }
    }
}

impl From<Row> for Metric {
    fn from(Row(key, value, time_ms, step, subject): Row) -> Metric {
        Metric { key, point: Point { value, time_ms, step }, subject }
    }
}

impl From<Metric> for Row {
    fn from(Metric { key, point, subject }: Metric) -> Row {
        Row(key, point.value, point.time_ms, point.step, subject)
    }
}

impl Ord for Point {
    fn cmp(&self, other: &Point) -> Ordering {
        // As in MLflow, NaN ranks as zero.
        let rank = |point: &Point| if point.value.0.is_nan() { 0.0 } else { point.value.0 + 0.0 };
        let by_value = rank(self).total_cmp(&rank(other)).then(self.value.0.is_nan().cmp(&other.value.0.is_nan()));
        (self.step, self.time_ms).cmp(&(other.step, other.time_ms)).then(by_value)
    }
}

impl PartialOrd for Point {
    fn partial_cmp(&self, other: &Point) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Point {
    fn eq(&self, other: &Point) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Point {}

impl Serialize for Number {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            f64::INFINITY => serializer.serialize_str("Infinity"),
            f64::NEG_INFINITY => serializer.serialize_str("-Infinity"),
            value if value.is_nan() => serializer.serialize_str("NaN"),
            value => serializer.serialize_f64(value),
        }
    }
}

impl<'de> Deserialize<'de> for Number {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Number, D::Error> {
        deserializer.deserialize_any(NumberVisitor)
    }
}

struct NumberVisitor;

impl Visitor<'_> for NumberVisitor {
    type Value = Number;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a number")
    }

    fn visit_f64<E>(self, value: f64) -> Result<Number, E> {
        Ok(Number(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Number, E> {
        Ok(Number(value as f64))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Number, E> {
        Ok(Number(value as f64))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Number, E> {
        text.trim().parse().map(Number).map_err(|_| E::invalid_value(de::Unexpected::Str(text), &self))
    }
}

pub(super) fn keep_latest(latest: &mut BTreeMap<String, Point>, key: String, point: Point) {
    latest.entry(key).and_modify(|known| *known = point.max(*known)).or_insert(point);
}

/// Appends a batch durably, and returns where it lies. All of the log before it is durable too.
pub(super) async fn append(dir: &Dir, batch: &[Metric]) -> Result<Range<u64>> {
    let path = join(&dir.path, LOG);
    let cred = dir.fs.cred();
    let file = match dir.entry(LOG).await? {
        Some(attr) => dir.volume.open(cred, attr.ino, false, true).await.at(&path)?,
        None => dir.volume.create_file(cred, dir.attr.ino, name(LOG)?, 0o666, false).await.at(&path)?.0,
    };

    let line = encode(&batch);
    let len = line.len() as u64;
    let start = file.append(line).await.at(&path)?;
    file.sync().await.at(&path)?;

    // A search learns from one listing which directories have changed.
    let touch = SetAttr { atime: Some(SetTime::Now), mtime: Some(SetTime::Now), ..SetAttr::default() };
    dir.volume.setattr(cred, dir.attr.ino, touch).await.at(&dir.path)?;
    Ok(start..start + len)
}

/// Passes on the points in a part of a log. Any writer can edit the file, so a line that does not parse is skipped.
pub(super) async fn scan(dir: &Dir, log: &File, part: Range<u64>, each: &mut (dyn FnMut(Metric) + Send)) -> Result<()> {
    let mut pending = Vec::new();
    for offset in part.clone().step_by(PIECE_BYTES as usize) {
        let piece = dir.read_at(log, offset, PIECE_BYTES.min(part.end - offset) as usize).await;
        pending.extend_from_slice(&piece.at(join(&dir.path, LOG))?);

        let complete = memchr::memrchr(b'\n', &pending).map_or(0, |at| at + 1);
        parse(&pending[..complete], each);
        pending.drain(..complete);
        if pending.len() > MAX_LINE_BYTES {
            pending.clear();
        }
    }
    parse(&pending, each);
    Ok(())
}

fn parse(lines: &[u8], each: &mut dyn FnMut(Metric)) {
    for line in lines.split(|byte| *byte == b'\n') {
        // A file that was saved without its last line break gets two batches in one line.
        let batches = serde_json::Deserializer::from_slice(line).into_iter::<Vec<Metric>>();
        batches.map_while(Result::ok).flatten().for_each(&mut *each);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Vec<Metric> {
        let mut all = Vec::new();
        parse(text.as_bytes(), &mut |metric| all.push(metric));
        all
    }

    #[test]
    fn a_stored_batch_decodes_and_encodes_to_the_same_bytes() {
        let stored = include_str!("../../fixtures/metrics.jsonl");
        let batch = parsed(stored);

        assert!(batch[1].point.value.0.is_nan() && batch[2].point.value.0 == f64::NEG_INFINITY);
        assert_eq!(encode(&batch), stored);
    }

    #[test]
    fn a_damaged_line_hides_no_other() {
        assert_eq!(parsed("[[\"a\",1,2,3]]\r\n[[\"b\",\n\n[[\"c\",1,2,3]][[\"d\",1,2,3]]").len(), 3);
    }

    #[test]
    fn the_latest_point_has_the_highest_step_and_then_time() {
        let mut latest = BTreeMap::new();
        for (value, time_ms, step) in [(1.0, 9, 1), (2.0, 5, 2), (3.0, 4, 2), (f64::NAN, 5, 2)] {
            keep_latest(&mut latest, "a".into(), Metric::new("a", value, time_ms, step).point);
        }
        assert_eq!(latest["a"].value, Number(2.0));
    }
}
