//! The injected environment: the client's network, clock and random number generator. Programs pass
//! [`ClientParts::real`]; the simulator passes its own implementations.

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngCore, SeedableRng};
use weft_core::time::Timestamp;
pub use weft_proto::link::{Dial, Link, Loopback, Tcp};
pub use weft_proto::trust::{Credential, CredentialError, Distrust};
use weft_proto::trust::{SecureDial, Trust};

/// The injected environment of one client.
#[derive(Clone)]
pub struct ClientParts {
    /// Opens outgoing connections.
    pub dial: Arc<dyn Dial>,
    /// The wall clock, for file timestamps.
    pub clock: Arc<dyn Clock>,
    /// The random number generator, for chunk placement, backoff jitter and tokens.
    pub dice: Arc<dyn Dice>,
}

impl ClientParts {
    /// The system clock and RNG, with plaintext connections restricted to this machine.
    pub fn real() -> ClientParts {
        ClientParts::over(Arc::new(Loopback))
    }

    /// The system clock and RNG, with mutual TLS. The client presents `credential` and accepts only nodes of the
    /// cluster that issued it.
    ///
    /// # Errors
    /// The credential is invalid or has expired.
    pub fn with_credential(credential: &Credential) -> Result<ClientParts, Distrust> {
        ClientParts::secure(credential).map(|(parts, ..)| parts)
    }

    pub(crate) fn secure(credential: &Credential) -> Result<(ClientParts, Arc<SecureDial>, Trust), Distrust> {
        let trust = Trust::new(&credential.held, Arc::new(|| SystemClock.now().secs.max(0).unsigned_abs()))?;
        let dial = Arc::new(SecureDial::new(Arc::new(Tcp), trust.clone()));
        Ok((ClientParts::over(dial.clone()), dial, trust))
    }

    fn over(dial: Arc<dyn Dial>) -> ClientParts {
        ClientParts { dial, clock: Arc::new(SystemClock), dice: Arc::new(SystemDice::default()) }
    }
}

/// The wall clock. Durations are measured with tokio's time, never with this.
pub trait Clock: Send + Sync + 'static {
    /// The current time. It may jump in either direction.
    fn now(&self) -> Timestamp;
}

/// A random number generator.
pub trait Dice: Send + Sync + 'static {
    /// 64 random bits.
    fn roll(&self) -> u64;
}

/// The system clock.
pub struct SystemClock;

impl Clock for SystemClock {
    #[allow(clippy::disallowed_methods, reason = "the real implementation of `Clock`")]
    fn now(&self) -> Timestamp {
        match SystemTime::now().duration_since(UNIX_EPOCH) {
            Ok(since) => Timestamp { secs: since.as_secs() as i64, nanos: since.subsec_nanos() },
            Err(_) => Timestamp::default(),
        }
    }
}

/// A non-cryptographic generator seeded by the operating system.
pub struct SystemDice(Mutex<SmallRng>);

impl Default for SystemDice {
    fn default() -> SystemDice {
        SystemDice(Mutex::new(SmallRng::from_os_rng()))
    }
}

impl Dice for SystemDice {
    fn roll(&self) -> u64 {
        self.0.lock().next_u64()
    }
}
