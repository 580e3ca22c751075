//! A large file in the main volume, which moves to a tier and back while the steps go on. The model does not know it.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;

use super::model::MAIN;
use super::site::{Script, Site};

const LINES: usize = 50_000;

pub(super) struct Cold {
    /// The tier and its key, which outlive each cluster.
    directory: TempDir,
    /// Its own, so that the steps of a seed do not depend on the moves.
    rng: SmallRng,
    is_tiered: bool,
    expected: String,
}

impl Cold {
    pub(super) fn new(seed: u64) -> Cold {
        let expected = (1..=LINES).map(|line| format!("{line}\n")).collect();
        Cold { directory: TempDir::new().unwrap(), rng: SmallRng::seed_from_u64(seed), is_tiered: false, expected }
    }

    pub(super) fn fill(&self, site: &Site, script: &mut Script) {
        let at = self.directory.path().display();
        site.run(script, format!("seq {LINES} | weft put - /{MAIN}/bulk"));
        site.run(script, format!("weft tier create cold {at}/store --key-file {at}/key --cache-size 0"));
    }

    /// Data stays long enough in the tier to lose its replicas.
    pub(super) fn sometimes_move(&mut self, site: &Site, script: &mut Script) {
        if self.rng.random_bool(if self.is_tiered { 0.05 } else { 0.5 }) {
            self.is_tiered = !self.is_tiered;
            let to = if self.is_tiered { "cold --after 0" } else { "none" };
            site.run(script, format!("weft volume tier {MAIN} {to} --yes"));
        }
    }

    pub(super) async fn check(&self, site: &Site) {
        assert!(site.admin.read(format!("/{MAIN}/bulk")).await.unwrap() == self.expected, "the large file has changed");
    }
}
