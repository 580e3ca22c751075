//! A topic's settings under Kafka's names. Pure.
//!
//! Each is honoured or refused. One that cannot matter in Weft is accepted, and only reported back.

use std::collections::BTreeMap;

use self::Kind::{Any, Choice, Number, Policy, Ratio};
use crate::Code;
use crate::batch::{Batch, MAX_BATCH_BYTES, Summary};
use crate::error::{Error, Result};
use crate::records::CODEC_BITS;
use crate::topic::Config;

/// Says whether a topic is compacted, and whether its retention applies.
pub const CLEANUP_POLICY: &str = "cleanup.policy";
/// [`Config::retention_ms`].
pub const RETENTION_MS: &str = "retention.ms";
/// [`Config::retention_bytes`].
pub const RETENTION_BYTES: &str = "retention.bytes";
const SEGMENT_BYTES: &str = "segment.bytes";
const SEGMENT_MS: &str = "segment.ms";
/// Kafka has no such setting.
const FAILOVER_SKIP: &str = "failover.skip.offsets";

const NEVER: &str = "9223372036854775807";
/// Only full segments are compacted, so a slow topic needs a new one now and then.
const COMPACTED_SEGMENT_MS: &str = "3600000";
const MAX_VALUE_BYTES: usize = 1024;
/// In the order of their numbers in a batch.
const CODECS: [&str; 5] = ["uncompressed", "gzip", "snappy", "lz4", "zstd"];
const BOOLEAN: Kind = Choice(&["true", "false"]);

enum Kind {
    /// From the first to the second.
    Number(i64, i64),
    Ratio,
    Choice(&'static [&'static str]),
    Policy,
    Any,
}

/// Each name with its default and its values.
const KNOWN: &[(&str, &str, Kind)] = &[
    (CLEANUP_POLICY, "delete", Policy),
    (RETENTION_MS, "-1", Number(-1, i64::MAX)),
    (RETENTION_BYTES, "-1", Number(-1, i64::MAX)),
    (SEGMENT_BYTES, "67108864", Number(1 << 10, 1 << 30)),
    (SEGMENT_MS, NEVER, Number(1, i64::MAX)),
    ("delete.retention.ms", "86400000", Number(0, i64::MAX)),
    ("min.compaction.lag.ms", "0", Number(0, i64::MAX)),
    ("max.compaction.lag.ms", NEVER, Number(1, i64::MAX)),
    ("min.cleanable.dirty.ratio", "0.5", Ratio),
    ("max.message.bytes", "8388608", Number(0, MAX_BATCH_BYTES as i64)),
    ("compression.type", "producer", Choice(&["producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"])),
    ("compression.gzip.level", "-1", Choice(&["-1"])),
    ("compression.lz4.level", "9", Choice(&["9"])),
    ("compression.zstd.level", "3", Choice(&["3"])),
    ("message.timestamp.type", "CreateTime", Choice(&["CreateTime", "LogAppendTime"])),
    ("message.timestamp.difference.max.ms", NEVER, Number(0, i64::MAX)),
    ("message.timestamp.before.max.ms", NEVER, Number(0, i64::MAX)),
    ("message.timestamp.after.max.ms", NEVER, Number(0, i64::MAX)),
    ("remote.storage.enable", "false", Choice(&["false"])),
    (FAILOVER_SKIP, "true", BOOLEAN),
    // The rest cannot matter: the volume replicates, and every acknowledged record is durable.
    ("min.insync.replicas", "1", Number(1, i64::MAX)),
    ("unclean.leader.election.enable", "false", BOOLEAN),
    ("flush.messages", NEVER, Number(1, i64::MAX)),
    ("flush.ms", NEVER, Number(0, i64::MAX)),
    ("preallocate", "false", BOOLEAN),
    ("index.interval.bytes", "4096", Number(0, i64::MAX)),
    ("segment.index.bytes", "10485760", Number(4, i64::MAX)),
    ("segment.jitter.ms", "0", Number(0, i64::MAX)),
    ("file.delete.delay.ms", "60000", Number(0, i64::MAX)),
    ("leader.replication.throttled.replicas", "", Any),
    ("follower.replication.throttled.replicas", "", Any),
    ("message.format.version", "3.0-IV1", Any),
    ("message.downconversion.enable", "true", BOOLEAN),
    ("local.retention.ms", "-2", Number(-2, i64::MAX)),
    ("local.retention.bytes", "-2", Number(-2, i64::MAX)),
    ("remote.log.copy.disable", "false", BOOLEAN),
    ("remote.log.delete.on.disable", "false", BOOLEAN),
];

