//! What a lazy mirror exchanges with its source besides snapshots: it takes catalog entries and policies, and sends the
//! releases that were made from the source's, and a report of itself.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;
use weft_core::governance::catalog::CatalogEntry;
use weft_core::governance::{Change, GovernAsk, Policy};
use weft_core::ids::{GroupId, Ino, SlotId};
use weft_core::level::FeatureLevel;
use weft_core::mirror::DestinationState;
use weft_core::mirror::frame::{MirrorRequest, MirrorResponse};
use weft_core::mirror::lazy::{self, Report};
use weft_core::namespace::names;
use weft_core::refusal::Refusal;
use weft_core::storage::{LazyMirror, StorageAsk, StorageReply, listings};

use super::Replicator;
use crate::governance::ask_as_node;
use crate::mirror::link::unexpected;
use crate::mirror::share::MAX_DEPENDENTS;
use crate::storage::CALL_TIMEOUT;

/// The interval between two exchanges, and how much each catalog entry adds to it.
const INTERVAL: Duration = Duration::from_secs(10);
const INTERVAL_PER_ENTRY: Duration = Duration::from_millis(10);

/// What a lazy mirror's driver has exchanged in this term.
#[derive(Default)]
pub(super) struct Exchange {
    /// `None` if it is due.
    next: Option<Instant>,
    reported_at: Option<Instant>,
    /// The serial of the subscription, and the start of the paths, at the last exchange.
    settings: (u64, String),
    /// The pages of the source's catalog that are stored here, by the directory before each.
    pages: BTreeMap<Ino, Page>,
    /// The dependents that the source has.
    sent: BTreeSet<(Ino, String)>,
}

#[derive(Clone, Copy)]
struct Page {
    digest: u64,
    /// The directory of its last entry; `None` for the empty page at the end.
    last: Option<Ino>,
    entries: u32,
}

/// The policies that apply in the source.
struct Policies {
    attached: Vec<Policy>,
    inherited: Vec<Policy>,
    /// `None` if either site is too old for that.
    strict: Option<Vec<String>>,
}

impl Exchange {
    /// The mirror has changed.
    pub(super) fn mark_due(&mut self) {
        self.next = None;
        self.reported_at = None;
    }
}

impl Replicator {
    pub(super) async fn exchange(&mut self, target: &DestinationState) -> Result<(), Refusal> {
        let Some(mirror) = self.settings().filter(|_| self.is_lazy && target.base.id != 0) else { return Ok(()) };
        let directory = self.mirrors.copier.storage.directory();
        let subscription = mirror.subscribed.and(directory.subscription(mirror.site));
        let settings = (subscription.map_or(0, |subscription| subscription.serial), self.top(target, &mirror));
        if settings != self.exchange.settings {
            self.exchange = Exchange { settings, ..Exchange::default() };
        }
        if self.exchange.next.is_some_and(|next| Instant::now() < next) {
            return Ok(());
        }

        let Some(slot) = self.mirrors.map.index().volume(self.volume).map(|volume| volume.slot) else { return Ok(()) };
        let mut result = match subscription.is_some_and(|subscription| subscription.takes_policies) {
            true => self.take_policies(target).await,
            false => self.check_policies(target).await,
        };
        result = result.and(self.take_catalog(target, slot).await);
        result = result.and(self.send_dependents(target, slot).await);
        self.report(target, None).await;

        let entries = self.exchange.pages.values().map(|page| page.entries).sum();
        let every = Duration::from_secs(target.terms.every_s.into());
        self.exchange.next = Some(Instant::now() + every.max(INTERVAL + INTERVAL_PER_ENTRY * entries));
        let serial = self.exchange.settings.0;
        self.note(|status| {
            status.note = result.err().map(|refusal| match refusal {
                Refusal::InUse { why } => why,
                _ => refusal.to_string(),
            });
            status.exchanged_serial = serial;
        });
        Ok(())
    }

    /// The path of the volume's root.
    fn top(&self, target: &DestinationState, mirror: &LazyMirror) -> String {
        let site = self.mirrors.peer(target.site).map_or_else(|| target.site_name.clone(), |peer| peer.name);
        match &self.mirrors.copier.storage.directory().sites_directory {
            Some(sites) if mirror.subscribed.is_some() => format!("/{sites}/{site}/{}", mirror.source),
            _ => format!("/{}", self.name().unwrap_or_default()),
        }
    }

