//! The results of clients below feature level 12, which neither inherit policies nor enter the index of dependents.
//!
//! Such a client is refused data under a strict policy, but can name it by a URI or an id without reading it. So a reader
//! of a strict policy may name no such input. It starts no run and uploads to none, since autologging ignores the refusal
//! of an input.

use std::collections::BTreeSet;

use serde_json::Value;
use weft_core::access::guard::{self, StoredResult, UnreadProduct};
use weft_core::governance::Change;
use weft_core::level::FeatureLevel;
use weft_core::namespace::op::Op;
use weft_core::refusal::Refusal;

use super::Request;
use super::products::inputs_of;
use crate::meta::Group;

impl Request<'_> {
    /// Refuses a result that might have to inherit a policy, and [counts](weft_core::governance::unindexed) any other.
    pub(crate) async fn admit_older_result(&self, group: &Group, op: &Op) -> Result<(), Refusal> {
        let is_older = self.level < FeatureLevel::REFERENCES && group.cluster_level() >= FeatureLevel::REFERENCES;
        if !is_older || self.enforcer.key_store.is_none() {
            return Ok(());
        }

        // An upload begins as an unnamed file.
        if let Op::Tmpfile { parent, .. } = op
            && let Some(policy) = self.readable_strict_policy()
            && group.read(|view| guard::holds_artifacts(view, self.volume, *parent)).await?
        {
            return Err(too_old(policy, "upload an artifact"));
        }

        for switch in op.switches() {
            let may_need_policy = match group.read(|view| guard::result_of(view, self.volume, switch)).await? {
                Some(StoredResult::Version(manifest)) => !self.unread_inputs(&manifest).await?.is_empty(),
                Some(StoredResult::Created) => true,
                Some(StoredResult::Updated { old, new }) => {
                    if self.unread_inputs(&new).await?.is_subset(&self.unread_inputs(&old).await?) {
                        continue;
                    }
                    true
                }
                _ => continue,
            };

            if may_need_policy && let Some(policy) = self.readable_strict_policy() {
                return Err(too_old(policy, "start a run, or to name an input by its URI"));
            }
            self.enforcer.reporter.change(Change::NoteUnindexed).await?;
        }
        Ok(())
    }

    fn readable_strict_policy(&self) -> Option<&String> {
        let now = self.enforcer.clock.now().secs;
        self.strict.iter().find(|name| {
            let is_enforced = self.rules.policy(name).is_some_and(|policy| !policy.audit_only);
            is_enforced && self.rules.decide_inherited(name, self.user, now).allows()
        })
    }

    async fn unread_inputs(&self, document: &UnreadProduct) -> Result<BTreeSet<String>, Refusal> {
        let bytes = self.read_document(document).await.map_err(|_| Refusal::Busy { retry_after_ms: 500 })?;
        Ok(unread_inputs(bytes))
    }
}

fn too_old(policy: &str, action: &str) -> Refusal {
    let what =
        format!("a reader of the strict policy {policy} needs a client or gateway of Weft 0.2.2 or later to {action}");
    Refusal::Unsupported { what }
}

/// The inputs that a client can name without reading them, as JSON.
fn unread_inputs(document: Vec<u8>) -> BTreeSet<String> {
    let inputs = inputs_of(document).ok().and_then(|text| text.parse::<Value>().ok()).unwrap_or_default();
    let lists = ["external_inputs", "datasets", "model_inputs"].into_iter().filter_map(|key| inputs[key].as_array());
    lists.flatten().chain(inputs.get("parent_run")).chain(inputs.get("spark_tag")).map(Value::to_string).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_inputs_that_need_no_reading_count() {
        let count = |document: &str| unread_inputs(document.into()).len();
        assert_eq!(count(r#"{"external_inputs": ["s3://loans/rows.csv"]}"#), 1);
        assert_eq!(count(r#"{"datasets": [{"name": "loans"}], "tags": {"mlflow.parentRunId": "1"}}"#), 2);
        assert_eq!(count(r#"{"inputs": [{"path": "/open"}], "external_inputs": []}"#), 0);
        assert_eq!(count("no JSON"), 0);
    }
}
