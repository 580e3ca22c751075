//! Parsers for addresses, lists, durations and rates.

use std::ops::RangeInclusive;
use std::time::Duration;

use weft_node::settings::values;

/// `HOST:PORT`, `HOST` for the default port, or a URL of either.
pub(super) fn address(text: &str) -> Result<String, String> {
    weft_client::parse_address(text).map_err(|error| error.to_string())
}

/// An item of a comma-separated list of addresses. Empty items pass, and [`tidy`] removes them.
pub(super) fn listed_address(text: &str) -> Result<String, String> {
    if text.trim().is_empty() { Ok(String::new()) } else { address(text) }
}

/// Removes the spaces and empty items of a list such as `a, b,`. Returns whether that emptied it.
pub(super) fn tidy(list: &mut Vec<String>) -> bool {
    let given = !list.is_empty();
    *list = list.iter().map(|item| item.trim().to_string()).filter(|item| !item.is_empty()).collect();
    given && list.is_empty()
}

/// `HOST:PORT`, or only the port for loopback.
pub(super) fn listen_address(text: &str) -> Result<String, String> {
    let (host, port) = text.trim().rsplit_once(':').unwrap_or(("", text.trim()));
    let port: u16 = port.parse().map_err(|_| "expected HOST:PORT, such as 127.0.0.1:8000")?;
    Ok(format!("{}:{port}", if host.is_empty() { "127.0.0.1" } else { host }))
}

/// From a second to ten years.
pub(super) fn duration(text: &str) -> Result<Duration, String> {
    seconds(1..=3650 * 86_400)(text).map(|seconds| Duration::from_secs(seconds.into()))
}

/// As [`duration`], where a bare number would be ambiguous.
pub(super) fn lifetime(text: &str) -> Result<Duration, String> {
    match text.trim() {
        number if number.parse::<f64>().is_ok() => Err(format!("give a unit, as in {number}h or {number}d")),
        _ => duration(text),
    }
}

/// A duration in whole seconds.
pub(super) fn seconds(range: RangeInclusive<u32>) -> impl Fn(&str) -> Result<u32, String> + Clone {
    move |text| count(text, Duration::from_secs(1), "seconds", &range)
}

/// Up to ten years, in seconds; 0 for `none`.
pub(super) fn seconds_or_none(text: &str) -> Result<u32, String> {
    match text.trim().to_ascii_lowercase().as_str() {
        "none" | "0" => Ok(0),
        number if number.parse::<f64>().is_ok() => Err(format!("give a unit, as in {number}h or {number}d")),
        _ => seconds(1..=3650 * 86_400)(text),
    }
}

/// The lifetime of a credential in whole days.
pub(super) fn days(text: &str) -> Result<u32, String> {
    count(text, Duration::from_secs(86_400), "days", &(1..=3650))
}

fn count(text: &str, unit: Duration, name: &str, range: &RangeInclusive<u32>) -> Result<u32, String> {
    let count = u32::try_from(values::duration(text, unit)?.as_secs() / unit.as_secs());
    count.ok().filter(|count| range.contains(count)).ok_or_else(|| format!("must be in {range:?} {name}"))
}

/// A size of at least 1 MiB. A smaller one is most likely a number without its unit.
pub(super) fn size(text: &str) -> Result<u64, String> {
    Some(values::size(text)?)
        .filter(|bytes| *bytes >= 1 << 20)
        .ok_or_else(|| "must be at least 1MiB; give a unit, as in 20G".into())
}

/// As [`size`], or 0.
pub(super) fn size_or_zero(text: &str) -> Result<u64, String> {
    if text.trim() == "0" { Ok(0) } else { size(text) }
}

/// From 0 to ten years, in seconds.
pub(super) fn age(text: &str) -> Result<u32, String> {
    match text.trim() {
        "0" => Ok(0),
        number if number.parse::<f64>().is_ok() => Err(format!("give a unit, as in {number}h or {number}d")),
        _ => seconds(0..=3650 * 86_400)(text),
    }
}

/// A rate in MiB/s, which is also the unit of a bare number.
pub(super) fn mib_per_second(text: &str) -> Result<u64, String> {
    let text = text.trim().trim_end_matches("/s");
    let mib = text.parse().or_else(|_| values::size(text).map(|bytes| bytes.div_ceil(1 << 20)))?;
    if (1..=1_000_000).contains(&mib) { Ok(mib) } else { Err("must be in 1..=1000000 MiB/s".into()) }
}
