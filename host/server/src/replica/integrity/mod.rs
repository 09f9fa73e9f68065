//! Whether a replica is intact, and agrees with the others. Owns the comparison of digests (`checkpoints`), contradictions
//! between logs (`doubts`, `forks`), and what is known of damaged data (`damage`) and entries (`damaged_log`).

pub mod checkpoints;
pub mod damage;
pub mod damaged_log;
pub mod doubts;
pub mod forks;
