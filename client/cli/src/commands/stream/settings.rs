//! The settings of a topic in `weft stream`.

use std::time::Duration;

use weft_client::health::units;
use weft_kafka::settings::{self, CLEANUP_POLICY, Given, RETENTION_BYTES, RETENTION_MS, Settings};

use crate::args::TopicArgs;

/// `old` with what the options change.
pub(super) fn apply(mut given: Given, args: &TopicArgs, unset: &[String]) -> weft_kafka::Result<Given> {
    for name in unset {
        settings::check_name(name)?;
        given.remove(name);
    }

    let limits =
        [(RETENTION_MS, args.retention.map(|limit| limit.as_millis() as u64)), (RETENTION_BYTES, args.retention_bytes)];
    given.extend(limits.iter().filter_map(|(name, limit)| Some((name.to_string(), limit.as_ref()?.to_string()))));

    // A retention that is asked for here must apply.
    let has_retention = limits.iter().any(|(_, limit)| limit.is_some());
    let is_compacted = given.get(CLEANUP_POLICY).is_some_and(|policy| policy.contains("compact"));
    if args.compact || is_compacted && has_retention {
        let had_retention =
            [RETENTION_MS, RETENTION_BYTES].iter().any(|name| given.get(*name).is_some_and(|limit| limit != "-1"));
        let deletes =
            has_retention || had_retention && given.get(CLEANUP_POLICY).is_none_or(|policy| policy.contains("delete"));
        given.insert(CLEANUP_POLICY.into(), if deletes { "compact,delete" } else { "compact" }.into());
    }

    given.extend(args.set.iter().cloned());
    Ok(given)
}

/// What is kept, in words.
pub(super) fn retention(settings: &Settings) -> String {
    let config = settings.config();
    let time = config.retention_ms.map(|ms| humantime::format_duration(Duration::from_millis(ms)).to_string());
    let size = config.retention_bytes.map(|bytes| format!("{} a partition", units::bytes(bytes)));

    match (time.into_iter().chain(size).reduce(|time, size| format!("{time} or {size}")), settings.is_compacted()) {
        (None, false) => "unlimited".into(),
        (None, true) => "compacted".into(),
        (Some(limit), false) => limit,
        (Some(limit), true) => format!("compacted, {limit}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compaction_and_retention_add_up_in_any_order() {
        let compact = TopicArgs { compact: true, ..TopicArgs::default() };
        let expire = TopicArgs { retention: Some(Duration::from_secs(60)), ..TopicArgs::default() };
        let after = |steps: &[&TopicArgs]| {
            let given = steps.iter().fold(Given::new(), |given, args| apply(given, args, &[]).unwrap());
            retention(&Settings::new(1, given).unwrap())
        };

        assert_eq!([after(&[&compact]), after(&[&expire])], ["compacted", "1m"]);
        assert_eq!([after(&[&compact, &expire]), after(&[&expire, &compact])], ["compacted, 1m"; 2]);
    }
}
