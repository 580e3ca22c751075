//! Gateways on different hosts compete for one partition, with the log code that the Kafka gateway runs. They append
//! the batches of shared idempotent producers, which repeat whatever is not acknowledged, at whichever gateway leads
//! next.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use weft_client::fs::Fs;
use weft_client::{Client, Cred, Refusal};
use weft_kafka::batch::{Batch, Sequence};
use weft_kafka::log::{Reader, Writer};
use weft_kafka::topic::Config;
use weft_kafka::{Dir, Error, records};

use super::{Outcome, Shared, connect, connect_as, directory};
use crate::run::Violation;
use crate::world;

const ONCE: &str = "an acknowledged batch is in the log once, in order, at its offset";
const PARTITION: &str = "partition";
const PRODUCERS: i64 = 2;
/// Records in each batch.
const COUNT: i32 = 2;
/// Small segments, so that take-overs meet rolls.
const CONFIG: Config = Config { partitions: 1, retention_ms: None, retention_bytes: None, segment_bytes: 200 << 10 };

/// What the producers know.
#[derive(Default)]
pub struct Acknowledged {
    /// For each producer, the offset of each of its batches so far.
    offsets: BTreeMap<i64, Vec<i64>>,
    /// Whether the partition was created.
    created: bool,
}

/// Runs one gateway until simulated time `until`.
///
/// # Errors
/// The cluster could not be reached at all.
pub async fn client(id: u64, seed: u64, until: Duration, shared: Shared) -> Outcome {
    let mut rng = SmallRng::seed_from_u64(seed.wrapping_mul(67_867_967).wrapping_add(id));
    while world::now() < until && shared.borrow().broken.is_none() {
        let (client, _) = connect_as(id, |_| {}).await?;
        client.forbid_new_sessions();
        let served = serve(&client, &mut rng, until, &shared).await;
        // Half of the gateways die: their locks go only when the next one ends their session.
        let closed = if rng.random() { client.close().await } else { Ok(()) };
        tracing::info!(?served, ?closed, "end of a term");
    }
    while shared.borrow().streams.created && shared.borrow().broken.is_none() {
        match check(&shared).await {
            Ok(()) => break,
            Err(Error::Cluster(error)) => tracing::info!(%error, "read the partition"),
            Err(error) => violated(&shared, error.to_string()),
        }
    }
    shared.borrow_mut().finished += 1;
    Ok(())
}

pub(super) async fn open(client: &Client) -> Result<Dir, Error> {
    directory(&client.volume("root").await?, PARTITION.as_bytes()).await?;
    Dir::open(&Fs::new(client.clone(), Cred::root()), PARTITION).await
}

/// Leads the partition whenever it can, and at some point stops without releasing it.
async fn serve(client: &Client, rng: &mut SmallRng, until: Duration, shared: &Shared) -> Result<(), Error> {
    let dir = open(client).await?;
    if !shared.borrow().streams.created {
        Writer::create(&dir).await?;
        shared.borrow_mut().streams.created = true;
    }
    while world::now() < until && shared.borrow().broken.is_none() {
        super::pause(rng, 100, until).await;
        let mut writer = match Writer::open(dir.clone()).await {
            Err(Error::Cluster(weft_client::Error::Refused(Refusal::Locked { .. }))) => continue,
            opened => opened?,
        };
        shared.borrow_mut().faults.take_overs += 1;
        for _ in 0..rng.random_range(1..6) {
            append(&mut writer, rng, shared).await?;
            super::pause(rng, 40, until).await;
        }
        if rng.random_ratio(1, 4) {
            break;
        }
        writer.close().await?;
    }
    Ok(())
}

/// Sends each producer's last acknowledged batch again, and up to three more. Some acknowledgements are lost.
async fn append(writer: &mut Writer, rng: &mut SmallRng, shared: &Shared) -> Result<(), Error> {
    let mut sent = Vec::new();
    for producer in 0..PRODUCERS {
        let next = shared.borrow().streams.offsets.get(&producer).map_or(0, Vec::len);
        sent.extend((next.saturating_sub(1)..next + rng.random_range(0..4)).map(|number| (producer, number)));
    }
    let batches: Vec<_> = sent.iter().map(|(producer, number)| batch(*producer, *number)).collect();
    let results = writer.append(&batches, &CONFIG).await?;
    if rng.random_ratio(1, 4) {
        return Ok(());
    }
    for ((producer, number), result) in sent.into_iter().zip(results) {
        let known = shared.borrow().streams.offsets.get(&producer).cloned().unwrap_or_default();
        match (result, known.get(number)) {
            (Ok(offset), None) => shared.borrow_mut().streams.offsets.entry(producer).or_default().push(offset),
            (Ok(offset), Some(first)) if offset == *first => {}
            (result, first) => {
                violated(shared, format!("batch {number} of producer {producer}: {result:?}, after {first:?}"))
            }
        }
    }
    Ok(())
}

/// Some batches are inline, and some are in chunks.
fn batch(producer: i64, number: usize) -> Batch {
    let value = Bytes::from(format!("{producer}-{number} ").repeat([1, 1, 200, 3000][number % 4]));
    let sequence = Sequence { producer, epoch: 0, first: number as i32 * COUNT };
    Batch::of_values(&vec![value; COUNT as usize], 0, Some(sequence)).expect("a small batch")
}

/// Reads the log without a lock. It holds each producer's batches in order, with at least those that were acknowledged.
async fn check(shared: &Shared) -> Result<(), Error> {
    let acknowledged = shared.borrow().streams.offsets.clone();
    let (client, _) = connect().await?;
    let reader = Reader::open(open(&client).await?).await?;
    let mut found = BTreeMap::<i64, Vec<i64>>::new();
    let mut offset = 0;
    while let Some(slice) = reader.locate(offset, 1 << 20).await? {
        let mut bytes = slice.read().await?;
        while let Some(read) = Batch::take(&mut bytes)? {
            let producer = read.sequence.map_or(-1, |sequence| sequence.producer);
            let offsets = found.entry(producer).or_default();
            let values =
                |batch| records::decode(batch)?.map(|record| Ok(record?.value)).collect::<Result<Vec<_>, Error>>();
            if read.base_offset != offset || values(&read)? != values(&batch(producer, offsets.len()))? {
                violated(
                    shared,
                    format!("offset {offset} does not hold batch {} of producer {producer}", offsets.len()),
                );
                return Ok(());
            }
            offsets.push(offset);
            offset = read.next_offset();
        }
    }
    for (producer, offsets) in acknowledged {
        if !found.remove(&producer).unwrap_or_default().starts_with(&offsets) {
            violated(
                shared,
                format!("the log lacks one of the {} acknowledged batches of producer {producer}", offsets.len()),
            );
        }
    }
    Ok(client.close().await?)
}

fn violated(shared: &Shared, what: String) {
    shared.borrow_mut().broken.get_or_insert(Violation { invariant: ONCE, what });
}
