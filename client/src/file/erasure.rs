//! Ends the reads of an open file once it is erased, or while a policy denies them. Its extent map is cached, so nothing else
//! would ask the leader.
//!
//! An erasure recalls the leases, and the reply to the next revalidation marks the space. Only from then on is a live
//! file checked. A file in a snapshot is never revalidated, and so is always checked.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::{Instant, sleep, timeout};
use weft_core::governance::hints::Birth;
use weft_core::governance::{GovernAnswer, VolumeAsk};
use weft_core::ids::Ino;
use weft_core::namespace::flags::Flags;
use weft_core::refusal::{Reason, Refusal};

use super::File;
use crate::error::{Error, Result};
use crate::read_reports::ask_leader;

/// The longest that reads outlast an erasure or a lost right.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The part of that which a change of the rules may take to reach the leader.
const PROPAGATION: Duration = Duration::from_millis(750);
/// Most files are closed sooner, and so cost no request.
const LOCATE_DELAY: Duration = Duration::from_secs(1);
/// For a check that a read can do without.
const OPTIONAL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a caller's cache outlasts an unanswered check. It is longer, so that an optional check empties none.
const CACHE_TIMEOUT: Duration = Duration::from_secs(2);

/// What a handle knows from its last check. The open counts as the first.
pub(super) struct ErasureCheck {
    asked: Instant,
    was_unlinked: bool,
    /// The directory of the file's version, and its ledger. The leader cannot find them once the version is removed.
    version: Option<(Birth, Ino)>,
    erased: Option<Error>,
    /// It holds until the leader allows the read again.
    denial: Option<Error>,
}

impl ErasureCheck {
    pub(super) fn at_open() -> ErasureCheck {
        ErasureCheck { asked: Instant::now(), was_unlinked: false, version: None, erased: None, denial: None }
    }
}

impl File {
    /// Learns the version of a released file that stays open, so that its retirement can be told from an erasure.
    pub(super) fn locate_version_later(&self) {
        if !self.is_sealed() || !self.volume().client.shared.servers.reports_reads() {
            return;
        }

        let handle = Arc::downgrade(&self.handle);
        tokio::spawn(async move {
            sleep(LOCATE_DELAY).await;
            let Some(handle) = handle.upgrade() else { return };
            let file = File { handle };
            let _ = timeout(CHECK_INTERVAL, file.ask_if_erased()).await;
        });
    }

    /// The directory of releases from which the file has been removed.
    pub(super) fn former_ledger(&self) -> Option<Ino> {
        let (_, ledger) = self.handle.erasure.lock().version?;
        self.is_unlinked().then_some(ledger)
    }

    /// Whether a cache outside the client may serve the file for a further `period`. If not, it must be emptied: reads
    /// then wait for the leader, or fail.
    #[doc(hidden)]
    pub async fn may_stay_cached(&self, period: Duration) -> bool {
        let max_age = CHECK_INTERVAL.saturating_sub(period);
        let check = async {
            if !self.volume().is_live() {
                return self.check_erasure(max_age.saturating_sub(PROPAGATION)).await;
            }
            // An erasure or a lost right would have recalled the lease.
            if self.is_leased_since_check() {
                return Ok(());
            }
            self.handle.state.revalidate(&self.handle.cred).await?;
            self.check_erasure(max_age.saturating_sub(CACHE_TIMEOUT)).await
        };
        matches!(timeout(CACHE_TIMEOUT, check).await, Ok(Ok(())))
    }

    /// Whether a guest of a shared mount has opened it for reading, and may read it no more.
    #[doc(hidden)]
    pub async fn is_denied_to_guest(&self) -> bool {
        if !self.handle.read || !self.handle.cred.is_guest() {
            return false;
        }

        let is_denial = |error: &Error| error.refusal() == Some(&Refusal::Denied);
        let check = match self.handle.state.revalidate(&self.handle.cred).await {
            Ok(()) => self.check_erasure(CHECK_INTERVAL - CACHE_TIMEOUT).await,
            // The cause may be the mode of a directory, which counts only at the open.
            Err(error) if is_denial(&error) => self.ask_if_erased().await,
            Err(error) => Err(error),
        };
        check.as_ref().is_err_and(is_denial)
    }

