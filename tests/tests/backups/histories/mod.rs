//! Plays random histories of writes, backups, pruning, restarts, copies of hosts and damaged files on real hosts.
//!
//! Two rules must hold. The first check that begins after some damage reports it. And whatever `backup list` offers after
//! a check restores to the rows that a model has for that index.
//!
//! A failure prints its history. `BACKUP_SEED=N` begins with that one, and `BACKUP_SEEDS=N` plays more. A seed decides
//! the steps but not the timing, so a failure may take several attempts to come back.

mod drill;
mod model;
mod player;
mod script;
mod store;

use anyhow::{Context, Result};

use self::player::Player;

const FIRST_SEED: u64 = 3;
const SEEDS: u64 = 1;

fn number_from_environment(name: &str, default: u64) -> Result<u64> {
    std::env::var(name).map_or(Ok(default), |text| text.parse().with_context(|| format!("{name} is no number")))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_is_reported_by_the_next_check_and_what_is_offered_then_restores_to_the_right_rows() -> Result<()> {
    let first = number_from_environment("BACKUP_SEED", FIRST_SEED)?;
    for seed in first..first + number_from_environment("BACKUP_SEEDS", SEEDS)? {
        // The output is shown if the test fails, also if it hangs or panics.
        println!("seed {seed}");
        let played = Box::pin(Player::play(seed)).await;
        played.with_context(|| format!("the history has failed; repeat it with BACKUP_SEED={seed} BACKUP_SEEDS=1"))?;
    }
    Ok(())
}
