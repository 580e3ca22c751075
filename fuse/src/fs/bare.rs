//! Which listings go without attributes.
//!
//! The kernel asks for them with the beginning of every directory, and with the rest only where somebody looked at the names before.
//! They are most of what a listing costs the servers, the client and the kernel, and `ls`, `find` or a `glob` have no use for them.
//! So large directories begin without, until somebody turns out to look at the files in them.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::request::NodeId;

/// The attributes of so many names cost no more than the request.
const FEW: u64 = 256;
/// For so long all get them after somebody missed them: whether they are of use then only the kernel knows.
const WANTED: Duration = Duration::from_secs(30);

/// See the module.
#[derive(Default)]
pub(super) struct Bare(Mutex<Lately>);

#[derive(Default)]
struct Lately {
    /// The last directory that was listed without.
    listed: Option<NodeId>,
    wanted_until: Option<Instant>,
}

impl Bare {
    /// Whether the listing of a directory of so many names is to begin without attributes.
    pub(super) fn will_do(&self, dir: NodeId, names: u64, now: Instant) -> bool {
        let mut lately = self.0.lock();
        let will_do = names > FEW && lately.wanted_until < Some(now);
        if will_do {
            lately.listed = Some(dir);
        }
        will_do
    }

    /// The kernel asked for a name in a directory that stands for no other directory.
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
        assert!(bare.will_do(one, FEW + 1, now), "there they were told");
        bare.file_looked_up(one, now);
        assert!(!bare.will_do(other, FEW + 1, now + WANTED));
        assert!(bare.will_do(other, FEW + 1, now + 2 * WANTED));
    }
}
