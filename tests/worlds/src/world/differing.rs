//! A replica that differs from its machine's last write on. Owns the check that it halts, and no other, whatever fault
//! meets the comparison, and that its host then forwards the machine's calls.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use prost::Message as _;
use telegraft_proto::{
    kv::{GetRequest, PutReply},
    v1::{MachineStatus, ReadCall, telegraft_client::TelegraftClient},
};

use super::{
    clients::{KEY, PUT, connect, put},
    episode::Episode,
    hosts::{ADMIN_TOKEN, Hosts, data},
    operator::{Operator, as_admin, channel, replicas_at},
};

const ODD: &str = "odd";
/// Longer than a host remembers a halt of which it is not reminded.
const LONG_HALT: Duration = Duration::from_secs(35);

async fn replica_at(host: u8) -> Result<MachineStatus> {
    replicas_at(host).await?.into_iter().find(|one| one.machine == ODD).context("the replica does not run")
}

/// Checks that the replicas of these hosts run, and are verified up to `index`.
async fn check_verified(hosts: &[u8], index: u64) -> Result<()> {
    for host in hosts {
        let replica = replica_at(*host).await?;
        ensure!(replica.halted.is_empty() && replica.verified_index >= index, "host {host} has {replica:?}");
    }
    Ok(())
}

/// Changes the machine's row while the host is stopped. The checksums stay valid, so only the effects of a write show
/// it.
async fn tamper(hosts: &Hosts, host: u8, group: u64) -> Result<()> {
    hosts.stop(host).await?;
    telegraft_sqlite::checksums::register();
    let database = rusqlite::Connection::open(data(host).join(format!("machines/{group}/machine.db")))?;
    let changed = database.execute("UPDATE pairs SET version = version + 100", [])?;
    ensure!(changed == 1, "{changed} rows were changed");
    drop(database);
    hosts.run(host)
}

/// Reads from the machine at one host, without the library, which would move to another one. Only the message names the
/// machine, so a host that has all machines looks at it only if it knows of a halt.
async fn read_at(host: u8) -> Result<()> {
    let payload = GetRequest { key: KEY.to_owned() }.encode_to_vec().into();
    let call = ReadCall { machine: ODD.to_owned(), method: "kv.v1.Kv/Get".to_owned(), payload, ..ReadCall::default() };
    TelegraftClient::new(channel(host).await?).client_query(as_admin(call)?).await?;
    Ok(())
}

/// Lets a replica differ during the fault, waits until it has halted, and rebuilds it.
pub async fn play(episode: &Episode<'_>, operator: &Operator) -> Result<()> {
    let Episode { stage, hosts, .. } = episode;
    // A move could remove the wrong replica, or copy it.
    operator.insist("cluster healing pause").await?;
    operator.run(&format!("machine create {ODD} --module kv.wasm --replicas 3")).await?;
    let ids = operator.ids().await?;
    let all = operator.settled_voters().await?;
    let of_odd = all.get(ODD).context("the machine has no voters")?;
    let voters: Vec<u8> = hosts.members().into_iter().filter(|host| of_odd.contains(&ids[host])).collect();
    let client = connect(stage, &hosts.members(), ADMIN_TOKEN)?.machine(ODD);
    let write = async || client.write::<PutReply>(PUT, &put(0)).await.context("writing");
    stage.until("a machine takes no write", async || write().await).await?;
    stage.until("replicas are not compared", async || check_verified(&voters, client.index()).await).await?;

    let wrong = stage.pick(&voters);
    let group = operator.groups().await?[ODD];
    stage.note(format_args!("the replica of host {wrong} gets another row"));
    tamper(hosts, wrong, group).await?;
    operator.until_healthy().await?;
    if episode.during_fault(write()).await?.is_err() {
        stage.until("a machine takes no write", async || write().await).await?;
    }
    let right: Vec<u8> = voters.iter().copied().filter(|host| *host != wrong).collect();
    let is_found = async || {
        let replica = replica_at(wrong).await?;
        ensure!(replica.halted.contains("not those of the majority"), "host {wrong} has {replica:?}");
        // A restart forgets what was verified.
        check_verified(&right, 0).await
    };
    stage.until("a replica that differs is not found", is_found).await?;
    if stage.one_in(2) {
        tokio::time::sleep(LONG_HALT).await;
    }
    stage.until("a host does not forward calls past its halted replica", async || read_at(wrong).await).await?;

    let rebuild = format!("machine rebuild {ODD}");
    stage.until("a replica is not rebuilt", async || operator.at(wrong, &rebuild).await).await?;
    stage.until("a rebuilt replica does not agree", async || check_verified(&voters, client.index()).await).await?;
    operator.until_gone(ODD, &format!("machine drop {ODD} --yes")).await?;
    operator.insist("cluster healing resume").await.map(drop)
}
