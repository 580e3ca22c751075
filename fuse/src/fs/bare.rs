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
const FEW: u64 = 256;
/// After such a lookup, all listings include attributes for this long. Meanwhile the mount cannot see whether they are
/// used.
const WANTED: Duration = Duration::from_secs(30);

/// Decides which listings omit attributes.
#[derive(Default)]
pub(super) struct Bare(Mutex<Lately>);

#[derive(Default)]
struct Lately {
    /// The last directory listed without attributes.
    listed: Option<NodeId>,
    wanted_until: Option<Instant>,
}

impl Bare {
    /// Whether to omit attributes from the first page of a directory with `names` entries.
    pub(super) fn will_do(&self, dir: NodeId, names: u64, now: Instant) -> bool {
        let mut lately = self.0.lock();
        let will_do = names > FEW && lately.wanted_until < Some(now);
        if will_do {
            lately.listed = Some(dir);
        }
        will_do
    }

    /// Records a lookup in `dir` that found something other than a directory.
    pub(super) fn file_looked_up(&self, dir: NodeId, now: Instant) {
        let mut lately = self.0.lock();
        if lately.listed == Some(dir) {
            *lately = Lately { listed: None, wanted_until: Some(now + WANTED) };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_directories_are_listed_without_attributes_until_somebody_misses_them() {
        let (bare, now, [one, other]) = (Bare::default(), Instant::now(), [NodeId(7), NodeId(8)]);
        assert!(!bare.will_do(other, FEW, now) && bare.will_do(one, FEW + 1, now));
        bare.file_looked_up(other, now);
        assert!(bare.will_do(one, FEW + 1, now), "the other directory was listed with attributes");
        bare.file_looked_up(one, now);
        assert!(!bare.will_do(other, FEW + 1, now + WANTED));
        assert!(bare.will_do(other, FEW + 1, now + 2 * WANTED));
    }
}
