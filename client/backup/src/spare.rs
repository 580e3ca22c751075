//! Second copies of the objects that many files depend on: layers, manifests and the configuration.
//!
//! A spare has the bytes of its original. Those of layers and manifests are in `pages/`, so a prune of Weft 0.2.1
//! deletes them as garbage, and none outlives its original.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use prost::Message;

use crate::error::{Error, Result, damage};
use crate::format::{BACKUPS, CONFIG, Condition, Config, EVIDENCE, PACKS, PAGES};
use crate::repository::{READS, Repository};
use crate::store::Store;
use crate::transfer::{Transfer, compute};

/// Ends the name of a layer's spare.
pub(crate) const SPARE_SUFFIX: &str = "-2";

/// The object that is the spare of another.
pub(crate) fn spare_of(object: &str) -> String {
    match object.split_once('/') {
        Some((PAGES, name)) => format!("{PAGES}/{}", spare_name(name)),
        Some((_, id)) => format!("{PAGES}/{id}"),
        None => format!("{object}.copy"),
    }
}

/// The name in `pages/` of a layer's spare.
pub(crate) fn spare_name(layer: &str) -> String {
    format!("{layer}{SPARE_SUFFIX}")
}

/// The object that is `copy`, or has it as its spare.
fn original_of(copy: &str) -> String {
    match copy.split_once('/') {
        Some((PAGES, name)) if name.ends_with(SPARE_SUFFIX) => copy.trim_end_matches(SPARE_SUFFIX).into(),
        Some((PAGES, id)) if id.contains('-') => format!("{BACKUPS}/{id}"),
        _ => copy.trim_end_matches(".copy").into(),
    }
}

impl Store {
    /// Reads an object, or else its spare.
    pub(crate) async fn either<T, F>(&self, object: &str, read: impl Fn(String) -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        match read(object.into()).await {
            Err(error) if error.is_damage() || self.is_directory() && matches!(error, Error::Store { .. }) => {
                match read(spare_of(object)).await {
                    // The object is missing only if both copies are.
                    Err(other) if other.is_damage() && !matches!(error, Error::Missing(_)) => Err(error),
                    Err(Error::Missing(_)) => Err(error),
                    spare => spare,
                }
            }
            result => result,
        }
    }
}

impl Repository {
    /// As [`Repository::read`], for an object that has a spare.
    pub(crate) async fn read_either<T: Message + Default + 'static>(&self, object: &str) -> Result<T> {
        self.store.either(object, |copy| self.read_as(copy, object)).await
    }

    /// As [`Repository::write`], with a spare.
    pub(crate) async fn write_twice(
        &self,
        object: &str,
        message: impl Message + 'static,
        transfer: &Transfer,
    ) -> Result<u64> {
        let sealed = self.seal(object, message).await;
        let bytes = sealed.len() as u64;

        transfer.pace(2 * bytes).await;
        let spare = spare_of(object);
        let original = self.store.put(object, vec![sealed.clone()]);
        let copy = self.store.put(&spare, vec![sealed]);

        // A manifest's spare makes a backup by itself, so it goes last.
        if object.starts_with(BACKUPS) {
            original.await?;
            copy.await?;
        } else {
            futures::future::try_join(original, copy).await?;
        }
        Ok(bytes)
    }

    /// The bytes of `copy`, if they are an intact `object`.
    pub(crate) async fn intact_copy(&self, copy: String, object: &str) -> Result<Bytes> {
        let stored = self.store.get_or_damaged(&copy).await?;
        let sealer = self.sealer.clone();
        let label = object.to_string();
        let sealed = stored.clone();

        let is_intact = compute(move || match label.as_str() {
            CONFIG => Config::parse(&sealed).is_ok(),
            _ => sealer.open(&label, sealed).is_some(),
        });
        if is_intact.await { Ok(stored) } else { Err(Error::Damaged(copy)) }
    }

    /// Mends the configuration, and the copies and evidence that a verification has found damaged.
    pub(crate) async fn mend_all(&self, condition: &Condition, condemned: &BTreeSet<String>) -> Result<()> {
        let copies = condition.damaged.keys().filter(|object| !object.starts_with(PACKS));
        let mut objects: BTreeSet<String> = copies.map(|copy| original_of(copy)).collect();
        objects.retain(|object| !condemned.contains(object) && !condemned.contains(&spare_of(object)));
        objects.insert(CONFIG.into());

        let mend = |object: String| async move {
            match object.split_once('/') {
                Some((EVIDENCE, id)) => self.mend_evidence(id).await,
                _ => self.mend(&object).await.map(drop),
            }
        };
        futures::stream::iter(objects).map(mend).buffer_unordered(READS).try_collect().await
    }

    /// Makes an object and its spare equal. Returns false if neither is intact.
    pub(crate) async fn mend(&self, object: &str) -> Result<bool> {
        let spare = spare_of(object);
        let original = damage(self.intact_copy(object.into(), object).await)?;
        let copy = damage(self.intact_copy(spare.clone(), object).await)?;

        match (original, copy) {
            (Ok(_), Ok(_)) => {}
            (Ok(intact), Err(_)) => self.store.put(&spare, vec![intact]).await?,
            (Err(_), Ok(intact)) => self.store.put(object, vec![intact]).await?,
            (Err(_), Err(_)) => return Ok(false),
        }
        Ok(true)
    }
}
