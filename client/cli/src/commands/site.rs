//! `weft site trust export|import|list|forget`.

use std::io::Read;
use std::path::Path;

use serde::Serialize;
use weft_client::site::peers::PeerSite;
use weft_proto::trust::{parse_card, print_card};

use crate::args::{ConnectArgs, TrustCommand};
use crate::connect::{close, connect};
use crate::failure::{Doing, Failure};
use crate::output;
use crate::table::{Align, Table};

/// Bytes of a card at the most.
const MAX_CARD: u64 = 1 << 20;

/// A trusted site as `--json` shows it.
#[derive(Serialize)]
struct ShownSite {
    name: String,
    site: u32,
    addresses: Vec<String>,
    /// This site calls it.
    calls: bool,
    /// Volumes that it may mirror; empty: all.
    only: Vec<String>,
}

/// Does one of them.
pub(crate) async fn run(to: &ConnectArgs, command: TrustCommand) -> Result<(), Failure> {
    // Before anything is asked: a file that is none should be told at once.
    let card = match &command {
        TrustCommand::Import { card, .. } => Some(read(card)?),
        _ => None,
    };
    let client = connect(to).await?;
    match command {
        TrustCommand::Export => {
            let site = client.site_card().await.doing("ask for what others need to trust this site")?;
            output::bytes(print_card(&site).as_bytes())?;
        }
        TrustCommand::Import { name, at, outbound, only, .. } => {
            let known = client.refresh_map().await.doing("list trusted sites")?;
            let mut site = as_before(card.unwrap_or_default(), &known.peers);
            site.name = name.unwrap_or(site.name);
            site.addrs = if at.is_empty() { site.addrs } else { at };
            site.call |= outbound;
            site.only = if only.is_empty() { site.only } else { only };
            client.trust_site(&site).await.doing(format!("trust site {}", site.name))?;
            let may = match &site.only[..] {
                [] => "any volume".to_string(),
                only => only.join(", "),
            };
            output::line(format!(
                "site {} is trusted: it may mirror {may}, and its volumes can be mirrored here with\n  \
                 weft mirror create --from {}:VOLUME --to VOLUME",
                site.name, site.name
            ))?;
        }
        TrustCommand::List { json } => list(&client.refresh_map().await.doing("list trusted sites")?.peers, json)?,
        TrustCommand::Remove { name } => {
            let map = client.refresh_map().await.doing("list trusted sites")?;
            let known = map.peers.iter().find(|peer| peer.name == name);
            let known = known.ok_or_else(|| unknown(&name, &map.peers))?;
            client.forget_site(known.site).await.doing(format!("forget site {name}"))?;
            output::line(format!(
                "site {name} is trusted no more: mirrors of its volumes wait, and it gets nothing from here"
            ))?;
        }
    }
    close(&client).await
}

/// What was said here of a site that is trusted already stays when its card is replaced: else it might mirror more than it
/// was let, unnoticed. Where it answers is the card's to say.
fn as_before(card: PeerSite, known: &[PeerSite]) -> PeerSite {
    match known.iter().find(|known| known.site == card.site) {
        Some(known) => PeerSite { name: known.name.clone(), call: known.call, only: known.only.clone(), ..card },
        None => card,
    }
}

/// A name that no trusted site has.
pub(super) fn unknown(name: &str, known: &[PeerSite]) -> Failure {
    let names: Vec<&str> = known.iter().map(|peer| peer.name.as_str()).collect();
    let there = if names.is_empty() { "none is trusted yet".into() } else { format!("there are {}", names.join(", ")) };
    Failure::new(format!("no site is called {name} here: {there}"))
        .hint("there: `weft site trust export > FILE`, and here: `weft site trust import FILE`")
}

fn read(path: &Path) -> Result<PeerSite, Failure> {
    let mut text = String::new();
    let read = match path.as_os_str() == "-" {
        true => std::io::stdin().lock().take(MAX_CARD).read_to_string(&mut text),
        false => std::fs::File::open(path).and_then(|file| file.take(MAX_CARD).read_to_string(&mut text)),
    };
    read.doing(format!("read {}", path.display()))?;
    parse_card(&text).ok_or_else(|| {
        Failure::new(format!("{} is not what a site shows to others", path.display()))
            .hint("there: `weft site trust export > FILE`")
    })
}

fn list(peers: &[PeerSite], json: bool) -> Result<(), Failure> {
    let shown = |peer: &PeerSite| ShownSite {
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
    let mut table = Table::new([("SITE", Left), ("NUMBER", Right), ("AT", Left), ("MAY MIRROR", Left), ("", Left)]);
    for peer in peers.iter().map(shown) {
        let only = if peer.only.is_empty() { "all volumes".into() } else { peer.only.join(", ") };
        let calls = if peer.calls { "this site calls" } else { "" };
        table.row([peer.name, peer.site.to_string(), peer.addresses.join(", "), only, calls.into()]);
    }
    output::bytes(table.render().as_bytes())
}

#[cfg(test)]
mod tests {
    use weft_core::ids::SiteId;

    use super::*;

    #[test]
    fn a_new_card_changes_nothing_that_was_said_here() {
        let card = |site, name: &str, addr: &str| PeerSite {
            site: SiteId(site),
            name: name.into(),
            addrs: vec![addr.into()],
            ..PeerSite::default()
        };
        let known = PeerSite { call: true, only: vec!["photos".into()], ..card(7, "van", "old:7400") };
        let again = as_before(card(7, "edge", "new:7400"), std::slice::from_ref(&known));
        assert_eq!(again, PeerSite { addrs: vec!["new:7400".into()], ..known.clone() });
        let other = card(8, "edge", "other:7400");
        assert_eq!(as_before(other.clone(), &[known]), other);
    }
}