    /// Tells the source how the mirror is doing, unless it has just been told.
    pub(super) async fn report(&mut self, target: &DestinationState, trouble: Option<&Refusal>) {
        let is_recent = self.exchange.reported_at.is_some_and(|at| at.elapsed() < INTERVAL / 2);
        let Some(mirror) = self.settings().filter(|_| !is_recent && self.link.is_some()) else { return };
        self.exchange.reported_at = Some(Instant::now());

        let mut report = Report::default();
        report.token = target.token;
        report.lag_s = if target.base.id == 0 { 0 } else { target.lag_s(self.mirrors.clock.now()) };
        report.kept = self.mirrors.lazy_status(mirror).kept;
        report.trouble = trouble.map(Refusal::to_string);
        if let Err(refusal) =
            self.ask(target, &MirrorRequest::Report { volume: target.volume.clone(), report: report.into() }).await
        {
            tracing::debug!(volume = %self.volume, %refusal, "cannot report to the source");
        }
    }

    async fn policies(&mut self, target: &DestinationState) -> Result<Policies, Refusal> {
        let ask = MirrorRequest::Policies { volume: target.volume.clone() };
        let MirrorResponse::Policies(attached) = self.ask(target, &ask).await? else { return Err(unexpected()) };
        let policies = Policies { attached, inherited: Vec::new(), strict: None };
        if self.mirrors.site.key_store.is_none() || self.group.cluster_level() < FeatureLevel::REFERENCES {
            return Ok(policies);
        }

        match self.ask_unless_older(target, &MirrorRequest::Inheritance { volume: target.volume.clone() }).await? {
            Some(MirrorResponse::Inheritance { inherited, strict }) => {
                Ok(Policies { inherited, strict: Some(strict), ..policies })
            }
            Some(_) => Err(unexpected()),
            None => Ok(policies),
        }
    }

    /// Fails if some directories are closed, because this site lacks their policy.
    async fn check_policies(&mut self, target: &DestinationState) -> Result<(), Refusal> {
        let policies = self.policies(target).await?;
        let Some(key_store) = &self.mirrors.site.key_store else { return Ok(()) };

        let rules = key_store.rules.get();
        let mut all = policies.attached.iter().chain(&policies.inherited);
        let lacking = all.find(|theirs| rules.policies.iter().all(|own| own.name != theirs.name));
        lacking.map_or(Ok(()), |Policy { name, .. }| {
            let why = format!("what policy {name} governs is closed here: create it, or subscribe with --policies");
            Err(Refusal::InUse { why })
        })
    }

    async fn take_policies(&mut self, target: &DestinationState) -> Result<(), Refusal> {
        let policies = self.policies(target).await?;
        let Some(key_store) = &self.mirrors.site.key_store else { return Ok(()) };

        let rules = key_store.rules.get();
        let mut result = Ok(());
        for theirs in policies.attached.iter().chain(&policies.inherited) {
            let is_attached = policies.attached.contains(theirs);
            let is_strict = policies.strict.as_ref().map(|strict| strict.contains(&theirs.name));
            let own = rules.policies.iter().find(|own| own.name == theirs.name);
            let is_same = own.is_some_and(|own| Policy { tenant: theirs.tenant, ..own.clone() } == *theirs)
                && is_strict.is_none_or(|is_strict| is_strict == key_store.rules.strict().contains(&theirs.name));

            // The first exchange also notes where an equal policy comes from.
            if !is_same || self.exchange.pages.is_empty() {
                let volume = self.volume;
                let site = target.site_name.clone();
                let policy = Box::new(theirs.clone());
                let take = match is_strict {
                    Some(is_strict) => Change::FollowPolicy { volume, site, policy, is_strict, is_attached },
                    None => Change::TakePolicy { volume, site, policy },
                };
                result = result.and(ask_as_node(&self.mirrors.site, GovernAsk::Change(take)).await.map(drop));
            }
        }
        result
    }

    async fn take_catalog(&mut self, target: &DestinationState, slot: SlotId) -> Result<(), Refusal> {
        let mut pages = BTreeMap::new();
        let mut cursor = Some(Ino(0));
        while let Some(after) = cursor {
            let known = self.exchange.pages.get(&after).copied();
            let ask = MirrorRequest::Catalog {
                volume: target.volume.clone(),
                after,
                have: known.map_or(0, |page| page.digest),
            };
            let page = match self.ask(target, &ask).await? {
                MirrorResponse::Catalog(theirs) => self.store_page(slot, after, theirs).await?,
                MirrorResponse::Done => known.ok_or_else(unexpected)?,
                _ => return Err(unexpected()),
            };
            pages.insert(after, page);
            cursor = page.last.filter(|last| *last > after);
        }

        self.exchange.pages = pages;
        Ok(())
    }

