//! Finds a connection to another site.

use std::sync::Arc;

use weft_core::ids::{NodeId, SiteId};
use weft_core::mirror::MirrorPolicy;
use weft_core::refusal::Refusal;

use super::Mirrors;
use super::link::Link;

impl Mirrors {
    /// Connects to a node of another site, preferring the leader if it is known and reachable.
    pub(super) async fn connect(
        self: &Arc<Self>,
        site: SiteId,
        name: &str,
        terms: MirrorPolicy,
        leader: Option<&(NodeId, String)>,
    ) -> Result<Link, Refusal> {
        let strange =
            || Refusal::NotTrusted { why: format!("site {name} is no longer trusted; run `weft site trust import`") };
        let peer = self.peer(site).ok_or_else(strange)?;
        // Compare node ids, because the node may have a different address here than in its own site.
        let leads = |link: &Link| leader.is_none_or(|(node, _)| link.node == *node);
        let mut last = Refusal::Unknown {
            why: format!("waiting for site {name} to connect; this mirror does not connect outbound"),
        };
        let mut other = None;
        if !terms.waits {
            let first = leader.map(|(_, addr)| addr.as_str());
            let addrs =
                first.into_iter().chain(peer.addrs.iter().map(String::as_str).filter(|addr| Some(*addr) != first));
            for addr in addrs {
                match self.dial(site, addr, terms.bytes_per_s(), false).await {
                    Ok(link) if leads(&link) => return Ok(link),
                    Ok(link) => other = Some(link),
                    Err(refusal) => last = refusal,
                }
            }
        }
        let callers = self.callers.lock();
        let called = callers.iter().filter(|((from, _), link)| *from == site && !link.is_closed());
        let called: Vec<Link> = called.map(|(_, link)| link.clone()).collect();
        let leading = called.iter().find(|link| leads(link)).cloned();
        leading.or(other).or_else(|| called.first().cloned()).ok_or(last)
    }
}
