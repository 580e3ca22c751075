//! Keeps what an erasure needs of a version before that leaves its ledger, whichever client retires it.

use std::time::Duration;

use tokio::time::Instant;
use weft_core::access::guard::{self, VersionPath, VersionSearch};
use weft_core::entry::{Command, Cred};
use weft_core::level::FeatureLevel;
use weft_core::namespace::step::Step;
use weft_core::namespace::switch::{Source, Switch};
use weft_core::refusal::{Reason, Refusal};

use super::Request;
use crate::meta::Group;

/// How long one request waits for a manifest.
const READ_WAIT: Duration = Duration::from_millis(500);

impl Request<'_> {
    /// Does nothing unless the switch retires a version. If that then fails, the tombstone does no harm.
    pub(super) async fn prepare_retirement(&self, group: &Group, cred: &Cred, switch: &Switch) -> Result<(), Refusal> {
        let Source::Entry { parent, name } = &switch.source else { return Ok(()) };
        let Ok(version) = name.to_string().parse::<u64>() else { return Ok(()) };
        let ledger = self.ledger(group, cred, *parent).await?;
        if !ledger.is_some_and(|ledger| ledger.is_writable && !ledger.is_mirrored)
            || group.read_local(|view| guard::version_named(view, self.volume, *parent, name))?.is_none()
        {
            return Ok(());
        }
        self.keep_tombstone(group, &VersionPath::new(*parent, version)).await
    }

    /// An unreadable manifest does not prevent it. An erasure then reports that it does not know the files.
    pub(super) async fn keep_tombstone(&self, group: &Group, at: &VersionPath) -> Result<(), Refusal> {
        if group.level()? < FeatureLevel::REFERENCES {
            return Ok(());
        }

        let mut search = match self.search_version(group, at).await {
            Err(Refusal::NoEntry) => return Ok(()),
            search => search?,
        };
        if !self.add_manifest(&mut search, true).await? {
            return Err(Refusal::Busy { retry_after_ms: 100 });
        }

        let step = Step::KeepTombstone(Box::new(search.into_tombstone()));
        Box::pin(group.propose(None, Command::Step(step))).await.map(drop)
    }

    pub(super) async fn search_version(&self, group: &Group, at: &VersionPath) -> Result<VersionSearch, Refusal> {
        group.level()?.require(FeatureLevel::REFERENCES)?;
        self.await_map().await;
        let map = self.enforcer.map.get();
        group.read(|view| guard::find_version(view, &map.volumes, self.volume, at)).await?
    }

    /// Returns false if the manifest is still being read.
    pub(super) async fn add_manifest(
        &self,
        search: &mut VersionSearch,
        skips_unreadable: bool,
    ) -> Result<bool, Refusal> {
        let Some(manifest) = &search.manifest else { return Ok(true) };
        match self.enforcer.read_manifest(manifest, &mut search.found, Instant::now() + READ_WAIT).await {
            Err(refusal) if skips_unreadable && refusal.reason() == Reason::Offline => Ok(true),
            read => read,
        }
    }
}
