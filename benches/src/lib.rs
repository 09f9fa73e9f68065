//! Benchmarks are in `benches/`: `cargo bench --workspace --bench commit_path` times the parts of the
//! commit path, `--bench step_times` the most expensive SQL, `--bench turn_order` the orders of a
//! turn's inputs.

#![forbid(unsafe_code)]