    /// Makes this site's entries from `after` to the end of a page of the source's like that page.
    async fn store_page(&self, slot: SlotId, after: Ino, theirs: Vec<CatalogEntry>) -> Result<Page, Refusal> {
        let last = theirs.last().map(|entry| entry.id.1);
        let mut page = Page { digest: listings::digest(&theirs), last, entries: theirs.len() as u32 };

        let mut own = BTreeMap::new();
        let mut cursor = Some(after);
        while let Some(from) = cursor.filter(|from| last.is_none_or(|last| *from < last)) {
            let entries = self.mirrors.catalog_page(slot, from).await?;
            cursor = entries.last().map(|entry| entry.id.1);
            own.extend(
                entries
                    .into_iter()
                    .map(|entry| (entry.id.1, entry))
                    .filter(|(dir, _)| last.is_none_or(|last| *dir <= last)),
            );
        }

        let mut changes = Vec::new();
        for entry in theirs {
            let dir = entry.id.1;
            let Some(document) = self.relocated(&entry)? else {
                // Its directory may come with the next snapshot.
                page.digest = 0;
                continue;
            };
            let entry = CatalogEntry { id: (slot, dir), user: entry.user, document };
            if own.remove(&dir).as_ref() != Some(&entry) {
                changes.push(Change::Catalog { id: entry.id, entry: Some(entry) });
            }
        }

        changes.extend(own.into_keys().map(|dir| Change::Catalog { id: (slot, dir), entry: None }));
        for change in changes {
            ask_as_node(&self.mirrors.site, GovernAsk::Change(change)).await?;
        }
        Ok(page)
    }

    /// An entry's document, with the path that its directory has here, or had when it was listed. That ends as the one
    /// at the source does.
    fn relocated(&self, entry: &CatalogEntry) -> Result<Option<String>, Refusal> {
        let Ok(mut document) = serde_json::from_str::<serde_json::Map<_, _>>(&entry.document) else { return Ok(None) };
        let Some(theirs) = document.get("path").and_then(|path| path.as_str()).map(str::to_string) else {
            return Ok(None);
        };

        let Some(below) = self.path_in_volume(entry.id.1, &theirs)? else { return Ok(None) };
        let path = format!("{}/{below}", self.exchange.settings.1);
        document.insert("path".into(), path.trim_end_matches('/').into());
        // It names a volume of the other cluster, so readers here would take the entry for stale.
        document.remove("source");
        Ok(serde_json::to_string(&document).ok())
    }

    /// The part of a directory's listed path that is in its volume; `None` if the directory is not here.
    fn path_in_volume(&self, dir: Ino, listed: &str) -> Result<Option<String>, Refusal> {
        // Readers follow a rename themselves. The entry is public, so it must not get names that nobody has listed.
        if let Some(now) = self.group.read_local(|view| names::path_to(view, self.volume, dir))? {
            let parts: Vec<&str> = listed.split('/').filter(|part| !part.is_empty()).collect();
            return Ok(Some(parts[parts.len().saturating_sub(now.len())..].join("/")));
        }

        // Without the index of names, only a path that still leads to the directory tells its depth.
        for start in listed.match_indices('/').map(|(at, _)| at).chain([listed.len()]) {
            let found = self.group.read_local(|view| lazy::resolve(view, self.volume, &listed[start..]))?;
            if let Some((_, below)) = found.filter(|(found, _)| *found == dir) {
                return Ok(Some(below));
            }
        }
        Ok(None)
    }

    async fn send_dependents(&mut self, target: &DestinationState, slot: SlotId) -> Result<(), Refusal> {
        let mut after = Ino(0);
        loop {
            let ask = StorageAsk::Dependents { slot, after };
            let reply = self.mirrors.copier.storage.ask_leader(GroupId::SYSTEM, &ask, CALL_TIMEOUT).await?;
            let StorageReply::Dependents(mut page) = reply else { return Err(unexpected()) };
            let Some((last, _)) = page.last() else { return Ok(()) };
            after = *last;

            page.retain(|dependent| dependent.1.starts_with('/') && !self.exchange.sent.contains(dependent));
            for batch in page.chunks(MAX_DEPENDENTS) {
                match self
                    .ask(target, &MirrorRequest::Depend { volume: target.volume.clone(), dependents: batch.to_vec() })
                    .await?
                {
                    MirrorResponse::Done => self.exchange.sent.extend(batch.iter().cloned()),
                    _ => return Ok(()),
                }
            }
        }
    }
}
