//! Tests that `telegraft status`, its exit code and the metrics tell the same conditions.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::at,
    polling::{PATIENCE, until},
};

use super::{get, value};

/// Free disk space in MiB, above and below the limits that the test sets.
const ENOUGH: u64 = 50_000;
const FULL: u64 = 400;

fn set_free(cluster: &Cluster, id: u64, mebibytes: u64) -> Result<()> {
    cluster.host(id)?.simulate(&format!("free_bytes = {}", mebibytes << 20))
}

/// The kinds that are errors or critical in the metrics of any of these hosts.
async fn failing_in_metrics(cluster: &Cluster, hosts: &[u64]) -> Result<BTreeSet<String>> {
    let mut kinds = BTreeSet::new();
    for id in hosts {
        let page = get(cluster, *id, "/metrics").await?.body;
        for series in page.lines().filter_map(|line| line.strip_prefix("telegraft_condition{kind=\"")) {
            let (kind, rest) = series.split_once('"').context("a label without an end")?;
            if (rest.contains("\"error\"") || rest.contains("\"critical\"")) && !rest.ends_with(" 0") {
                kinds.insert(kind.to_owned());
            }
        }
    }
    Ok(kinds)
}

/// Waits until `status` and the metrics of the `running` hosts have the same failing kinds, with the `expected` ones
/// among them. If none is expected, there must be none. Returns the command's document.
async fn until_agreed(cluster: &Cluster, running: &[u64], expected: &[&str]) -> Result<Value> {
    until("status and metrics to agree", PATIENCE, async || {
        let ran = at(cluster.client(1)?, &["--json", "status"]).await?;
        let status: Value = serde_json::from_str(&ran.stdout)?;
        let conditions = status["conditions"].as_array().context("no conditions")?;
        let failing = conditions.iter().filter(|one| one["severity"] == "error" || one["severity"] == "critical");
        let failing: Vec<&Value> = failing.collect();
        ensure!(ran.code == i32::from(!failing.is_empty()) && status["ok"] == failing.is_empty(), "{ran:?}");
        ensure!(failing.is_empty() == expected.is_empty(), "{failing:?}");

        let reported = failing.iter().filter(|one| one["reported_by"].as_array().is_some_and(|ids| !ids.is_empty()));
        let kinds: BTreeSet<String> = reported.filter_map(|one| one["kind"].as_str()).map(str::to_owned).collect();
        let in_metrics = failing_in_metrics(cluster, running).await?;
        ensure!(kinds == in_metrics, "status has {kinds:?}, and the metrics have {in_metrics:?}");
        ensure!(expected.iter().all(|kind| kinds.contains(*kind)), "{kinds:?}");
        Ok(status)
    })
    .await
}

/// The first condition of a kind in the command's document.
fn condition<'a>(status: &'a Value, kind: &str) -> Result<&'a Value> {
    let mut conditions = status["conditions"].as_array().into_iter().flatten();
    conditions.find(|one| one["kind"] == kind).with_context(|| format!("no {kind} in {status}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_its_exit_code_and_the_metric_agree_during_faults_and_after_them() -> Result<()> {
    let tables = Plan::default().tables + "[disk]\nfree_alarm = \"2GiB\"\nfree_min = \"1GiB\"\n";
    let mut cluster = Cluster::prepare(Plan { tables, ..Plan::default() }).await?;
    cluster.ids().into_iter().try_for_each(|id| set_free(&cluster, id, ENOUGH))?;
    cluster.start_all().await?;
    ensure!(until_agreed(&cluster, &[1, 2, 3], &[]).await?["margin"]["hosts"] == 1);

    set_free(&cluster, 2, FULL)?;
    let first = until_agreed(&cluster, &[1, 2, 3], &["disk_full"]).await?;
    let full = condition(&first, "disk_full")?;
    ensure!(full["subject"] == "2" && full["since_us"].is_u64(), "{full}");
    let again = until_agreed(&cluster, &[1, 2, 3], &["disk_full"]).await?;
    ensure!(condition(&again, "disk_full")?["since_us"] == full["since_us"], "{again}");
    set_free(&cluster, 2, ENOUGH)?;
    until_agreed(&cluster, &[1, 2, 3], &[]).await?;

    cluster.kill(3)?;
    let status = until_agreed(&cluster, &[1, 2], &["host_unreachable", "no_margin"]).await?;
    ensure!(status["margin"]["hosts"] == 0 && condition(&status, "host_unreachable")?["subject"] == "3", "{status}");
    cluster.kill(2)?;
    until_agreed(&cluster, &[1], &["host_unreachable", "no_leader", "no_majority"]).await?;

    cluster.start_host(2).await?;
    cluster.start_host(3).await?;
    until_agreed(&cluster, &[1, 2, 3], &[]).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_and_the_metrics_list_the_controllers_of_each_host() -> Result<()> {
    let mut cluster = Cluster::prepare(Plan::default()).await?;
    cluster.start_all().await?;
    until("a step on each host", PATIENCE, async || {
        let status = at(cluster.client(1)?, &["--json", "status", "--controllers"]).await?.json()?;
        let controllers = status["controllers"].as_array().context("no controllers")?;
        let has_sampled = |one: &&Value| one["name"] == "samples" && one["last_success_us"].is_u64();
        ensure!(controllers.iter().filter(has_sampled).count() == 3, "{controllers:?}");
        Ok(())
    })
    .await?;
    let table = at(cluster.client(1)?, &["status", "--controllers"]).await?.stdout;
    let is_row = |line: &&str| line.split_whitespace().skip(1).take(2).eq(["samples", "ok"]);
    ensure!(table.lines().filter(is_row).count() == 3, "{table}");
    let page = get(&cluster, 2, "/metrics").await?.body;
    ensure!(value(&page, "telegraft_controller_last_success_timestamp_seconds{controller=\"samples\"}")? > 0.0);
    cluster.passed()
}
