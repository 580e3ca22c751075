//! Gateways compete for one compacted partition, append to it while they compact it, and are killed on the way.
//!
//! One idempotent producer makes each record a function of its offset, so the log alone says what must be in it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::Mutex;
use weft_client::{Client, Refusal, Timestamp};
use weft_kafka::batch::{Batch, Sequence};
use weft_kafka::log::{Change, Compactor, Reader, Writer};
use weft_kafka::records::{self, Pair};
use weft_kafka::settings::Settings;
use weft_kafka::{Code, Error};

use super::streams::open;
use super::{Outcome, Shared, connect, connect_as};
use crate::run::Violation;
use crate::world;

const LATEST: &str = "a compacted log keeps its offsets, and the latest value of each key";
/// Records in each batch.
const COUNT: i64 = 3;
/// Room for about ten keys, so that some compactions take several passes.
const MEMORY_BYTES: u64 = 900;

/// What the producer knows.
#[derive(Default)]
pub struct Acknowledged {
    batches: i64,
    created: bool,
}

/// Runs one gateway until simulated time `until`.
///
/// # Errors
/// The cluster could not be reached at all.
pub async fn client(id: u64, seed: u64, until: Duration, shared: Shared) -> Outcome {
    let mut rng = SmallRng::seed_from_u64(seed.wrapping_mul(86_028_121).wrapping_add(id));
    while world::now() < until && shared.borrow().broken.is_none() {
        let (client, _) = connect_as(id, |_| {}).await?;
        client.forbid_new_sessions();
        let served = serve(&client, &mut rng, until, &shared).await;
        report(served, &shared);

        // A gateway that dies keeps its lock for seconds, in which nothing is tested.
        let closed = if rng.random_ratio(5, 6) { client.close().await } else { Ok(()) };
        tracing::info!(?closed, "end of a term");
    }

    while shared.borrow().compaction.created && shared.borrow().broken.is_none() {
        let (client, _) = connect().await?;
        let checked = async {
            let acknowledged = shared.borrow().compaction.batches;
            // The lock keeps out a compaction, after which a reader would have to begin again.
            check(Writer::open(open(&client).await?).await?.reader(), acknowledged).await
        };
        let is_checked = report(checked.await, &shared);
        let closed = client.close().await;
        if is_checked && closed.is_ok() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(rng.random_range(100..500))).await;
    }
    shared.borrow_mut().finished += 1;
    Ok(())
}

/// Returns whether it succeeded. A failure of the cluster is no violation.
fn report(result: Result<(), Error>, shared: &Shared) -> bool {
    match &result {
        Ok(()) => {}
        Err(error @ (Error::Cluster(_) | Error::Refused(Code::RequestTimedOut, _))) => {
            tracing::info!(%error, "stopped")
        }
        Err(error) => {
            shared.borrow_mut().broken.get_or_insert(Violation { invariant: LATEST, what: error.to_string() });
        }
    }
    result.is_ok()
}

async fn serve(client: &Client, rng: &mut SmallRng, until: Duration, shared: &Shared) -> Result<(), Error> {
    let dir = open(client).await?;
    if !shared.borrow().compaction.created {
        Writer::create(&dir).await?;
        shared.borrow_mut().compaction.created = true;
    }

    let writer = loop {
        super::pause(rng, 100, until).await;
        match Writer::open(dir.clone()).await {
            Err(Error::Cluster(weft_client::Error::Refused(Refusal::Locked { .. }))) if world::now() < until => {}
            opened => break opened?,
        }
    };
    shared.borrow_mut().faults.take_overs += 1;
    let reader = writer.reader().clone();
    let acknowledged = shared.borrow().compaction.batches;
    check(&reader, acknowledged).await?;

    let given = [
        ("cleanup.policy", "compact"),
        ("segment.bytes", "8192"),
        ("delete.retention.ms", "500"),
        ("min.cleanable.dirty.ratio", "0"),
    ];
    let settings = Settings::new(1, given.map(|(name, value)| (name.into(), value.into())).into())?;
    let writer = Arc::new(Mutex::new(writer));
    while world::now() < until {
        let appends = async {
            for _ in 0..3 {
                append(&mut *writer.lock().await, &settings, shared).await?;
            }
            Ok(())
        };
        let patience = Duration::from_millis(rng.random_range(1..60));
        match futures::try_join!(appends, compact(&reader, &writer, &settings, patience)) {
            Err(Error::Refused(Code::RequestTimedOut, _)) => return Ok(()),
            done => drop(done?),
        }
    }
    Ok(())
}

