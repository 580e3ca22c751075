//! A pool of lazily connected channels to the other nodes of the cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tonic::transport::Channel;
use weft_core::ids::NodeId;
use weft_core::refusal::Refusal;
use weft_proto::link::{self, Dial};
use weft_proto::pb::site_client::SiteClient;
use weft_proto::trust::ExpectedPeer;

use crate::map::SharedMap;

/// Keyed by address and expected node.
type Channels = BTreeMap<(String, Option<NodeId>), Channel>;

/// Channels to other nodes. Clones share them.
#[derive(Clone)]
pub struct Peers {
    dial: Arc<dyn Dial>,
    map: SharedMap,
    channels: Arc<Mutex<Channels>>,
}

impl Peers {
    /// Creates an empty pool.
    pub fn new(dial: Arc<dyn Dial>, map: SharedMap) -> Peers {
        Peers { dial, map, channels: Arc::default() }
    }

    pub(crate) fn map(&self) -> &SharedMap {
        &self.map
    }

    /// The channel to a node in the cluster map.
    ///
    /// # Errors
    /// The map has no such node, or its address is invalid.
    pub fn node(&self, id: NodeId) -> Result<Channel, Refusal> {
        match self.map.node(id) {
            Some(node) => self.node_at(id, &node.addr),
            None => Err(Refusal::Unknown { why: format!("node {id} is not in the cluster map") }),
        }
    }

    /// The channel to whichever node of the cluster is at `addr` (`host:port`).
    ///
    /// # Errors
    /// The address is invalid.
    pub fn addr(&self, addr: &str) -> Result<Channel, Refusal> {
        self.open(addr, None)
    }

    /// The channel to a specific node at an address. Another node at that address is rejected.
    ///
    /// # Errors
    /// The address is invalid.
    pub fn node_at(&self, id: NodeId, addr: &str) -> Result<Channel, Refusal> {
        self.open(&self.map.locate(id, addr), Some(id))
    }

    fn open(&self, addr: &str, node: Option<NodeId>) -> Result<Channel, Refusal> {
        let mut channels = self.channels.lock();
        let key = (addr.to_string(), node);
        if let Some(channel) = channels.get(&key) {
            return Ok(channel.clone());
        }
        let channel = link::channel_to(self.dial.clone(), addr, node.map_or(ExpectedPeer::AnyNode, ExpectedPeer::Node))
            .map_err(|error| Refusal::Invalid { why: format!("address {addr}: {error}") })?;
        channels.insert(key, channel.clone());
        Ok(channel)
    }
}

/// A client for another node's `Site` service.
pub fn client(channel: Channel) -> SiteClient<Channel> {
    SiteClient::new(channel)
        .max_decoding_message_size(link::MESSAGE_LIMIT)
        .max_encoding_message_size(link::MESSAGE_LIMIT)
}
