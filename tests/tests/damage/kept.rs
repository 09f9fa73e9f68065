//! Damage to the states that are kept for rollbacks.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_kept_state_is_repaired_from_another_replica_or_given_up() -> Result<()> {
    for hosts in [3, 1] {
        let mut cluster = Cluster::start_with(Plan { hosts, ..Plan::default() }).await?;
        cluster.install(telegraft_modules::KV).await?;
        put(&cluster, "main", b"an old value").await?;
        let name = format!("kept-{}.db", cluster.install(telegraft_modules::GREETINGS).await?.index);
        for _ in 0..3 {
            succeed(&cluster, 1, "machine limits --set rows=1234").await?;
            succeed(&cluster, 1, "machine snapshot").await?;
        }
        ensure!(flip_in_place(&machine_folder(&cluster, 1)?.join(name), b"an old value")?);
        let rollback = ["module", "rollback", "--discard-since-activation", "--yes"];
        let refused = at(cluster.client(1)?, &rollback).await?;
        ensure!(refused.code == 1 && refused.stderr.contains("damaged or lost on this host"), "{refused:?}");

        succeed(&cluster, 1, "machine limits --set rows=4321").await?;
        succeed(&cluster, 1, "machine snapshot").await?;
        ensure!(metric(&cluster, 1, "telegraft_machines_damaged").await? == u64::from(hosts > 1));
        if hosts > 1 {
            succeed(&cluster, 1, &rollback.join(" ")).await?;
        }
        cluster.wait_for_agreement().await?;
        cluster.passed()?;
    }
    Ok(())
}