    /// Whether the last renewal of the client's read leases in the file's volume still holds.
    #[doc(hidden)]
    pub fn are_leases_renewed(&self) -> bool {
        let volume = self.volume();
        volume.client.shared.are_reads_held(volume.id())
    }

    fn is_leased_since_check(&self) -> bool {
        let (asked, is_erased) = {
            let last = self.handle.erasure.lock();
            (last.asked, last.erased.is_some())
        };
        !is_erased && self.cached_attr().is_some_and(|attr| !self.volume().attr_cache_ttl(&attr, asked).is_zero())
    }

    pub(super) async fn check_not_erased(&self) -> Result<()> {
        self.check_erasure(CHECK_INTERVAL - PROPAGATION).await
    }

    async fn check_erasure(&self, max_age: Duration) -> Result<()> {
        let volume = self.volume();
        if self.is_check_due(max_age) && volume.client.shared.servers.reports_reads() {
            if volume.may_have_erasures() || (!volume.is_live() && self.is_sealed()) {
                self.ask_if_erased().await?;
            } else if !volume.is_live() {
                // Any other file of a snapshot stays readable while its metadata group is down.
                let _ = timeout(OPTIONAL_TIMEOUT, self.ask_if_erased()).await;
                let mut last = self.handle.erasure.lock();
                if let Some(denial) = &last.denial {
                    return Err(denial.clone());
                }
                last.asked = Instant::now();
            }
        }
        self.handle.erasure.lock().erased.clone().map_or(Ok(()), Err)
    }

    fn is_check_due(&self, max_age: Duration) -> bool {
        let is_unlinked = self.is_unlinked();
        let last = self.handle.erasure.lock();
        let is_outdated = last.was_unlinked != is_unlinked || last.asked.elapsed() >= max_age;
        last.erased.is_none() && (is_outdated || last.denial.is_some())
    }

    pub(super) fn is_sealed(&self) -> bool {
        self.cached_attr().is_some_and(|attr| attr.flags().has(Flags::SEALED))
    }

    fn is_unlinked(&self) -> bool {
        self.handle.state.lock().attr.as_ref().is_some_and(|attr| attr.nlink == 0)
    }

    /// Stores the leader's answer, and fails if there is none.
    fn ask_if_erased(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let volume = self.volume();
            let attr = self.cached_attr().ok_or(Error::Closed)?;
            let known = self.handle.erasure.lock().version;
            let epoch = (!volume.is_live()).then(|| volume.epoch());
            let file = Birth::from(&attr);
            let ask = match known {
                Some((version, ledger)) => VolumeAsk::CheckReleasedFile { epoch, file, version, ledger },
                None => VolumeAsk::CheckOpenFile { epoch, file, is_sealed: self.is_sealed(), version: None },
            };

            let asked = Instant::now();
            // It marks the guests of a shared mount.
            let tag = self.handle.cred.pid;
            let answer = ask_leader(&volume.client.shared, volume.info.group, volume.info.id, tag, ask.encode()).await;

            let mut last = self.handle.erasure.lock();
            match answer {
                Ok(GovernAnswer::VersionOfFile(found)) => last.version = last.version.or(found),
                Ok(_) => return Err(Error::unexpected("the check of an open file")),
                Err(error) if error.reason() == Reason::Erased => last.erased = Some(error),
                Err(error) => {
                    if matches!(error.refusal(), Some(Refusal::Denied | Refusal::NotTrusted { .. })) {
                        last.denial = Some(error.clone());
                    }
                    return Err(error);
                }
            }
            last.denial = None;
            last.asked = asked;
            last.was_unlinked = attr.nlink == 0;
            Ok(())
        })
    }
}
