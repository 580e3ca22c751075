//! Tells a governor the inputs of releases, runs and logged models, and restricts them. The governor may have no right
//! to read them, so the leader reads each document, and passes on only the keys that name inputs.

use std::time::Duration;

use bytes::Bytes;
use serde_json::Value;
use tokio::time::Instant;
use weft_core::access::guard::UnreadProduct;
use weft_core::access::principal::{ADMIN, Principal};
use weft_core::entry::Cred;
use weft_core::governance::hints::Birth;
use weft_core::governance::{GovernAnswer, governs};
use weft_core::namespace::inode::ExtentBody;
use weft_core::namespace::restrictions::{Inherited, Restriction};
use weft_core::refusal::Refusal;

use super::Request;
use crate::chunk::index::ChunkKey;
use crate::meta::Group;

/// How long one request reads documents.
const ROUND: Duration = Duration::from_millis(500);
/// The most for one product. An answer takes no further one beyond this.
const MAX_INPUTS_BYTES: usize = 512 << 10;
/// Begins a manifest's list of files, which comes last.
const FILES: &[u8] = b",\n  \"files\": [";
/// A longer list of files gets no fingerprints.
const MAX_FILES_BYTES: usize = 64 << 10;
/// The inputs of a log topic from Weft 0.2.1 or earlier. They make it an orphan.
const EARLIER_LOG: &str =
    r#"{"is_log":true,"resolved":{"origins":[{"path":"(a model whose answers it may hold)","partial":true}]}}"#;
const KEYS: &[&str] = &[
    "digest",
    "inputs",
    "environment",
    "origin",
    "external_inputs",
    "identities",
    "resolved",
    "registration",
    "datasets",
    "model_inputs",
    "model_outputs",
    "run_id",
    "is_log",
];
/// The tags that name inputs, each with its key in the answer.
const TAGS: [(&str, &str); 2] = [("mlflow.parentRunId", "parent_run"), ("sparkDatasourceInfo", "spark_tag")];

impl Request<'_> {
    pub(super) async fn products(&self, group: &Group, cred: &Cred, cursor: Bytes) -> Result<GovernAnswer, Refusal> {
        // A cluster without users has no roles, and lets every client erase.
        let admin = Principal { roles: vec![ADMIN.into()], ..Principal::default() };
        let user = if self.enforcer.key_store.is_some() { self.user } else { &admin };
        let request = Request { user, ..self.for_volume(self.volume) };

        let (page, next) = group.read(|view| request.judging(view, cred, |judge| judge.products(&cursor))).await??;
        let deadline = Instant::now() + ROUND;

        let mut list = Vec::new();
        let mut bytes = 0;
        for (nth, mut each) in page.into_iter().enumerate() {
            if nth > 0 && (bytes > MAX_INPUTS_BYTES || Instant::now() >= deadline) {
                return Ok(GovernAnswer::Products { list, next: each.cursor });
            }
            if each.is_sample {
                // A topic that cannot be read may be a log too.
                if self.read_document(&each).await.is_ok_and(|sample| !has_logged_call(&sample)) {
                    continue;
                }
                each.product.inputs = EARLIER_LOG.into();
            } else if each.product.problem.is_none() && each.product.inputs.is_empty() {
                let inputs = self.read_document(&each).await.and_then(inputs_of);
                match inputs {
                    Ok(inputs) => each.product.inputs = inputs,
                    Err(why) => each.product.problem = Some(why),
                }
            }

            bytes += each.product.inputs.len() + each.product.path.len();
            list.push(each.product);
        }
        Ok(GovernAnswer::Products { list, next })
    }

    /// As [`Request::inherit`], but a governor's directory may be only in a snapshot.
    pub(super) async fn cover_derived(
        &self,
        group: &Group,
        cred: &Cred,
        dir: Birth,
        from: Inherited,
    ) -> Result<(), Refusal> {
        if from.is_lifted || !governs(self.user, self.tenant()) {
            return self.inherit(group, cred, dir.ino, vec![from]).await;
        }

        let detail = format!("policy {} from {}", from.policy, from.input);
        self.restrict_recorded(group, dir.ino, vec![(dir, Restriction::inheriting(vec![from]))], detail).await
    }

    pub(super) async fn read_document(&self, unread: &UnreadProduct) -> Result<Vec<u8>, String> {
        let mut bytes = Vec::new();
        for extent in &unread.extents {
            bytes.resize(extent.offset as usize, 0);
            match &extent.body {
                ExtentBody::Inline(part) => bytes.extend_from_slice(part),
                ExtentBody::Chunk { chunk, pg, at, chunk_len } => {
                    let key = ChunkKey { pg: *pg, space: unread.space, chunk: *chunk };
                    let read = Box::pin(self.enforcer.copier.read(key, *chunk_len)).await;
                    let (data, _) = read.map_err(|refusal| refusal.to_string())?;
                    bytes.extend(data.iter().copied().skip(*at as usize).take(extent.len as usize));
                }
                ExtentBody::Zero => {}
            }
        }
        bytes.truncate(unread.len as usize);
        Ok(bytes)
    }
}

