//! The steps of the demonstration. Each checks its own result.

use std::path::Path;

use super::plant;
use super::terminal::{Terminal, check, detail, step};
use super::training::Trainer;
use crate::dev::cluster::DevCluster;
use crate::failure::{Doing, Failure};
use crate::system;

const EVENTS: usize = 1000;
pub(super) const DATASET: &str = "/plant/readings";
const MODEL: &str = "/models/overheating";

pub(super) async fn tell(
    sh: &Terminal,
    cloud: &mut DevCluster,
    edge: &DevCluster,
    mount: Option<&Path>,
) -> Result<(), Failure> {
    add_context(sh, "cloud", cloud, "cloud/credential").await?;
    add_context(sh, "edge", edge, "edge/credential").await?;

    let events = record_and_mirror(sh).await?;
    let csv = format!("{}\n{events}", plant::HEADER);
    publish_dataset(sh, cloud, &csv).await?;
    let read = ask_for_access(sh).await?;
    check(read == csv, "Ben reads what Maria published")?;

    step("Ben tracks his training runs, registers the best model, and makes it the champion")?;
    let trainer = Trainer::start(cloud, &sh.path("ben.credential"), read).await?;
    let first = trainer.register_best(&[25, 20, 10]).await?;
    sh.weft(&format!("--context ben model alias {MODEL} champion 1")).await?;

    step("The node that leads the model's metadata is killed with SIGKILL. Another takes over")?;
    let victim = cloud.root_leader().await?;
    cloud.kill(victim).await?;
    detail(format!("node {victim} is dead; Ben trains again, with a finer search"))?;
    let second = trainer.register_best(&[4, 1]).await?;
    trainer.finish().await?;
    check(first != second, "the versions differ")?;
    sh.shows(&format!("--context ben lineage {MODEL}@2"), &format!("{DATASET}@1")).await?;

    let cleared = clear_for_operations(sh).await?;
    check(cleared == second, "Olga reads what Ben registered")?;

    step("Operations promote version 2, and roll it back")?;
    sh.weft(&format!("--context olga model alias {MODEL} champion 2 --expect 1")).await?;
    check(champion(sh, mount).await? == second, "version 2 is the champion")?;
    sh.weft(&format!("--context olga model rollback {MODEL} champion")).await?;
    check(champion(sh, mount).await? == first, "version 1 is the champion again")?;

    step("The node restarts and catches up. The audit trail has Ben's request")?;
    cloud.restart(victim)?;
    sh.shows("--context cloud cluster wait", "healthy").await?;
    sh.shows(&format!("--context maria audit --user ben --path {DATASET}"), "access-requested").await
}

async fn add_context(sh: &Terminal, name: &str, site: &DevCluster, credential: &str) -> Result<String, Failure> {
    let addrs = site.layout().addrs().join(",");
    sh.weft(&format!("context add {name} --connect {addrs} --credential {credential}")).await
}

/// Returns the events as the cloud site has them.
async fn record_and_mirror(sh: &Terminal) -> Result<String, Failure> {
    step("The edge site records events from its sensors")?;
    let events = plant::events(EVENTS);
    sh.write("events.csv", &events)?;
    sh.weft("--context edge volume create streams").await?;
    sh.weft("--context edge stream create sensors --partitions 1").await?;
    sh.weft("--context edge stream produce sensors < events.csv").await?;

    step("The sites trust each other, and the cloud mirrors the events")?;
    for (from, to, may_read) in [("cloud", "edge", ""), ("edge", "cloud", " --none")] {
        sh.weft(&format!("--context {from} site trust export > {from}.site")).await?;
        sh.weft(&format!("--context {to} site trust import {from}.site{may_read}")).await?;
    }

    sh.weft("--context cloud mirror create --from edge:streams --to streams --continuous --wait").await?;
    let mirrored = sh.weft("--context cloud stream consume sensors --from-beginning").await?;
    check(mirrored == events, "the cloud has every event, in order")?;
    Ok(mirrored)
}

async fn publish_dataset(sh: &Terminal, cloud: &DevCluster, csv: &str) -> Result<(), Failure> {
    step("Maria publishes the events as a dataset, under a strict policy for her group")?;
    let me = system::cred();
    let gids: Vec<String> = [me.gid].iter().chain(&me.gids).map(u32::to_string).collect();
    for (user, rights) in [("maria", " --group plant --role governance"), ("ben", ""), ("olga", " --group ops")] {
        sh.weft(&format!("--context cloud user add {user}{rights} --uids {} --gids {}", me.uid, gids.join(",")))
            .await?;
        add_context(sh, user, cloud, &format!("{user}.credential")).await?;
    }

    sh.weft("--context maria mkdir /plant").await?;
    let rights = "--read 'g:plant | r:admin' --write g:plant --approvers u:maria";
    sh.weft(&format!("--context maria policy create plant --strict {rights}")).await?;
    sh.weft("--context maria policy attach plant /plant").await?;

    sh.write("readings.csv", csv)?;
    sh.shows(&format!("--context maria dataset publish readings.csv {DATASET}"), "sha256:").await
}

/// Returns the dataset as Ben reads it.
async fn ask_for_access(sh: &Terminal) -> Result<String, Failure> {
    step("Ben finds it in the catalog, is denied, asks, and is approved")?;
    let read = format!("--context ben cat {DATASET}/@latest/readings.csv");
    sh.shows("--context ben catalog search readings", DATASET).await?;
    sh.denied(&read).await?;

    sh.shows(&format!("--context ben access request {DATASET} --reason 'to predict failures' --for 14d"), "id 1")
        .await?;
    sh.shows("--context maria access approve 1", "approved").await?;
    sh.weft(&read).await
}

/// Returns version 2 as Olga reads it.
async fn clear_for_operations(sh: &Terminal) -> Result<String, Failure> {
    step("The models inherit the policy of their data. Olga, of operations, is denied until Maria clears each")?;
    let read = |version: u64| format!("--context olga cat {MODEL}/{version}/model.txt");
    for version in [1, 2] {
        sh.denied(&read(version)).await?;
        sh.weft(&format!("--context maria policy lift plant {MODEL}@{version} --reason 'holds no readings'")).await?;
    }

    sh.weft(&read(2)).await
}

/// Reads the champion as any program would: by its path on the mount, if there is one.
async fn champion(sh: &Terminal, mount: Option<&Path>) -> Result<String, Failure> {
    let file = format!("{MODEL}/@champion/model.txt");
    let Some(mount) = mount else { return sh.weft(&format!("--context olga cat {file}")).await };
    let path = mount.join(&file[1..]);
    let text = tokio::fs::read_to_string(&path).await.doing(format!("read {}", path.display()))?;
    detail(format!("on the mount, {} has: {}", path.display(), text.trim_end()))?;
    Ok(text)
}
