//! The trusted sites, as this one knows them: when each was last heard, and what its mirrors show.

use weft_core::entry::Cred;
use weft_core::ids::SiteId;
use weft_core::mirror::lazy::{KeptPath, Reported};
use weft_core::mirror::{MirrorDestination, MirrorState};
use weft_core::refusal::Refusal;
use weft_core::time::Timestamp;

use crate::client::Client;
use crate::error::{Error, Result};

/// A trusted site.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Site {
    /// Its id.
    pub id: SiteId,
    /// Its name here.
    pub name: String,
    /// The last contact in either direction, in Unix seconds.
    pub heard: Option<i64>,
    /// Whether this site subscribes to it.
    pub is_subscribed: bool,
    /// Why that subscription does not go on.
    pub trouble: Option<String>,
    /// Its mirrors of this site's volumes.
    pub mirrors: Vec<RemoteMirror>,
}

/// Another site's mirror of a volume of this one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RemoteMirror {
    /// The volume here.
    pub volume: String,
    /// An upper bound on its lag. Only lazy mirrors report this and the following.
    pub lag_s: Option<u64>,
    /// Its kept paths.
    pub kept: Vec<KeptPath>,
    /// Why it does not go on.
    pub trouble: Option<String>,
}

impl Site {
    /// The lag of its slowest lazy mirror.
    pub fn lag_s(&self) -> Option<u64> {
        self.mirrors.iter().filter_map(|mirror| mirror.lag_s).max()
    }

    /// Each kept path, such as `models:churn/@champion = 7`.
    pub fn kept_in_words(&self) -> Vec<String> {
        let words = |mirror: &RemoteMirror, kept| format!("{}:{}", mirror.volume, kept_in_words(kept));
        self.mirrors.iter().flat_map(|mirror| mirror.kept.iter().map(move |kept| words(mirror, kept))).collect()
    }

    /// Its first error.
    pub fn first_trouble(&self) -> Option<String> {
        let of_mirror = |mirror: &RemoteMirror| Some(format!("{}: {}", mirror.volume, mirror.trouble.as_ref()?));
        self.trouble.clone().or_else(|| self.mirrors.iter().find_map(of_mirror))
    }

    fn note_contact(&mut self, at: i64) {
        self.heard = self.heard.max(Some(at).filter(|at| *at > 0));
    }

    fn add_mirror(&mut self, volume: &str, follower: &MirrorDestination, reported: Option<&Reported>, now: Timestamp) {
        self.note_contact(follower.heard.secs);
        let mut mirror = RemoteMirror { volume: volume.into(), ..RemoteMirror::default() };
        if let Some(Reported { heard, report, .. }) = reported {
            self.note_contact(heard.secs);
            mirror.lag_s = Some(report.lag_s.saturating_add(u64::try_from(now.secs - heard.secs).unwrap_or(0)));
            mirror.kept = report.kept.clone();
            mirror.trouble = report.trouble.clone();
        }
        self.mirrors.push(mirror);
    }
}

/// A kept path, with the version that it leads to if it is an alias.
pub fn kept_in_words(kept: &KeptPath) -> String {
    let path = if kept.path.is_empty() { "/" } else { &kept.path };
    match &kept.target {
        None => format!("{path} (missing)"),
        Some(target) if *target == kept.path => path.into(),
        Some(target) => format!("{path} = {}", target.rsplit('/').next().unwrap_or_default()),
    }
}

impl Client {
    /// The trusted sites, by name. It needs a cluster administrator, and feature level 9.
    ///
    /// # Errors
    /// A group did not answer.
    pub async fn fleet(&self, now: Timestamp) -> Result<Vec<Site>> {
        let map = self.refresh_map().await?;
        let directory = self.storage_directory().await?;
        let site = |peer: &weft_core::site::peers::PeerSite| {
            let is_subscribed = directory.subscription(peer.site).is_some();
            (peer.site, Site { id: peer.site, name: peer.name.clone(), is_subscribed, ..Site::default() })
        };
        let mut sites: std::collections::BTreeMap<SiteId, Site> = map.peers.iter().map(site).collect();

        for status in self.subscription_statuses().await? {
            sites.entry(status.site).and_modify(|site| {
                site.note_contact(status.heard);
                site.trouble = status.trouble;
            });
        }

        let own = map.volumes.iter().filter(|volume| volume.is_live());
        for info in own.filter(|volume| directory.lazy_mirror(volume.id).is_none()) {
            let (state, reports) = match self.mirrors_of(info.id).await {
                Err(Error::Refused(Refusal::NoVolume { .. })) => continue,
                found => found?,
            };

            if let Some(target) = state.target {
                sites.entry(target.site).and_modify(|site| site.note_contact(target.current.secs));
            }
            for follower in &state.followers {
                let reported = reports.iter().find(|reported| reported.report.token == follower.token);
                sites.entry(follower.site).and_modify(|site| site.add_mirror(&info.name, follower, reported, now));
            }
        }

        let mut sites: Vec<Site> = sites.into_values().collect();
        sites.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(sites)
    }

    async fn mirrors_of(&self, id: crate::VolumeId) -> Result<(MirrorState, Vec<Reported>)> {
        let volume = self.volume_by_id(id).await?;
        let state = volume.mirror_state(&Cred::root()).await?;
        let reports = if state.followers.is_empty() { Vec::new() } else { volume.mirror_reports().await? };
        Ok((state, reports))
    }
}
