//! `weft site standby|failover`.

use std::time::{Duration, Instant};

use serde_json::json;
use weft_client::site::peers::PeerSite;
use weft_client::{Client, Timestamp};
use weft_core::ids::SiteId;
use weft_core::image::import::{Import, Supplier};

use crate::args::{ConnectArgs, StandbyArgs};
use crate::connect::{close, connect};
use crate::failure::{Doing, Failure};
use crate::progress::Progress;
use crate::{human, output};

/// What an operator has to do and know once a cluster goes on from a copy.
pub(super) const AFTERWARDS: &str = "\
access keys work as before; each user needs a new credential: weft user renew NAME --out FILE, or weft login
users, keys and rights that were revoked after that time are valid again, and mirrors are paused";

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a new standby is watched for a refusal by its source, and a failover waits for an answer from it.
const FIRST_CONTACT: Duration = Duration::from_secs(3);
/// How long `--wait` puts up with a source that cannot be reached.
const PATIENCE: Duration = Duration::from_secs(60);

/// `weft site standby`.
pub(super) async fn standby(to: &ConnectArgs, args: StandbyArgs, json: bool) -> Result<(), Failure> {
    let client = connect(to).await?;
    let Some(from) = args.from else {
        client.cancel_import().await.doing("cancel the standby or restore")?;
        output::done(json, json!({ "cancelled": true }), "the cluster has discarded what it had received")?;
        return close(&client).await;
    };

    let source = peer(&client, &from).await?;
    let doing = format!("become a standby of {from}");
    let started = client.start_standby(source.site).await.doing(&doing)?;
    let asked = started.import.map_or(started.now, |import| import.wanted);
    let within = if args.wait { Duration::MAX } else { FIRST_CONTACT };
    let import = watch(&client, asked, within, PATIENCE).await.doing(&doing)?;

    if let Some(why) = import.trouble.as_ref().filter(|_| args.wait || import.is_stalled) {
        if import.current.is_none() && import.is_stalled {
            client.cancel_import().await.doing(&doing)?;
        }
        return Err(Failure::new(format!("{doing}: {why}")));
    }

    client.wait_for_same_map().await.doing(&doing)?;
    let state = match (import.current, &import.trouble) {
        (_, Some(why)) => format!("it cannot catch up yet: {why}"),
        (Some(current), None) => format!("it has all that was there at {}", human::time(current)),
        (None, None) => "the first copy is under way; see `weft cluster status`".into(),
    };
    let value = json!({ "site": from, "copied_at": import.current.map(|time| time.secs) });
    output::done(json, value, format!("this cluster is a read-only standby of {from}: {state}"))?;
    close(&client).await
}

/// Waits until the standby has a copy from `asked` on, for as long as `within`, or until it has failed for `patience`.
async fn watch(client: &Client, asked: Timestamp, within: Duration, patience: Duration) -> weft_client::Result<Import> {
    let progress = Progress::new(within != Duration::MAX);
    let began = Instant::now();
    let mut untroubled = began;

    loop {
        let ended = || weft_client::Refusal::Invalid { why: "another command has ended the standby".into() };
        let import = client.import_status().await?.import.ok_or_else(ended)?;
        match &import.trouble {
            Some(_) if import.is_stalled || untroubled.elapsed() > patience => return Ok(import),
            Some(why) => progress.begin(why, 0),
            None => untroubled = Instant::now(),
        }

        if import.current >= Some(asked) || !import.is_active() || began.elapsed() >= within {
            return Ok(import);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// `weft site failover`.
pub(super) async fn failover(to: &ConnectArgs, from: &str, json: bool) -> Result<(), Failure> {
    let client = connect(to).await?;
    let doing = format!("fail over from {from}");
    let import = client.import_status().await.doing(&doing)?.import;
    let site = match (peer(&client, from).await, import.as_ref().map(|import| &import.supplier)) {
        (Ok(source), _) => source.site,
        // It is not trusted any more, so its name is forgotten.
        (Err(_), Some(Supplier::Site(site))) if client.cluster_map().peers.iter().all(|peer| peer.site != *site) => {
            *site
        }
        (Err(unknown), _) => return Err(unknown),
    };

    let has_copy = |import: &Import| import.is_active() && import.current.is_some();
    let is_source_up = match import.filter(|import| has_copy(import) && import.supplier == Supplier::Site(site)) {
        Some(import) => catch_up(&client, site, import.round).await.doing(&doing)?,
        None => false,
    };
    let current = client.fail_over(site).await.doing(&doing)?;

    if is_source_up {
        let failure =
            Failure::new(format!("site {from} is still up and writable, and the two sites diverge from now on"));
        output::warning(&failure.hint("stop its nodes, so that no client writes there"));
    }

    let mut text = format!("this cluster is writable, and goes on from what {from} had at {}", human::time(current));
    if !is_source_up {
        text += &format!("\nif {from} runs or comes back, it accepts writes: keep all clients away from it");
    }
    if client.is_authenticated() {
        text += &format!("\n{AFTERWARDS}");
    }

    output::done(json, json!({ "site": from, "copied_at": current.secs }), text)?;
    close(&client).await
}

/// Takes a last copy if the source answers, however long that takes. Returns whether it has.
async fn catch_up(client: &Client, source: SiteId, round: u64) -> weft_client::Result<bool> {
    let Ok(asked) = client.start_standby(source).await else { return Ok(false) };
    let mut import = watch(client, asked.now, FIRST_CONTACT, Duration::ZERO).await?;
    if import.round > round {
        import = watch(client, asked.now, Duration::MAX, Duration::ZERO).await?;
    }
    Ok(import.current >= Some(asked.now))
}

async fn peer(client: &Client, name: &str) -> Result<PeerSite, Failure> {
    let map = client.refresh_map().await.doing("list trusted sites")?;
    map.peers.iter().find(|peer| peer.name == name).cloned().ok_or_else(|| super::site::unknown(name, &map.peers))
}
