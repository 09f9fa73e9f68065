//! `large`: a benchmark of a large machine on three hosts, with the default limits. It adds a column and an index,
//! deletes most rows, and shrinks the machine. Meanwhile it times the writes to this machine and to another one.

#![forbid(unsafe_code)]

use std::{
    cell::Cell,
    fs,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result};
use serde_json::{Value, json};
use telegraft_proto::v1::WriteCall;
use telegraft_tests::{
    client::HostClient,
    cluster::{Cluster, Plan},
    command::until_end_within,
    host,
    probe::{PROBE, Probe, RUN},
};
use tokio::{process::Command, time::sleep};

const USAGE: &str = "usage: large [ROWS]      prints one JSON line for each phase; 1,000,000 rows by default";

const LARGE: &str = "large";
/// A table whose rows have about 100 bytes.
const TABLE: &str = "CREATE TABLE t(k INTEGER PRIMARY KEY, v TEXT, name TEXT, amount INT, time INT) STRICT";
const MIGRATIONS: [(&str, &str); 2] = [
    ("column", "ALTER TABLE t ADD COLUMN state TEXT NOT NULL DEFAULT 'new'"),
    ("index", "CREATE INDEX by_name ON t(name)"),
];
/// Number of rows that one write inserts or deletes.
const ROWS_PER_WRITE: u64 = 25_000;
/// Pause between the timed writes to one machine.
const PAUSE: Duration = Duration::from_millis(2);
/// Duration of the phase in which nothing else happens.
const QUIET: Duration = Duration::from_secs(3);
/// Time limit of a command or a write.
const LIMIT: Duration = Duration::from_secs(3_600);

#[tokio::main]
async fn main() -> Result<()> {
    let rows: u64 =
        std::env::args().nth(1).map_or(Ok(1_000_000), |rows| rows.replace(',', "").parse()).context(USAGE)?;
    let mut cluster = Cluster::start_with(Plan::default()).await?;
    cluster.install(&PROBE.build()?).await?;
    let host = cluster.client(1)?.clone();
    let file = cluster.folder()?.join("module.wasm").display().to_string();
    fs::write(&file, Probe { init: TABLE, ..PROBE }.build()?)?;
    command(&host, &["machine", "create", LARGE, "--module", &file]).await?;
    let starts = || (0..rows).step_by(ROWS_PER_WRITE as usize);
    for count in starts().map(|start| ROWS_PER_WRITE.min(rows - start)) {
        let sql = format!(
            "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {count}) \
             INSERT INTO t(v, name, amount, time) SELECT hex(randomblob(25)), hex(randomblob(10)), i, unixepoch() FROM n"
        );
        write(&host, LARGE, &sql).await?;
    }
    phase("quiet", &host, async {
        sleep(QUIET).await;
        Ok(json!({ "rows": rows }))
    })
    .await?;
    for ((name, init), schema) in MIGRATIONS.into_iter().zip(2..) {
        fs::write(&file, Probe { schema, init, ..PROBE }.build()?)?;
        // Each version has only its newest migration.
        let activation = ["module", "activate", &file, "--machine", LARGE, "--allow-edited-migrations"];
        let tried = command(&host, &[&activation[..], &["--dry-run"]].concat()).await?;
        command(&host, &["module", "upload", &file, "--machine", LARGE]).await?;
        phase(name, &host, async {
            command(&host, &activation).await?;
            Ok(json!({ "dry_run_wait_us": tried["wait_us"], "sql_steps": tried["sql_steps"] }))
        })
        .await?;
    }
    for start in starts() {
        write(&host, LARGE, &format!("DELETE FROM t WHERE k > {start} AND k <= {start} + {ROWS_PER_WRITE} AND k % 4"))
            .await?;
    }
    phase("shrink", &host, command(&host, &["machine", "shrink", LARGE])).await?;
    cluster.passed()
}

/// Does `work` while both machines get writes, and prints what was measured.
async fn phase(name: &str, host: &HostClient, work: impl Future<Output = Result<Value>>) -> Result<()> {
    let is_over = Cell::new(false);
    let begun = Instant::now();
    let work = async { work.await.map(|result| (result, begun.elapsed())).inspect(|_| is_over.set(true)) };
    let ((result, time), own, other) =
        tokio::try_join!(work, latencies(host, LARGE, &is_over), latencies(host, "main", &is_over))?;
    let line = json!({ "phase": name, "ms": ms(time), "own_writes": own, "other_writes": other, "result": result });
    println!("{line}");
    Ok(())
}

/// Writes one row after the other until the phase is over. No write may fail.
async fn latencies(host: &HostClient, machine: &str, is_over: &Cell<bool>) -> Result<Value> {
    let mut times = Vec::new();
    while times.is_empty() || !is_over.get() {
        let begun = Instant::now();
        write(host, machine, "INSERT INTO t(v) VALUES ('timed')").await?;
        times.push(begun.elapsed());
        sleep(PAUSE).await;
    }
    times.sort();
    let percentile = |percent: usize| ms(times[(times.len() - 1) * percent / 100]);
    Ok(json!({ "count": times.len(), "p50_ms": percentile(50), "p99_ms": percentile(99), "max_ms": percentile(100) }))
}

async fn write(host: &HostClient, machine: &str, sql: &str) -> Result<()> {
    let machine = machine.to_owned();
    let method = RUN.to_owned();
    let payload = sql.to_owned().into();
    host.request(WriteCall { machine, method, payload, ..WriteCall::default() }, LIMIT).await?;
    Ok(())
}

async fn command(host: &HostClient, arguments: &[&str]) -> Result<Value> {
    let mut command = Command::new(host::binary()?);
    command.args(["--json", "--host", &host.address().to_string()]).args(arguments);
    command.stdout(std::process::Stdio::piped()).stderr(std::process::Stdio::piped());
    until_end_within(command, &arguments.join(" "), LIMIT).await?.json()
}

fn ms(time: Duration) -> f64 {
    (time.as_secs_f64() * 1e5).round() / 1e2
}
