//! The object stores of tiers, as part of the node's injected environment.

use std::sync::Arc;

use bytes::Bytes;
use futures::stream::BoxStream;
use weft_core::storage::Tier;

/// Connects to the stores of tiers.
#[async_trait::async_trait]
pub trait TierStores: Send + Sync + 'static {
    /// Reads the tier's key, and prepares the client of its store.
    async fn open(&self, tier: &Tier) -> Result<Arc<dyn TierStore>, StoreError>;
}

/// Named objects that never change. It encrypts them, and authenticates their names.
#[async_trait::async_trait]
pub trait TierStore: Send + Sync + 'static {
    /// The object appears whole and durable, or not at all. After an error it may appear at any time.
    async fn put(&self, name: &str, data: Bytes) -> Result<(), StoreError>;
    /// The data of an object.
    async fn get(&self, name: &str) -> Result<Bytes, StoreError>;
    /// Fails with `Missing` unless the object exists, and with `Archived` unless it can be read.
    async fn find(&self, name: &str) -> Result<(), StoreError>;
    /// Succeeds also if there is no such object.
    async fn delete(&self, name: &str) -> Result<(), StoreError>;
    /// The names in a directory, without the directory, in any order.
    fn list(&self, directory: &str) -> BoxStream<'static, Result<String, StoreError>>;
    /// Checks that the store could be opened again after a restart.
    async fn check_key(&self) -> Result<(), StoreError>;

    /// Whether a request that makes no progress is repeated, and at last fails. If not, the node sets a deadline.
    fn detects_silence(&self) -> bool {
        false
    }

    /// Whether requests are waiting because the store has asked for fewer. That is no outage.
    fn is_throttled(&self) -> bool {
        false
    }
}

/// Why a store's request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// The object does not exist.
    #[error("the object does not exist")]
    Missing,
    /// The object is not as it was written.
    #[error("the object is damaged")]
    Damaged,
    /// The store has archived the object.
    #[error("the object is archived")]
    Archived,
    /// The store or its key cannot be used, for this reason.
    #[error("{0}")]
    Unavailable(String),
}

/// For a program that embeds a node without tiers.
pub(crate) struct NoStores;

#[async_trait::async_trait]
impl TierStores for NoStores {
    async fn open(&self, _: &Tier) -> Result<Arc<dyn TierStore>, StoreError> {
        Err(StoreError::Unavailable("the node was started without support for tiers".into()))
    }
}
