//! One write by each way in, and how to find it again. Each holds a number of its own.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::IntoRawFd;
use std::path::Path;

use bytes::Bytes;
use serde_json::{Value, json};
use tokio::runtime::Handle;
use weft_client::fs::Fs;
use weft_kafka::batch::Batch;
use weft_kafka::records;
use weft_kafka::topic::Topics;
use weft_tests::unshare_fd_table;

use super::contents::{EXPERIMENTS, STREAMS};
use super::model::USERS;
use super::protocols::{Kafka, call_api, put_object};
use super::site::Site;

/// In each volume that has writers: a directory with one subdirectory for each way that writes plain files.
pub(super) const WRITTEN: &str = "written";
/// In the main volume: the directory of the Hub's datasets.
pub(super) const HUB: &str = "hub";
/// The name of the writers' topic, experiment and dataset.
pub(super) const NAME: &str = "w";
/// The user of the gateway and of the mount.
pub(super) const USER: &str = USERS[0];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Way {
    Library,
    Mount,
    S3,
    Kafka,
    MlflowMetric,
    MlflowArtifact,
    Hub,
    Command,
}

/// A write that was acknowledged.
#[derive(Clone, Debug)]
pub(super) struct Write {
    pub(super) way: Way,
    number: u64,
    place: Place,
}

/// Where a write is in its volume.
#[derive(Clone, Debug)]
enum Place {
    File(String),
    /// The path of a run's log of metrics.
    Metric(String),
    /// An offset in the writers' topic.
    Record(i64),
}

/// The run that gets the metrics and artifacts.
#[derive(Default)]
pub(super) struct TrackedRun {
    pub(super) experiment: String,
    pub(super) id: String,
}

/// Writes by one way in.
pub(super) struct Writer<'a> {
    site: &'a Site,
    run: &'a TrackedRun,
    way: Way,
    runtime: Handle,
    /// It stays open from one record to the next, as a producer's does.
    kafka: Option<Kafka>,
}

impl<'a> Writer<'a> {
    /// Call it in the runtime, and use the result in a thread of its own.
    pub(super) fn new(site: &'a Site, run: &'a TrackedRun, way: Way) -> Writer<'a> {
        Writer { site, run, way, runtime: Handle::current(), kafka: None }
    }

    pub(super) fn way(&self) -> Way {
        self.way
    }

    /// `top` is the path of the volume. Kafka, MLflow and the Hub reach only the main one.
    pub(super) fn write(&mut self, top: &str, number: u64) -> io::Result<Write> {
        let site = self.site;
        let text = contents(number);
        let run_dir = format!("{}/runs/{}", self.run.experiment, self.run.id);

        let place = match self.way {
            Way::Library => {
                let file = format!("{WRITTEN}/library/{number}");
                self.runtime.block_on(site.writer.write(format!("{top}/{file}"), text))?;
                Place::File(file)
            }
            Way::Mount => {
                let file = format!("{WRITTEN}/mount/{number}");
                write_on_mount(&site.mounts[USER].path.join(&top[1..]).join(&file), &text)?;
                Place::File(file)
            }
            Way::S3 => {
                let file = format!("{WRITTEN}/s3/{number}");
                require_ok(put_object(site.s3_port, &site.keys[USER], &format!("{top}/{file}"), &text)?)?;
                Place::File(file)
            }
            Way::Kafka => Place::Record(self.produce(text.into())?),
            Way::MlflowMetric => {
                let point = json!({"run_id": self.run.id, "key": "n", "value": number, "timestamp": number});
                self.call("POST /mlflow/api/2.0/mlflow/runs/log-metric", &point.to_string())?;
                Place::Metric(format!("{EXPERIMENTS}/{run_dir}/metrics.jsonl"))
            }
            Way::MlflowArtifact => {
                let artifact = format!("{run_dir}/artifacts/{number}");
                self.call(&format!("PUT /mlflow/api/2.0/mlflow-artifacts/artifacts/{artifact}"), &text)?;
                Place::File(format!("{EXPERIMENTS}/{artifact}"))
            }
            Way::Hub => {
                let change = json!({"key": "file", "value": {"path": number.to_string(), "content": text}});
                self.call(&format!("POST /hub/api/datasets/{USER}/{NAME}/commit/main"), &change.to_string())?;
                Place::File(format!("{HUB}/{USER}/{NAME}/@latest/{number}"))
            }
            Way::Command => {
                let file = format!("{WRITTEN}/command/{number}");
                let mut put = site.shell.command(&format!(r#"printf %s "$TEXT" | weft put - {top}/{file}"#));
                let output = put.env("TEXT", text).output()?;
                if !output.status.success() {
                    return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).into_owned()));
                }
                Place::File(file)
            }
        };
        Ok(Write { way: self.way, number, place })
    }

    fn call(&self, line: &str, body: &str) -> io::Result<()> {
        require_ok(call_api(self.site.api_port, &self.site.keys[USER], line, body)?)
    }

    fn produce(&mut self, value: Bytes) -> io::Result<i64> {
        let mut kafka = match self.kafka.take() {
            Some(open) => open,
            None => Kafka::log_in(self.site.kafka_port, &self.site.keys[USER])?,
        };
        let produced = kafka.produce(value)?;

        self.kafka = Some(kafka);
        produced.map_err(|code| io::Error::other(format!("Kafka error {code}")))
    }
}

