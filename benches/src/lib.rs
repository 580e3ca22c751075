//! Benchmarks: `cargo bench --profile dist -p weft-benches`. They are in `benches/`; this library is empty and exists
//! only because a package needs a target.
