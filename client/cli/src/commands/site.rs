//! `weft site trust export|import|list|remove`.

use std::io::Read;
use std::path::Path;

use serde::Serialize;
use serde_json::json;
use weft_client::site::peers::PeerSite;
use weft_core::ids::SiteId;
use weft_proto::trust::{parse_bundle, print_bundle};

use super::successor;
use crate::args::{ConnectArgs, TrustCommand};
use crate::connect::{close, connect};
use crate::failure::{Doing, Failure};
use crate::output;
use crate::table::{Align, Table};

/// Maximum size of a trust bundle.
const MAX_BUNDLE_BYTES: u64 = 1 << 20;

const STANDBYS_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);

/// JSON output for a trusted site.
#[derive(Serialize)]
struct SiteJson {
    name: String,
    site: u32,
    addresses: Vec<String>,
    /// Whether this site keeps an outbound connection to it.
    calls: bool,
    /// Volumes that it may mirror; empty means all, and `["/"]` none.
    only: Vec<String>,
    /// Whether it may be this site's standby.
    standby: bool,
}

/// Runs a `weft site trust` subcommand.
pub(crate) async fn run(to: &ConnectArgs, command: TrustCommand, json: bool) -> Result<(), Failure> {
    // Read the bundle before connecting, so that an invalid file is reported at once.
    let bundle = match &command {
        TrustCommand::Import { bundle, .. } => Some(read(bundle)?),
        _ => None,
    };

    let client = connect(to).await?;
    match command {
        TrustCommand::Export => {
            let site = client.trust_bundle().await.doing("fetch this site's trust bundle")?;
            let bundle = print_bundle(&site);
            output::done(json, json!({ "bundle": bundle }), bundle.trim_end())?;
        }
        TrustCommand::Import { name, at, outbound, only, none, all, standby, .. } => {
            let known = client.refresh_map().await.doing("list trusted sites")?;
            let peers = successor::settled(&known.peers);
            let mut site = keep_local_settings(bundle.unwrap_or_default(), &peers);
            let former = successor::namesake(&peers, site.site, name.as_deref());
            site.name = name.unwrap_or(site.name);

            if let Some(former) = former {
                site.call = former.call;
                site.only.clone_from(&former.only);
            }
            site.addrs = if at.is_empty() { site.addrs } else { at };
            site.call |= outbound;

            let is_limited = none || all || !only.is_empty();
            if none {
                site.only = vec![PeerSite::NO_VOLUME.into()];
            } else if all || standby || !only.is_empty() {
                site.only = only;
            }

            let doing = format!("trust site {}", site.name);
            if let Some(former) = former {
                let before = peers.iter().find(|peer| peer.site == site.site);
                client.trust_site(&successor::interim(&site, before)).await.doing(&doing)?;
                successor::replace(&client, former, site.site, before).await?;
            }
            client.trust_site(&site).await.doing(&doing)?;
            if standby || is_limited && standbys(&client).await.contains(&site.site) {
                client.allow_standby(site.site, standby).await.doing(format!("let site {} be a standby", site.name))?;
            }

            if standby {
                let text = format!(
                    "site {} is trusted, and may be this site's standby. On it, import this site's bundle and run\n  \
                     weft site standby --from {}",
                    site.name, known.name
                );
                output::done(json, json!({ "name": site.name }), text)?;
                return close(&client).await;
            }

            warn_if_several_read_everything(&site, &known.peers);
            let may = if site.reads_everything() { "any volume".into() } else { readable(&site) };
            output::done(
                json,
                json!({ "name": site.name }),
                format!(
                    "site {} is trusted: it may mirror {may}, and its volumes can be mirrored here with\n  \
                 weft mirror create --from {}:VOLUME --to VOLUME",
                    site.name, site.name
                ),
            )?;
        }
        TrustCommand::List => {
            list(&client.refresh_map().await.doing("list trusted sites")?.peers, &standbys(&client).await, json)?;
        }
        TrustCommand::Remove { name } => {
            let map = client.refresh_map().await.doing("list trusted sites")?;
            let known = map.peers.iter().find(|peer| peer.name == name);
            let known = known.ok_or_else(|| unknown(&name, &map.peers))?;

            client.untrust_site(known.site).await.doing(format!("remove site {name}"))?;
            output::done(
                json,
                json!({ "name": name }),
                format!("site {name} is no longer trusted: mirrors in both directions will stall"),
            )?;
        }
    }

    close(&client).await
}

