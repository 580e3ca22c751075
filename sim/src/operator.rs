//! A simulated operator that removes nodes from the cluster on the nemesis's request.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use weft_client::{Client, ConnectOptions, Error};
use weft_core::ids::NodeId;

use crate::world;

const PAUSE: Duration = Duration::from_millis(300);

/// A request to remove a node.
#[derive(Clone, Copy, Debug)]
pub struct Removal {
    /// The node to remove.
    pub node: NodeId,
    /// The node is dead; otherwise it is drained first.
    pub dead: bool,
    /// Whether the removal has completed.
    pub done: bool,
}

/// The operator's current request. Clones share it.
#[derive(Clone, Default)]
pub struct Orders(Rc<RefCell<Option<Removal>>>);

impl Orders {
    /// The latest request.
    pub fn removal(&self) -> Option<Removal> {
        *self.0.borrow()
    }

    /// Replaces the current request.
    pub fn remove(&self, removal: Removal) {
        *self.0.borrow_mut() = Some(removal);
    }
}

/// Carries out requests until simulated time `until`. A removal still pending then is abandoned.
///
/// # Errors
/// Never.
pub async fn run(until: Duration, orders: Orders) -> Result<(), Box<dyn std::error::Error>> {
    while world::now() < until {
        if let Some(removal) = orders.removal().filter(|removal| !removal.done) {
            match remove(removal).await {
                Ok(()) => orders.remove(Removal { done: true, ..removal }),
                Err(error) => tracing::info!(node = %removal.node, %error, "not removed yet"),
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

async fn remove(Removal { node, dead, .. }: Removal) -> Result<(), Error> {
    let mut options = ConnectOptions::new(world::addrs());
    options.deadline = Duration::from_secs(2);
    let client = Client::connect(options, world::client_parts()).await?;
    let removed = async {
        if !client.refresh_map().await?.nodes.iter().any(|known| known.id == node) {
            // An earlier attempt succeeded, but its reply was lost.
            return Ok(());
        }
        if !dead {
            client.drain_node(node, true).await?;
        }
        client.remove_node(node, dead).await.map(drop)
    };
    let removed = removed.await;
    client.close().await?;
    removed
}
