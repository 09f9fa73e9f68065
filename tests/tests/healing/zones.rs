//! The comparison of the placement with its goal.

use telegraft_tests::http;

use super::{
    replicas::{create, until_audited, until_voters},
    *,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_machine_that_was_created_without_a_zone_is_reported_and_gets_a_replica_there() -> Result<()> {
    let mut cluster = start_in_zones(Plan { hosts: 5, ..Plan::default() }, "2s", "abcab").await?;
    // The pause keeps host 3 from being lost, after which it would be owed replicas anyway.
    run(&cluster, 1, "cluster healing pause").await?.json()?;
    cluster.kill(3)?;
    until_status(&cluster, 1, false, "cannot be reached").await?;
    until_written(&cluster, 1, "main", "without-c").await?;
    ensure!(create(&cluster, "shop", 3).await? == [1, 2, 4]);
    cluster.start_host(3).await?;
    until_status(&cluster, 1, true, "in one zone, whose loss would stop shop.").await?;
    let metrics = http::get(cluster.host(1)?.addresses().http, "/metrics").await?.body;
    ensure!(metrics.contains("telegraft_machines_in_one_zone 1\n"));

    run(&cluster, 1, "cluster healing resume").await?.json()?;
    until_voters(&cluster, "shop", |now| now.contains(&2) && now.contains(&3)).await?;
    until_audited(&cluster, 1, &["because host 3 is in another zone"]).await?;
    ensure!(!run(&cluster, 2, "status").await?.stdout.contains("in one zone"));
    cluster.kill(1)?;
    cluster.kill(4)?;
    until_written(&cluster, 2, "shop", "without-zone-a").await?;
    cluster.passed()
}
