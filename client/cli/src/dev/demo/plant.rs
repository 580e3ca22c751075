//! The demonstration's synthetic data, and a model of it: machines fail when they run hot.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

pub(super) const HEADER: &str = "celsius,failed";

/// Lines of a temperature, and whether the machine failed.
pub(super) fn events(count: usize) -> String {
    let mut rng = SmallRng::seed_from_u64(1);
    let mut event = || {
        let celsius = rng.random_range(40..100);
        format!("{celsius},{}\n", celsius + rng.random_range(-6..=6) > 85)
    };
    (0..count).map(|_| event()).collect()
}

/// Predicts a failure above a temperature.
#[derive(Clone, Copy)]
pub(super) struct Model {
    pub(super) threshold: u32,
    pub(super) accuracy: f64,
}

/// The most accurate model so far, after each of these thresholds. `None` if the data is malformed.
pub(super) fn train(csv: &str, thresholds: impl Iterator<Item = u32>) -> Option<Vec<Model>> {
    let row = |line: &str| {
        let (celsius, failed) = line.split_once(',')?;
        Some((celsius.parse().ok()?, failed.parse().ok()?))
    };
    let rows: Vec<(u32, bool)> = csv.lines().skip(1).map(row).collect::<Option<_>>()?;

    let mut curve: Vec<Model> = Vec::new();
    for threshold in thresholds {
        let correct = rows.iter().filter(|(celsius, failed)| (*celsius > threshold) == *failed).count();
        let tried = Model { threshold, accuracy: correct as f64 / rows.len() as f64 };
        curve.push(curve.last().copied().filter(|best| best.accuracy > tried.accuracy).unwrap_or(tried));
    }
    Some(curve)
}
