//! Lets a test run a standby's rounds one at a time, and fail one call of each. Standbys of other sources run as usual.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use weft_core::ids::SiteId;
use weft_core::image::ImageReply;
use weft_core::refusal::Refusal;

/// By the site of the source.
static HOOKS: Mutex<BTreeMap<SiteId, Hook>> = Mutex::new(BTreeMap::new());

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// The call does not reach the source.
    Error,
    /// The call takes effect, and reports an error.
    LostReply,
    /// The reply lacks the first entry of its listing.
    OmitFirst,
    /// The reply lacks the last entry of its listing.
    OmitLast,
    /// The reply lacks the entry before that.
    OmitLastButOne,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Entry {
    Chunk,
    Record,
    Span,
    Summary,
    Volume,
}

/// How a round finds what differs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Method {
    Patch,
    /// As under a new leader.
    Compare,
}

/// What happened in a round.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Trace {
    pub(super) calls: usize,
    /// The pages that the source has summarised.
    pub(super) summaries: usize,
    pub(super) omitted: Option<Entry>,
}

struct Hook {
    /// Each round sends the means to release it.
    arrivals: mpsc::UnboundedSender<oneshot::Sender<()>>,
    /// The call that fails, from 0, and how.
    fault: Option<(usize, Fault)>,
    method: Method,
    trace: Trace,
}

/// Holds back the rounds of the standby of one source.
pub(super) struct Rounds {
    source: SiteId,
    arrivals: mpsc::UnboundedReceiver<oneshot::Sender<()>>,
    waiting: Option<oneshot::Sender<()>>,
}

impl Rounds {
    pub(super) fn hold(source: SiteId) -> Rounds {
        let (sender, arrivals) = mpsc::unbounded_channel();
        HOOKS
            .lock()
            .insert(source, Hook { arrivals: sender, fault: None, method: Method::Patch, trace: Trace::default() });
        Rounds { source, arrivals, waiting: None }
    }

    pub(super) fn set_method(&self, method: Method) {
        with_hook(self.source, |hook| hook.method = method);
    }

    /// Runs one round. It has failed or has been applied on return, because the next one is waiting by then.
    pub(super) async fn run_one(&mut self, fault: Option<(usize, Fault)>) -> Trace {
        if self.waiting.is_none() {
            self.waiting = self.arrivals.recv().await;
        }
        with_hook(self.source, |hook| {
            hook.fault = fault;
            hook.trace = Trace::default();
        });

        // Dropping the sender releases the round.
        self.waiting = None;
        self.waiting = self.arrivals.recv().await;
        with_hook(self.source, |hook| hook.trace).unwrap()
    }
}

impl Drop for Rounds {
    fn drop(&mut self) {
        HOOKS.lock().remove(&self.source);
    }
}

/// Waits until the test releases the round.
pub(super) async fn before_round(source: SiteId) -> Method {
    let (release, released) = oneshot::channel();
    if with_hook(source, |hook| hook.arrivals.send(release).is_ok()) == Some(true) {
        let _ = released.await;
    }
    with_hook(source, |hook| hook.method).unwrap_or(Method::Patch)
}

/// Makes a call, with the fault that is due.
pub(super) async fn inject(
    source: SiteId,
    call: impl Future<Output = Result<ImageReply, Refusal>>,
) -> Result<ImageReply, Refusal> {
    let due = with_hook(source, |hook| {
        let index = hook.trace.calls;
        hook.trace.calls += 1;
        hook.fault.filter(|(at, _)| *at == index)
    });
    let fault = due.flatten().map(|(_, fault)| fault);
    let injected = || Refusal::Unknown { why: "an injected fault".into() };
    if fault == Some(Fault::Error) {
        return Err(injected());
    }

    let mut reply = call.await?;
    if let ImageReply::Summaries(all) = &reply {
        with_hook(source, |hook| hook.trace.summaries += all.len());
    }

    let omitted = match (fault, &mut reply) {
        (None, _) => return Ok(reply),
        (Some(Fault::LostReply), _) => return Err(injected()),
        (Some(fault), ImageReply::Data(all)) => omit(all, fault).then_some(Entry::Chunk),
        (Some(fault), ImageReply::Fetched(all)) => omit(all, fault).then_some(Entry::Chunk),
        (Some(fault), ImageReply::Page(page)) => omit(&mut page.records, fault).then_some(Entry::Record),
        (Some(fault), ImageReply::Patch(patch)) => omit(&mut patch.spans, fault).then_some(Entry::Span),
        (Some(fault), ImageReply::Summaries(all)) => omit(all, fault).then_some(Entry::Summary),
        (
            Some(fault),
            ImageReply::Found { cluster: Some(cluster), .. } | ImageReply::Marked { cluster: Some(cluster), .. },
        ) => omit(&mut cluster.volumes, fault).then_some(Entry::Volume),
        _ => None,
    };
    with_hook(source, |hook| hook.trace.omitted = omitted);
    Ok(reply)
}

/// Returns whether there was an entry to omit.
fn omit<T>(entries: &mut Vec<T>, fault: Fault) -> bool {
    let from_end = if fault == Fault::OmitLastButOne { 2 } else { 1 };
    let Some(at) = entries.len().checked_sub(from_end) else { return false };
    entries.remove(if fault == Fault::OmitFirst { 0 } else { at });
    true
}

fn with_hook<T>(source: SiteId, act: impl FnOnce(&mut Hook) -> T) -> Option<T> {
    HOOKS.lock().get_mut(&source).map(act)
}
