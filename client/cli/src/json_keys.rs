//! Standard names for released JSON keys. `--json` prints both, with the same value.

use serde_json::Value;

/// The released key and the standard one. An entry applies to every object of every command. A key whose meaning
/// depends on the command, or whose values also change, gets a second field in its struct instead.
const KEYS: &[(&str, &str)] = &[
    // cluster status, node drain
    ("authority_until", "ca_expires_at"),
    ("catch_up", "backfill"),
    ("certificate_until", "certificate_expires_at"),
    ("factor", "replication"),
    ("holds", "assignments"),
    ("moving", "migrating"),
    ("reread", "scrubbed"),
    ("reread_bytes", "scrubbed_bytes"),
    ("set_aside", "quarantined_segments"),
    ("soon", "warnings"),
    ("waiting", "awaiting_repair"),
    // fsck
    ("abandoned", "orphaned"),
    ("freed", "unreferenced"),
    ("lacking", "unavailable"),
    ("promised", "replication"),
    ("sum", "checksum"),
    ("unseen", "unchecked"),
    ("whole_on", "intact_on"),
    ("why", "reason"),
    ("wrong", "errors"),
    // mirror
    ("began", "started_at"),
    ("followers", "destinations"),
    ("heard", "last_seen"),
    ("shown", "published_at"),
    ("shows", "snapshot_time"),
    ("trouble", "last_error"),
    ("whole", "initial_sync_done"),
    // volume, snapshot, key
    ("created", "created_at"),
    ("kept_bytes", "snapshot_bytes"),
    ("only_bytes", "unique_bytes"),
    ("over", "over_soft_quota"),
    ("settling", "flattening"),
    ("taken", "created_at"),
    ("without", "unique_to"),
    // site trust, user
    ("calls", "outbound"),
    ("until", "expires_at"),
];

/// Adds the standard key after each released key, at every depth.
pub(crate) fn add_standard(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(add_standard),
        Value::Object(fields) => {
            for (key, mut value) in std::mem::take(fields) {
                add_standard(&mut value);
                let standard = KEYS.iter().find(|(released, _)| *released == key).map(|(_, new)| (*new, value.clone()));
                fields.insert(key, value);
                if let Some((key, value)) = standard {
                    fields.entry(key).or_insert(value);
                }
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn standard_keys_follow_the_released_ones() {
        let mut value = json!({ "volume": "whole", "followers": [{ "heard": 7 }], "trouble": null });
        add_standard(&mut value);
        let nested = json!([{ "heard": 7, "last_seen": 7 }]);
        let expected = json!({
            "volume": "whole", "followers": nested, "destinations": nested, "trouble": null, "last_error": null,
        });
        assert_eq!(value.to_string(), expected.to_string());
    }

    #[test]
    fn an_existing_key_keeps_its_value() {
        for mut value in [json!({ "factor": 1, "replication": 3 }), json!({ "replication": 3, "factor": 1 })] {
            add_standard(&mut value);
            assert_eq!(value, json!({ "factor": 1, "replication": 3 }));
        }
    }
}
