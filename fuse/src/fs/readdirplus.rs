//! READDIRPLUS policy: which listings omit attributes.
//!
//! The kernel requests attributes for the first page of every directory, and for later pages only if entries were
//! looked up. Attributes are most of the cost of a listing for the servers, the client and the kernel, and `ls`, `find`
//! or a glob do not use them. So large directories are listed without, until a lookup shows that they were needed.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::request::NodeId;

/// Up to this many entries, attributes cost no more than the request itself.
const SMALL_DIR_ENTRIES: u64 = 256;
/// After such a lookup, all listings include attributes for this long. Meanwhile the mount cannot see whether they are
/// used.
const ATTRIBUTES_PERIOD: Duration = Duration::from_secs(30);

/// Decides which listings omit attributes.
#[derive(Default)]
pub(super) struct ReaddirplusPolicy(Mutex<History>);

#[derive(Default)]
struct History {
    /// The last directory listed without attributes.
    listed: Option<NodeId>,
    wanted_until: Option<Instant>,
}

impl ReaddirplusPolicy {
    /// Whether to omit attributes from the first page of a directory with `names` entries.
    pub(super) fn omit_attributes(&self, dir: NodeId, names: u64, now: Instant) -> bool {
        let mut history = self.0.lock();
        let omit_attributes = names > SMALL_DIR_ENTRIES && history.wanted_until < Some(now);
        if omit_attributes {
            history.listed = Some(dir);
        }
        omit_attributes
    }

    /// Records a lookup in `dir` that found something other than a directory.
    pub(super) fn file_looked_up(&self, dir: NodeId, now: Instant) {
        let mut history = self.0.lock();
        if history.listed == Some(dir) {
            *history = History { listed: None, wanted_until: Some(now + ATTRIBUTES_PERIOD) };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_directories_omit_attributes_until_a_lookup_needs_them() {
        let policy = ReaddirplusPolicy::default();
        let now = Instant::now();
        let [one, other] = [NodeId(7), NodeId(8)];
        assert!(
            !policy.omit_attributes(other, SMALL_DIR_ENTRIES, now)
                && policy.omit_attributes(one, SMALL_DIR_ENTRIES + 1, now)
        );
        policy.file_looked_up(other, now);
        assert!(
            policy.omit_attributes(one, SMALL_DIR_ENTRIES + 1, now),
            "the other directory was listed with attributes"
        );
        policy.file_looked_up(one, now);
        assert!(!policy.omit_attributes(other, SMALL_DIR_ENTRIES + 1, now + ATTRIBUTES_PERIOD));
        assert!(policy.omit_attributes(other, SMALL_DIR_ENTRIES + 1, now + 2 * ATTRIBUTES_PERIOD));
    }
}
