//! The drill in which a source and its standby swap roles and swap back, while a client at each site tries to write.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use weft_client::fs::Fs;
use weft_client::{Client, ConnectOptions, Cred};
use weft_core::image::import::Import;
use weft_core::limits::MAX_INLINE;

use super::machines::Machines;
use super::pair::{Pair, log_trouble, run_command};
use super::second_fault::SecondFault;
use super::tier::Files;
use super::{Operator, unavailable};
use crate::run::Violation;
use crate::{trust, world};

/// The first pause between two writes. Later ones are longer, so that a long fault does not bring many more files.
const WRITE_INTERVAL: Duration = Duration::from_millis(30);

pub(super) async fn there_and_back(operator: &mut Operator) -> Result<(), Violation> {
    let pair = Pair::set_up(operator).await?;
    pair.catch_up().await?;

    let pair = switch_over(operator, pair, "there").await?;
    operator.check_files().await?;
    operator.write_files().await?;

    switch_over(operator, pair, "back").await.map(drop)
}

/// Swaps the roles, and adds all writes that either site has acknowledged meanwhile to the ledger.
async fn switch_over(operator: &mut Operator, pair: Pair, label: &str) -> Result<Pair, Violation> {
    let at_source = Writer::connect(operator, &pair.source, label).await?;
    let at_standby = Writer::connect(operator, &pair.standby, label).await?;
    let fault = SecondFault::between_sites(operator, &pair);

    let source = pair.source_id;
    let pair = pair.swapped();
    let is_over = Cell::new(false);
    let swap = async {
        let command = run_command(&pair.source, async |client| client.switch_over(source, &log_trouble).await);
        let result = match fault.during(command).await {
            Ok(_) => pair.wait_until_read_only(Import::is_following).await,
            Err(violation) => Err(violation),
        };
        is_over.set(true);
        result
    };

    let writers = futures::future::join_all([at_source.run(&is_over), at_standby.run(&is_over)]);
    let (swapped, written) = futures::future::join(Box::pin(swap), writers).await;
    swapped?;
    operator.faults.failovers += 1;

    for files in written {
        operator.faults.acknowledged += files.len() as u64;
        operator.ledger.contents.add(files);
    }
    operator.machines = pair.source.clone();
    Ok(pair)
}

/// A client that writes new files to two volumes in turn, whether its site accepts them or not.
struct Writer {
    fs: Fs,
    dirs: [String; 2],
    rng: SmallRng,
}

impl Writer {
    /// Half of them have write leases, as a mount does.
    async fn connect(operator: &mut Operator, site: &Machines, label: &str) -> Result<Writer, Violation> {
        let options = ConnectOptions { write_leases: operator.rng.random_bool(0.5), ..site.options() };
        let client = Client::connect(options, trust::admin()).await.map_err(unavailable)?;

        let name = format!("{label}-{}", site.site.letter);
        let dirs = [format!("/{name}"), format!("/{}/{name}", operator.ledger.contents.newest_volume())];
        Ok(Writer { fs: Fs::new(client, Cred::root()), dirs, rng: SmallRng::seed_from_u64(operator.rng.random()) })
    }

    /// Returns the files that were acknowledged as durable.
    async fn run(mut self, is_over: &Cell<bool>) -> Files {
        let started = world::now();
        let mut files = Files::new();
        for number in (0_usize..).take_while(|_| !is_over.get()) {
            let mut data = vec![0_u8; self.rng.random_range(1..2 * MAX_INLINE as usize)];
            self.rng.fill(&mut data[..]);
            let data = Bytes::from(data);

            let dir = &self.dirs[number % self.dirs.len()];
            let path = format!("{dir}/{number}");
            match self.write(dir, &path, data.clone()).await {
                Ok(()) => drop(files.insert(path, data)),
                Err(error) => tracing::debug!(%error, "drill: a write is not acknowledged"),
            }
            tokio::time::sleep(WRITE_INTERVAL + (world::now() - started) / 20).await;
        }

        if let Err(error) = self.fs.client().close().await {
            tracing::debug!(%error, "drill: a refused write is given up");
        }
        files
    }

    async fn write(&self, dir: &str, path: &str, data: Bytes) -> weft_client::fs::Result<()> {
        self.fs.create_dir_all(dir).await?;
        let mut file = self.fs.create(path).await?;
        file.write_at(0, data).await?;
        file.close().await?;
        self.fs.client().sync().await.map_err(|cause| weft_client::fs::Error::new(path, cause))
    }
}
