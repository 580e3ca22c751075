//! Ports, logs and waiting, for every test that runs nodes. Other crates' tests include this file by its path.

use std::net::{TcpListener, UdpSocket};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::time::Duration;

use tokio::time::Instant;

/// How long a test waits for a condition. Only a hang takes this long, even on a slow and busy machine.
pub const PATIENCE: Duration = Duration::from_secs(if cfg!(debug_assertions) { 180 } else { 1800 });

/// The settings of test nodes. A machine that runs many clusters can starve a process for seconds, which must not cost a
/// node its lease or its leadership. An election still ends before the clients' leases do.
pub const PATIENT_SETTINGS: &str = "
    lease_ms = 8000
    raft = { heartbeat_ms = 300, election_min_ms = 1500, election_max_ms = 2000, segment_mib = 8 }
    chunks = { segment_mib = 8 }";

/// Reserves a loopback port and the next five until this process exits, even while its node is down.
///
/// The port is below the kernel's ephemeral range, and an abstract socket named after it keeps other tests off it.
pub fn free_port() -> u16 {
    let reserve = |port: &u16| {
        let name = SocketAddr::from_abstract_name(format!("weft-test-port-{port}")).expect("a short name");
        let Ok(reservation) = UnixListener::bind_addr(&name) else { return false };
        std::mem::forget(reservation);
        let is_free =
            |port| TcpListener::bind(("127.0.0.1", port)).is_ok() && UdpSocket::bind(("127.0.0.1", port)).is_ok();
        (*port..port + 6).all(is_free)
    };
    // A per-process start avoids ports that the previous test's peers may still be connecting to.
    let first = std::process::id() % 3_600 * 997;
    (first..first + 3_600).map(|n| 10_000 + 6 * (n % 3_600) as u16).find(reserve).expect("a free port")
}

/// Captures the logs of in-process nodes, filtered by `RUST_LOG` or at `info`. They are shown if the test fails.
pub fn capture_logs() {
    let filter = tracing_subscriber::EnvFilter::try_from_default_env().unwrap_or_else(|_| "warn,weft=info".into());
    // An earlier call has installed it already.
    let _ = tracing_subscriber::fmt().with_env_filter(filter).with_ansi(false).with_test_writer().try_init();
}

/// Waits until `done` is true.
///
/// # Panics
/// It takes longer than [`PATIENCE`].
pub async fn until(what: &str, mut done: impl AsyncFnMut() -> bool) {
    let since = Instant::now();
    while !done().await {
        assert!(since.elapsed() < PATIENCE, "waited {PATIENCE:?} for {what}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
