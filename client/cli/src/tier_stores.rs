//! Gives a node the stores of tiers.

use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt;
use futures::stream::BoxStream;
use weft_backup::{Error, Vault};
use weft_client::storage::Tier;
use weft_node::storage::{StoreError, TierStore, TierStores};

pub(crate) struct Vaults;

struct Opened(Arc<Vault>);

#[async_trait::async_trait]
impl TierStores for Vaults {
    async fn open(&self, tier: &Tier) -> Result<Arc<dyn TierStore>, StoreError> {
        let tier = tier.clone();
        let vault = blocking(move || Vault::open(&tier)).await?;
        Ok(Arc::new(Opened(Arc::new(vault))))
    }
}

#[async_trait::async_trait]
impl TierStore for Opened {
    async fn put(&self, name: &str, data: Bytes) -> Result<(), StoreError> {
        self.0.put(name, data).await.map_err(converted)
    }

    async fn get(&self, name: &str) -> Result<Bytes, StoreError> {
        self.0.get(name).await.map_err(converted)
    }

    async fn find(&self, name: &str) -> Result<(), StoreError> {
        self.0.find(name).await.map_err(converted)
    }

    async fn delete(&self, name: &str) -> Result<(), StoreError> {
        self.0.delete(name).await.map_err(converted)
    }

    fn list(&self, directory: &str) -> BoxStream<'static, Result<String, StoreError>> {
        Box::pin(self.0.list(directory).map_err(converted))
    }

    async fn check_key(&self) -> Result<(), StoreError> {
        let vault = self.0.clone();
        blocking(move || vault.check_key()).await
    }

    fn detects_silence(&self) -> bool {
        self.0.is_bucket()
    }

    fn is_throttled(&self) -> bool {
        self.0.is_throttled()
    }
}

async fn blocking<T: Send + 'static>(
    call: impl FnOnce() -> weft_backup::Result<T> + Send + 'static,
) -> Result<T, StoreError> {
    let result = tokio::task::spawn_blocking(call).await;
    result.map_err(|error| StoreError::Unavailable(error.to_string()))?.map_err(converted)
}

fn converted(error: Error) -> StoreError {
    match error {
        Error::Missing(_) => StoreError::Missing,
        Error::Damaged(_) => StoreError::Damaged,
        Error::Archived(_) => StoreError::Archived,
        error => StoreError::Unavailable(error.to_string()),
    }
}