/// Values by name.
pub type Given = BTreeMap<String, String>;

/// All settings of a topic, checked.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Settings {
    config: Config,
    given: Given,
    /// Whether `cleanup.policy` has `delete`.
    pub(crate) deletes: bool,
    pub(crate) compaction: Option<Compacting>,
    /// The age at which a segment with records is full.
    pub(crate) segment_ms: Option<i64>,
    max_batch_bytes: usize,
    codec: Option<u16>,
    uses_append_time: bool,
    /// How far a record's time may be behind the gateway's, and ahead of it.
    max_behind_ms: i64,
    max_ahead_ms: i64,
}

/// The settings of compaction.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Compacting {
    pub(crate) delete_retention_ms: i64,
    pub(crate) min_lag_ms: i64,
    pub(crate) max_lag_ms: i64,
    pub(crate) min_dirty_ratio: f64,
}

impl Settings {
    /// Checks settings that have Kafka's names.
    ///
    /// # Errors
    /// [`Code::InvalidConfig`], with the name and the reason, or [`Code::InvalidPartitions`].
    pub fn new(partitions: i32, given: Given) -> Result<Settings> {
        let given = given.into_iter().map(|(name, value)| normalize(&name, &value).map(|value| (name, value)));
        let given: Given = given.collect::<Result<_>>()?;
        let text = |name: &str| value_of(&given, name);
        let number = |name: &str| text(name).parse::<i64>().expect("it was checked");

        let deletes = text(CLEANUP_POLICY).contains("delete");
        let limit = |name: &str| u64::try_from(number(name)).ok().filter(|_| deletes);
        let mut config = Config::new(partitions, limit(RETENTION_MS), limit(RETENTION_BYTES));
        if given.contains_key(SEGMENT_BYTES) {
            config.segment_bytes = number(SEGMENT_BYTES) as u64;
        }
        config.check()?;

        let compacting = Compacting {
            delete_retention_ms: number("delete.retention.ms"),
            min_lag_ms: number("min.compaction.lag.ms"),
            max_lag_ms: number("max.compaction.lag.ms"),
            min_dirty_ratio: text("min.cleanable.dirty.ratio").parse().expect("it was checked"),
        };
        if compacting.min_lag_ms > compacting.max_lag_ms {
            return Err(Error::new(Code::InvalidConfig, "min.compaction.lag.ms exceeds max.compaction.lag.ms"));
        }

        let compaction = text(CLEANUP_POLICY).contains("compact").then_some(compacting);
        let segment_ms = number(SEGMENT_MS).min(compaction.map_or(i64::MAX, |compacting| compacting.max_lag_ms));
        let max_difference_ms = number("message.timestamp.difference.max.ms");
        Ok(Settings {
            config,
            deletes,
            compaction,
            segment_ms: (segment_ms < i64::MAX).then_some(segment_ms),
            max_batch_bytes: number("max.message.bytes") as usize,
            codec: CODECS.iter().position(|codec| *codec == text("compression.type")).map(|codec| codec as u16),
            uses_append_time: text("message.timestamp.type") == "LogAppendTime",
            max_behind_ms: number("message.timestamp.before.max.ms").min(max_difference_ms),
            max_ahead_ms: number("message.timestamp.after.max.ms").min(max_difference_ms),
            given,
        })
    }

    /// From the two parts of `topic.json`.
    pub(crate) fn of_stored(config: &Config, mut given: Given) -> Result<Settings> {
        config.check()?;
        let usual = Config::new(config.partitions, config.retention_ms, config.retention_bytes);
        let numbers = [
            (RETENTION_MS, config.retention_ms),
            (RETENTION_BYTES, config.retention_bytes),
            (SEGMENT_BYTES, (usual != *config).then_some(config.segment_bytes)),
        ];
        for (name, number) in numbers {
            given.extend(number.map(|number| (name.into(), number.min(i64::MAX as u64).to_string())));
        }
        Settings::new(config.partitions, given)
    }

    /// The settings that [`Settings::config`] does not hold.
    pub(crate) fn beyond_config(&self) -> Given {
        let is_held =
            |name: &str| name == SEGMENT_BYTES || self.deletes && [RETENTION_MS, RETENTION_BYTES].contains(&name);
        self.given.clone().into_iter().filter(|(name, _)| !is_held(name)).collect()
    }

