//! Tells a governor about the copies that Weft 0.2.1 or earlier has made. They have no lineage, so no search finds them.

use weft_client::fs::Fs;

use super::Graph;
use crate::error::Result;

const UPGRADED: &str = "cluster-upgraded";

impl Graph<'_> {
    /// `None` if neither a version nor the audit trail shows that an earlier release was in use.
    pub(super) async fn untraceable_warning(&self) -> Option<String> {
        let has_earlier_version =
            self.nodes.iter().any(|node| node.version().is_some() && node.document.provenance.resolved.is_none());
        // A trail that cannot be read proves nothing.
        if !has_earlier_version && matches!(was_upgraded(self.fs).await, Ok(false)) {
            return None;
        }

        Some(format!(
            "Weft 0.2.1 and earlier stored no lineage for restored files, or for the calls that endpoints logged to \
             topics. These are plain copies and may stay open, also in snapshots: attach policy {} to any that holds \
             its data",
            self.policy
        ))
    }
}

async fn was_upgraded(fs: &Fs) -> Result<bool> {
    let mut before = u64::MAX;
    while before > 0 {
        let (events, earlier) = fs.client().audit_page(true, before, 0).await?;
        if events.iter().any(|event| event.action == UPGRADED) {
            return Ok(true);
        }
        before = earlier;
    }
    Ok(false)
}