impl Write {
    /// Whether the volume at the path `top` has it, with its bytes.
    pub(super) async fn is_in(&self, fs: &Fs, top: &str) -> bool {
        match &self.place {
            Place::File(file) => has_file(fs, &format!("{top}/{file}"), self.number).await,
            Place::Metric(log) => {
                let log = read(fs, &format!("{top}/{log}")).await.unwrap_or_default();
                // A point is its key, value, time and step. A line that was cut short is skipped, as in MLflow's API.
                let mut batches = log.split(|byte| *byte == b'\n').flat_map(serde_json::from_slice::<Value>);
                batches.any(|batch| batch[0][1].as_f64() == Some(self.number as f64))
            }
            Place::Record(offset) => record(fs, top, *offset).await.is_some_and(|value| value == contents(self.number)),
        }
    }
}

/// One in eight is too large to be stored inline.
pub(super) fn contents(number: u64) -> String {
    format!("{number:09}\n").repeat(if number.is_multiple_of(8) { 2000 } else { 1 })
}

/// Whether a file exists, with the [`contents`] of a number.
pub(super) async fn has_file(fs: &Fs, path: &str, number: u64) -> bool {
    read(fs, path).await.is_some_and(|bytes| bytes == contents(number))
}

/// Unlike [`std::fs::write`], it reports the result of `close`.
pub(super) fn write_on_mount(path: &Path, text: &str) -> io::Result<()> {
    let write = || -> io::Result<()> {
        // A process that another thread starts would close the file too, and could get its error.
        unshare_fd_table();
        let mut file = File::create(path)?;
        file.write_all(text.as_bytes())?;

        // SAFETY: the descriptor is open, and has no other owner.
        let closed = unsafe { libc::close(file.into_raw_fd()) };
        if closed == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
    };
    std::thread::scope(|scope| scope.spawn(write).join().unwrap())
}

fn require_ok(reply: (u16, String)) -> io::Result<()> {
    let (status, body) = reply;
    if status == 200 { Ok(()) } else { Err(io::Error::other(format!("status {status}: {body}"))) }
}

/// `None` if the file does not exist.
async fn read(fs: &Fs, path: &str) -> Option<Bytes> {
    match fs.read(path).await {
        Err(error) if error.errno() == libc::ENOENT => None,
        result => Some(result.unwrap()),
    }
}

/// The value at an offset of the writers' topic, whose batches have one record each.
async fn record(fs: &Fs, top: &str, offset: i64) -> Option<Bytes> {
    let topic = Topics::new(fs.clone(), &format!("{top}/{STREAMS}")).open(NAME).await.unwrap();
    let reader = topic.reader(0).await.unwrap()?;
    if !reader.offsets().contains(&offset) {
        return None;
    }

    let slice = reader.locate(offset, 0).await.unwrap()?;
    let batch = Batch::take(&mut slice.read().await.unwrap()).unwrap()?;
    let record = records::decode(&batch).unwrap().next()?.unwrap();
    record.value
}
