//! Keeps the leases and hears when one is wanted back.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::Instant;
use weft_core::ids::Ino;

use super::VolumeLeases;
use crate::client::Shared;
use crate::meta::Failed;
use crate::trial::Trial;

/// The least time between two requests, where they are answered at once.
const PAUSE: Duration = Duration::from_millis(20);
/// The same where something was given up between them: whoever wanted that may want the next one.
const BRIEF: Duration = Duration::from_millis(1);
/// How long giving up may take before it is asked again what else is wanted back.
const GIVING_UP: Duration = Duration::from_millis(100);
/// How long one request is tried, unless a term runs out before.
const TRY: Duration = Duration::from_secs(2);

impl VolumeLeases {
    /// Gives a lease up without waiting for it.
    fn want_back(self: &Arc<Self>, dir: Ino) {
        self.inner.lock().wanted_back(dir, Instant::now());
        self.tell();
    }

    /// Listens, unless somebody does.
    pub(super) fn listen(self: &Arc<Self>, shared: &Arc<Shared>) {
        let listens = {
            let mut inner = self.inner.lock();
            let needed = inner.reads.any() || !inner.local.roots().is_empty();
            !needed || std::mem::replace(&mut inner.listening, true)
        };
        if !listens {
            tokio::spawn(run(Arc::downgrade(shared), self.clone()));
        }
    }
}

/// Runs while there are leases.
async fn run(shared: Weak<Shared>, leases: Arc<VolumeLeases>) {
    loop {
        let Some(shared) = shared.upgrade() else { return };
        if shared.open().is_err() || leases.session.ended() {
            leases.inner.lock().listening = false;
            return;
        }
        let (roots, end) = {
            let (mut inner, now) = (leases.inner.lock(), Instant::now());
            let roots = inner.local.roots();
            if roots.is_empty() && inner.taking.is_none() && !inner.reads.any() && inner.gone.is_empty() {
                inner.listening = false;
                return;
            }
            (roots, inner.next_end(now).unwrap_or(now + 2 * TRY))
        };
        let held: Vec<_> = roots.iter().map(|root| (leases.volume, *root)).collect();
        let mut trial = Trial::within(&shared.options, TRY);
        let sent = parking_lot::Mutex::new(Instant::now());
        let answered = shared.at_leader(leases.session.group, &mut trial, |addr, wait| {
            let (call, held) = (shared.session_call(&leases.session, wait), held.clone());
            let (servers, group) = (shared.servers.clone(), leases.session.group);
            // The last attempt is the one that is answered.
            *sent.lock() = Instant::now();
            async move { servers.recalls(&addr, call, group, held).await }
        });
        let answered = match tokio::time::timeout_at(end, answered).await {
            Ok(answered) => answered,
            Err(_) => Err(Failed { error: trial.over("a term runs out"), ambiguous: true }),
        };
        let sent = sent.into_inner();
        match answered {
            Ok(recalls) => {
                let mut giving_up = Vec::new();
                for (volume, dir) in &recalls.recalled {
                    if *volume == leases.volume {
                        giving_up.push(*dir);
                    } else {
                        // Of a volume that may have no listener of its own.
                        match shared.leases.of(&shared, &leases.session, *volume) {
                            Ok(other) => other.want_back(*dir),
                            Err(error) => tracing::debug!(%volume, %error, "a lease is wanted back"),
                        }
                    }
                }
                {
                    let (mut inner, now) = (leases.inner.lock(), Instant::now());
                    giving_up.iter().for_each(|dir| inner.wanted_back(*dir, now));
                    for (_, dir) in &recalls.lost {
                        let was_held = inner.held_until.remove(dir).is_some();
                        inner.stats.lost += u64::from(was_held);
                        inner.lose(*dir);
                        giving_up.push(*dir);
                    }
                    for root in roots.iter().filter(|root| !recalls.lost.contains(&(leases.volume, **root))) {
                        // Unless it was given up meanwhile.
                        if inner.local.root_of(*root) == Some(*root) {
                            inner.held_until.insert(*root, sent + recalls.lease);
                            inner.since.entry(*root).or_insert(now);
                        }
                    }
                    inner.heard(recalls.lost_shared, sent + recalls.lease);
                }
                leases.changed.notify_waiters();
                // Also while a batch is under way.
                leases.tell();
                leases.work.notify_one();
                if !giving_up.is_empty() {
                    let given_up = leases.until(&shared, |inner| !giving_up.iter().any(|dir| inner.is_ending(*dir)));
                    let _ = tokio::time::timeout(GIVING_UP, given_up).await;
                }
                tokio::time::sleep_until(sent + if giving_up.is_empty() { PAUSE } else { BRIEF }).await;
            }
            Err(Failed { error, .. }) => {
                crate::session::note_end(&leases.session, &error);
                tracing::debug!(volume = %leases.volume, %error, "keep the leases");
                leases.inner.lock().expire(Instant::now());
                leases.tell();
                leases.work.notify_one();
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}
