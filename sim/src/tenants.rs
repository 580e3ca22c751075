//! Two tenants with weights 1 and 4 saturate a cluster: with metadata requests on even seeds, and with writes on odd
//! ones. Their shares must be between 1:3 and 1:5, and no request may fail.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use weft_client::governance::{Change, TenantId, TenantUpdate};
use weft_client::{Client, ConnectOptions, Cred, Error, Ino, Name, NewUser, Volume};
use weft_core::access::principal::IdRanges;

use crate::run::{Faults, Plan, Violation};
use crate::site::Site;
use crate::trust;
use crate::world::{addrs, now, run_without_faults};

const WEIGHTS: [u32; 2] = [1, 4];
/// Requests that each tenant keeps in flight.
const DEPTH: usize = 96;
const WRITE_BYTES: usize = 16 << 10;
const WARM_UP: Duration = Duration::from_secs(1);

/// Runs a plan, and returns the requests that each tenant completed.
pub fn run(plan: &Plan) -> (Faults, Result<(), Violation>) {
    let mut rng = SmallRng::seed_from_u64(plan.seed);
    let length = Duration::from_secs(plan.seconds);
    let latency = (Duration::from_millis(1), Duration::from_millis(3));
    let tick = Duration::from_millis(1);
    let site = Site { meta: 3, chunk: 3, late: None, secure: true, latency, tick, ..Site::draw(&mut rng, length) };
    trust::begin();
    let done = Rc::new(Cell::new([0; 2]));
    let writes = plan.seed % 2 == 1;
    let counted = done.clone();
    let client = async move { Ok(compete(writes, length).await.map(|counts| counted.set(counts))?) };
    let ended = run_without_faults(plan, site, rng.random(), client);
    let [light, heavy] = done.get();
    let verdict = ended.and_then(|()| match light > 0 && (3 * light..=5 * light).contains(&heavy) {
        true => Ok(()),
        false => Err(format!("weights 1 and 4 got {light} and {heavy} requests")),
    });
    (Faults { light, heavy, ..Faults::default() }, verdict.map_err(|what| Violation { invariant: "shares", what }))
}

async fn compete(writes: bool, length: Duration) -> Result<[u64; 2], Error> {
    trust::ready().await;
    let admin = Client::connect(ConnectOptions::new(addrs()), trust::admin()).await?;
    while admin.refresh_map().await?.nodes.len() < addrs().len() {
        tokio::time::sleep(WARM_UP).await;
    }
    // For the late nodes to become voters and to get replicas.
    tokio::time::sleep(10 * WARM_UP).await;
    let mut volumes = Vec::new();
    for weight in WEIGHTS {
        let name = format!("weight{weight}");
        let id = Some(TenantId(weight));
        let update = TenantUpdate { id, weight: Some(weight), ..TenantUpdate::default() };
        admin.govern(Change::SetTenant { name: name.clone(), create: true, update }).await?;
        let user = NewUser { name, tenant: weight, uids: IdRanges::all(), gids: IdRanges::all(), ..NewUser::default() };
        let env = trust::holding(&admin.add_user(user).await?.1);
        volumes.push(Client::connect(ConnectOptions::new(addrs()), env).await?.volume("root").await?);
    }
    let start = now() + WARM_UP;
    let tenant = async |(nth, volume): (usize, &Volume)| {
        let workers =
            (0..DEPTH).map(|worker| work(volume, writes.then(|| format!("{nth}-{worker}")), start, start + length));
        try_join_all(workers).await.map(|counts| counts.iter().sum::<u64>())
    };
    let counts = join_all(volumes.iter().enumerate().map(tenant)).await.into_iter().collect::<Result<Vec<_>, _>>()?;
    Ok([counts[0], counts[1]])
}

/// Overwrites a file, or else asks for attributes, until `end`. Counts the requests after `start`.
async fn work(volume: &Volume, file: Option<String>, start: Duration, end: Duration) -> Result<u64, Error> {
    let root = Cred::root();
    let mut count = 0;
    let file = match file {
        Some(name) => Some(volume.create_file(&root, Ino::ROOT, Name::parse(name.into_bytes())?, 0o600, true).await?.0),
        None => None,
    };
    while now() < end {
        match &file {
            Some(file) => {
                file.write_at(0, Bytes::from_static(&[7; WRITE_BYTES])).await?;
                file.sync().await?;
            }
            None => drop(volume.getattr(&root, Ino::ROOT).await?),
        }
        count += u64::from((start..end).contains(&now()));
    }
    Ok(count)
}
