//! The drill in which a whole host fails: a cluster that says it survives that must do so.

use rand::RngExt;
use rand::rngs::SmallRng;
use weft_client::health;

use super::second_fault::SecondFault;
use super::{Operator, unavailable};
use crate::run::Violation;
use crate::site::Site;

const INVARIANT: &str = "a cluster that says it survives the loss of a host does";
const HOSTS: [char; 3] = ['a', 'b', 'c'];
/// About how long the nodes of a host take to catch up.
const RETURN_MS: u64 = 3000;

/// Puts the bootstrap nodes on two hosts, and a later node on the third. Some clusters begin with a single replica.
pub(super) fn share_hosts(site: Site, rng: &mut SmallRng) -> Site {
    let mut hosts = vec!['a', 'a', 'b', 'c'];
    hosts.resize_with(site.nodes(), || HOSTS[rng.random_range(0..HOSTS.len())]);
    Site { hosts, replication: [1, 3][rng.random_range(0..2)], ..site }
}

pub(super) async fn lose_host(operator: &mut Operator) -> Result<(), Violation> {
    let machines = operator.machines.clone();
    operator.wait_healthy().await?;
    operator.write_files().await?;
    operator.write_files().await?;
    machines.start(&machines.all()).await;

    let client = operator.connect().await?;
    client.set_replication(None, 3).await.map_err(unavailable)?;
    client.close().await.map_err(unavailable)?;
    operator.ledger.replication = Some(3);

    let hosts = &machines.site.hosts;
    for _ in 0..2 {
        // The first claim comes while replicas may still be moving.
        let claim = operator.wait_for(|state| {
            let problems = health::judge(state).problems;
            (state.hosts_may_fail() == 0).then(|| format!("no host may fail, with three hosts: {problems:?}"))
        });
        claim.await?;

        let host = hosts[operator.rng.random_range(0..hosts.len())];
        let nodes: Vec<usize> = machines.all().into_iter().filter(|node| hosts[*node] == host).collect();
        machines.stop(&nodes, &mut operator.rng).await;
        operator.faults.lost_hosts += 1;

        let broken = |violation: Violation| Violation { invariant: INVARIANT, what: violation.to_string() };
        operator.check_files().await.map_err(broken)?;
        operator.write_files().await.map_err(broken)?;

        let fault = SecondFault::maybe_crash(operator, &machines, &machines.all(), RETURN_MS);
        fault.during(machines.start(&nodes)).await;
    }
    Ok(())
}
