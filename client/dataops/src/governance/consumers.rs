//! The *consumers* of a run, logged model or version: the results that must inherit the policies that it gets later.
//! Any other directory has consumers too, since a run may be below it.
//!
//! They are in the cluster's index of dependents, so a reader can register one. A consumer registers before it last
//! asks for its inputs' policies, and an input inherits before it lists its consumers. So at least one sees the other.

use std::collections::BTreeMap;

use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use weft_client::fs::Fs;
use weft_client::{Flags, Ino, Kind, Resolved, Volume};
use weft_core::governance::hints::Birth;
use weft_core::governance::releases::{CONSUMER_PREFIX, MAX_CONSUMERS_BYTES};

use super::inputs::Origins;
use super::{now_s, strict};
use crate::error::{At, Error, Result, optional, visible};
use crate::path::{canonicalize, components, join, split};
use crate::tracking::{ModelId, RunId};

#[derive(Serialize, Deserialize)]
struct Consumer {
    /// The input's birth. The index has only its inode number, which a clone may give to another directory.
    input: String,
    path: String,
    birth: String,
    /// Those that it had inherited when it registered.
    policies: Vec<String>,
    /// When it registered with a directory outside all products, in seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    time: Option<i64>,
}

/// Covers the skew between two clocks. Beyond it, the cluster's search finds the consumer.
const TIME_MARGIN_S: i64 = 2;

/// Registers the directory `dir`, which is or will be at `path`, with the paths of its origins.
pub(crate) fn register<'a>(
    fs: &'a Fs,
    origins: &'a Origins,
    volume: &'a Volume,
    dir: Ino,
    path: &'a str,
) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        if !fs.client().is_authenticated() {
            return Ok(());
        }

        let mut inputs: BTreeMap<String, Resolved> = BTreeMap::new();
        let mut trees = Vec::new();
        for each in &origins.paths {
            match visible(enclosing_product(fs, each).await)? {
                Some(Some((path, product))) => drop(inputs.insert(path, product)),
                Some(None) if origins.trees.contains(each) => {
                    trees.extend(visible(fs.locate(each).await.map_err(Error::from))?.map(|tree| (each.clone(), tree)));
                }
                _ => {}
            }
        }
        if inputs.is_empty() && trees.is_empty() || !strict::is_supported(fs).await? {
            return Ok(());
        }

        let attr = volume.getattr(fs.cred(), dir).await.at(path)?;
        let birth = Birth::from(&attr).to_string();
        let policies = origins.policies.inherited().into_iter().map(|each| each.policy).collect();
        let mut consumer = Consumer { input: String::new(), path: path.into(), birth, policies, time: None };

        // A run's directory may be idle, and this machine's clock behind.
        let now = attr.ctime.secs.max(now_s());
        let products = inputs.into_iter().map(|input| (input, None));
        for ((name, input), time) in products.chain(trees.into_iter().map(|tree| (tree, Some(now)))) {
            consumer.time = time;
            consumer.input = Birth::from(&input.found).to_string();
            let text = format!("{CONSUMER_PREFIX}{}", serde_json::json!(consumer));
            // `lacking` notices a full list. An input that this user may not read has given it nothing.
            visible(input.volume.add_dependent(fs.cred(), input.found.ino, &text).await.at(&name))?;
        }
        Ok(())
    })
}

/// The paths of a directory's consumers that may lack one of `policies`, and an error for each that cannot be found.
pub(crate) async fn lacking(fs: &Fs, path: &str, policies: &[String]) -> Result<Vec<Result<String>>> {
    lacking_since(fs, path, policies, i64::MIN).await
}

/// The same for the directories above a product, as far as they were inputs while it existed.
pub(crate) async fn lacking_above(fs: &Fs, path: &str, policies: &[String]) -> Result<Vec<Result<String>>> {
    let since = fs.metadata(path).await?.btime.secs.saturating_sub(TIME_MARGIN_S);
    let path = canonicalize(fs, path).await?;

    let mut found = Vec::new();
    for (end, _) in path.rmatch_indices('/') {
        found.extend(visible(lacking_since(fs, &path[..end.max(1)], policies, since).await)?.unwrap_or_default());
    }
    Ok(found)
}

async fn lacking_since(fs: &Fs, path: &str, policies: &[String], since: i64) -> Result<Vec<Result<String>>> {
    let dir = fs.locate(path).await?;
    let input = Birth::from(&dir.found).to_string();
    let all = dir.volume.dependents(fs.cred(), dir.found.ino).await.at(path)?;

    let mut found = Vec::new();
    if all.iter().map(String::len).sum::<usize>() as u64 >= MAX_CONSUMERS_BYTES {
        found.push(Err(Error::Conflict(format!("{path} has more results than the cluster lists"))));
    }
    for text in &all {
        let Some(text) = text.strip_prefix(CONSUMER_PREFIX) else { continue };
        let Ok(consumer) = serde_json::from_str::<Consumer>(text) else {
            found.push(Err(Error::Corrupt(format!("the record of a result of {path} is damaged"))));
            continue;
        };
        let is_current = consumer.input == input && consumer.time.is_none_or(|time| time >= since);
        if is_current && !policies.iter().all(|policy| consumer.policies.contains(policy)) {
            found.push(consumer.confirm(fs).await);
        }
    }
    Ok(found)
}

impl Consumer {
    /// Its path, if that still leads to it. Otherwise it may be elsewhere, or in a snapshot.
    async fn confirm(self, fs: &Fs) -> Result<String> {
        let found = optional(fs.metadata(&self.path).await)?;
        if found.is_some_and(|attr| Birth::from(&attr).to_string() == self.birth) {
            return Ok(self.path);
        }
        Err(Error::Conflict(format!("{} was moved or deleted, or is being published", self.path)))
    }
}

/// The run, logged model or version that a path leads into.
pub(crate) async fn enclosing_product(fs: &Fs, path: &str) -> Result<Option<(String, Resolved)>> {
    let path = canonicalize(fs, path).await?;
    let parts: Vec<&str> = components(&path).collect();
    let mut dir = String::new();
    for part in parts {
        dir = join(&dir, part);
        let has_id = is_run_or_model(&dir);
        if has_id || part.parse::<u64>().is_ok() {
            let top = fs.locate(&dir).await?;
            if top.found.kind == Kind::Directory && (has_id || top.found.flags().has(Flags::SEALED)) {
                return Ok(Some((dir, top)));
            }
        }
    }
    Ok(None)
}

/// Judges a directory by its path alone.
pub(super) fn is_run_or_model(path: &str) -> bool {
    let (parent, name) = split(path);
    parent.ends_with("/runs") && name.parse::<RunId>().is_ok() || name.parse::<ModelId>().is_ok()
}
