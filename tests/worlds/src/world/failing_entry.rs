//! A write that fails on one host or on all, although no file is damaged. Owns the checks that one such replica
//! continues from another's state, that all of them name the entry and can skip it, and that no other write is lost.

use anyhow::{Context as _, Result, bail, ensure};
use telegraft_proto::{
    kv::{GetReply, GetRequest, PutReply, PutRequest},
    v1::MachineStatus,
};

use super::{
    clients::{PUT, connect},
    episode::Episode,
    hosts::ADMIN_TOKEN,
    operator::{Operator, replicas_at},
};

const MACHINE: &str = "fragile";
/// The key whose writes fail.
const FAILING_KEY: &str = "the failing key";

async fn replica_at(host: u8) -> Result<MachineStatus> {
    replicas_at(host).await?.into_iter().find(|one| one.machine == MACHINE).context("the replica does not run")
}

/// The entry that the replicas of all these hosts name as the reason of their halt.
async fn named_entry(hosts: &[u8]) -> Result<u64> {
    let mut entries = Vec::new();
    for host in hosts {
        let replica = replica_at(*host).await?;
        let entry = replica.applied_index + 1;
        ensure!(replica.halted.contains(&format!("--skip {entry}")), "host {host} has {replica:?}");
        entries.push(entry);
    }
    entries.dedup();
    let [entry] = entries[..] else { bail!("the replicas name the entries {entries:?}") };
    Ok(entry)
}

/// Sends the write during the fault, and brings the machine back.
pub async fn play(episode: &Episode<'_>, operator: &Operator) -> Result<()> {
    let Episode { stage, hosts, .. } = episode;
    // An order to resume is refused while replicas move.
    operator.insist("cluster healing pause").await?;
    let fails_everywhere = stage.one_in(2);
    let failing_hosts = if fails_everywhere { hosts.members() } else { vec![stage.pick(&hosts.members())] };
    hosts.fail_calls(&failing_hosts, Some(FAILING_KEY))?;
    operator.run(&format!("machine create {MACHINE} --module kv.wasm --replicas 3")).await?;
    operator.settled_voters().await?;
    let voters = operator.hosts_of(MACHINE).await?;
    let client = connect(stage, &hosts.members(), ADMIN_TOKEN)?.machine(MACHINE);
    let write = async |key: &str| {
        let request = PutRequest { key: key.to_owned(), ..PutRequest::default() };
        client.write::<PutReply>(PUT, &request).await.map(drop).context("writing")
    };
    stage.until("a machine takes no write", async || write("before").await).await?;

    let is_answered = episode.during_fault(write(FAILING_KEY)).await?.is_ok();
    if fails_everywhere {
        ensure!(!is_answered, "a write has succeeded that fails on all hosts");
        let is_named = async || {
            if replica_at(voters[0]).await?.halted.is_empty() {
                // The fault may have kept the write from the log.
                let _ = write(FAILING_KEY).await;
            }
            named_entry(&voters).await
        };
        stage.until("the replicas do not name the entry that fails", is_named).await?;
    }
    let serves = async || {
        // The log may have several such writes.
        if fails_everywhere && let Ok(entry) = named_entry(&voters).await {
            operator.run(&format!("machine resume {MACHINE} --skip {entry}")).await?;
        }
        write("after").await?;
        for host in &voters {
            let replica = replica_at(*host).await?;
            ensure!(
                replica.halted.is_empty() && replica.applied_index >= client.index(),
                "host {host} has {replica:?}"
            );
        }
        Ok(())
    };
    stage.until("a machine does not get past an entry that fails", serves).await?;
    let request = GetRequest { key: "before".to_owned() };
    let read = async || client.read::<GetReply>("kv.v1.Kv/Get", &request).await.context("reading");
    let before = stage.until("a machine answers no read", read).await?;
    ensure!(before.version > 0, "the write before the failing one is lost");

    operator.until_gone(MACHINE, &format!("machine drop {MACHINE} --yes")).await?;
    hosts.fail_calls(&failing_hosts, None)?;
    operator.insist("cluster healing resume").await.map(drop)
}
