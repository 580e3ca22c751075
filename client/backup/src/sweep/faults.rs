//! A store that fails or delays one call, never lists one object or is full, and the loops that try each such fault.

use std::fmt;
use std::ops::Range;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, TryStreamExt};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt, PutMode,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use parking_lot::Mutex;
use tokio::sync::Notify;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::format::{LOCKS, PACKS};
use crate::repository::Repository;
use crate::repository::tests::in_memory;
use crate::store::Store;

/// A trial mostly waits for a cluster.
const TRIALS_AT_ONCE: usize = 6;

/// What a store does with the condition of a write.
#[derive(Clone, Copy, Debug)]
pub(super) enum Conditions {
    Honoured,
    Refused,
    Ignored,
}

impl Conditions {
    pub(super) const ALL: [Conditions; 3] = [Conditions::Honoured, Conditions::Refused, Conditions::Ignored];
}

/// Two ways to one copy of a repository.
pub(super) struct Trial {
    /// It has the fault.
    pub(super) faulty: Repository,
    pub(super) sound: Repository,
    pause: Arc<Pause>,
}

impl Trial {
    /// Removes the locks that a failed call has left. Commands ignore those of a process that has ended.
    pub(super) async fn end_process(&self) {
        let store = &self.sound.store;
        for name in store.list(LOCKS).await.unwrap().keys() {
            store.delete(&format!("{LOCKS}/{name}")).await.unwrap();
        }
    }

    /// Runs `slow`, which uses [`Trial::faulty`], and all of `fast` while its call is delayed.
    pub(super) async fn overtake<T>(&self, slow: impl Future<Output = T>, fast: impl Future<Output = ()>) -> T {
        let interruption = async {
            self.pause.begun.notified().await;
            fast.await;
            self.pause.ended.notify_one();
            std::future::pending::<T>().await
        };
        tokio::select! {
            result = slow => result,
            never = interruption => never,
        }
    }
}

/// Runs `case` with each write delayed in turn. The two ways to the repository do not see each other's locks.
pub(super) async fn interleave(objects: &InMemory, conditions: Conditions, case: impl AsyncFn(Trial)) {
    let calls = run(objects, conditions, Plan::Sound, &case).await;
    let is_change = |nth: &usize| calls[*nth].0 == Call::Write && !calls[*nth].1.starts_with(LOCKS);
    let plans = (0..calls.len()).filter(is_change).map(|nth| Plan::Once { nth, fault: Fault::Delay });

    let trial = |plan| run(objects, conditions, plan, &case).map(drop);
    futures::stream::iter(plans).for_each_concurrent(TRIALS_AT_ONCE, trial).await;
}

/// Runs `case` in a store that takes only empty objects until a pack has been deleted.
pub(super) async fn when_full(objects: &InMemory, case: impl AsyncFn(Trial)) {
    for conditions in Conditions::ALL {
        run(objects, conditions, Plan::Full, &case).await;
    }
}

/// Runs `case` without a fault, then with each fault of each call that it made, and then with each object unlisted,
/// always on a new copy of `objects`.
pub(super) async fn sweep(objects: &InMemory, case: impl AsyncFn(Trial)) {
    let calls = run(objects, Conditions::Honoured, Plan::Sound, &case).await;
    assert!(calls.iter().any(|(call, _)| matches!(call, Call::List { entries: 2.. })), "{calls:?}");

    let mut faults = Vec::new();
    for (nth, (call, _)) in calls.iter().enumerate() {
        faults.push((nth, Fault::Error));
        match *call {
            Call::Read => {}
            Call::Write => faults.push((nth, Fault::LostReply)),
            Call::List { entries } => faults.extend((0..entries).map(|entry| (nth, Fault::Omission { entry }))),
        }
    }

    let mut plans: Vec<Plan> = faults.into_iter().map(|(nth, fault)| Plan::Once { nth, fault }).collect();
    let stored: Vec<ObjectMeta> = objects.list(None).try_collect().await.unwrap();
    plans.extend(stored.into_iter().map(|object| Plan::Unlisted(object.location)));

    let trial = |plan| run(objects, Conditions::Honoured, plan, &case).map(drop);
    futures::stream::iter(plans).for_each_concurrent(TRIALS_AT_ONCE, trial).await;
}

