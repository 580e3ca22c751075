//! `weft site trust export|import|list|remove`.

use std::io::Read;
use std::path::Path;

use serde::Serialize;
use serde_json::json;
use weft_client::site::peers::PeerSite;
use weft_proto::trust::{parse_bundle, print_bundle};

use crate::args::{ConnectArgs, TrustCommand};
use crate::connect::{close, connect};
use crate::failure::{Doing, Failure};
use crate::output;
use crate::table::{Align, Table};

/// Maximum size of a trust bundle.
const MAX_BUNDLE_BYTES: u64 = 1 << 20;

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
        TrustCommand::Import { name, at, outbound, only, none, all, .. } => {
            let known = client.refresh_map().await.doing("list trusted sites")?;
            let mut site = keep_local_settings(bundle.unwrap_or_default(), &known.peers);
            site.name = name.unwrap_or(site.name);
            site.addrs = if at.is_empty() { site.addrs } else { at };
            site.call |= outbound;
            if none {
                site.only = vec![PeerSite::NO_VOLUME.into()];
            } else if all || !only.is_empty() {
                site.only = only;
            }
            client.trust_site(&site).await.doing(format!("trust site {}", site.name))?;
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
        TrustCommand::List => list(&client.refresh_map().await.doing("list trusted sites")?.peers, json)?,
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

/// The volumes that a site may mirror, in words.
fn readable(site: &PeerSite) -> String {
    match &site.only {
        _ if site.reads_everything() => "all volumes".into(),
        _ if site.reads_nothing() => "no volume".into(),
        only => only.join(", "),
    }
}

fn warn_if_several_read_everything(site: &PeerSite, known: &[PeerSite]) {
    if site.reads_everything() && known.iter().any(|other| other.site != site.site && other.reads_everything()) {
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

fn list(peers: &[PeerSite], json: bool) -> Result<(), Failure> {
    let shown = |peer: &PeerSite| SiteJson {
        name: peer.name.clone(),
        site: peer.site.0,
        addresses: peer.addrs.clone(),
        calls: peer.call,
        only: peer.only.clone(),
    };
    if json {
        return output::json(&peers.iter().map(shown).collect::<Vec<_>>());
    }
    use Align::{Left, Right};
    let mut table = Table::new([("SITE", Left), ("ID", Right), ("ADDRESSES", Left), ("MAY MIRROR", Left), ("", Left)]);
    for (peer, only) in peers.iter().map(|peer| (shown(peer), readable(peer))) {
        let calls = if peer.calls { "outbound" } else { "" };
        table.row([peer.name, peer.site.to_string(), peer.addresses.join(", "), only, calls.into()]);
    }
    output::bytes(table.render().as_bytes())
}

#[cfg(test)]
mod tests {
    use weft_core::ids::SiteId;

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
