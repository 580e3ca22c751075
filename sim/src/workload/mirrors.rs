//! The mirror workload. It modifies a volume at the source site while another site mirrors it. At random times, even
//! during a transfer, it promotes the mirror and reverses the direction. A third site, if any, mirrors the second,
//! which forms a chain half of the time.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use weft_client::mirrors::MirrorPolicy;
use weft_client::site::peers::PeerSite;
use weft_client::{
    Client, ClientEnv, ConnectOptions, Cred, Epoch, Error, Ino, MirrorOp, Name, Refusal, RenameMode, Volume,
};

use super::{Outcome, Shared};
use crate::invariants::mirrors::{self as invariants, Content, StepError, Tree, broken};
use crate::run::Violation;
use crate::site::Site;
use crate::state::NodeState;
use crate::{trust, world};

const VOLUME: &str = "ledger";
/// Number of files whose contents are tracked.
const FILES: u32 = 8;
/// Number of files written after the faults stop.
const FINAL_FILES: u64 = 5;
/// The deadline of one call; and, below, the delay before a retry.
const DEADLINE: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(300);

/// The information needed to connect to a site.
pub struct Endpoint {
    /// Its name at the other sites.
    pub name: &'static str,
    /// Its configuration.
    pub site: Rc<Site>,
    /// Its nodes.
    pub nodes: Vec<NodeState>,
    /// Builds the environment of an administrator's client.
    pub parts: fn() -> ClientEnv,
}

/// The volume at one site.
struct SiteVolume {
    endpoint: Endpoint,
    client: Client,
    volume: Volume,
}

/// A file's possible contents; `None` if it may not exist.
type Possible = Vec<Option<Content>>;

/// Modifies the source, and tracks the expected contents.
struct Writer {
    rng: SmallRng,
    files: BTreeMap<String, Possible>,
    made: u64,
}

struct MirrorWorkload {
    rng: SmallRng,
    places: Vec<SiteVolume>,
    /// Index of the source: 0 or 1.
    source: usize,
    writer: Writer,
    /// The source epoch last observed on each mirror.
    last: BTreeMap<usize, Epoch>,
    /// Each mirror's own epoch of the last snapshot counted as published.
    counted: BTreeMap<usize, Epoch>,
    made: u64,
    shared: Shared,
}

/// Runs until simulated time `until`, then checks that all sites converge.
///
/// # Errors
/// Never: a violation is recorded in `shared`.
pub async fn client(seed: u64, until: Duration, endpoints: Vec<Endpoint>, shared: Shared) -> Outcome {
    let mut places = Vec::new();
    for endpoint in endpoints {
        let (client, volume) = connect(&endpoint).await;
        places.push(SiteVolume { endpoint, client, volume });
    }
    let rng = SmallRng::seed_from_u64(seed.wrapping_mul(32_452_843));
    let writer = Writer { rng: SmallRng::seed_from_u64(!seed), files: BTreeMap::new(), made: 0 };
    let last = BTreeMap::new();
    let counted = BTreeMap::new();
    let mut workload =
        MirrorWorkload { rng, places, source: 0, writer, last, counted, made: 0, shared: shared.clone() };
    if let Err(StepError::Broken(violation)) = workload.work(until).await {
        shared.borrow_mut().broken.get_or_insert(violation);
    }
    shared.borrow_mut().mirrors_settled = true;
    for place in &workload.places {
        close(&place.client).await;
    }
    Ok(())
}

async fn close(client: &Client) {
    if let Err(error) = client.close().await {
        tracing::info!(%error, "close a mirror client");
    }
}

/// Retries until the site responds and has the volume.
async fn connect(endpoint: &Endpoint) -> (Client, Volume) {
    let options = ConnectOptions { deadline: DEADLINE, ..ConnectOptions::new(endpoint.site.addrs()) };
    trust::ready().await;
    loop {
        let attempt = async {
            let client = Client::connect(options.clone(), (endpoint.parts)()).await?;
            let volume = match client.volume(VOLUME).await {
                Err(Error::Refused(Refusal::NoVolume { .. })) => {
                    client.create_volume(VOLUME, endpoint.site.replication, None).await
                }
                found => found,
            };
            Ok((client, volume?))
        };
        let attempt: Result<(Client, Volume), Error> = attempt.await;
        match attempt {
            Ok(connected) => return connected,
            Err(error) => tracing::info!(site = endpoint.name, %error, "connect a mirror client"),
        }
        tokio::time::sleep(PAUSE).await;
    }
}