/// An endpoint does not compress its records, and these keys are close together.
fn has_logged_call(sample: &[u8]) -> bool {
    [r#""shadow":"#, r#""route_key":"#].iter().all(|key| memchr::memmem::find(sample, key.as_bytes()).is_some())
}

pub(super) fn inputs_of(mut bytes: Vec<u8>) -> Result<String, String> {
    let mut files = None;
    if let Some(end) = memchr::memmem::find(&bytes, FILES) {
        files = fingerprints(&bytes[end + 1..]);
        bytes.truncate(end);
        bytes.push(b'}');
    }
    let mut document: Value = serde_json::from_slice(&bytes).map_err(|error| format!("it is damaged: {error}"))?;
    if document["format"].as_u64().is_some_and(|format| format > 1) {
        return Err("it has a newer format".into());
    }

    let tagged = TAGS.map(|(tag, _)| document["tags"][tag].as_str().map(Value::from));
    keep(&mut document, KEYS);
    for ((_, key), value) in TAGS.into_iter().zip(tagged) {
        if let Some(value) = value {
            document[key] = value;
        }
    }
    if let Some(files) = files {
        document["fingerprints"] = Value::from(files);
    }
    if let Some(registration) = document.get_mut("registration") {
        keep(registration, &["source", "run_id", "model_id"]);
    }
    for dataset in document.get_mut("datasets").and_then(Value::as_array_mut).into_iter().flatten() {
        keep(dataset, &["name", "source_type", "source", "release"]);
    }

    let inputs = document.to_string();
    if inputs.len() > MAX_INPUTS_BYTES { Err("it names too many inputs".into()) } else { Ok(inputs) }
}

/// The first 48 bits of the hash of each file that is not empty, from a manifest's last key. They show which versions
/// share files.
fn fingerprints(tail: &[u8]) -> Option<Vec<u64>> {
    if tail.len() > MAX_FILES_BYTES {
        return None;
    }

    let list: Value = serde_json::from_slice(&[b"{".as_slice(), tail].concat()).ok()?;
    let files = list["files"].as_array()?.iter().filter(|file| file["size"].as_u64().is_some_and(|size| size > 0));
    files.map(|file| u64::from_str_radix(file["sha256"].as_str()?.get(..12)?, 16).ok()).collect()
}

fn keep(value: &mut Value, keys: &[&str]) {
    match value {
        Value::Object(fields) => fields.retain(|key, _| keys.contains(&key.as_str())),
        other => *other = Value::Null,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_inputs_of_a_document_are_passed_on() {
        let run = r#"{"params": {"a": "secret"}, "datasets": [{"name": "d", "profile": "secret"}]}"#;
        assert_eq!(inputs_of(run.into()).unwrap(), r#"{"datasets":[{"name":"d"}]}"#);

        let cut_manifest = "{\"message\": \"secret\", \"inputs\": [],\n  \"files\": [{\"pa";
        assert_eq!(inputs_of(cut_manifest.into()).unwrap(), r#"{"inputs":[]}"#);
        assert!(inputs_of("{".into()).is_err());
    }

    #[test]
    fn files_are_passed_on_only_as_fingerprints() {
        let files = r#"{"path": "secret", "size": 1, "sha256": "0000000000ffab"}, {"size": 0}, {"path": "d"}"#;
        let manifest = format!("{{\"format\": 1,\n  \"files\": [{files}]}}");
        assert_eq!(inputs_of(manifest.into()).unwrap(), r#"{"fingerprints":[255]}"#);
    }
}
