//! Timestamps as plain values. This crate never reads a clock.

/// Wall-clock time: seconds since 1970 (negative before) and nanoseconds below one billion.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Timestamp {
    /// Seconds since 1970-01-01T00:00:00Z.
    pub secs: i64,
    /// 0 to 999,999,999.
    pub nanos: u32,
}

/// Clocks that differ by no more than this many seconds agree. A larger step back is the correction of a wrong clock.
pub const MAX_SKEW_S: i64 = 60;

impl Timestamp {
    /// The start of 2025. A clock that shows less has not been set.
    pub const EARLIEST: Timestamp = Timestamp { secs: 1_735_689_600, nanos: 0 };

    /// Whether it is later than `now` by more than [`MAX_SKEW_S`], so that one of the two clocks was wrong.
    pub fn is_ahead_of(self, now: Timestamp) -> bool {
        self.secs > now.secs.saturating_add(MAX_SKEW_S)
    }

    /// The earlier of this time and the one that a clock shows, unless that clock has not been set.
    #[must_use]
    pub fn capped_by_clock(self, shown: Timestamp) -> Timestamp {
        if shown < Timestamp::EARLIEST { self } else { self.min(shown) }
    }

    /// The time that follows this one when the clock shows `now`. It goes back only if the clock was corrected.
    #[must_use]
    pub fn followed_by(self, now: Timestamp) -> Timestamp {
        if self.is_ahead_of(now) { now } else { self.max(now) }
    }

    /// From nanoseconds since 1970.
    pub fn from_nanos(nanos: u64) -> Timestamp {
        Timestamp { secs: (nanos / 1_000_000_000) as i64, nanos: (nanos % 1_000_000_000) as u32 }
    }

    /// From milliseconds since 1970.
    pub fn from_millis(millis: i64) -> Timestamp {
        Timestamp { secs: millis.div_euclid(1000), nanos: millis.rem_euclid(1000) as u32 * 1_000_000 }
    }

    /// Milliseconds since the epoch.
    pub fn millis(self) -> i64 {
        self.secs.saturating_mul(1000).saturating_add((self.nanos / 1_000_000).into())
    }

    /// Days since 1970-01-01, in UTC.
    pub fn days(self) -> i64 {
        self.secs.div_euclid(86_400)
    }

    /// Year, month and day in the proleptic Gregorian calendar, in UTC. The algorithm uses 400-year eras that begin on
    /// 1 March, so that the leap day is the last day of its year.
    pub fn date(self) -> (i64, i64, i64) {
        let shifted = self.days() + 719_468;
        let era = shifted.div_euclid(146_097);
        let day_of_era = shifted.rem_euclid(146_097);
        let year_of_era = (day_of_era - day_of_era / 1460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
        let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
        let shifted_month = (5 * day_of_year + 2) / 153;
        let day = day_of_year - (153 * shifted_month + 2) / 5 + 1;
        let month = if shifted_month < 10 { shifted_month + 3 } else { shifted_month - 9 };
        let year = year_of_era + era * 400 + i64::from(month <= 2);
        (year, month, day)
    }

    /// Adds a duration, saturating on overflow.
    pub fn after(self, later: std::time::Duration) -> Timestamp {
        let nanos = u64::from(self.nanos) + u64::from(later.subsec_nanos());
        let secs = i64::try_from(later.as_secs()).unwrap_or(i64::MAX);
        let carry = (nanos / 1_000_000_000) as i64;
        Timestamp { secs: self.secs.saturating_add(secs).saturating_add(carry), nanos: (nanos % 1_000_000_000) as u32 }
    }
}
