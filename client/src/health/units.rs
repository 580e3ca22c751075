//! Human-readable sizes and durations, shared with the `weft` binary. Not a stable API.

/// Bytes in units of 1024, three digits: `12 B`, `1.5 KiB`, `340 MiB`.
pub fn bytes(bytes: u64) -> String {
    const UNITS: [&str; 6] = ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    if bytes < 1024 {
        return format!("{bytes} B");
    }

    let mut value = bytes as f64 / 1024.0;
    let mut unit = 0;
    while value >= 1023.95 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }

    if value < 99.95 { format!("{value:.1} {}", UNITS[unit]) } else { format!("{value:.0} {}", UNITS[unit]) }
}

/// A duration in its two largest units: `3d 4h`, `12m 5s`, `0s`.
pub fn millis(ms: u64) -> String {
    let s = ms / 1000;
    let days = s / 86_400;
    let hours = s / 3600 % 24;
    let minutes = s / 60 % 60;
    let seconds = s % 60;

    match (days, hours, minutes) {
        (0, 0, 0) => format!("{seconds}s"),
        (0, 0, _) => format!("{minutes}m {seconds}s"),
        (0, _, _) => format!("{hours}h {minutes}m"),
        _ => format!("{days}d {hours}h"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_sizes() {
        for (given, shown) in [
            (0, "0 B"),
            (1023, "1023 B"),
            (1024, "1.0 KiB"),
            (1536, "1.5 KiB"),
            (340 << 20, "340 MiB"),
            ((1 << 30) - 1, "1.0 GiB"),
            (u64::MAX, "16.0 EiB"),
        ] {
            assert_eq!(bytes(given), shown);
        }
    }

    #[test]
    fn formats_durations() {
        for (given, shown) in [(0, "0s"), (61_000, "1m 1s"), (3_600_000, "1h 0m"), (273_600_000, "3d 4h")] {
            assert_eq!(millis(given), shown);
        }
    }
}