    /// The partitions, and the retention that applies.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// The settings that were given, as opposed to the defaults.
    pub fn given(&self) -> &Given {
        &self.given
    }

    /// Whether only the latest record of each key is kept.
    pub fn is_compacted(&self) -> bool {
        self.compaction.is_some()
    }

    pub(crate) fn skips_after_failover(&self) -> bool {
        value_of(&self.given, FAILOVER_SKIP) == "true"
    }

    /// Every setting with its value.
    pub fn all(&self) -> impl Iterator<Item = (&'static str, String)> {
        KNOWN.iter().map(|(name, ..)| match *name {
            SEGMENT_BYTES => (*name, self.config.segment_bytes.to_string()),
            _ => (*name, value_of(&self.given, name).to_string()),
        })
    }

    /// How often a partition's segments are looked at. `None` if they are only ever appended to.
    pub(crate) fn upkeep_interval_ms(&self) -> Option<u64> {
        const COMPACTION_PERIOD_MS: i64 = 150_000;
        let of_compaction = self.compaction.iter().flat_map(|compacting| {
            [COMPACTION_PERIOD_MS, compacting.delete_retention_ms, compacting.min_lag_ms].into_iter()
        });
        let periods = of_compaction.filter(|ms| *ms > 0).chain(self.segment_ms).map(i64::unsigned_abs);
        let periods = periods.chain(self.config.retention_ms).chain(self.config.retention_bytes.map(|_| u64::MAX));
        periods.min().map(|period_ms| (period_ms / 10).clamp(1000, 60_000))
    }

    /// Whether [`Settings::admit`] compresses the batch.
    pub(crate) fn recompresses(&self, batch: &Batch) -> bool {
        self.codec.is_some_and(|codec| codec != batch.attributes & CODEC_BITS)
    }

    /// A producer's batch as the topic stores it.
    pub(crate) fn admit(&self, mut batch: Batch, summary: Summary, now_ms: i64) -> Result<Batch> {
        if self.is_compacted() && summary.lacks_key {
            return Err(Error::new(Code::InvalidRecord, "the topic is compacted, so each record needs a key"));
        }

        self.check_size(&batch)?;
        if let Some(codec) = self.codec.filter(|_| self.recompresses(&batch)) {
            batch = batch.recompressed(codec)?;
            self.check_size(&batch)?;
        }

        if self.uses_append_time {
            return batch.appended_at(now_ms);
        }
        let is_early = now_ms.saturating_sub(summary.min_timestamp) > self.max_behind_ms;
        if is_early || summary.max_timestamp.saturating_sub(now_ms) > self.max_ahead_ms {
            let why = "a record's time is further from now than the topic's message.timestamp settings allow";
            return Err(Error::new(Code::InvalidTimestamp, why));
        }
        Ok(batch)
    }

    fn check_size(&self, batch: &Batch) -> Result<()> {
        if batch.bytes().len() <= self.max_batch_bytes {
            return Ok(());
        }
        let why =
            format!("the batch has {} bytes, and max.message.bytes is {}", batch.bytes().len(), self.max_batch_bytes);
        Err(Error::new(Code::MessageTooLarge, why))
    }
}

/// Refuses a name that no topic has.
pub fn check_name(name: &str) -> Result<()> {
    kind_of(name).map(drop)
}

/// Whether a setting's value is a list, to which items can be added.
pub(crate) fn is_list(name: &str) -> bool {
    name == CLEANUP_POLICY || name.ends_with(".throttled.replicas")
}

/// The value of a known setting.
pub(crate) fn value_of<'a>(given: &'a Given, name: &str) -> &'a str {
    let default = match name {
        SEGMENT_MS if value_of(given, CLEANUP_POLICY).contains("compact") => COMPACTED_SEGMENT_MS,
        _ => KNOWN.iter().find(|(known, ..)| *known == name).map_or("", |(_, default, _)| default),
    };
    given.get(name).map_or(default, String::as_str)
}

fn kind_of(name: &str) -> Result<&'static Kind> {
    let kind = KNOWN.iter().find(|(known, ..)| *known == name).map(|(.., kind)| kind);
    let why = || format!("a topic has no setting {name:.100}: `weft stream show TOPIC --all-settings` lists them");
    kind.ok_or_else(|| Error::new(Code::InvalidConfig, why()))
}

