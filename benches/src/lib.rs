//! Helpers of the benchmarks in `benches/`: `cargo bench --profile dist -p weft-benches`.

use std::path::Path;

use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

/// The median of some measurements.
pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Writes files of random bytes, 500 to a directory.
///
/// # Panics
/// The disk fails.
pub fn write_files(root: &Path, count: u64, size: u64, seed: u64) {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut bytes = vec![0; size as usize];
    for file in 0..count {
        let dir = root.join((file / 500).to_string());
        std::fs::create_dir_all(&dir).expect("create a directory");
        rng.fill_bytes(&mut bytes);
        std::fs::write(dir.join(file.to_string()), &bytes).expect("write a file");
    }
}
