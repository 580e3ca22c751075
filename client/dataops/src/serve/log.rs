//! The log of requests and answers. A record that would have to wait is dropped, and counted.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::request::Parts;
use prometheus_client::metrics::counter::Counter;
use serde_json::{Value, json};
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use weft_client::inheritance::Inherited;

use super::body::{Budget, Share};
use super::metrics::Metrics;
use super::policies::Policies;

/// How much of each body is recorded.
const MAX_BODY_BYTES: usize = 256 << 10;
/// For the records that are being made or wait for the sink. It also bounds the queue.
const BUDGET_BYTES: usize = 16 << 20;
/// What a record takes beside its bodies and its path.
const RECORD_BYTES: usize = 1 << 10;
const BATCH_BYTES: usize = 1 << 20;
/// Records of this long share a batch.
const LINGER: Duration = Duration::from_millis(100);
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Stores an endpoint's records of requests, each a JSON object.
pub trait LogSink: Send {
    /// The error says why the records may be lost.
    fn send<'a>(&'a mut self, records: &'a [Bytes]) -> BoxFuture<'a, Result<(), String>>;

    /// Closes the records, also later ones, to users whom these strict policies deny. It is called before each batch,
    /// and unless it succeeds the batch is dropped.
    fn inherit<'a>(&'a mut self, _policies: &'a [Inherited]) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async { Err("this kind of log has no policies".into()) })
    }

    /// Names the versions that have been served. A log in the cluster stores these opaque values before further
    /// records, so that a policy that becomes strict later finds it.
    fn set_origins(&mut self, _origins: &[Value]) {}

    /// Called at the end.
    fn close(&mut self) -> BoxFuture<'_, ()>;
}

pub(super) struct Log {
    queue: mpsc::UnboundedSender<Exchange>,
    budget: Budget,
    dropped: Counter,
}

/// What the answers to one request have in common.
pub(super) struct Call {
    id: u64,
    time: SystemTime,
    method: String,
    path: String,
    route_key: Option<String>,
    user: Option<String>,
    body: Bytes,
    is_whole: bool,
    _share: Share,
}

/// Who answered, and how.
pub(super) struct Outcome {
    pub(super) version: u64,
    pub(super) is_shadow: bool,
    pub(super) status: u16,
    pub(super) started: Instant,
}

struct Exchange {
    call: Arc<Call>,
    outcome: Outcome,
    latency: Duration,
    body: Vec<u8>,
    is_cut: bool,
    has_ended: bool,
    share: Share,
}

/// An exchange whose answer is arriving. Dropping it passes it to the sink.
pub(super) struct Record {
    log: Arc<Log>,
    exchange: Option<Exchange>,
}

impl Log {
    /// Also returns the task that feeds the sink. It ends after the log has been dropped.
    pub(super) fn new(
        sink: Box<dyn LogSink>,
        model: &str,
        metrics: &Metrics,
        policies: &Policies,
    ) -> (Arc<Log>, BoxFuture<'static, ()>) {
        let (queue, records) = mpsc::unbounded_channel();
        let dropped = metrics.log_dropped.clone();
        let writer = Writer {
            sink,
            policies: policies.inherited.subscribe(),
            origins: policies.origins.subscribe(),
            model: model.into(),
            logged: metrics.log_records.clone(),
            dropped: dropped.clone(),
        };
        (Arc::new(Log { queue, budget: Budget::new(BUDGET_BYTES), dropped }), Box::pin(writer.run(records)))
    }

    /// `None` if there is no memory for it. `body` is `None` if it is streamed.
    pub(super) fn call(&self, request: &Parts, body: Option<&Bytes>, user: Option<&str>) -> Option<Arc<Call>> {
        let start = body.map_or(&[][..], |body| &body[..body.len().min(MAX_BODY_BYTES)]);
        let path = request.uri.path_and_query().map(ToString::to_string).unwrap_or_default();
        let route_key = request.headers.get("weft-route-key").map(|key| String::from_utf8_lossy(key.as_bytes()).into());

        let mut share = Share::default();
        let bytes = start.len() + path.len() + route_key.as_ref().map_or(0, String::len);
        self.budget.grow(&mut share, bytes).then(|| {
            Arc::new(Call {
                id: rand::random(),
                time: SystemTime::now(),
                method: request.method.to_string(),
                path,
                route_key,
                user: user.map(String::from),
                body: Bytes::copy_from_slice(start),
                is_whole: body.is_some_and(|body| body.len() == start.len()),
                _share: share,
            })
        })
    }

    pub(super) fn record(self: &Arc<Log>, call: Option<Arc<Call>>, outcome: Outcome) -> Record {
        let mut share = Share::default();
        let exchange = call.filter(|_| self.budget.grow(&mut share, RECORD_BYTES)).map(|call| Exchange {
            call,
            outcome,
            latency: Duration::ZERO,
            body: Vec::new(),
            is_cut: false,
            has_ended: false,
            share,
        });
        Record { log: self.clone(), exchange }
    }
}

impl Record {
    /// Takes the next piece of the answer.
    pub(super) fn add(&mut self, data: &[u8], is_last: bool) {
        let Some(exchange) = &mut self.exchange else { return };
        let kept = &data[..data.len().min(MAX_BODY_BYTES - exchange.body.len())];
        if !self.log.budget.grow(&mut exchange.share, kept.len()) {
            self.exchange = None;
            return;
        }

        exchange.body.extend_from_slice(kept);
        exchange.is_cut |= kept.len() < data.len();
        exchange.has_ended = is_last;
        exchange.latency = exchange.outcome.started.elapsed();
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        if self.exchange.take().is_none_or(|exchange| self.log.queue.send(exchange).is_err()) {
            self.log.dropped.inc();
        }
    }
}

