//! A backfill in a whole cluster (docs/modules/backfills.md).

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use telegraft_proto::beacon::step::Action;
use telegraft_tests::{
    alarms::{run, step},
    client::{HostClient, Session},
    cluster::Cluster,
    command::at,
    polling::{PATIENCE, until},
};

/// Number of orders before the migration. The last one makes the second backfill fail, so it cannot end before the test
/// allows it.
const ORDERS: i64 = 30_000;

/// The messages of tests/modules/orders.
#[derive(prost::Message)]
struct Order {
    #[prost(int64, tag = "1")]
    id: i64,
    #[prost(int64, tag = "2")]
    quantity: i64,
}

#[derive(prost::Message)]
struct Progress {
    #[prost(bool, tag = "1")]
    is_done: bool,
    #[prost(uint64, tag = "2")]
    alarms: u64,
}

async fn place(session: &mut Session, hosts: &[HostClient], id: i64, quantity: i64) -> Result<Progress> {
    Ok(session.write(hosts, 0, "orders.v1.Orders/Place", &Order { id, quantity }, PATIENCE).await?.message)
}

/// Waits until the answer of `machine backfills --json` satisfies `holds`.
async fn until_listed(host: &HostClient, holds: impl Fn(&Value) -> bool) -> Result<Value> {
    until("the backfills", PATIENCE, async || {
        let listed = at(host, &["machine", "backfills", "--json"]).await?.json()?;
        ensure!(holds(&listed), "{listed}");
        Ok(listed)
    })
    .await
}

/// Kills the leader after the first steps, and waits until the next one has reached the bad order.
async fn kill_leader(cluster: &mut Cluster) -> Result<()> {
    let leader = cluster.wait_for_leader().await?.id;
    let other = cluster.client(leader % 3 + 1)?.clone();
    until_listed(&other, |listed| listed["backfills"][0]["rows_done"].as_i64() > Some(0)).await?;
    cluster.kill(leader)?;
    // Each part has a time limit of its own, because a busy computer may need longer for the whole.
    for (position, rows) in [(0, ORDERS / 2), (0, ORDERS), (1, ORDERS / 2)] {
        until_listed(&other, |listed| listed["backfills"][position]["rows_done"].as_i64() >= Some(rows)).await?;
    }
    let listed = until_listed(&other, |listed| listed["backfills"][1]["state"] == "failing").await?;
    let [totals, lines] = [0, 1].map(|position| &listed["backfills"][position]);
    ensure!(totals["state"] == "done" && totals["rows_done"] == ORDERS && totals["rows_total"] == ORDERS, "{listed}");
    ensure!(lines["failure"].to_string().contains("negative quantity") && listed["done"] == false, "{listed}");
    let is_near = |listed: &Value| listed["backfills"][1]["failed_key"][0].as_i64() > Some(ORDERS - 100);
    until_listed(&other, is_near).await?;
    for selector in ["main", "*"] {
        let shown = at(&other, &["machine", "backfills", "--machine", selector]).await?;
        ensure!(shown.stdout.contains("30,000 of 30,000") && shown.stdout.contains("lines"), "{shown:?}");
    }
    cluster.start_host(leader).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backfill_handles_each_row_once_although_its_leader_is_killed_and_clients_write() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    cluster.install(telegraft_modules::BEACON).await?;
    let fill = format!(
        "WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < {ORDERS})
         INSERT INTO orders SELECT i, iif(i = {ORDERS}, -1, i % 7) FROM s"
    );
    let create = "CREATE TABLE orders (id INTEGER PRIMARY KEY, quantity INTEGER NOT NULL)".to_owned();
    run(cluster.clients(), "", [create, fill].map(|sql| step(Action::Sql(sql))).into()).await?;
    cluster.install(telegraft_fixtures::ORDERS).await?;

    let hosts = cluster.clients().to_vec();
    let has_ended = AtomicBool::new(false);
    let mut session = Session::new("client");
    let write = async {
        let mut writes = 0;
        while !has_ended.load(Ordering::Relaxed) {
            writes += 1;
            // Old orders change before and behind the cursor, and new ones come before the first.
            let id = if writes % 2 == 0 { -writes } else { writes * 7_919 % (ORDERS - 1) + 1 };
            ensure!(!place(&mut session, &hosts, id, writes).await?.is_done);
        }
        Ok(())
    };
    let kill = async {
        let killed = kill_leader(&mut cluster).await;
        has_ended.store(true, Ordering::Relaxed);
        killed
    };
    tokio::try_join!(write, kill)?;

    place(&mut session, &hosts, ORDERS, 1).await?;
    until_listed(&hosts[0], |listed| listed["done"] == true && listed["backfills"] == json!([])).await?;
    let progress = place(&mut session, &hosts, 1, 1).await?;
    ensure!(progress.is_done && progress.alarms > 0, "{progress:?}");
    let sql = "SELECT (SELECT count(*) FROM orders WHERE total IS NOT 3 * quantity OR visits <> (id > 0)),
               count(*), count(DISTINCT id) FROM lines WHERE id > 0";
    let counted = at(&hosts[0], &["sql", "--csv", sql]).await?;
    ensure!(counted.stdout.trim_end().ends_with(&format!("\n0,{ORDERS},{ORDERS}")), "{counted:?}");
    cluster.wait_for_agreement().await?;
    cluster.passed()
}
