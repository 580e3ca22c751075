//! `weft dev --demo`: an unattended demonstration on two sites, which cleans up after itself.

mod plant;
mod story;
mod terminal;
mod training;

use std::path::Path;

use weft_client::Client;
use weft_fuse::Mounted;

use self::terminal::{Terminal, detail, step};
use super::cluster::DevCluster;
use super::layout::Layout;
use super::{gateway, mount_root};
use crate::connect::close;
use crate::failure::{Doing, Failure};
use crate::interrupt::Interrupts;
use crate::output;

/// Everything that must be stopped at the end.
struct Sites {
    cloud: DevCluster,
    edge: DevCluster,
    /// The cloud site, if FUSE is available.
    mount: Option<(Client, Mounted)>,
}

/// Runs the demonstration. With `keep` it then serves its data until an interrupt.
pub(crate) async fn run(interrupts: &mut Interrupts, keep: bool) -> Result<(), Failure> {
    let dir = tempfile::Builder::new().prefix("weft-demo-").tempdir().doing("create a temporary directory")?;
    let site = |name, nodes| {
        Layout::open(&dir.path().join(name), Some(nodes), Some(0)).map(|at| DevCluster::new(at, name, true))
    };
    let mut sites = Sites { cloud: site("cloud", 3)?, edge: site("edge", 1)?, mount: None };

    let mut shown = tokio::select! {
        biased;
        () = interrupts.next() => Err(Failure::interrupted()),
        shown = show(&mut sites, dir.path()) => shown,
    };
    if keep && shown.is_ok() {
        shown = serve(&sites, dir.path(), interrupts).await;
    }

    let unmounted = match sites.mount.take() {
        Some((client, mounted)) => {
            let unmounted = mounted.unmount().await.map_err(|error| Failure::new(format!("unmount: {error}")));
            unmounted.and(close(&client).await)
        }
        None => Ok(()),
    };
    let stopped = sites.edge.stop(interrupts).await.and(sites.cloud.stop(interrupts).await);
    let removed = dir.close().doing("remove the temporary directory");
    shown.and(unmounted).and(stopped).and(removed)?;

    output::line("\nThe demonstration succeeded and has been cleaned up.")?;
    if keep { Ok(()) } else { output::line("To explore its data in the console: weft dev --demo --keep") }
}

async fn show(sites: &mut Sites, dir: &Path) -> Result<(), Failure> {
    step("Two sites start, both with TLS: three nodes in the cloud, and one at the edge")?;
    tokio::try_join!(sites.cloud.start(), sites.edge.start())?;
    match mount_root(&sites.cloud, &dir.join("mnt")).await {
        Ok(mount) => sites.mount = Some(mount),
        Err(failure) => {
            detail(format!("FUSE is not available, so nothing is mounted ({})", failure.what().unwrap_or_default()))?
        }
    }
    let mount = sites.mount.as_ref().map(|(_, mounted)| mounted.path());
    story::tell(&Terminal::new(dir), &mut sites.cloud, &sites.edge, mount).await
}

async fn serve(sites: &Sites, dir: &Path, interrupts: &mut Interrupts) -> Result<(), Failure> {
    let (gateway, settings) = gateway::start(&sites.cloud).await?;

    step("Both sites stay up")?;
    output::line(settings)?;
    output::line("The topic `sensors` is a mirror there: Kafka clients can consume it, and only the edge produces.")?;
    if let Some((_, mounted)) = &sites.mount {
        output::line(format!("The cloud site is mounted at {}", mounted.path().display()))?;
    }

    let config = Terminal::new(dir).config();
    output::line(format!(
        "To use the contexts above:\n  XDG_CONFIG_HOME={} weft --context cloud ls /",
        config.display()
    ))?;

    output::line("\nCtrl-C stops both sites and deletes their data.")?;
    gateway.serve(interrupts.next()).await
}
