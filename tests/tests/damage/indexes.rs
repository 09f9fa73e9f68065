//! An index that differs from its table, although all pages have their checksums.

use anyhow::{Result, ensure};
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::at,
    probe::{PROBE, Probe},
};

use super::{machine_folder, metric};

/// Changes a row through a second table with the same pages, which has no index.
const CHANGE_WITHOUT_INDEX: &str = "
    PRAGMA writable_schema = ON;
    INSERT INTO sqlite_schema
        SELECT type, 'bare', 'bare', rootpage, 'CREATE TABLE bare(k INTEGER PRIMARY KEY, v)' FROM sqlite_schema WHERE name = 't';
    PRAGMA writable_schema = RESET;
    UPDATE bare SET v = 'other';
    REINDEX t;
    UPDATE bare SET v = 'right';
    PRAGMA writable_schema = ON;
    DELETE FROM sqlite_schema WHERE name = 'bare'";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_scrubber_of_one_replica_has_its_index_repaired_without_a_rebuild() -> Result<()> {
    let mut cluster = Cluster::start_with(Plan { hosts: 3, ..Plan::default() }).await?;
    cluster.install(&Probe { init: "CREATE TABLE t(k INTEGER PRIMARY KEY, v TEXT UNIQUE)", ..PROBE }.build()?).await?;
    at(cluster.client(1)?, &["--json", "sql", "--write", "INSERT INTO t VALUES (1, 'right')"]).await?.json()?;
    cluster.wait_for_agreement().await?;
    cluster.kill(3)?;
    telegraft_sqlite::checksums::register();
    rusqlite::Connection::open(machine_folder(&cluster, 3)?.join("machine.db"))?.execute_batch(CHANGE_WITHOUT_INDEX)?;
    cluster.host(3)?.simulate("check_interval_ms = 200")?;
    cluster.start_host(3).await?;
    cluster.host(3)?.until_logged("indexes were rebuilt").await?;
    cluster.wait_for_agreement().await?;
    let found = at(cluster.client(3)?, &["--json", "sql", "SELECT k FROM t WHERE v = 'right'"]).await?.json()?;
    ensure!(found["rows"][0]["k"] == 1, "{found}");
    ensure!(metric(&cluster, 3, "telegraft_machines_damaged").await? == 0);
    cluster.passed()
}
