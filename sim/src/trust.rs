//! Credentials for a simulated cluster with TLS: the administrator's, and one per user. In such a cluster every
//! connection uses mutual TLS, nodes join with tokens, and chunk servers require capabilities, as in any deployment but
//! `weft dev`.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use weft_client::{Client, ClientEnv, ConnectOptions, Credential, Error, NewUser};
use weft_core::access::principal::IdRanges;
use weft_node::env::Clock;
use weft_node::trust::token::JoinToken;
use weft_proto::link::Dial;
use weft_proto::trust::{SecureDial, Trust};

use crate::state::SimClock;
use crate::world::{SimRng, addrs, net};

/// Lifetime of a join token in seconds: longer than any run.
const TOKEN_S: u32 = 3600;
const PAUSE: Duration = Duration::from_millis(300);

#[derive(Clone)]
enum Site {
    /// In plain text.
    Plain,
    /// With TLS; holds the administrator's credential once the first node has created it.
    Secure(Option<Credential>),
}

thread_local! {
    /// The security mode of this thread's simulation.
    static SITE: RefCell<Site> = const { RefCell::new(Site::Plain) };
}

/// Enables TLS for this simulation.
pub fn begin() {
    SITE.set(Site::Secure(None));
}

/// Stores the administrator's credential, after the first node has created the CA.
pub fn founded(admin: Credential) {
    SITE.set(Site::Secure(Some(admin)));
}

/// The environment of an administrator's client.
pub fn admin() -> ClientEnv {
    match SITE.with_borrow(Site::clone) {
        Site::Plain | Site::Secure(None) => parts(Arc::new(net())),
        Site::Secure(Some(admin)) => holding(&admin),
    }
}

/// The environment of a client of a remote site; those use plain text.
pub fn elsewhere() -> ClientEnv {
    parts(Arc::new(net()))
}

/// The environment of a client of user `name`, which is created if necessary. Waits for the cluster.
pub async fn user(name: &str) -> ClientEnv {
    if matches!(SITE.with_borrow(Site::clone), Site::Plain) {
        return admin();
    }
    loop {
        let new = || NewUser { name: name.into(), uids: IdRanges::all(), gids: IdRanges::all(), ..NewUser::default() };
        let made = ask(async |client| match client.add_user(new()).await {
            Ok(made) => Ok(made),
            // An earlier attempt may have created it and lost the reply.
            Err(_) => client.renew_user(name, 0).await,
        });
        match made.await {
            Ok((_, credential)) => return holding(&credential),
            Err(error) => tracing::info!(name, %error, "create a user"),
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// A new join token for one node; `None` in a plain-text cluster.
///
/// # Errors
/// The cluster is not reachable yet.
pub async fn token() -> Result<Option<JoinToken>, Error> {
    if matches!(SITE.with_borrow(Site::clone), Site::Plain) {
        return Ok(None);
    }
    let word = ask(async |client| client.join_token(TOKEN_S).await).await?;
    Ok(Some(word.parse().expect("the cluster issues valid tokens")))
}

/// With TLS, waits until the administrator's credential exists. A client that connects earlier would speak plain text
/// to TLS nodes until its deadline.
pub async fn ready() {
    while matches!(SITE.with_borrow(Site::clone), Site::Secure(None)) {
        tokio::time::sleep(PAUSE / 10).await;
    }
}

async fn ask<T>(question: impl AsyncFnOnce(&Client) -> Result<T, Error>) -> Result<T, Error> {
    ready().await;
    let mut options = ConnectOptions::new(addrs());
    options.deadline = Duration::from_secs(5);
    let client = Client::connect(options, admin()).await?;
    let answer = question(&client).await;
    client.close().await?;
    answer
}

fn parts(dial: Arc<dyn Dial>) -> ClientEnv {
    ClientEnv { dial, clock: Arc::new(SimClock::default()), dice: Arc::new(SimRng) }
}

pub(crate) fn holding(credential: &Credential) -> ClientEnv {
    let now = Arc::new(|| Clock::now(&SimClock::default()).secs.max(0).unsigned_abs());
    let trust = Trust::new(&credential.held, now).expect("clock skew is within the certificates' tolerance");
    parts(Arc::new(SecureDial::new(Arc::new(net()), trust)))
}
