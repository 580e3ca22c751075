//! A source and its standby, and the operator's commands at them.

use std::rc::Rc;

use rand::RngExt;
use weft_client::fs::Fs;
use weft_client::{Client, Cred, Refusal};
use weft_core::ids::SiteId;
use weft_core::image::import::Import;
use weft_core::site::ROOT_VOLUME;

use super::machines::Machines;
use super::{Operator, WAIT_TIMEOUT, repeat, unavailable};
use crate::run::Violation;

const INVARIANT: &str = "of a source and its standby, only one is writable";

pub(super) struct Pair {
    pub(super) source: Rc<Machines>,
    pub(super) source_id: SiteId,
    pub(super) standby: Rc<Machines>,
    pub(super) standby_id: SiteId,
}

impl Pair {
    /// Makes either site the standby of the other, which has some files. The operator is then at the source.
    pub(super) async fn set_up(operator: &mut Operator) -> Result<Pair, Violation> {
        let main = operator.machines.clone();
        let remote = main.remote.clone().expect("the drill has two sites");
        let (source, standby) = if operator.rng.random_bool(0.5) { (main, remote) } else { (remote, main) };
        for site in [&standby, &source] {
            operator.machines = site.clone();
            operator.wait_healthy().await?;
        }

        let of_source = run_command(&source, async |client| client.trust_bundle().await).await?;
        let of_standby = run_command(&standby, async |client| client.trust_bundle().await).await?;
        run_command(&source, async |client| client.trust_site(&of_standby).await).await?;
        run_command(&standby, async |client| client.trust_site(&of_source).await).await?;

        let pair = Pair { source, source_id: of_source.site, standby, standby_id: of_standby.site };
        pair.allow_standby().await?;
        operator.write_files().await?;
        Ok(pair)
    }

    /// The pair once the standby has taken over.
    pub(super) fn swapped(self) -> Pair {
        Pair { source: self.standby, source_id: self.standby_id, standby: self.source, standby_id: self.source_id }
    }

    pub(super) async fn allow_standby(&self) -> Result<(), Violation> {
        run_command(&self.source, async |client| client.allow_standby(self.standby_id, true).await).await
    }

    /// `weft site standby --from SOURCE --wait`.
    pub(super) async fn catch_up(&self) -> Result<(), Violation> {
        run_command(&self.standby, async |client| {
            client.start_standby(self.source_id).await?;
            wait_until_caught_up(client).await
        })
        .await
    }

    /// The same with `--accept-loss`.
    pub(super) async fn catch_up_with_loss(&self) -> Result<(), Violation> {
        run_command(&self.standby, async |client| {
            client.follow_with_loss(self.source_id).await?;
            wait_until_caught_up(client).await
        })
        .await
    }

    /// Waits until the standby's import is as wanted, and checks that none of its volumes accepts a change.
    pub(super) async fn wait_until_read_only(&self, is_wanted: fn(&Import) -> bool) -> Result<(), Violation> {
        let client = self.standby.connect().await?;
        repeat(async || match client.import_status().await.map_err(unavailable)?.import {
            Some(import) if is_wanted(&import) => Ok(()),
            import => Err(Violation { invariant: INVARIANT, what: format!("the former source has {import:?}") }),
        })
        .await?;

        client.close().await.map_err(unavailable)?;
        self.check_read_only().await
    }

    /// Checks that none of the standby's volumes accepts a change.
    pub(super) async fn check_read_only(&self) -> Result<(), Violation> {
        let client = self.standby.connect().await?;
        let fs = Fs::new(client.clone(), Cred::root());
        for volume in client.volumes().await.map_err(unavailable)? {
            let path = if volume.name == ROOT_VOLUME { "/new".to_string() } else { format!("/{}/new", volume.name) };
            match fs.create_dir(&path).await {
                Err(error) if error.errno() == libc::EROFS => {}
                other => return Err(Violation { invariant: INVARIANT, what: format!("mkdir {path}: {other:?}") }),
            }
        }
        client.close().await.map_err(unavailable)
    }
}

/// Runs a command with a new client, and again for as long as it fails.
pub(super) async fn run_command<T>(
    site: &Machines,
    command: impl AsyncFn(&Client) -> weft_client::Result<T>,
) -> Result<T, Violation> {
    repeat(async || {
        let client = site.connect().await?;
        let result = command(&client).await.map_err(unavailable);
        client.close().await.map_err(unavailable)?;
        result
    })
    .await
}

pub(super) fn log_trouble(why: &str) {
    tracing::debug!(why, "drill: the standby cannot catch up for now");
}

async fn wait_until_caught_up(client: &Client) -> weft_client::Result<()> {
    let import = client.wait_for_standby(WAIT_TIMEOUT, WAIT_TIMEOUT, &log_trouble).await?;
    if !import.is_caught_up() {
        return Err(Refusal::Invalid { why: format!("the standby does not catch up: {import:?}") }.into());
    }
    client.wait_for_same_map().await
}