/// A machine's way to these objects, with delays and a setting for conditions that the seed chooses.
pub(super) fn jittery(objects: &InMemory, seed: u64) -> Repository {
    let conditions = Conditions::ALL[xxh3_64_with_seed(&[], seed) as usize % Conditions::ALL.len()];
    repository(Faulty::new(objects.clone(), conditions, Plan::Jitter { seed }))
}

/// A way to these objects, and a function that counts its reads in a directory.
pub(super) fn count_reads(objects: &InMemory) -> (Repository, impl Fn(&str) -> usize + use<>) {
    let store = Faulty::new(objects.clone(), Conditions::Honoured, Plan::Sound);
    let calls = store.calls.clone();
    let count = move |dir: &str| {
        calls.lock().iter().filter(|(call, path)| *call == Call::Read && path.starts_with(dir)).count()
    };
    (repository(store), count)
}

/// The repository in these objects.
pub(super) fn repository(objects: impl ObjectStore) -> Repository {
    Repository { store: Store::over(Arc::new(objects)), sealer: in_memory().sealer }
}

/// Returns the calls that went through [`Trial::faulty`].
async fn run(
    objects: &InMemory,
    conditions: Conditions,
    plan: Plan,
    case: &impl AsyncFn(Trial),
) -> Vec<(Call, String)> {
    let store = Faulty::new(objects.fork(), conditions, plan);
    let trial = Trial {
        faulty: repository(store.clone()),
        sound: repository(Faulty { plan: Plan::Sound, calls: Arc::default(), ..store.clone() }),
        pause: store.pause.clone(),
    };
    let outcome = AssertUnwindSafe(Box::pin(case(trial))).catch_unwind().await;

    let calls = store.calls.lock().clone();
    let struck = if let Plan::Once { nth, .. } = store.plan { calls.get(nth) } else { None };
    assert!(outcome.is_ok(), "with {conditions:?} and {:?}, which is {struck:?}", store.plan);
    calls
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Call {
    Read,
    Write,
    List { entries: usize },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Error,
    /// The call takes effect, and reports an error.
    LostReply,
    /// A listing lacks the entry at this position.
    Omission {
        entry: usize,
    },
    /// The call waits for another command; see [`Trial::overtake`].
    Delay,
}

#[derive(Clone, Debug)]
enum Plan {
    Sound,
    /// The fault strikes the call with this number.
    Once {
        nth: usize,
        fault: Fault,
    },
    /// Every listing lacks this object.
    Unlisted(Path),
    Full,
    /// Each call waits for up to a quarter of a second.
    Jitter {
        seed: u64,
    },
}

#[derive(Debug, Default)]
struct Pause {
    begun: Notify,
    ended: Notify,
}

#[derive(Clone, Debug)]
struct Faulty {
    objects: InMemory,
    own_locks: InMemory,
    conditions: Conditions,
    plan: Plan,
    /// Each with its object or directory.
    calls: Arc<Mutex<Vec<(Call, String)>>>,
    pause: Arc<Pause>,
}

impl Faulty {
    fn new(objects: InMemory, conditions: Conditions, plan: Plan) -> Faulty {
        Faulty { objects, own_locks: InMemory::new(), conditions, plan, calls: Arc::default(), pause: Arc::default() }
    }

    /// Where an object is kept.
    fn home(&self, path: &Path) -> &InMemory {
        let hides_locks = matches!(self.plan, Plan::Once { fault: Fault::Delay, .. });
        if hides_locks && path.as_ref().starts_with(LOCKS) { &self.own_locks } else { &self.objects }
    }

    fn is_full(&self) -> bool {
        let frees_space = |(call, path): &(Call, String)| *call == Call::Write && path.starts_with(PACKS);
        matches!(self.plan, Plan::Full) && !self.calls.lock().iter().any(frees_space)
    }

    /// Records a call, and returns its fault.
    fn note(&self, call: Call, path: &Path) -> Option<Fault> {
        let mut calls = self.calls.lock();
        let nth = calls.len();
        calls.push((call, path.to_string()));
        match self.plan {
            Plan::Once { nth: struck, fault } if struck == nth => Some(fault),
            Plan::Sound | Plan::Once { .. } | Plan::Unlisted(_) | Plan::Full | Plan::Jitter { .. } => None,
        }
    }

    async fn pass<T>(&self, call: Call, path: &Path, effect: impl Future<Output = Result<T>>) -> Result<T> {
        if let Plan::Jitter { seed } = self.plan {
            let draw = xxh3_64_with_seed(&self.calls.lock().len().to_be_bytes(), seed);
            tokio::time::sleep(Duration::from_millis(1 << (draw % 9))).await;
        }

        match self.note(call, path) {
            Some(Fault::Error) => Err(injected()),
            Some(Fault::LostReply) => effect.await.and(Err(injected())),
            Some(Fault::Delay) => {
                self.pause.begun.notify_one();
                self.pause.ended.notified().await;
                effect.await
            }
            Some(Fault::Omission { .. }) | None => effect.await,
        }
    }
}

fn injected() -> object_store::Error {
    object_store::Error::Generic { store: "faulty", source: "an injected fault".into() }
}

impl fmt::Display for Faulty {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("faulty")
    }
}

