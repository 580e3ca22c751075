//! Cross-client reads, each through a new open, to test close-to-open consistency.
//!
//! All clients share one *register* file, whose whole content each write replaces; its history must be linearizable
//! (`invariants/register.rs`). Clients also read each other's files, which must hold the last acknowledged contents
//! unless the owner is changing them.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use weft_client::{Cred, Error, Ino, Name, Volume};

use super::{Shared, differs, leased, read_name, worker_of};
use crate::invariants::linearizable::Call;
use crate::invariants::register::{INVARIANT, Op};
use crate::run::Violation;
use crate::world;

/// The directory of the register.
pub const DIRECTORY: &[u8] = b"shared";
const NAME: &str = "register";
/// Sizes of the register, one per seed: both inline and in chunks.
const LENGTHS: [usize; 4] = [104, 3000, 9000, 70_000];

/// State shared by all cross-client reads.
#[derive(Default)]
pub struct CrossReads {
    /// The directory of the clients' files and that of the register, once created.
    pub dirs: Option<(Ino, Ino)>,
    /// Calls on the register.
    pub history: Vec<Call<Op, u64>>,
}

/// A client's part in the cross-client workload.
pub(crate) struct Peer {
    id: u64,
    rng: SmallRng,
    volume: Volume,
    cred: Cred,
    shared: Shared,
    writes: bool,
    len: usize,
    /// Its last register write has an unknown outcome. Until another succeeds, it would read its own dirty data.
    unsure: bool,
}

impl Peer {
    /// `seed` is the run's seed; `writes` is false for a read-only client.
    pub(crate) fn new(id: u64, seed: u64, volume: &Volume, shared: &Shared, writes: bool) -> Peer {
        Peer {
            id,
            rng: SmallRng::seed_from_u64(seed.wrapping_mul(2_147_483_659).wrapping_add(id)),
            volume: volume.clone(),
            cred: Cred::root(),
            shared: shared.clone(),
            writes,
            len: LENGTHS[(seed % LENGTHS.len() as u64) as usize],
            unsure: false,
        }
    }

    /// Makes one call, once the shared directories exist.
    pub(crate) async fn step(&mut self) {
        let Some((files, register)) = self.shared.borrow().cross_reads.dirs else { return };
        match self.rng.random_range(0..10) {
            0..3 if self.writes => self.write(register).await,
            0..6 if !self.unsure => self.read(register).await,
            _ => self.read_peer_file(files).await,
        }
    }

    fn begin(&self, op: Op) -> usize {
        let history = &mut self.shared.borrow_mut().cross_reads.history;
        history.push(Call { op, start: world::now().as_nanos() as u64, end: None });
        history.len() - 1
    }

    fn end(&self, call: usize, answer: u64) {
        self.shared.borrow_mut().cross_reads.history[call].end = Some((world::now().as_nanos() as u64, answer));
    }

    async fn write(&mut self, dir: Ino) {
        // The call's number is unique and never 0.
        let value = self.shared.borrow().cross_reads.history.len() as u64 + 1;
        let content = value.to_be_bytes().repeat(self.len / 8);
        let call = self.begin(Op::Write(value));
        let done = async {
            let (file, _, _) = self.volume.create_file(&self.cred, dir, Name::parse(NAME)?, 0o644, false).await?;
            file.write_at(0, content.into()).await?;
            file.close().await
        };
        let done: Result<(), Error> = done.await;
        self.unsure = done.is_err();
        match done {
            Ok(()) => self.end(call, value),
            Err(error) => tracing::info!(value, %error, "a register write has an unknown outcome"),
        }
    }

    async fn read(&mut self, dir: Ino) {
        let call = self.begin(Op::Read);
        match read_name(&self.volume, &self.cred, dir, NAME).await {
            Ok(found) => self.end(call, self.value(found.as_deref().unwrap_or_default())),
            Err(error) => tracing::info!(%error, "a register read failed"),
        }
    }

    /// Parses the register; a torn one gives a value that is never written.
    fn value(&self, content: &[u8]) -> u64 {
        match content.split_first_chunk() {
            None if content.is_empty() => 0,
            Some((first, _)) if content == first.repeat(self.len / 8) => u64::from_be_bytes(*first),
            _ => u64::MAX,
        }
    }

    /// Reads another client's file.
    async fn read_peer_file(&mut self, dir: Ino) {
        let chosen = {
            let memory = self.shared.borrow();
            let is_settled = |name: &str| {
                let owner = worker_of(name);
                owner != self.id && owner < leased::FIRST && !memory.uncertain.contains(name)
            };
            let settled = memory.names.iter().filter(|(name, possible)| possible.len() == 1 && is_settled(name));
            let settled: Vec<_> = settled.collect();
            let at = self.rng.random_range(0..settled.len().max(1));
            settled.get(at).map(|(name, possible)| (name.to_string(), possible.to_vec(), memory.touched(name)))
        };
        let Some((name, expected, touched)) = chosen.filter(|(.., touched)| touched.is_multiple_of(2)) else { return };
        match read_name(&self.volume, &self.cred, dir, &name).await {
            Ok(found) => {
                let mut memory = self.shared.borrow_mut();
                if memory.touched(&name) != touched {
                    return;
                }
                memory.faults.peer_reads += 1;
                if !expected.contains(&found) {
                    let what = format!("{name}, read by client {}: {}", self.id, differs(&expected, &found));
                    memory.broken.get_or_insert(Violation { invariant: INVARIANT, what });
                }
            }
            Err(error) => tracing::info!(name, %error, "a read of another client's file failed"),
        }
    }
}