fn name(text: &str) -> Name {
    Name::parse(text.as_bytes().to_vec()).expect("a valid name")
}

impl MirrorWorkload {
    async fn work(&mut self, until: Duration) -> Result<(), StepError> {
        self.exchange_trust().await?;
        self.follow(1, 0).await?;
        if self.places.len() > 2 {
            self.follow(2, 1).await?;
        }
        while world::now() < until && self.shared.borrow().broken.is_none() {
            let done = match self.rng.random_range(0..100) {
                0..60 => {
                    let volume = self.places[self.source].volume.clone();
                    self.writer.step(&volume).await;
                    Ok(())
                }
                60..92 => self.check_mirror().await,
                92..96 => self.change_policy().await,
                _ => self.promote_and_reverse().await,
            };
            match done {
                Ok(()) => {}
                Err(StepError::Unavailable(error)) => tracing::info!(%error, "mirror workload"),
                stopped => return stopped,
            }
            let pause = self.rng.random_range(1..80);
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
        self.settle(until.max(world::now()) + invariants::CONVERGE_TIMEOUT).await
    }

    /// Retries `work` until it succeeds, since every site recovers. A permanent error is a violation.
    async fn retry<T>(&self, what: &'static str, work: impl AsyncFn() -> Result<T, StepError>) -> Result<T, StepError> {
        loop {
            let error = match work().await {
                Err(StepError::Unavailable(error)) => error,
                done => return done,
            };
            if let Some(Refusal::Invalid { why }) = error.refusal() {
                return Err(broken(invariants::NO_DATA_LOST, format!("{what}: {why}")));
            }
            tracing::info!(what, %error, "not done yet");
            if self.shared.borrow().broken.is_some() {
                return Err(StepError::Unavailable(error));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Exchanges trust bundles between all sites.
    async fn exchange_trust(&self) -> Result<(), StepError> {
        for peer in &self.places {
            let bundle = self.retry("export a trust bundle", async || -> Result<PeerSite, StepError> {
                Ok(peer.client.trust_bundle().await?)
            });
            let bundle =
                PeerSite { name: peer.endpoint.name.into(), addrs: peer.endpoint.site.addrs(), ..bundle.await? };
            for who in self.places.iter().filter(|who| who.endpoint.name != peer.endpoint.name) {
                self.retry("trust a site", async || -> Result<(), StepError> {
                    Ok(who.client.trust_site(&bundle).await?)
                })
                .await?;
            }
        }
        Ok(())
    }

    fn random_policy(&mut self) -> MirrorPolicy {
        let limit_kbit = [0, 0, 1000, 8000][self.rng.random_range(0..4)];
        MirrorPolicy { limit_kbit, every_s: self.rng.random_range(0..2), ..MirrorPolicy::default() }
    }

    /// Makes the volume at `at` a mirror of the one at `of`. Returns the name of the snapshot that preserves its unsent
    /// changes.
    async fn follow(&mut self, at: usize, of: usize) -> Result<Name, StepError> {
        self.made += 1;
        let keep = name(&format!("unsent-{}", self.made));
        let policy = self.random_policy();
        let mirror = &self.places[at].volume;
        let source = &self.places[of];
        let follow = MirrorOp::Follow {
            token: mirror.new_mirror_token(),
            site: source.client.cluster_map().site,
            site_name: source.endpoint.name.into(),
            volume: VOLUME.into(),
            terms: policy,
            keep: keep.clone(),
        };
        self.retry("follow", async || -> Result<(), StepError> { Ok(mirror.configure_mirror(follow.clone()).await?) })
            .await?;
        self.last.remove(&at);
        Ok(keep)
    }

    /// The current (destination, source) pairs.
    fn mirrors(&self) -> Vec<(usize, usize)> {
        let third = (self.places.len() > 2).then_some((2, 1));
        std::iter::once((1 - self.source, self.source)).chain(third).collect()
    }

    /// Checks a mirror while the source is being modified.
    async fn check_mirror(&mut self) -> Result<(), StepError> {
        let mirrors = self.mirrors();
        let (at, of) = mirrors[self.rng.random_range(0..mirrors.len())];
        let changed = self.places[self.source].volume.clone();
        let mirror = &self.places[at].volume;
        let source = &self.places[of].volume;
        let last = self.last.entry(at).or_default();
        let writer = &mut self.writer;
        let work = async {
            for _ in 0..3 {
                writer.step(&changed).await;
            }
        };
        let ((), matched) = tokio::join!(work, invariants::check_mirror(mirror, source, last));
        let matched = matched?;
        self.shared.borrow_mut().faults.mirrored += u64::from(matched);
        self.count(at).await?;
        Ok(())
    }

    /// Counts the snapshots that a mirror has published since the last call, from its bounded history.
    async fn count(&mut self, at: usize) -> Result<(), Error> {
        let state = self.places[at].volume.mirror_state(&Cred::root()).await?;
        let last = self.counted.entry(at).or_default();
        for done in state.target.iter().flat_map(|target| &target.history) {
            if done.point.epoch > *last {
                *last = done.point.epoch;
                self.shared.borrow_mut().faults.published += 1;
            }
        }
        Ok(())
    }

    async fn change_policy(&mut self) -> Result<(), StepError> {
        let policy = self.random_policy();
        let mirror = &self.places[1 - self.source].volume;
        Ok(mirror.configure_mirror(MirrorOp::Change { terms: policy }).await?)
    }

    /// Promotes the mirror and reverses the direction. The old source may diverge in between.
    async fn promote_and_reverse(&mut self) -> Result<(), StepError> {
        let old = self.source;
        let new = 1 - self.source;
        let mirror = self.places[new].volume.clone();
        // There is nothing to promote until a transfer has completed.
        let Some(before) = invariants::shown(&mirror).await?.filter(|shown| shown.target.base.id != 0) else {
            return Ok(());
        };
        self.count(new).await?;
        self.retry("promote", async || -> Result<(), StepError> {
            Ok(mirror.configure_mirror(MirrorOp::Promote).await?)
        })
        .await?;
        let promoted =
            self.retry("check the promoted volume", async || invariants::promoted(&mirror, &before).await).await?;
        let source = self.places[old].volume.clone();
        for _ in 0..self.rng.random_range(0..4) {
            self.writer.step(&source).await;
        }
        // Reconnect, so that no pending write of the old client lands later.
        self.reconnect(old).await;
        let source = self.places[old].volume.clone();
        let files = &self.writer.files;
        let known = self
            .retry("find a common snapshot", async || -> Result<bool, StepError> {
                is_known(files, &source, &mirror).await
            })
            .await?;
        let keep = self.follow(old, new).await?;
        let kept = self.retry("read the preserved snapshot", async || -> Result<Option<Tree>, StepError> {
            match source.snapshot(&Cred::root(), keep.clone()).await {
                Ok(kept) => Ok(Some(invariants::tree(&source.at(&kept)).await?)),
                Err(Error::Refused(Refusal::NoSnapshot { .. })) => Ok(None),
                Err(error) => Err(error.into()),
            }
        });
        match kept.await? {
            Some(kept) => agree(&self.writer.files, &kept)?,
            None if known => {}
            None => {
                return Err(broken(
                    invariants::NO_DATA_LOST,
                    format!("snapshot {keep} was not taken although changes were unsent"),
                ));
            }
        }
        self.writer.reset_to(&promoted);
        self.source = new;
        self.shared.borrow_mut().faults.promotions += 1;
        Ok(())
    }

    async fn reconnect(&mut self, at: usize) {
        let place = &mut self.places[at];
        close(&place.client).await;
        (place.client, place.volume) = connect(&place.endpoint).await;
    }

    /// After the faults, checks that all sites converge by `end` and that new chunks are sent once.
    async fn settle(&mut self, end: Duration) -> Result<(), StepError> {
        for at in 0..self.places.len() {
            self.reconnect(at).await;
        }
        let source = self.places[self.source].volume.clone();
        let tree =
            self.retry("read the source", async || -> Result<Tree, StepError> { Ok(invariants::tree(&source).await?) });
        agree(&self.writer.files, &tree.await?)?;
        for (at, _) in self.mirrors() {
            let mirror = &self.places[at].volume;
            let policy = MirrorPolicy::default();
            let change = async || -> Result<(), StepError> {
                Ok(mirror.configure_mirror(MirrorOp::Change { terms: policy }).await?)
            };
            self.retry("remove rate limits", change).await?;
        }
        self.converge(end).await?;
        self.check_duplicate_sends(&source, end).await?;
        for (at, _) in self.mirrors() {
            self.verify(&self.places[at].volume, end).await?;
            if let Err(error) = self.count(at).await {
                tracing::info!(%error, "count published snapshots");
            }
        }
        // The source goes last, or its mirror would register there again.
        for at in self.mirrors().into_iter().map(|(at, _)| at).rev().chain([self.source]) {
            let volume = &self.places[at].volume;
            self.retry("delete mirrors", async || -> Result<(), StepError> {
                match volume.configure_mirror(MirrorOp::Forget).await {
                    // It has no mirrors left.
                    Ok(()) | Err(Error::Refused(Refusal::Invalid { .. })) => Ok(()),
                    Err(error) => Err(error.into()),
                }
            })
            .await?;
        }
        Ok(())
    }

    async fn converge(&self, end: Duration) -> Result<(), Violation> {
        for (at, of) in self.mirrors() {
            invariants::converge(&self.places[at].volume, &self.places[of].volume, end).await?;
        }
        Ok(())
    }

    /// Writes files without faults, and checks that each chunk is sent once. Checks only single-node sites: elsewhere a
    /// placement group that just moved may reject a chunk, which is then stored under a new id.
    async fn check_duplicate_sends(&mut self, source: &Volume, end: Duration) -> Result<(), StepError> {
        let chunks = |place: &SiteVolume| invariants::chunks(&place.endpoint.nodes, &place.volume);
        let before: Vec<_> = self.places.iter().map(chunks).collect();
        for nth in 0..FINAL_FILES {
            let content = self.writer.noise(20_000..60_000);
            if let Err(error) = write(source, &format!("quiet-{nth}"), content).await {
                // A retried write may have produced two chunks.
                tracing::info!(%error, "a write failed; skipping the duplicate check");
                return Ok(());
            }
        }
        self.converge(end).await?;
        for (at, _) in self.mirrors() {
            if self.places[at].endpoint.nodes.len() == 1 {
                invariants::check_sent_once(&before[at], &chunks(&self.places[at]))?;
            }
        }
        Ok(())
    }

    /// Runs the mirror's own verification against its source.
    async fn verify(&self, mirror: &Volume, end: Duration) -> Result<(), StepError> {
        self.retry("compare", async || -> Result<(), StepError> {
            Ok(mirror.configure_mirror(MirrorOp::Verify).await?)
        })
        .await?;
        while world::now() < end {
            let state = mirror.mirror_state(&Cred::root()).await;
            let check = state.ok().and_then(|state| state.target?.check).filter(|check| check.done.is_some());
            match check {
                Some(check) if check.differ == 0 => return Ok(()),
                Some(check) => {
                    return Err(broken(
                        invariants::CONVERGED,
                        format!("verification found a difference: {}", check.first),
                    ));
                }
                None => tokio::time::sleep(PAUSE).await,
            }
        }
        Err(broken(invariants::CONVERGED, "verification did not finish"))
    }
}

/// Checks that a tree has the expected files.
fn agree(files: &BTreeMap<String, Possible>, tree: &Tree) -> Result<(), Violation> {
    for (file, possible) in files {
        let found = tree.get(&format!("/{file}")).and_then(|seen| seen.content);
        if !possible.contains(&found) {
            let what = format!("{file}: found {found:?}, expected one of {possible:?}");
            return Err(Violation { invariant: invariants::NO_DATA_LOST, what });
        }
    }
    Ok(())
}

/// Whether the expected files are in a snapshot that both volumes have.
async fn is_known(files: &BTreeMap<String, Possible>, volume: &Volume, other: &Volume) -> Result<bool, StepError> {
    let there: Vec<u64> = other.snapshots(&Cred::root()).await?.iter().map(|snapshot| snapshot.id).collect();
    for snapshot in volume.snapshots(&Cred::root()).await?.iter().rev() {
        // Snapshots with id 0 are local to one site.
        let both = snapshot.id != 0 && there.contains(&snapshot.id);
        if both && agree(files, &invariants::tree(&volume.at(snapshot)).await?).is_ok() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Replaces a file's contents.
async fn write(volume: &Volume, file: &str, content: Bytes) -> Result<(), Error> {
    let (file, _, _) = volume.create_file(&Cred::root(), Ino::ROOT, name(file), 0o644, false).await?;
    file.truncate(0).await?;
    file.write_at(0, content).await?;
    file.close().await
}

impl Writer {
    /// Makes one random change.
    async fn step(&mut self, volume: &Volume) {
        let file = self.pick();
        match self.rng.random_range(0..10) {
            0..6 => self.write(volume, file).await,
            6 => self.unlink(volume, file).await,
            7 => self.rename(volume, file).await,
            _ => self.untracked_change(volume).await,
        }
    }

    /// Resets the expected contents to those of the new source.
    fn reset_to(&mut self, tree: &Tree) {
        for (file, possible) in &mut self.files {
            *possible = vec![tree.get(&format!("/{file}")).and_then(|seen| seen.content)];
        }
    }

    fn pick(&mut self) -> String {
        format!("f{}", self.rng.random_range(0..FILES))
    }

    fn noise(&mut self, lens: std::ops::Range<usize>) -> Bytes {
        let mut bytes = vec![0; self.rng.random_range(lens)];
        self.rng.fill(&mut bytes[..]);
        bytes.into()
    }

    fn possible(&self, file: &str) -> Possible {
        self.files.get(file).cloned().unwrap_or_else(|| vec![None])
    }

    async fn write(&mut self, volume: &Volume, file: String) {
        let lens = match self.rng.random_range(0..10) {
            0..5 => 0..4096,
            5..9 => 4096..40_000,
            _ => 40_000..300_000,
        };
        let content = self.noise(lens);
        let after = Some(Content::of(&content));
        let possible = match write(volume, &file, content).await {
            Ok(()) => vec![after],
            // The file may exist without its data.
            Err(error) => {
                tracing::info!(%file, %error, "a write at the source has an unknown outcome");
                [self.possible(&file), vec![Some(Content::of(b"")), after]].concat()
            }
        };
        self.files.insert(file, possible);
    }

    async fn unlink(&mut self, volume: &Volume, file: String) {
        let possible = match volume.unlink(&Cred::root(), Ino::ROOT, name(&file)).await {
            Err(error) if error.errno() != libc::ENOENT => [self.possible(&file), vec![None]].concat(),
            _ => vec![None],
        };
        self.files.insert(file, possible);
    }

    async fn rename(&mut self, volume: &Volume, file: String) {
        let to = self.pick();
        let before = self.possible(&file);
        if to == file || before.len() != 1 || before[0].is_none() {
            return;
        }
        let root = Ino::ROOT;
        let cred = Cred::root();
        let done = volume.rename(&cred, root, name(&file), root, name(&to), RenameMode::Replace).await;
        let (here, there) = match done {
            Ok(_) => (vec![None], before),
            Err(_) => ([before.clone(), vec![None]].concat(), [self.possible(&to), before].concat()),
        };
        self.files.insert(file, here);
        self.files.insert(to, there);
    }

    /// Makes an untracked change; mirrors must match the source whether or not it succeeded.
    async fn untracked_change(&mut self, volume: &Volume) {
        self.made += 1;
        let cred = Cred::root();
        let nth = self.rng.random_range(0..4);
        let done = match self.rng.random_range(0..4) {
            0 => volume.mkdir(&cred, Ino::ROOT, name(&format!("dir-{nth}")), 0o750).await.map(drop),
            1 => volume.rmdir(&cred, Ino::ROOT, name(&format!("dir-{nth}"))).await.map(drop),
            2 => volume.symlink(&cred, Ino::ROOT, name(&format!("link-{}", self.made)), "f0".into()).await.map(drop),
            // User snapshots must not affect mirrors.
            _ => volume.take_snapshot(&cred, name(&format!("people-{}", self.made)), &[]).await.map(drop),
        };
        if let Err(error) = done {
            tracing::debug!(%error, "untracked change at the source");
        }
    }
}