#[async_trait::async_trait]
impl ObjectStore for Faulty {
    async fn put_opts(&self, location: &Path, payload: PutPayload, mut opts: PutOptions) -> Result<PutResult> {
        match self.conditions {
            Conditions::Refused if opts.mode != PutMode::Overwrite => return Err(injected()),
            Conditions::Ignored => opts.mode = PutMode::Overwrite,
            Conditions::Honoured | Conditions::Refused => {}
        }

        if self.is_full() && payload.content_length() > 0 {
            return Err(injected());
        }
        self.pass(Call::Write, location, self.home(location).put_opts(location, payload, opts)).await
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        self.pass(Call::Read, location, self.objects.get_opts(location, options)).await
    }

    async fn get_ranges(&self, location: &Path, ranges: &[Range<u64>]) -> Result<Vec<Bytes>> {
        self.pass(Call::Read, location, self.objects.get_ranges(location, ranges)).await
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let store = self.clone();
        let delete = move |location: Path| {
            let store = store.clone();
            async move {
                let deleted = store.pass(Call::Write, &location, store.home(&location).delete(&location)).await;
                deleted.map(|()| location)
            }
        };
        locations.and_then(delete).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let dir = prefix.cloned().unwrap_or_default();
        let listing = self.home(&dir).list(prefix).collect::<Vec<_>>();
        let mut entries = listing.now_or_never().expect("a listing in memory does not wait");
        if let Plan::Unlisted(unlisted) = &self.plan {
            entries.retain(|entry| !entry.as_ref().is_ok_and(|object| object.location == *unlisted));
        }

        match self.note(Call::List { entries: entries.len() }, &dir) {
            Some(Fault::Omission { entry }) if entry < entries.len() => drop(entries.remove(entry)),
            Some(Fault::Omission { .. } | Fault::Delay) | None => {}
            // After a part of the listing, as when its second page fails.
            Some(Fault::Error | Fault::LostReply) => {
                entries.truncate(1);
                entries.push(Err(injected()));
            }
        }
        futures::stream::iter(entries).boxed()
    }

    async fn put_multipart_opts(&self, _: &Path, _: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        unreachable!("a repository uploads whole objects")
    }

    async fn list_with_delimiter(&self, _: Option<&Path>) -> Result<ListResult> {
        unreachable!("a repository's directories are flat")
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        unreachable!("a repository copies no object")
    }
}
