//! `/livez`, `/readyz` with its parameters, and `grpc.health.v1` for single machines.

use tonic_health::pb::{HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient};

use super::*;

async fn until_page(cluster: &Cluster, id: u64, path: &str, status: u16, part: &str) -> Result<String> {
    until(path, PATIENCE, async || {
        let page = get(cluster, id, path).await?;
        ensure!(page.status == status && page.body.contains(part), "{page:?}");
        Ok(page.body)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readiness_lists_its_checks_and_sync_needs_a_majority() -> Result<()> {
    let mut cluster = start("", telegraft_modules::KV).await?;
    let all = until_page(&cluster, 3, "/readyz?verbose&sync&timeout=3s", 200, "").await?;
    let names = ["host", "started", "disk", "running", "log", "leader", "replicas", "module", "lag", "sync"];
    ensure!(all == names.map(|name| format!("[+]{name} ok\n")).concat() + "ok\n", "{all}");
    until_page(&cluster, 3, "/readyz?snyc", 400, "no parameter \"snyc\"").await?;
    until_page(&cluster, 3, "/readyz?sync&timeout=soon", 400, "not a duration").await?;
    until_page(&cluster, 3, "/readyz?machine=nowhere", 404, "no machine").await?;

    // A host that has missed writes has applied them when `sync` passes.
    cluster.kill(3)?;
    let mut index = 0;
    for key in 0..30 {
        index = put(&cluster, &key.to_string(), 60_000).await?;
    }
    cluster.start_host(3).await?;
    until_page(&cluster, 3, "/readyz?sync&timeout=3s", 200, "ok").await?;
    let page = get(&cluster, 3, "/metrics").await?.body;
    ensure!(value(&page, "telegraft_applied_index")? >= index as f64, "{index}\n{page}");

    cluster.kill(1)?;
    cluster.kill(2)?;
    let at_once = get(&cluster, 3, "/readyz?verbose&sync&timeout=200ms").await?;
    ensure!(at_once.status == 503 && at_once.body.contains("[-]sync failed: no majority"), "{at_once:?}");
    let later = until_page(&cluster, 3, "/readyz?verbose", 503, "[-]leader failed: no leader is known\n").await?;
    ensure!(later.contains("[+]running ok") && later.ends_with("not ready: no leader is known\n"), "{later}");
    until_page(&cluster, 3, "/livez", 200, "ok").await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_machine_has_a_health_of_its_own() -> Result<()> {
    let mut cluster = start("", telegraft_modules::KV).await?;
    let named = |name: &str| HealthCheckRequest { service: format!("machine/{name}") };
    let unknown = HealthClient::new(cluster.client(1)?.channel()).check(named("solo")).await;
    ensure!(unknown.as_ref().is_err_and(|status| status.code() == tonic::Code::NotFound), "{unknown:?}");

    let owner = create_machine(&cluster, "solo", 1).await?[0];
    let other = owner % 3 + 1;
    until_page(&cluster, owner, "/readyz?verbose&sync&machine=solo", 200, "[+]leader ok").await?;
    until_page(&cluster, other, "/readyz?verbose&machine=solo", 200, "[+]forwarding ok").await?;
    let mut health = HealthClient::new(cluster.client(other)?.channel());
    let mut changes = health.watch(named("solo")).await?.into_inner();
    let mut next = async || {
        let change = tokio::time::timeout(PATIENCE, changes.message()).await??;
        anyhow::Ok(change.context("the watch has ended")?.status())
    };
    ensure!(next().await? == ServingStatus::Serving);
    cluster.kill(owner)?;
    ensure!(next().await? == ServingStatus::NotServing);
    until("main to be served", PATIENCE, async || {
        ensure!(health.check(named("main")).await?.into_inner().status() == ServingStatus::Serving);
        Ok(())
    })
    .await?;
    ensure!(health.check(named("solo")).await?.into_inner().status() == ServingStatus::NotServing);
    cluster.passed()
}
