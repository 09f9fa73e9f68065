//! Damage to the states that are kept for rollbacks, where no other host is asked for them.

use super::*;

const ROLL_BACK: &str = "module rollback --discard-since-activation --yes";

/// Starts one host with a kept state. Returns a part of a value that only this state has.
async fn with_kept_state(conditions: &str) -> Result<(Cluster, Vec<u8>)> {
    let mut cluster = Cluster::prepare(Plan { hosts: 1, ..Plan::default() }).await?;
    cluster.host(1)?.simulate(conditions)?;
    cluster.start_all().await?;
    cluster.install(telegraft_modules::KV).await?;
    // No compression changes it.
    let mut value = vec![0; 60_000];
    fastrand::Rng::with_seed(1).fill(&mut value);
    put(&cluster, "main", &value).await?;
    let index = cluster.install(telegraft_modules::GREETINGS).await?.index;
    crate::states::until_kept(&cluster, index).await?;
    let update = ["--json", "sql", "--write", "UPDATE pairs SET value = zeroblob(60000)"];
    at(cluster.client(1)?, &update).await?.json()?;
    cluster.wait_until_applied().await?;
    Ok((cluster, value[30_000..30_016].to_vec()))
}

async fn damage(cluster: &Cluster, part: &[u8]) -> Result<()> {
    ensure!(flip_in_place(&machine_folder(cluster, 1)?.join("states/chunks-1"), part)?);
    let refused = at(cluster.client(1)?, &ROLL_BACK.split(' ').collect::<Vec<_>>()).await?;
    ensure!(refused.code == 1 && refused.stderr.contains("damaged or lost on this host"), "{refused:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_replica_gives_up_a_damaged_kept_state_and_keeps_its_data() -> Result<()> {
    let (mut cluster, part) = with_kept_state("check_interval_ms = 200").await?;
    for _ in 0..3 {
        succeed(&cluster, 1, "machine limits --set rows=1234").await?;
        succeed(&cluster, 1, "machine snapshot").await?;
    }
    damage(&cluster, &part).await?;
    cluster.host(1)?.until_logged("the state is copied without it").await?;
    succeed(&cluster, 1, "machine limits --set rows=4321").await?;
    succeed(&cluster, 1, "machine snapshot").await?;
    ensure!(metric(&cluster, 1, "telegraft_machines_damaged").await? == 0);
    cluster.wait_for_agreement().await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_kept_state_that_is_rebuilt_from_the_log_does_not_share_its_damaged_chunk_again() -> Result<()> {
    let (mut cluster, part) = with_kept_state("").await?;
    damage(&cluster, &part).await?;
    succeed(&cluster, 1, "machine rebuild").await?;
    cluster.wait_for_agreement().await?;
    // This waits until the state is written.
    succeed(&cluster, 1, "machine snapshot").await?;
    succeed(&cluster, 1, ROLL_BACK).await?;
    cluster.passed()
}