fn normalize(name: &str, value: &str) -> Result<String> {
    let value = value.trim();
    let normal = match kind_of(name)? {
        Number(min, max) => {
            let number = value.parse().ok().filter(|number| (*min..=*max).contains(number));
            let range = if *max == i64::MAX { format!("of at least {min}") } else { format!("from {min} to {max}") };
            number.map(|number: i64| number.to_string()).ok_or(format!("a whole number {range}"))
        }
        Ratio => {
            let ratio = value.parse().ok().filter(|ratio| (0.0..=1.0).contains(ratio));
            ratio.map(|_: f64| value.to_string()).ok_or("a number from 0 to 1".into())
        }
        Choice([only]) if !only.eq_ignore_ascii_case(value) => {
            Err(format!("{only}, since Weft supports no other value"))
        }
        Choice(choices) => {
            let choice = choices.iter().find(|choice| choice.eq_ignore_ascii_case(value));
            choice.map(ToString::to_string).ok_or(choices.join(" or "))
        }
        Policy => policy(value).ok_or("delete, compact, or compact,delete".into()),
        Any if value.len() <= MAX_VALUE_BYTES => Ok(value.into()),
        Any => Err(format!("at most {MAX_VALUE_BYTES} bytes")),
    };
    normal.map_err(|expected| Error::new(Code::InvalidConfig, format!("{name}={value:.100}: expected {expected}")))
}

fn policy(value: &str) -> Option<String> {
    let mut parts: Vec<_> = value.trim_matches(['[', ']']).split(',').map(|part| part.trim().to_lowercase()).collect();
    parts.sort();
    parts.dedup();
    parts.iter().all(|part| part == "compact" || part == "delete").then(|| parts.join(","))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::records;

    pub(crate) fn settings(text: &str) -> Result<Settings> {
        let pairs = text.split(';').filter_map(|pair| pair.split_once('='));
        Settings::new(1, pairs.map(|(name, value)| (name.into(), value.into())).collect())
    }

    fn admit(text: &str, key: Option<&'static str>) -> Result<Batch> {
        let batch = Batch::of_pairs(&[(key.map(Into::into), Some(vec![7; 2000].into()))], 5000, None)?;
        let (batch, summary) = Batch::checked(batch.bytes().clone())?;
        settings(text)?.admit(batch, summary, 9000)
    }

    #[test]
    fn what_is_described_can_be_given_back() {
        for text in ["", "cleanup.policy=compact;retention.ms=5", "retention.bytes=8192", "segment.bytes=2048"] {
            let first = settings(text).unwrap();
            let stored = Settings::of_stored(first.config(), first.beyond_config()).unwrap();
            let again = Settings::new(1, first.all().map(|(name, value)| (name.into(), value)).collect()).unwrap();

            assert_eq!(stored, first);
            assert!(again.all().eq(first.all()) && again.config == first.config, "{text}");
        }
    }

    #[test]
    fn retention_applies_only_with_the_policy_delete() {
        let retention =
            |policy| settings(&format!("retention.ms=5;cleanup.policy={policy}")).unwrap().config.retention_ms;
        assert_eq!(["compact", "Delete, compact", "[compact,delete]"].map(retention), [None, Some(5), Some(5)]);
    }

    #[test]
    fn a_refusal_names_the_setting() {
        for text in
            ["retention.ms=1h", "cleanup.policy=", "remote.storage.enable=true", "max.message.bytes=99999999", "x=1"]
        {
            let name = text.split('=').next().unwrap();
            assert!(settings(text).unwrap_err().to_string().contains(name), "{text}");
        }
    }

    #[test]
    fn a_batch_meets_the_settings_of_its_topic() {
        let refusal = |text, key| admit(text, key).unwrap_err().code();
        assert_eq!(refusal("cleanup.policy=compact", None), Code::InvalidRecord);
        assert_eq!(refusal("max.message.bytes=1000", None), Code::MessageTooLarge);
        assert_eq!(refusal("message.timestamp.before.max.ms=3999", None), Code::InvalidTimestamp);

        for codec in &CODECS[1..] {
            let batch =
                admit(&format!("compression.type={codec};message.timestamp.type=LogAppendTime"), Some("k")).unwrap();
            let record = records::decode(&batch).unwrap().next().unwrap().unwrap();
            assert!(batch.is_intact() && batch.bytes().len() < 300, "{codec}");
            assert_eq!((record.timestamp_ms, record.value.unwrap().len()), (9000, 2000));
        }
    }
}
