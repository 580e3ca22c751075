//! The injected environment: the client's network, clock and random number generator. Programs pass
//! [`ClientEnv::real`]; the simulator passes its own implementations.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use rand::Rng as _;
use rand::rngs::SmallRng;
use tokio::time::Instant;
use weft_core::limits::LEASE_MS;
use weft_core::time::Timestamp;
pub use weft_proto::link::{Dial, Link, Loopback, Tcp};
pub use weft_proto::trust::{Credential, CredentialError};
use weft_proto::trust::{SecureDial, Trust};

#[doc(hidden)]
#[allow(deprecated)]
pub use crate::deprecated::{ClientParts, Dice, Distrust, SystemDice};

/// The reason a certificate failed verification.
pub type VerifyError = weft_proto::trust::VerifyError;

/// The injected environment of one client.
#[derive(Clone)]
pub struct ClientEnv {
    /// Opens outgoing connections.
    pub dial: Arc<dyn Dial>,
    /// The wall clock, for file timestamps.
    pub clock: Arc<dyn Clock>,
    /// The random number generator, for chunk placement, backoff jitter and tokens.
    pub dice: Arc<dyn Rng>,
}

impl ClientEnv {
    /// The system clock and RNG, with plaintext connections restricted to this machine.
    pub fn real() -> ClientEnv {
        ClientEnv::over(Arc::new(Loopback))
    }

    /// The system clock and RNG, with mutual TLS. The client presents `credential` and accepts only nodes of the
    /// cluster that issued it.
    ///
    /// # Errors
    /// The credential is invalid or has expired.
    pub fn with_credential(credential: &Credential) -> Result<ClientEnv, VerifyError> {
        ClientEnv::secure(credential).map(|(parts, ..)| parts)
    }

    /// As [`ClientEnv::with_credential`], with another clock, which also judges the certificates.
    pub(crate) fn with_clock(credential: &Credential, clock: Arc<dyn Clock>) -> Result<ClientEnv, VerifyError> {
        let judge = clock.clone();
        let trust = Trust::new(&credential.held, Arc::new(move || judge.now().secs.max(0).unsigned_abs()))?;
        Ok(ClientEnv { clock, ..ClientEnv::over(Arc::new(SecureDial::new(Arc::new(Tcp), trust))) })
    }

    pub(crate) fn secure(credential: &Credential) -> Result<(ClientEnv, Arc<SecureDial>, Trust), VerifyError> {
        let trust = Trust::new(&credential.held, Arc::new(|| SystemClock.now().secs.max(0).unsigned_abs()))?;
        let dial = Arc::new(SecureDial::new(Arc::new(Tcp), trust.clone()));
        Ok((ClientEnv::over(dial.clone()), dial, trust))
    }

    fn over(dial: Arc<dyn Dial>) -> ClientEnv {
        ClientEnv { dial, clock: Arc::new(SystemClock), dice: Arc::new(SystemRng::default()) }
    }
}

/// The wall clock. Durations are measured with tokio's time, never with this.
pub trait Clock: Send + Sync + 'static {
    /// The current time. It may jump in either direction.
    fn now(&self) -> Timestamp;

    /// Whether the machine may have been suspended since `at`. Tokio's time stops meanwhile, so a lease from before
    /// then may have ended.
    fn was_suspended_since(&self, _at: Instant) -> bool {
        false
    }
}

/// Whether a lease or lock lease that was granted until `until` still holds. A suspend ends it.
pub(crate) fn is_unexpired(clock: &dyn Clock, until: Instant, now: Instant) -> bool {
    now < until && !clock.was_suspended_since(until - Duration::from_millis(LEASE_MS.into()))
}

/// A random number generator.
pub trait Rng: Send + Sync + 'static {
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

    fn was_suspended_since(&self, at: Instant) -> bool {
        weft_proto::suspend::since(at)
    }
}

/// A non-cryptographic generator seeded by the operating system.
pub struct SystemRng(Mutex<SmallRng>);

impl Default for SystemRng {
    fn default() -> SystemRng {
        SystemRng(Mutex::new(rand::make_rng()))
    }
}

impl Rng for SystemRng {
    fn roll(&self) -> u64 {
        self.0.lock().next_u64()
    }
}
