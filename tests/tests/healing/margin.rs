//! How many more failures a cluster can take, and the conditions when that margin shrinks.

use std::fs;

use telegraft_proto::v1::{Margin, Severity};

use super::{
    replicas::{create, until_voters},
    *,
};

/// The kinds of conditions that this file is about.
const KINDS: [&str; 4] = ["no_majority", "no_margin", "margin_reduced", "host_lost"];

/// What one host says of the margin.
#[derive(Debug)]
struct Report {
    margin: Margin,
    /// The messages of its conditions of the [`KINDS`].
    messages: String,
}

/// Waits until the host `id` has exactly these conditions of the [`KINDS`], and its margin is as `wanted`.
async fn until_reported(
    cluster: &Cluster,
    id: u64,
    expected: &[(&str, Severity)],
    wanted: impl Fn(&Margin) -> bool,
) -> Result<Report> {
    until("the margin", 2 * PATIENCE, async || report_of(cluster, id, expected, &wanted).await).await
}

/// Like [`until_reported`], but asks only once.
async fn report_of(
    cluster: &Cluster,
    id: u64,
    expected: &[(&str, Severity)],
    wanted: impl Fn(&Margin) -> bool,
) -> Result<Report> {
    let status = cluster.client(id)?.status(false).await?;
    let margin = status.margin.context("no margin")?;
    let mut conditions = status.conditions.unwrap_or_default().conditions;
    conditions.retain(|condition| KINDS.contains(&condition.kind.as_str()));
    let found: Vec<_> = conditions.iter().map(|condition| (condition.kind.as_str(), condition.severity())).collect();
    ensure!(found == expected && wanted(&margin), "{margin:?}, {conditions:?}");
    Ok(Report { margin, messages: conditions.iter().map(|condition| condition.message.as_str()).collect() })
}

/// Adds a host to three, and waits until it runs `main`.
async fn add_fourth_host(cluster: &mut Cluster) -> Result<()> {
    let id = cluster.join(1)?;
    until("the new host", PATIENCE, async || cluster.machine(id).await.map(drop)).await?;
    until_status(cluster, 1, true, "").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_host_that_fails_shrinks_the_margin_until_the_directory_has_no_majority() -> Result<()> {
    let mut cluster = start_in_zones(Plan::default(), "1h", "abc").await?;
    until_reported(&cluster, 1, &[], |margin| margin.hosts == 1 && margin.zones == Some(1)).await?;

    cluster.kill(3)?;
    let no_margin = [("no_margin", Severity::Error)];
    let report = until_reported(&cluster, 1, &no_margin, |margin| margin.hosts == 0 && margin.zones == Some(0)).await?;
    ensure!(report.margin.weakest_machines == ["the directory", "main"], "{report:?}");
    until_status(&cluster, 1, false, "one more failure stops the writes of the directory, main").await?;

    cluster.kill(2)?;
    let no_majority = [("no_majority", Severity::Critical)];
    until_reported(&cluster, 1, &no_majority, |margin| margin.machines_without_majority == 2).await?;

    cluster.start_host(2).await?;
    cluster.start_host(3).await?;
    until_reported(&cluster, 1, &[], |margin| margin.hosts == 1).await?;
    until_status(&cluster, 1, true, "").await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_without_a_replica_reports_a_machine_whose_hosts_are_all_down() -> Result<()> {
    let mut cluster = start_in_zones(Plan::default(), "1h", "aab").await?;
    // Two of three voters share a zone.
    until_reported(&cluster, 1, &[], |margin| margin.hosts == 1 && margin.zones == Some(0)).await?;
    let [only_host] = create(&cluster, "solo", 1).await?[..] else { anyhow::bail!("more than one voter") };
    let observer = only_host % 3 + 1;
    // A single replica is the operator's choice.
    until_reported(&cluster, observer, &[], |margin| margin.hosts == 0 && margin.weakest_machines == ["solo"]).await?;
    until_status(&cluster, observer, true, "").await?;

    cluster.kill(only_host)?;
    let expected = [("no_majority", Severity::Critical), ("no_margin", Severity::Error)];
    let report = until_reported(&cluster, observer, &expected, |margin| margin.machines_without_majority == 1).await?;
    ensure!(report.messages.contains("no host of the machine solo is connected"), "{report:?}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_healed_cluster_has_its_margin_again_and_only_warns_of_the_lost_host() -> Result<()> {
    let mut cluster = start(Plan::default(), "1s").await?;
    create(&cluster, "shop", 3).await?;
    add_fourth_host(&mut cluster).await?;
    let lost = 3;
    run(&cluster, 1, "cluster healing pause").await?.json()?;
    cluster.kill(lost)?;
    until_reported(&cluster, 1, &[("no_margin", Severity::Error)], |margin| margin.zones.is_none()).await?;

    until("healing", PATIENCE, async || run(&cluster, 1, "cluster healing resume").await?.json()).await?;
    until_voters(&cluster, "shop", |now| now.len() == 3 && !now.contains(&lost)).await?;
    // Only the directory's leader reports a loss, and that may change.
    until("a report of only the loss", 2 * PATIENCE, async || {
        for id in cluster.live() {
            if report_of(&cluster, id, &[("host_lost", Severity::Warning)], |margin| margin.hosts == 1).await.is_ok() {
                return Ok(());
            }
        }
        anyhow::bail!("no host reports only the loss, with a margin of one host")
    })
    .await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_cannot_start_takes_the_margin_although_its_host_is_up() -> Result<()> {
    let mut cluster = start(Plan::default(), "1h").await?;
    create(&cluster, "shop", 3).await?;
    cluster.kill(3)?;
    let folder = cluster.host(3)?.data_dir().join("machines/2");
    fs::remove_dir_all(&folder)?;
    fs::write(&folder, "")?;
    cluster.start_host(3).await?;
    let no_margin = [("no_margin", Severity::Error)];
    until_reported(&cluster, 3, &no_margin, |margin| margin.weakest_machines == ["shop"]).await?;
    until_status(&cluster, 1, false, "one more failure stops the writes of shop, which cannot rely on host 3").await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drained_host_may_stop_without_taking_the_margin() -> Result<()> {
    let mut cluster = start(Plan::default(), "1h").await?;
    add_fourth_host(&mut cluster).await?;
    run(&cluster, 1, "cluster drain 3 --timeout 30s").await?.json()?;
    cluster.kill(3)?;
    until("host 3 to be missed", PATIENCE, async || {
        let peers = cluster.machine(1).await?.peers;
        ensure!(peers.iter().any(|peer| peer.host_id == 3 && !peer.connected), "{peers:?}");
        Ok(())
    })
    .await?;
    until_reported(&cluster, 1, &[], |margin| margin.hosts == 1).await?;
    cluster.passed()
}
