//! Whether a replica is intact, and agrees with the others. Owns the comparison of digests (`exchange`, `checkpoints`,
//! `schedule`) and of logs (`forks`), and the quarantine for damaged entries (`damaged_log`).

pub mod checkpoints;
pub mod damaged_log;
pub mod exchange;
pub mod forks;
pub mod log_checks;
mod schedule;
