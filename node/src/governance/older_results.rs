//! The results of clients below feature level 12, which neither inherit policies nor enter the index of dependents.

use serde_json::Value;
use weft_core::access::guard;
use weft_core::governance::Change;
use weft_core::level::FeatureLevel;
use weft_core::namespace::op::Op;
use weft_core::refusal::Refusal;

use super::Request;
use super::products::inputs_of;
use crate::meta::Group;

/// The inputs that such a client can name without reading them. It is refused the others where a strict policy applies.
const UNREAD_INPUTS: [&str; 6] =
    ["/external_inputs", "/datasets", "/model_inputs", "/run_id", "/parent_run", "/registration/run_id"];

impl Request<'_> {
    /// Refuses a result that might have to inherit a policy, and [counts](weft_core::governance::unindexed) any other.
    pub(crate) async fn admit_older_result(&self, group: &Group, op: &Op) -> Result<(), Refusal> {
        let is_older = self.level < FeatureLevel::REFERENCES && group.cluster_level() >= FeatureLevel::REFERENCES;
        if !is_older || self.enforcer.key_store.is_none() {
            return Ok(());
        }

        for switch in op.switches() {
            let Some(result) = group.read(|view| guard::result_of(view, self.volume, switch)).await? else { continue };
            if let Some(policy) = self.readable_strict_policy() {
                let document = self.read_document(&result).await;
                if !document.is_ok_and(|document| !names_unread_input(document)) {
                    let what = format!(
                        "a reader of the strict policy {policy} needs a client or gateway of Weft 0.2.2 or later to \
                         name these inputs"
                    );
                    return Err(Refusal::Unsupported { what });
                }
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
}

/// A user's own file of that name is no result, and need not parse.
fn names_unread_input(document: Vec<u8>) -> bool {
    let Some(inputs) = inputs_of(document).ok().and_then(|text| text.parse::<Value>().ok()) else { return false };
    UNREAD_INPUTS.iter().filter_map(|key| inputs.pointer(key)).any(|value| match value {
        Value::Array(list) => !list.is_empty(),
        Value::String(text) => !text.is_empty(),
        _ => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_inputs_that_need_no_reading_count() {
        let names = |document: &str| names_unread_input(document.into());
        assert!(names(r#"{"external_inputs": ["s3://loans/rows.csv"]}"#));
        assert!(names(r#"{"datasets": [{"name": "loans"}]}"#));
        assert!(names(r#"{"tags": {"mlflow.parentRunId": "1"}}"#));
        assert!(!names(r#"{"inputs": [{"path": "/open"}], "external_inputs": [], "registration": {"run_id": ""}}"#));
        assert!(!names("no JSON"));
    }
}