/// The sites that may be this one's standby. Only a cluster administrator is told, and only with a quorum.
async fn standbys(client: &weft_client::Client) -> Vec<SiteId> {
    let ask = async {
        let is_user = matches!(client.whoami().await?, weft_client::Whoami::User(user) if !user.is_cluster_admin());
        Ok::<_, weft_client::Error>(if is_user { Vec::new() } else { client.import_status().await?.standbys })
    };
    tokio::time::timeout(STANDBYS_TIMEOUT, ask).await.ok().and_then(Result::ok).unwrap_or_default()
}

/// The volumes that a site may mirror, in words.
fn readable(site: &PeerSite) -> String {
    match &site.only {
        _ if site.reads_everything() => "all volumes".into(),
        _ if site.reads_nothing() => "no volume".into(),
        only => only.join(", "),
    }
}

fn warn_if_several_read_everything(site: &PeerSite, known: &[PeerSite]) {
    let mut others = known.iter().filter(|other| other.site != site.site && other.name != site.name);
    if site.reads_everything() && others.any(PeerSite::reads_everything) {
        let why = format!("site {} may read every volume here, including the mirrors of other sites", site.name);
        output::warning(&Failure::new(why).hint("import its bundle again with --none, or with --only VOLUME"));
    }
}

/// Keeps the local name and restrictions of an already trusted site when its bundle is replaced; otherwise it could
/// silently gain access to more volumes. The addresses come from the new bundle.
fn keep_local_settings(bundle: PeerSite, known: &[PeerSite]) -> PeerSite {
    match known.iter().find(|known| known.site == bundle.site) {
        Some(known) => PeerSite { name: known.name.clone(), call: known.call, only: known.only.clone(), ..bundle },
        None => bundle,
    }
}

/// The failure for a name that matches no trusted site.
pub(super) fn unknown(name: &str, known: &[PeerSite]) -> Failure {
    let names: Vec<&str> = known.iter().map(|peer| peer.name.as_str()).collect();
    let there = if names.is_empty() {
        "no site is trusted yet".into()
    } else {
        format!("the trusted sites are {}", names.join(", "))
    };
    Failure::new(format!("unknown site {name}: {there}"))
        .hint("run `weft site trust export > FILE` on that site, then `weft site trust import FILE` on this one")
}

fn read(path: &Path) -> Result<PeerSite, Failure> {
    let mut text = String::new();
    let read = match path.as_os_str() == "-" {
        true => std::io::stdin().lock().take(MAX_BUNDLE_BYTES).read_to_string(&mut text),
        false => std::fs::File::open(path).and_then(|file| file.take(MAX_BUNDLE_BYTES).read_to_string(&mut text)),
    };
    read.doing(format!("read {}", path.display()))?;
    parse_bundle(&text).ok_or_else(|| {
        Failure::new(format!("{} is not a trust bundle", path.display()))
            .hint("create one on the other site: weft site trust export > FILE")
    })
}

fn list(peers: &[PeerSite], standbys: &[SiteId], json: bool) -> Result<(), Failure> {
    let shown = |peer: &PeerSite| SiteJson {
        name: peer.name.clone(),
        site: peer.site.0,
        addresses: peer.addrs.clone(),
        calls: peer.call,
        only: peer.only.clone(),
        standby: standbys.contains(&peer.site),
    };

    if json {
        return output::json(&peers.iter().map(shown).collect::<Vec<_>>());
    }

    use Align::{Left, Right};
    let mut table = Table::new([("SITE", Left), ("ID", Right), ("ADDRESSES", Left), ("MAY MIRROR", Left), ("", Left)]);
    for (peer, only) in peers.iter().map(|peer| (shown(peer), readable(peer))) {
        let marks = [(peer.calls, "outbound"), (peer.standby, "standby")].into_iter().filter(|(is_set, _)| *is_set);
        let marks = marks.map(|(_, mark)| mark).collect::<Vec<_>>().join(", ");
        table.row([peer.name, peer.site.to_string(), peer.addresses.join(", "), only, marks]);
    }
    output::bytes(table.render().as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_bundle_keeps_the_local_settings() {
        let bundle = |site, name: &str, addr: &str| PeerSite {
            site: SiteId(site),
            name: name.into(),
            addrs: vec![addr.into()],
            ..PeerSite::default()
        };
        let known = PeerSite { call: true, only: vec!["photos".into()], ..bundle(7, "van", "old:7400") };
        let again = keep_local_settings(bundle(7, "edge", "new:7400"), std::slice::from_ref(&known));
        assert_eq!(again, PeerSite { addrs: vec!["new:7400".into()], ..known.clone() });
        let other = bundle(8, "edge", "other:7400");
        assert_eq!(keep_local_settings(other.clone(), &[known]), other);
    }
}
