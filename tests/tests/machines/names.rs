//! The guarantees for a machine's name: no call by an old name reaches it, no name stays sealed, and a restored machine
//! takes writes only when it has its copies.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use prost::Message as _;
use telegraft_proto::{
    kv::{GetRequest, PutRequest},
    v1::{
        CallReply, Consistency, DropMachine, ListMachines, MachineInfo, ReadCall, WriteCall,
        machines_client::MachinesClient,
    },
};
use telegraft_tests::{
    client::{HostClient, may_try_again},
    cluster::{Cluster, Plan},
    command::{Ran, at},
    polling::{PATIENCE, until},
};
use tonic::{Code, Status};

/// Deadline of one call.
const WITHIN: Duration = Duration::from_secs(5);

async fn run(cluster: &Cluster, id: u64, line: &str) -> Result<Ran> {
    at(cluster.client(id)?, &line.split(' ').chain(["--json", "--timeout", "60s"]).collect::<Vec<_>>()).await
}

async fn put(host: &HostClient, machine: &str) -> Result<CallReply, Status> {
    let payload = PutRequest { key: "k".into(), ..PutRequest::default() }.encode_to_vec().into();
    let call = WriteCall { machine: machine.into(), method: "kv.v1.Kv/Put".into(), payload, ..WriteCall::default() };
    host.request(call, WITHIN).await
}

async fn get(host: &HostClient, machine: &str) -> Result<CallReply, Status> {
    let method = "kv.v1.Kv/Get".into();
    let payload = GetRequest { key: "k".into() }.encode_to_vec().into();
    let consistency = Consistency::Linearizable.into();
    host.query(ReadCall { machine: machine.into(), method, payload, consistency, ..ReadCall::default() }, WITHIN).await
}

async fn until_written(cluster: &Cluster, id: u64, machine: &str) -> Result<()> {
    until("a write", PATIENCE, async || Ok(put(cluster.client(id)?, machine).await.map(drop)?)).await
}

async fn listed(host: &HostClient, name: &str) -> Result<MachineInfo> {
    let list = host.machines().list(ListMachines { prefix: name.into(), ..ListMachines::default() }).await?;
    list.into_inner().machines.into_iter().find(|machine| machine.name == name).context("it is not listed")
}

/// Starts three hosts with the key-value module in `main`.
async fn start() -> Result<Cluster> {
    let mut cluster = Cluster::start_with(Plan { network: true, ..Plan::default() }).await?;
    cluster.install(telegraft_modules::KV).await?;
    Ok(cluster)
}

