//! Creates volumes until the metadata groups that the cluster added hold some, and keeps making directories in them.
//! Once the faults end, every acknowledged directory must exist.

use std::time::Duration;

use weft_client::{Client, Cred, Error, Ino, Name};

use super::{Shared, connect};
use crate::run::Violation;
use crate::world::now;

const VOLUMES: u64 = 4;
const PAUSE: Duration = Duration::from_millis(400);

/// Runs until simulated time `until`, then verifies.
///
/// # Errors
/// The cluster does not recover.
pub async fn client(until: Duration, replication: u8, shared: Shared) -> Result<(), Box<dyn std::error::Error>> {
    let (client, _) = connect().await?;
    let mut made = Vec::new();
    for nth in (0..).take_while(|_| now() < until) {
        tokio::time::sleep(PAUSE).await;
        match make(&client, nth, replication).await {
            Ok(()) => made.push(nth),
            Err(error) => tracing::info!(nth, %error, "no directory made"),
        }
    }
    for nth in made {
        let found = loop {
            let lookup =
                async { client.volume(&volume(nth)).await?.lookup(&Cred::root(), Ino::ROOT, name(nth)?).await };
            match lookup.await {
                Err(error) if error.errno() != libc::ENOENT => tokio::time::sleep(PAUSE).await,
                found => break found,
            }
        };
        if let Err(error) = found {
            let what = format!("directory {nth} of volume {}: {error}", volume(nth));
            shared.borrow_mut().broken.get_or_insert(Violation { invariant: "added groups keep their data", what });
        }
    }
    // Its sessions expire if this fails.
    let _ = client.close().await;
    Ok(())
}

async fn make(client: &Client, nth: u64, replication: u8) -> Result<(), Error> {
    let volume = match client.volume(&volume(nth)).await {
        Ok(volume) => volume,
        Err(_) => client.create_volume(&volume(nth), replication, None).await?,
    };
    volume.mkdir(&Cred::root(), Ino::ROOT, name(nth)?, 0o755).await.map(drop)
}

/// A new volume is used for every third directory, so that later ones find the added groups.
fn volume(nth: u64) -> String {
    format!("spread-{}", nth / 3 % VOLUMES)
}

fn name(nth: u64) -> Result<Name, Error> {
    Ok(Name::parse(nth.to_string().into_bytes())?)
}
