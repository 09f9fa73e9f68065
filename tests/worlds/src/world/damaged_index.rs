//! An index that differs from its table, on one replica or on all. Owns the checks that the scrubber or a failed read
//! has it repaired whatever fault comes between, that no replica halts or sets its data aside, and that all stay equal.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use prost::Message as _;
use telegraft_proto::{
    kv::{GetRequest, PutReply},
    v1::{ReadCall, telegraft_client::TelegraftClient},
};
use tonic::Code;

use super::{
    clients::{KEY, PUT, connect, put},
    episode::Episode,
    hosts::{ADMIN_TOKEN, Hosts, data},
    operator::{Operator, as_admin, channel, replicas_at},
};

const MACHINE: &str = "skewed";
/// A key that no row has.
const ABSENT_KEY: &str = "absent";
/// How long a read during the fault is waited for.
const READ_TIME_MAX: Duration = Duration::from_secs(2);

/// Leaves the row without its entry. Reads then miss it without an error, so only the scrubber notices.
const LOSE_ENTRY: &str = "UPDATE bare SET key = key || 'x'; REINDEX pairs; \
                          UPDATE bare SET key = CAST(substr(key, 1, length(key) - 1) AS BLOB)";
/// Leaves an entry without a row. A read of that key fails.
const ADD_STALE_ENTRY: &str = "INSERT INTO pairs VALUES (CAST('absent' AS BLOB), 1, x''); \
                               DELETE FROM bare WHERE key = CAST('absent' AS BLOB)";

/// Runs statements while the host is stopped. They see the table `pairs` also as `bare`, which has no index.
async fn tamper(hosts: &Hosts, host: u8, group: u64, statements: &str) -> Result<()> {
    hosts.stop(host).await?;
    telegraft_sqlite::checksums::register();
    let database = rusqlite::Connection::open(data(host).join(format!("machines/{group}/machine.db")))?;
    database.execute_batch(format!(
        "PRAGMA writable_schema = ON;
         INSERT INTO sqlite_schema SELECT type, 'bare', 'bare', rootpage, 'CREATE TABLE bare(key, version, value)'
             FROM sqlite_schema WHERE name = 'pairs';
         PRAGMA writable_schema = RESET;
         {statements};
         PRAGMA writable_schema = ON;
         DELETE FROM sqlite_schema WHERE name = 'bare';
         PRAGMA writable_schema = RESET"
    ))?;
    let finding: String = database.query_row("PRAGMA integrity_check(pairs)", [], |row| row.get(0))?;
    ensure!(finding.contains("index"), "the index is not damaged: {finding}");
    drop(database);
    hosts.run(host)
}

/// Whether one host's replica finds a key. The library would move on to another host.
async fn finds_key(host: u8, key: &str) -> Result<bool> {
    let payload = GetRequest { key: key.to_owned() }.encode_to_vec().into();
    let call =
        ReadCall { machine: MACHINE.to_owned(), method: "kv.v1.Kv/Get".to_owned(), payload, ..ReadCall::default() };
    match TelegraftClient::new(channel(host).await?).client_query(as_admin(call)?).await {
        Ok(_) => Ok(true),
        Err(status) if status.code() == Code::NotFound => Ok(false),
        Err(status) => Err(status.into()),
    }
}

/// Checks that the index of each of these hosts has the right entries.
async fn check_repaired(hosts: &[u8]) -> Result<()> {
    for host in hosts {
        ensure!(!finds_key(*host, ABSENT_KEY).await?, "host {host} finds a row that does not exist");
        ensure!(finds_key(*host, KEY).await?, "host {host} misses a row");
    }
    Ok(())
}

/// Checks that the replicas of these hosts run, and are verified up to `index`.
async fn check_verified(hosts: &[u8], index: u64) -> Result<()> {
    for host in hosts {
        let replicas = replicas_at(*host).await?;
        let replica = replicas.into_iter().find(|one| one.machine == MACHINE).context("the replica does not run")?;
        ensure!(replica.halted.is_empty() && replica.verified_index >= index, "host {host} has {replica:?}");
    }
    Ok(())
}

/// Damages the index, reads through it during the fault, and waits for its repair.
pub async fn play(episode: &Episode<'_>, operator: &Operator) -> Result<()> {
    let Episode { stage, hosts, .. } = episode;
    // A move could replace the damaged replica.
    operator.insist("cluster healing pause").await?;
    operator.run(&format!("machine create {MACHINE} --module kv.wasm --replicas 3")).await?;
    let voters = operator.hosts_of(MACHINE).await?;
    let client = connect(stage, &hosts.members(), ADMIN_TOKEN)?.machine(MACHINE);
    let write = async || client.write::<PutReply>(PUT, &put(0)).await.context("writing");
    stage.until("a machine takes no write", async || write().await).await?;
    stage.until("replicas are not compared", async || check_verified(&voters, client.index()).await).await?;

    let group = operator.groups().await?[MACHINE];
    let damaged_hosts = if stage.one_in(2) { voters.clone() } else { vec![stage.pick(&voters)] };
    let statements = stage.pick(&[LOSE_ENTRY, ADD_STALE_ENTRY]);
    hosts.expect_damaged_index(&damaged_hosts)?;
    for host in &damaged_hosts {
        tamper(hosts, *host, group, statements).await?;
        operator.until_healthy().await?;
    }
    let read_everywhere = async {
        for host in &voters {
            // The host may be down or cut off, and then leaves the read unanswered.
            let _ = tokio::time::timeout(READ_TIME_MAX, finds_key(*host, ABSENT_KEY)).await;
        }
    };
    episode.during_fault(read_everywhere).await?;
    stage.until("an index that differs is not repaired", async || check_repaired(&voters).await).await?;

    // With its old index, a replica would insert a second row instead of changing the first.
    stage.until("a machine takes no write", async || write().await).await?;
    stage.until("repaired replicas do not agree", async || check_verified(&voters, client.index()).await).await?;
    for host in &voters {
        let is_rebuilt = data(*host).join(format!("machines/{group}/damaged")).exists();
        ensure!(!is_rebuilt, "host {host} has set its data aside because of an index");
    }
    operator.until_gone(MACHINE, &format!("machine drop {MACHINE} --yes")).await?;
    operator.insist("cluster healing resume").await.map(drop)
}