/// A step that takes longer than `patience` is cut off in the middle, as by a kill.
async fn compact(
    reader: &Reader,
    writer: &Arc<Mutex<Writer>>,
    settings: &Settings,
    patience: Duration,
) -> Result<(), Error> {
    let now = || Timestamp { secs: world::now().as_secs() as i64, nanos: world::now().subsec_nanos() };
    let install = |change: Change| {
        let writer = writer.clone();
        let installed = async move {
            let mut writer = writer.lock().await;
            let installed = tokio::time::timeout(patience, writer.install(change)).await;
            installed.unwrap_or_else(|_| Err(Code::RequestTimedOut.into()))
        };
        installed.boxed()
    };
    Compactor::new(reader, settings, MEMORY_BYTES, &now, &install).run().await.map(drop)
}

/// Sends the last acknowledged batch again, and two more.
async fn append(writer: &mut Writer, settings: &Settings, shared: &Shared) -> Result<(), Error> {
    let next = shared.borrow().compaction.batches;
    let numbers = (next - 1).max(0)..next + 2;
    let batch = |number: i64| {
        let pairs: Vec<Pair> = (number * COUNT..(number + 1) * COUNT).map(record_at).collect();
        Batch::of_pairs(&pairs, 0, Some(Sequence { producer: 1, epoch: 0, first: (number * COUNT) as i32 }))
    };

    let batches = numbers.clone().map(batch).collect::<Result<Vec<_>, _>>()?;
    for (number, offset) in numbers.zip(writer.append(&batches, settings.config()).await?) {
        if offset != Ok(number * COUNT) {
            return Err(wrong(format!("batch {number} got {offset:?}")));
        }
        let acknowledged = &mut shared.borrow_mut().compaction.batches;
        *acknowledged = (number + 1).max(*acknowledged);
    }
    Ok(())
}

/// Most keys recur soon, some never, and some get a tombstone.
fn record_at(offset: i64) -> Pair {
    let key = if offset % 11 == 0 { offset + 100 } else { offset * offset % 13 };
    let value = (offset % 7 != 3).then(|| format!("{offset:>8}").repeat([1, 20, 400][offset as usize / 2 % 3]));
    (Some(key.to_string().into()), value.map(Bytes::from))
}

async fn check(reader: &Reader, acknowledged: i64) -> Result<(), Error> {
    let offsets = reader.offsets();
    if offsets.start != 0 || offsets.end < acknowledged * COUNT {
        return Err(wrong(format!("it has the offsets {offsets:?} after {acknowledged} batches")));
    }

    let mut values = BTreeMap::new();
    let mut next = 0;
    while let Some(slice) = reader.locate(next, 1 << 20).await? {
        let mut bytes = slice.read().await?;
        while let Some(batch) = Batch::take(&mut bytes)? {
            for record in records::decode(&batch)? {
                let record = record?;
                if record_at(record.offset) != (record.key.clone(), record.value.clone()) {
                    return Err(wrong(format!("offset {} has another record", record.offset)));
                }
                values.insert(record.key, record.value);
            }
            next = batch.next_offset();
        }
    }

    let expected: BTreeMap<_, _> = offsets.map(record_at).collect();
    match expected.iter().find(|(key, value)| values.get(*key).cloned().flatten() != **value) {
        Some((key, _)) => Err(wrong(format!("key {key:?} does not have its latest value"))),
        None => Ok(()),
    }
}

fn wrong(what: String) -> Error {
    Error::Refused(Code::CorruptMessage, what)
}
