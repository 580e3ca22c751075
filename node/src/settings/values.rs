//! Parsers for human-readable sizes, durations and addresses, for the settings file and the command line.

use std::time::Duration;

use bytesize::ByteSize;

pub use weft_proto::link::{DEFAULT_PORT, with_port};

/// Parses a size in bytes. `G`, `Gi` and `GiB` count in powers of 1024, and `GB` in powers of 1000.
///
/// # Errors
/// It is not a size; the message gives examples.
pub fn size(text: &str) -> Result<u64, String> {
    let text = text.trim();
    let suffix = if text.ends_with(|unit: char| "kmgtp".contains(unit.to_ascii_lowercase())) { "i" } else { "" };
    match format!("{text}{suffix}").parse::<ByteSize>() {
        // The library saturates.
        Ok(size) if i64::try_from(size.as_u64()).is_ok() => Ok(size.as_u64()),
        _ => Err(format!("{text:?} is not a size such as 4096, 500GiB or 500 GB")),
    }
}

/// Parses a duration, such as `5min`, `1h30m` or `1 hour`. A bare number counts in `unit`.
///
/// # Errors
/// It is not a duration; the message gives examples.
pub fn duration(text: &str, unit: Duration) -> Result<Duration, String> {
    let text = text.trim();
    let parsed = match text.parse::<u32>() {
        Ok(count) => unit.checked_mul(count),
        // The library reads `5M` as months, but the user may mean minutes.
        Err(_) if text.ends_with('M') => None,
        Err(_) => humantime::parse_duration(&text.to_lowercase()).ok(),
    };
    parsed.ok_or_else(|| format!("{text:?} is not a duration such as 30s, 5min, 1h30m or \"1 hour\""))
}

/// Converts a value with its own unit to the unit that the key's name ends in. `None` for keys without a unit.
pub(super) fn in_unit_of(key: &str, text: &str) -> Option<Result<u64, String>> {
    let nanos = |unit: Duration| duration(text, unit).map(|value| (value.as_nanos(), unit.as_nanos()));
    let mib = |text: &str| match text.trim().parse::<u32>() {
        Ok(count) => Ok(count.into()),
        Err(_) => size(text).map(|bytes| bytes.div_ceil(1 << 20)),
    };
    let time = match key {
        _ if key.ends_with("_mib") => return Some(mib(text)),
        _ if key.ends_with("_mib_s") => return Some(mib(text.trim().trim_end_matches("/s"))),
        _ if key.ends_with("_ms") => nanos(Duration::from_millis(1)),
        _ if key.ends_with("_s") => nanos(Duration::from_secs(1)),
        _ => return None,
    };
    Some(time.map(|(value, unit)| u64::try_from(value.div_ceil(unit)).unwrap_or(u64::MAX)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn sizes() {
        for text in ["500G", "500g", "500Gi", "500GiB", "500 GiB", " 500 G "] {
            assert_eq!(size(text), Ok(500 << 30), "{text}");
        }
        for text in ["500GB", "500 GB", "500gb", "0.5TB", "500000000000"] {
            assert_eq!(size(text), Ok(500_000_000_000), "{text}");
        }
        for bad in ["", "G", "-1", "1X", "nan", "inf", "1e30", "1,5G", "99999999PB"] {
            assert!(size(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn durations() {
        for (text, seconds) in [("7", 7), ("5m", 300), ("5min", 300), ("1h30m", 5400), ("1 Hour", 3600), ("1.5h", 5400)]
        {
            assert_eq!(duration(text, SECOND), Ok(SECOND * seconds), "{text}");
        }
        for bad in ["", "5x", "-1s", "5M", "h"] {
            assert!(duration(bad, SECOND).is_err(), "{bad}");
        }
    }

    #[test]
    fn addresses() {
        for (text, addr) in [("a", "a:7"), (" a:1 ", "a:1"), ("::1", "[::1]:7"), ("[::1]", "[::1]:7"), ("", "")] {
            assert_eq!(with_port(text, 7), addr);
        }
    }

    proptest! {
        #[test]
        fn no_text_panics(text in "[0-9]{0,24}[ .:eä]{0,2}[0-9]{0,12}(y|ns|weeks|GB|p|i|\\PC){0,2}") {
            for key in ["a_ms", "a_s", "a_mib", "a_mib_s"] {
                prop_assert!(in_unit_of(key, &text).is_some());
            }
        }
    }
}
