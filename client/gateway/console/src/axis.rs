//! A plot's axis, which begins and ends at round numbers.

/// Rounding the ends outwards may add one.
const USUAL_INTERVALS: f64 = 5.0;
/// A parameter whose values differ by this factor, such as a learning rate, gets a log scale.
const LOG_RATIO: f64 = 30.0;

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Scale {
    Linear,
    Log,
}

/// Evenly spaced ticks. `low` and `high` are scaled.
pub(crate) struct Axis {
    low: f64,
    high: f64,
    intervals: u8,
    scale: Scale,
}

impl Scale {
    pub(crate) fn suiting(values: &[f64]) -> Scale {
        let low = values.iter().copied().fold(f64::MAX, f64::min);
        if low > 0.0 && values.iter().any(|value| *value >= low * LOG_RATIO) { Scale::Log } else { Scale::Linear }
    }

    pub(crate) fn admits(self, value: f64) -> bool {
        self.apply(value).is_finite()
    }

    fn apply(self, value: f64) -> f64 {
        if self == Scale::Log { value.log10() } else { value }
    }

    fn invert(self, scaled: f64) -> f64 {
        if self == Scale::Log { 10f64.powf(scaled) } else { scaled }
    }
}

impl Axis {
    /// There must be a value, and the scale must admit them all.
    pub(crate) fn over(values: impl Iterator<Item = f64> + Clone, scale: Scale) -> Axis {
        let mut values = values.map(|value| scale.apply(value));
        let low = values.clone().fold(f64::MAX, f64::min);
        let high = values.clone().fold(f64::MIN, f64::max);

        let is_whole = match scale {
            Scale::Linear => values.all(|value| value.fract() == 0.0),
            Scale::Log => high - low >= 1.0,
        };
        let step = round_up((high - low) / USUAL_INTERVALS);
        let step = if is_whole { step.max(1.0) } else { step };

        let first = (low / step).floor();
        let last = (high / step).ceil();
        if low < high && (last * step - first * step).is_finite() {
            Axis { low: first * step, high: last * step, intervals: (last - first) as u8, scale }
        } else {
            Axis { low, high, intervals: u8::from(low < high), scale }
        }
    }

    /// From 0 to 1. The halves keep the differences finite.
    pub(crate) fn share(&self, value: f64) -> f64 {
        let span = self.high / 2.0 - self.low / 2.0;
        if span > 0.0 { (self.scale.apply(value) / 2.0 - self.low / 2.0) / span } else { 0.5 }
    }

    /// The share and the value of each tick, from the lowest.
    pub(crate) fn ticks(&self) -> impl DoubleEndedIterator<Item = (f64, f64)> {
        (0..=self.intervals).map(|nth| {
            let share = if self.intervals == 0 { 0.5 } else { f64::from(nth) / f64::from(self.intervals) };
            let below = self.low * (1.0 - share);
            let scaled = below + self.high * share;

            // Zero must not be labelled with its rounding error.
            (share, self.scale.invert(if scaled.abs() < below.abs() * 1e-9 { 0.0 } else { scaled }))
        })
    }
}

/// To 1, 2 or 5 times a power of ten.
fn round_up(step: f64) -> f64 {
    let unit = 10f64.powf(step.log10().floor());
    unit * [1.0, 2.0, 5.0].into_iter().find(|factor| factor * unit >= step).unwrap_or(10.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::number;

    #[test]
    fn ticks_are_round() {
        for (values, scale, expected) in [
            ([0.13, 2.43], Scale::Linear, "0 0.5 1 1.5 2 2.5"),
            ([-0.09, 0.19], Scale::Linear, "-0.1 0 0.1 0.2"),
            ([0.0, 2.0], Scale::Linear, "0 1 2"),
            ([0.7, 0.7], Scale::Linear, "0.7"),
            ([0.03, 2.0], Scale::Log, "0.01 0.1 1 10"),
        ] {
            let axis = Axis::over(values.into_iter(), scale);
            let labels: Vec<_> = axis.ticks().map(|(_, value)| number(value)).collect();

            assert_eq!(labels.join(" "), expected);
        }
        assert_eq!([0.99996, 0.00104, 0.00098, 1234567.0].map(number), ["0.99996", "0.00104", "9.8e-4", "1234567"]);
    }
}