/// Creates a machine with one replica. Returns its host, and the two others.
async fn create_solo(cluster: &Cluster, name: &str) -> Result<[u64; 3]> {
    run(cluster, 1, &format!("machine create {name} --replicas 1 --from main")).await?.json()?;
    let own = *listed(cluster.client(1)?, name).await?.voters.first().context("no voter")?;
    Ok([own, own % 3 + 1, (own + 1) % 3 + 1])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_misses_a_renaming_does_not_serve_the_old_name() -> Result<()> {
    let cluster = start().await?;
    // The machines are on different hosts, so one of these is cut off from the directory's leader at some time.
    for (first, second) in [("a", "b"), ("c", "d")] {
        let [own, one, other] = create_solo(&cluster, first).await?;
        for (old, new, cut, asked) in [(first, second, one, other), (second, first, other, one)] {
            until_written(&cluster, own, old).await?;
            cluster.cut([(own, cut), (cut, own)])?;
            until("the renaming", PATIENCE, async || {
                run(&cluster, asked, &format!("machine rename {old} {new}")).await?;
                listed(cluster.client(asked)?, new).await
            })
            .await?;
            let host = cluster.client(own)?;
            for answer in [put(host, old).await, get(host, old).await] {
                let is_refused = |status: &Status| may_try_again(status) || status.code() == Code::NotFound;
                ensure!(answer.as_ref().is_err_and(is_refused), "{old}: {answer:?}");
            }
            cluster.network()?.heal();
            until_written(&cluster, own, new).await?;
        }
    }
    // The fence is not in the way of a trial, of a restart, or of a machine that is restored from this one.
    let folder = cluster.folder()?;
    let mut cluster = cluster;
    std::fs::write(folder.join("kv.wasm"), telegraft_modules::KV)?;
    run(&cluster, 1, &format!("module activate {}/kv.wasm --dry-run --machine a", folder.display())).await?.json()?;
    run(&cluster, 1, &format!("backup {}/a.tar --machine a", folder.display())).await?.json()?;
    run(&cluster, 1, &format!("restore {}/a.tar --into c --replace --yes", folder.display())).await?.json()?;
    cluster.ids().into_iter().try_for_each(|id| cluster.kill(id))?;
    cluster.start_all().await?;
    until_written(&cluster, 1, "a").await?;
    until_written(&cluster, 2, "c").await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_machine_that_does_not_answer_keeps_its_name_unless_it_is_forced() -> Result<()> {
    let mut cluster = start().await?;
    let [own, one, other] = create_solo(&cluster, "solo").await?;
    cluster.host_mut(own)?.pause()?;
    until("the refusal", PATIENCE, async || {
        let refused = run(&cluster, one, "machine drop solo --yes").await?;
        ensure!(refused.code == 1 && refused.stderr.contains("--force"), "{refused:?}");
        Ok(())
    })
    .await?;

    // The next command dies with its host, and its fence arrives afterward.
    let mut machines = cluster.client(one)?.machines();
    let dropping = MachinesClient::drop(&mut machines, DropMachine { name: "solo".into(), force: false });
    ensure!(!matches!(tokio::time::timeout(Duration::from_secs(1), dropping).await, Ok(Ok(_))));
    cluster.kill(one)?;
    cluster.host_mut(own)?.resume()?;
    until_written(&cluster, own, "solo").await?;

    cluster.start_host(one).await?;
    cluster.kill(own)?;
    let forced = until("the drop", PATIENCE, async || {
        let forced = run(&cluster, other, "machine drop solo --yes --force").await?;
        forced.json().map(|_| forced)
    });
    let forced = forced.await?;
    ensure!(forced.stderr.contains("has not recorded that it loses its name"), "{forced:?}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_machine_takes_writes_only_with_the_voters_that_it_shows() -> Result<()> {
    let mut cluster = start().await?;
    let file = format!("{}/main.tar", cluster.folder()?.display());
    run(&cluster, 1, &format!("backup {file} --machine main")).await?.json()?;
    let line = format!("restore {file} --into copy");
    let first_write = async {
        until_written(&cluster, 1, "copy").await?;
        listed(cluster.client(1)?, "copy").await
    };
    let (restored, at_first_write) = tokio::try_join!(run(&cluster, 1, &line), first_write)?;
    ensure!(at_first_write.voters == [1, 2, 3] && !at_first_write.awaits_copies, "{at_first_write:?}");
    ensure!(restored.json()?["machines"][0]["voters"] == serde_json::json!([1, 2, 3]), "{restored:?}");
    cluster.kill(1)?;
    until_written(&cluster, 2, "copy").await?;

    // A host that is down does not hold up a restoration, and is not shown.
    let restored = run(&cluster, 2, &format!("restore {file} --into second")).await?.json()?;
    ensure!(restored["machines"][0]["voters"] == serde_json::json!([2, 3]), "{restored}");
    until_written(&cluster, 3, "second").await?;
    cluster.start_host(1).await?;
    until("the third voter", PATIENCE, async || {
        let second = listed(cluster.client(2)?, "second").await?;
        ensure!(second.voters == [1, 2, 3], "{second:?}");
        Ok(())
    })
    .await?;
    cluster.passed()
}
