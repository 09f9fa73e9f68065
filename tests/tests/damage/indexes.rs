//! An index that differs from its table, although all pages have their checksums.

use anyhow::{Result, ensure};
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::at,
    polling::{PATIENCE, until},
    probe::{PROBE, Probe},
};

use super::{machine_folder, metric};

/// Starts three hosts whose table `t` has one row, and an index on its column `v`.
async fn start() -> Result<Cluster> {
    let mut cluster = Cluster::start_with(Plan { hosts: 3, ..Plan::default() }).await?;
    let init = "CREATE TABLE t(k INTEGER PRIMARY KEY, v TEXT UNIQUE, note TEXT)";
    cluster.install(&Probe { init, ..PROBE }.build()?).await?;
    at(cluster.client(1)?, &["--json", "sql", "--write", "INSERT INTO t VALUES (1, 'right', '')"]).await?.json()?;
    cluster.wait_for_agreement().await?;
    Ok(cluster)
}

/// Runs statements in the database of a killed host. They see the table `t` also as `bare`, which has no index.
fn change_without_index(cluster: &Cluster, id: u64, statements: &str) -> Result<()> {
    telegraft_sqlite::checksums::register();
    let script = format!(
        "PRAGMA writable_schema = ON;
         INSERT INTO sqlite_schema SELECT type, 'bare', 'bare', rootpage, 'CREATE TABLE bare(k INTEGER PRIMARY KEY, v, note)'
             FROM sqlite_schema WHERE name = 't';
         PRAGMA writable_schema = RESET;
         {statements};
         PRAGMA writable_schema = ON;
         DELETE FROM sqlite_schema WHERE name = 'bare'"
    );
    Ok(rusqlite::Connection::open(machine_folder(cluster, id)?.join("machine.db"))?.execute_batch(script.as_str())?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_scrubber_of_one_replica_has_its_index_repaired_without_a_rebuild() -> Result<()> {
    let mut cluster = start().await?;
    cluster.kill(3)?;
    change_without_index(&cluster, 3, "UPDATE bare SET v = 'other'; REINDEX t; UPDATE bare SET v = 'right'")?;
    cluster.host(3)?.simulate("check_interval_ms = 200")?;
    cluster.start_host(3).await?;
    cluster.host(3)?.until_logged("indexes were rebuilt").await?;
    cluster.wait_for_agreement().await?;
    let found = at(cluster.client(3)?, &["--json", "sql", "SELECT k FROM t WHERE v = 'right'"]).await?.json()?;
    ensure!(found["rows"][0]["k"] == 1, "{found}");
    ensure!(metric(&cluster, 3, "telegraft_machines_damaged").await? == 0);
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_that_fails_on_the_index_of_every_replica_has_it_repaired_without_a_rebuild() -> Result<()> {
    let mut cluster = start().await?;
    for id in cluster.ids() {
        cluster.kill(id)?;
        change_without_index(&cluster, id, "INSERT INTO t VALUES (2, 'gone', ''); DELETE FROM bare WHERE k = 2")?;
        cluster.start_host(id).await?;
        cluster.wait_for_agreement().await?;
    }
    until("the read to succeed on all hosts", PATIENCE, async || {
        for host in cluster.clients() {
            let found = at(host, &["--json", "sql", "SELECT note FROM t WHERE v = 'gone'"]).await?.json()?;
            ensure!(found["rows"] == serde_json::json!([]), "{found}");
        }
        Ok(())
    })
    .await?;
    cluster.wait_for_agreement().await?;
    for id in cluster.ids() {
        ensure!(metric(&cluster, id, "telegraft_machines_damaged").await? == 0, "host {id} has blamed its disk");
    }
    cluster.passed()
}