struct Writer {
    sink: Box<dyn LogSink>,
    policies: watch::Receiver<Vec<Inherited>>,
    origins: watch::Receiver<Vec<Value>>,
    model: String,
    logged: Counter,
    dropped: Counter,
}

impl Writer {
    async fn run(mut self, mut queue: mpsc::UnboundedReceiver<Exchange>) {
        let mut is_failing = false;
        while let Some(first) = self.next(&mut queue).await {
            if queue.is_empty() {
                sleep(LINGER).await;
            }

            let mut batch = vec![first.encode(&self.model)];
            let mut bytes = batch[0].len();
            while bytes < BATCH_BYTES
                && let Ok(next) = queue.try_recv()
            {
                let record = next.encode(&self.model);
                bytes += record.len();
                batch.push(record);
            }

            let sent = self.send(&batch).await;
            if sent.is_ok() { &self.logged } else { &self.dropped }.inc_by(batch.len() as u64);
            if let Err(error) = &sent {
                if !is_failing {
                    tracing::warn!(%error, "records of requests are being dropped");
                }
                sleep(RETRY_PAUSE).await;
            }
            is_failing = sent.is_err();
        }
        self.sink.close().await;
    }

    /// While it waits, a new policy closes the earlier records.
    async fn next(&mut self, queue: &mut mpsc::UnboundedReceiver<Exchange>) -> Option<Exchange> {
        loop {
            tokio::select! {
                next = queue.recv() => return next,
                Ok(()) = self.policies.changed() => {}
            }
            if let Err(error) = self.inherit().await {
                tracing::warn!(%error, "the log cannot inherit a strict policy");
            }
        }
    }

    async fn send(&mut self, batch: &[Bytes]) -> Result<(), String> {
        self.sink.set_origins(&self.origins.borrow());
        self.inherit().await?;
        self.sink.send(batch).await
    }

    async fn inherit(&mut self) -> Result<(), String> {
        let policies = self.policies.borrow_and_update().clone();
        if policies.is_empty() { Ok(()) } else { self.sink.inherit(&policies).await }
    }
}

impl Exchange {
    fn encode(self, model: &str) -> Bytes {
        let Exchange { call, outcome, .. } = &self;
        let mut record = json!({
            "id": format!("{:016x}", call.id),
            "time": humantime::format_rfc3339_millis(call.time).to_string(),
            "model": model,
            "version": (outcome.version != 0).then_some(outcome.version),
            "shadow": outcome.is_shadow,
            "user": call.user,
            "route_key": call.route_key,
            "method": call.method,
            "path": call.path,
            "status": outcome.status,
            "latency_ms": self.latency.as_micros() as f64 / 1000.0,
        });
        add_body(&mut record, "request", &call.body, call.is_whole);
        add_body(&mut record, "response", &self.body, self.has_ended && !self.is_cut);
        record.to_string().into()
    }
}

fn add_body(record: &mut Value, name: &str, body: &[u8], is_whole: bool) {
    let (text, encoding) = match str::from_utf8(body) {
        Ok(text) => (text.to_string(), "text"),
        Err(_) => (BASE64_STANDARD.encode(body), "base64"),
    };
    record[name] = text.into();
    record[format!("{name}_encoding")] = encoding.into();
    record[format!("{name}_truncated")] = (!is_whole).into();
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Unused;

    impl LogSink for Unused {
        fn send<'a>(&'a mut self, _: &'a [Bytes]) -> BoxFuture<'a, Result<(), String>> {
            Box::pin(std::future::pending())
        }

        fn close(&mut self) -> BoxFuture<'_, ()> {
            Box::pin(async {})
        }
    }

    fn record(log: &Arc<Log>, body: Bytes) -> Record {
        let call = log.call(&http::Request::new(()).into_parts().0, Some(&body), None);
        log.record(call, Outcome { version: 2, is_shadow: false, status: 200, started: Instant::now() })
    }

    #[test]
    fn a_sink_that_is_stuck_costs_records_and_no_memory() {
        let metrics = Metrics::new();
        let (log, _writer) = Log::new(Box::new(Unused), "/m", &metrics, &Policies::new(false));
        let body = Bytes::from(vec![0; 2 * MAX_BODY_BYTES]);
        for _ in 0..100 {
            record(&log, body.clone());
        }
        assert_eq!(metrics.log_dropped.get(), 100 - (BUDGET_BYTES / MAX_BODY_BYTES - 1) as u64);
    }

    #[test]
    fn a_record_says_how_its_bodies_are_kept() {
        let (log, _writer) = Log::new(Box::new(Unused), "/m", &Metrics::new(), &Policies::new(false));
        let mut record = record(&log, Bytes::from_static(b"\xff"));
        record.add(b"half", false);

        let json: Value = serde_json::from_slice(&record.exchange.take().unwrap().encode("/m")).unwrap();
        assert_eq!([&json["request"], &json["request_encoding"], &json["response"]], ["/w==", "base64", "half"]);
        assert_eq!([&json["request_truncated"], &json["response_truncated"]], [false, true]);
    }
}
