//! Whether a host may stop, and when one that has started lets a rolling restart continue.

use std::fs;

use anyhow::{Context as _, Result, bail, ensure};
use telegraft_proto::v1::MachineStatus;
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::at,
    polling::{PATIENCE, until},
};

use super::{create_machine, get, put, start, until_page};

/// The readiness probe of the Helm chart.
const PROBE: &str = "/readyz?sync&timeout=3s";
const MAY_STOP: &str = "/readyz?may_stop";

async fn shop_on(cluster: &Cluster, id: u64) -> Result<MachineStatus> {
    let machines = cluster.client(id)?.status(false).await?.machines;
    machines.into_iter().find(|machine| machine.machine == "shop").with_context(|| format!("host {id} lacks the shop"))
}

/// Writes `count` values of 50 kB through host 1.
async fn fill_shop(cluster: &Cluster, count: usize) -> Result<()> {
    for key in 0..count {
        until("a write", PATIENCE, async || put(cluster.client(1)?, "shop", &key.to_string(), 50_000).await).await?;
    }
    Ok(())
}

#[test]
fn the_chart_has_the_probe_of_these_tests() {
    assert!(include_str!("../../../deploy/helm/telegraft/templates/statefulset.yaml").contains(PROBE));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_host_forbids_another_stop_and_takes_no_other_host_out_of_service() -> Result<()> {
    let mut cluster = start(Plan::default()).await?;
    create_machine(&cluster, "shop", 3).await?;
    create_machine(&cluster, "solo", 1).await?;
    until_page(&cluster, 1, MAY_STOP, 200, "pauses while one of its hosts is stopped: solo").await?;
    let answer = at(cluster.client(2)?, &["status", "--may-stop", "--json"]).await?.json()?;
    ensure!(answer["may_stop"] == true, "{answer}");
    until_page(&cluster, 1, "/readyz?may_stop=9", 404, "no host 9").await?;
    until_page(&cluster, 1, "/readyz?may_stop=soon", 400, "a host's id").await?;

    cluster.kill(3)?;
    let obstacle = "host 3 does not answer, and is a voter of the directory, main, shop";
    until_page(&cluster, 1, MAY_STOP, 503, obstacle).await?;
    let refused = at(cluster.client(1)?, &["status", "--may-stop", "2"]).await?;
    ensure!(refused.code == 1 && refused.stdout.contains(obstacle), "{refused:?}");
    until_page(&cluster, 1, "/readyz?may_stop=3", 200, "ok").await?;

    cluster.kill(2)?;
    until_page(&cluster, 1, MAY_STOP, 503, "no majority").await?;
    cluster.start_host(2).await?;
    for id in [1, 2] {
        until_page(&cluster, id, PROBE, 200, "ok").await?;
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_may_not_stop_while_the_others_reach_only_it() -> Result<()> {
    let mut cluster = Cluster::start_with(Plan { network: true, ..Plan::default() }).await?;
    until_page(&cluster, 1, MAY_STOP, 200, "ok").await?;
    // Only a group's two followers can lose their link without any other sign.
    let hub = cluster.wait_for_leader().await?.id;
    let others: Vec<u64> = cluster.ids().into_iter().filter(|id| *id != hub).collect();
    let [one, other] = others[..] else { bail!("the cluster does not have three hosts") };
    cluster.network()?.cut([(one, other), (other, one)]);
    let question = format!("{MAY_STOP}={hub}");
    until_page(&cluster, hub, &question, 503, &format!("hosts {one} and {other} cannot reach each other")).await?;

    cluster.network()?.heal();
    until_page(&cluster, hub, &question, 200, "ok").await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_is_ready_only_when_its_other_machines_have_caught_up() -> Result<()> {
    let mut cluster = start(Plan::default()).await?;
    create_machine(&cluster, "shop", 3).await?;
    cluster.kill(3)?;
    fill_shop(&cluster, 60).await?;
    let committed = shop_on(&cluster, 1).await?.commit_index;
    cluster.host_mut(3)?.start()?;
    until_page(&cluster, 3, "/readyz", 200, "ok").await?;
    let applied = shop_on(&cluster, 3).await?.applied_index;
    ensure!(applied >= committed, "the host is ready at {applied} of {committed}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_cannot_start_halts_a_rolling_restart_but_its_host_serves() -> Result<()> {
    let mut cluster = start(Plan::default()).await?;
    create_machine(&cluster, "shop", 3).await?;
    until("the replica", PATIENCE, async || shop_on(&cluster, 3).await).await?;
    cluster.kill(3)?;
    // The shop's group follows that of `main`.
    let folder = cluster.host(3)?.data_dir().join("machines/2");
    let aside = cluster.folder()?.join("aside");
    fs::rename(&folder, &aside)?;
    fs::write(&folder, "not a folder")?;
    cluster.start_host(3).await?;
    until_page(&cluster, 3, "/readyz", 200, "ok").await?;
    until_page(&cluster, 3, "/readyz?sync&timeout=1s", 503, "host 3 cannot start shop").await?;
    until_page(&cluster, 3, "/readyz?sync&machine=main", 200, "ok").await?;
    until_page(&cluster, 1, MAY_STOP, 503, "host 3 cannot start shop").await?;
    until_page(&cluster, 1, PROBE, 200, "ok").await?;

    cluster.kill(3)?;
    fs::remove_file(&folder)?;
    fs::rename(&aside, &folder)?;
    cluster.start_host(3).await?;
    until_page(&cluster, 3, PROBE, 200, "ok").await?;
    until_page(&cluster, 1, MAY_STOP, 200, "ok").await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_old_host_may_stop_only_when_every_machine_has_changed_its_engine() -> Result<()> {
    let tables = Plan::default().tables + "[snapshots]\nsend_rate_max = \"100KiB\"\n";
    let mut cluster = start(Plan { tables, ..Plan::default() }).await?;
    create_machine(&cluster, "shop", 3).await?;
    for id in [3, 2] {
        cluster.host_mut(id)?.terminate(PATIENCE)?;
        // The upgraded hosts must copy what they miss, which takes some seconds.
        fill_shop(&cluster, 8).await?;
        cluster.host_mut(id)?.upgrade_to("next");
        cluster.start_host(id).await?;
        if id == 3 {
            // The first upgraded host waits for the second, so it must not hold up the upgrade.
            until_page(&cluster, 3, PROBE, 200, "ok").await?;
        }
    }
    let (refusal, probe) = tokio::join!(
        until_page(&cluster, 1, MAY_STOP, 503, "shop to its version"),
        until("the probe to pass", PATIENCE, async || {
            ensure!(get(&cluster, 2, PROBE).await?.status == 200, "it fails");
            Ok([shop_on(&cluster, 2).await?, shop_on(&cluster, 3).await?])
        })
    );
    for shop in probe? {
        ensure!(shop.halted.is_empty(), "the probe passes while the shop moves: {}", shop.halted);
    }
    refusal?;
    until_page(&cluster, 2, MAY_STOP, 200, "ok").await?;
    cluster.passed()
}
