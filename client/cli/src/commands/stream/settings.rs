//! The settings of a topic in `weft stream`.

use std::time::Duration;

use weft_client::health::units;
use weft_kafka::settings::{self, CLEANUP_POLICY, Given, RETENTION_BYTES, RETENTION_MS, Settings};
use weft_kafka::{Code, Error};

use crate::args::TopicArgs;

const LIMITS: [&str; 2] = [RETENTION_MS, RETENTION_BYTES];

/// `given` with what the options change.
pub(super) fn apply(mut given: Given, args: &TopicArgs, unset: &[String]) -> weft_kafka::Result<Given> {
    for name in unset {
        settings::check_name(name)?;
        given.remove(name);
    }

    // A retention that is asked for here must apply, and one that did not apply so far must not begin to.
    let limits = [args.retention, args.retention_bytes];
    let policy = given.get(CLEANUP_POLICY).cloned().unwrap_or_default();
    if policy == "compact" && (args.compact || limits.iter().any(Option::is_some)) {
        given.retain(|name, _| !LIMITS.contains(&name.as_str()));
    }
    for (name, limit) in LIMITS.into_iter().zip(limits) {
        match limit.map(|limit| limit.value) {
            Some(Some(value)) => drop(given.insert(name.into(), value.to_string())),
            Some(None) => drop(given.remove(name)),
            None => {}
        }
    }
    if args.compact || policy.contains("compact") && limits.iter().any(Option::is_some) {
        given.insert(CLEANUP_POLICY.into(), if has_limit(&given) { "compact,delete" } else { "compact" }.into());
    }

    given.extend(args.set.iter().cloned());
    if args.compact && !given[CLEANUP_POLICY].to_lowercase().contains("compact") {
        return Err(Error::Refused(Code::InvalidConfig, format!("--compact contradicts {CLEANUP_POLICY}")));
    }
    Ok(given)
}

fn has_limit(given: &Given) -> bool {
    LIMITS.iter().any(|name| given.get(*name).is_some_and(|limit| limit != "-1"))
}

/// What is kept, in words.
pub(super) fn retention(settings: &Settings) -> String {
    let config = settings.config();
    let time = config.retention_ms.map(|ms| humantime::format_duration(Duration::from_millis(ms)).to_string());
    let size = config.retention_bytes.map(|bytes| format!("{} a partition", units::bytes(bytes)));

    match (time.into_iter().chain(size).reduce(|time, size| format!("{time} or {size}")), settings.is_compacted()) {
        (None, false) => "unlimited".into(),
        (None, true) if has_limit(settings.given()) => {
            "compacted; its limits need cleanup.policy=compact,delete".into()
        }
        (None, true) => "compacted".into(),
        (Some(limit), false) => limit,
        (Some(limit), true) => format!("compacted, {limit}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Limit;

    #[test]
    fn compaction_and_retention_add_up_in_any_order() {
        let limit = |value| Some(Limit { value, lacks_unit: false });
        let compact = TopicArgs { compact: true, ..TopicArgs::default() };
        let expire = TopicArgs { retention: limit(Some(60_000)), ..TopicArgs::default() };
        let keep = TopicArgs { retention: limit(None), ..TopicArgs::default() };
        let dormant = TopicArgs { set: vec![(RETENTION_BYTES.into(), "1".into())], ..TopicArgs::default() };
        let after = |steps: &[&TopicArgs]| {
            let given = steps.iter().fold(Given::new(), |given, args| apply(given, args, &[]).unwrap());
            retention(&Settings::new(1, given).unwrap())
        };

        assert_eq!([after(&[&compact]), after(&[&expire]), after(&[&expire, &keep])], ["compacted", "1m", "unlimited"]);
        assert_eq!([after(&[&compact, &expire]), after(&[&expire, &compact])], ["compacted, 1m"; 2]);
        assert_eq!(after(&[&compact, &dormant, &expire]), "compacted, 1m");
    }
}
