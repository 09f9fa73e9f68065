//! Entries and reads that crash their hosts, and entries that fail on them: they cost one machine, which an operator can resume.

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::Signal;
use telegraft_modules::KV;
use telegraft_proto::v1::MachineStatus;
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::{Ran, at, telegraft},
    polling::{PATIENCE, until},
};

const MACHINE: &str = "orders";

/// Starts hosts with the machine, which has the key `before`. On the hosts `crashing`, calls with the key `boom` crash.
async fn start(hosts: u64, crashing: &[u64], how: &str) -> Result<Cluster> {
    let mut cluster = Cluster::prepare(Plan { hosts, ..Plan::default() }).await?;
    for id in crashing {
        cluster.host(*id)?.simulate(&format!("crash_on = \"boom\"\ncrash_by = \"{how}\""))?;
    }
    cluster.start_all().await?;
    cluster.wait_for_members(usize::try_from(hosts)?).await?;
    cluster.install(KV).await?;
    let module = cluster.folder()?.join("kv.wasm");
    std::fs::write(&module, KV)?;
    run(&cluster, &["machine", "create", MACHINE, "--module", module.to_str().context("path")?]).await?.json()?;
    put(&cluster, MACHINE, "before").await?.json()?;
    Ok(cluster)
}

async fn run(cluster: &Cluster, arguments: &[&str]) -> Result<Ran> {
    at(cluster.client(1)?, &[&["--json"], arguments].concat()).await
}

/// Writes a key, always in the same session.
async fn put(cluster: &Cluster, machine: &str, key: &str) -> Result<Ran> {
    let request = format!(r#"{{"key": "{key}"}}"#);
    run(cluster, &["call", "kv.v1.Kv/Put", &request, "--machine", machine, "--client-id", key, "--request-id", "1"])
        .await
}

/// Makes a call with the key `boom`, whose answer may never come.
async fn boom(cluster: &Cluster, method: &str) -> Result<()> {
    let address = cluster.client(1)?.address().to_string();
    let session: &[&str] = if method.ends_with("Put") { &["--client-id", "boom", "--request-id", "1"] } else { &[] };
    let call = ["--host", &address, "--timeout", "3s", "--machine", MACHINE, "call", method, r#"{"key": "boom"}"#];
    telegraft(&[&call[..], session].concat()).await.map(drop)
}

async fn replica(cluster: &Cluster, id: u64) -> Result<MachineStatus> {
    let machines = cluster.client(id)?.status(false).await?.machines;
    machines.into_iter().find(|machine| machine.machine == MACHINE).context("the machine does not run")
}

/// Starts the hosts that end, as a service manager would, until these have halted the machine. Returns the entry.
async fn until_halted(cluster: &mut Cluster, hosts: &[u64]) -> Result<u64> {
    until("crashes halt the machine", PATIENCE * 3, async || {
        for id in cluster.ids() {
            let host = cluster.host_mut(id)?;
            if !host.is_running() {
                host.end();
                host.start()?;
            }
        }
        let mut entry = 0;
        for id in hosts {
            let replica = replica(cluster, *id).await?;
            ensure!(replica.halted.contains("crashed twice"), "host {id}: {replica:?}");
            entry = replica.applied_index + 1;
        }
        Ok(entry)
    })
    .await
}

/// Waits until the machine takes a write, and all replicas have exactly these keys with that one.
async fn until_serving(cluster: &Cluster, keys: &str) -> Result<()> {
    until("the machine serves", PATIENCE * 2, async || {
        put(cluster, MACHINE, "later").await?.json()?;
        for host in cluster.clients() {
            let select = "SELECT group_concat(key, ' ') FROM (SELECT key FROM pairs ORDER BY key)";
            let rows = at(host, &["--json", "--machine", MACHINE, "sql", select]).await?.json()?;
            ensure!(rows.to_string().contains(&format!("\"{keys}\"")), "{rows}");
        }
        run(cluster, &["status", "--digest", "--machine", MACHINE]).await?.json().map(drop)
    })
    .await
}

async fn refused(cluster: &Cluster, flags: &[&str], why: &str) -> Result<()> {
    until(why, PATIENCE, async || {
        let ran = run(cluster, &[&["machine", "resume", MACHINE], flags].concat()).await?;
        assert!(ran.code != 0, "{ran:?}");
        ensure!(format!("{ran:?}").contains(why), "{ran:?}");
        Ok(())
    })
    .await
}

async fn resume(cluster: &Cluster, flags: &[&str]) -> Result<()> {
    let command = [&["machine", "resume", MACHINE], flags].concat();
    until("the order is taken", PATIENCE, async || run(cluster, &command).await?.json().map(drop)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_entry_that_aborts_all_hosts_halts_one_machine_and_can_be_recorded_as_failed() -> Result<()> {
    let mut cluster = start(3, &[1, 2, 3], "abort").await?;
    boom(&cluster, "kv.v1.Kv/Put").await?;
    let entry = until_halted(&mut cluster, &[1, 2, 3]).await?;
    until("main serves", PATIENCE, async || put(&cluster, "main", "fine").await?.json()).await?;
    let status = at(cluster.client(1)?, &["status"]).await?;
    ensure!(
        status.code == 1 && status.stdout.contains(&format!("entry {entry} of the machine {MACHINE}")),
        "{status:?}"
    );

    let skip = ["--skip", &entry.to_string()];
    refused(&cluster, &["--skip", &(entry - 1).to_string()], "has applied entry").await?;
    refused(&cluster, &["--skip", &(entry + 1).to_string()], "no host has halted").await?;
    cluster.kill(3)?;
    refused(&cluster, &skip, "host 3 has a replica and does not answer").await?;
    cluster.start_host(3).await?;
    resume(&cluster, &skip).await?;
    until_serving(&cluster, "before later").await?;
    let again = put(&cluster, MACHINE, "boom").await?;
    ensure!(again.code != 0 && format!("{again:?}").contains("recorded as failed"), "{again:?}");
    let history = run(&cluster, &["machine", "history", "--machine", MACHINE]).await?;
    ensure!(history.stdout.contains("entry-skipped"), "{history:?}");

    // Both apply the log again from its beginning, with the failpoint still in place.
    run(&cluster, &["sql", "SELECT 1", "--machine", MACHINE, "--at-index", &entry.to_string()]).await?.json()?;
    run(&cluster, &["machine", "rebuild", MACHINE]).await?.json()?;
    until_serving(&cluster, "before later").await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_entry_that_another_replica_has_applied_is_only_tried_again() -> Result<()> {
    let mut cluster = start(3, &[3], "stack").await?;
    boom(&cluster, "kv.v1.Kv/Put").await?;
    let entry = until_halted(&mut cluster, &[3]).await?;
    refused(&cluster, &["--skip", &entry.to_string()], &format!("has applied entry {entry}")).await?;
    cluster.host(3)?.simulate("")?;
    resume(&cluster, &[]).await?;
    until_serving(&cluster, "before boom later").await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_entry_that_fails_on_all_replicas_is_named_and_can_be_skipped() -> Result<()> {
    let mut cluster = start(3, &[1, 2, 3], "inconsistency").await?;
    boom(&cluster, "kv.v1.Kv/Put").await?;
    let entry = until("all replicas name the entry", PATIENCE, async || {
        let entry = replica(&cluster, 1).await?.applied_index + 1;
        for id in cluster.ids() {
            let halted = replica(&cluster, id).await?.halted;
            ensure!(halted.starts_with(&format!("entry {entry} fails")), "host {id}: {halted}");
        }
        Ok(entry)
    })
    .await?;
    let status = at(cluster.client(1)?, &["status", "--machine", MACHINE]).await?;
    ensure!(status.code == 1 && status.stdout.contains(&format!("--skip {entry}")), "{status:?}");
    ensure!(!status.stdout.contains("disk") && !status.stdout.contains("damaged"), "{status:?}");

    // A replica that an order may count on must not apply the entry after a restart, even if it could.
    let crashes = cluster.host(3)?.data_dir().join("crashes");
    until("the halt is recorded", PATIENCE, async || {
        ensure!(std::fs::read_to_string(&crashes)?.contains(&format!("failed {entry}")));
        Ok(())
    })
    .await?;
    cluster.kill(3)?;
    cluster.host(3)?.simulate("")?;
    cluster.start_host(3).await?;
    resume(&cluster, &["--skip", &entry.to_string()]).await?;
    until_serving(&cluster, "before later").await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_only_replica_tries_a_failing_entry_again_on_rebuilt_data() -> Result<()> {
    let cluster = start(1, &[1], "inconsistency").await?;
    boom(&cluster, "kv.v1.Kv/Put").await?;
    let until_entry_fails = async || {
        until("the replica names the entry", PATIENCE, async || {
            let halted = replica(&cluster, 1).await?.halted;
            ensure!(halted.contains("--skip"), "{halted}");
            Ok(())
        })
        .await
    };
    until_entry_fails().await?;
    // The host keeps the halt across a rebuild once it has recorded it.
    let crashes = cluster.host(1)?.data_dir().join("crashes");
    until("the halt is recorded", PATIENCE, async || {
        ensure!(std::fs::read_to_string(&crashes)?.contains("failed"));
        Ok(())
    })
    .await?;
    cluster.host(1)?.simulate("")?;
    run(&cluster, &["machine", "rebuild", MACHINE]).await?.json()?;
    until_entry_fails().await?;
    resume(&cluster, &[]).await?;
    until_serving(&cluster, "before boom later").await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_on_which_alone_an_entry_fails_continues_from_the_state_of_another() -> Result<()> {
    let cluster = start(3, &[3], "inconsistency").await?;
    until("the write is applied", PATIENCE, async || put(&cluster, MACHINE, "boom").await?.json()).await?;
    cluster.host(3)?.until_logged("restored from another host's snapshot").await?;
    until_serving(&cluster, "before boom later").await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn panics_defects_and_aborts_in_a_commit_count_as_crashes() -> Result<()> {
    for how in ["panic", "fault", "commit"] {
        let mut cluster = start(1, &[1], how).await?;
        boom(&cluster, "kv.v1.Kv/Put").await?;
        let entry = until_halted(&mut cluster, &[1]).await?;
        resume(&cluster, &["--skip", &entry.to_string()]).await?;
        until_serving(&cluster, "before later").await?;
        cluster.discard_when_dropped();
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_that_crash_a_host_halt_their_machine_and_signals_from_outside_do_not() -> Result<()> {
    let mut cluster = start(1, &[1], "abort").await?;
    let crashes = cluster.host(1)?.data_dir().join("crashes");
    for signal in [Signal::SIGKILL, Signal::SIGABRT, Signal::SIGKILL, Signal::SIGABRT] {
        cluster.host(1)?.signal(signal)?;
        cluster.host_mut(1)?.wait_for_end(PATIENCE)?;
        cluster.start_host(1).await?;
        until_serving(&cluster, "before later").await?;
    }
    ensure!(std::fs::read(&crashes)?.is_empty());
    for _ in 0..2 {
        until_serving(&cluster, "before later").await?;
        boom(&cluster, "kv.v1.Kv/Get").await?;
        cluster.host_mut(1)?.wait_for_end(PATIENCE)?;
        cluster.start_host(1).await?;
    }
    until_halted(&mut cluster, &[1]).await?;
    ensure!(replica(&cluster, 1).await?.halted.contains("answered a read of the machine orders"));
    put(&cluster, "main", "fine").await?.json()?;
    resume(&cluster, &[]).await?;
    until_serving(&cluster, "before later").await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_log_that_only_a_crashing_engine_may_apply_continues_on_the_next_one() -> Result<()> {
    let mut cluster = start(3, &[1, 2, 3], "abort").await?;
    refused(&cluster, &["--new-engine"], "nothing to resume").await?;
    boom(&cluster, "kv.v1.Kv/Put").await?;
    let entry = until_halted(&mut cluster, &[1, 2, 3]).await?;
    for id in cluster.ids() {
        let host = cluster.host_mut(id)?;
        host.kill()?;
        // Hosts of the release 021b4586 do not record their crashes.
        std::fs::remove_file(host.data_dir().join("crashes"))?;
        host.upgrade_to("version two");
    }
    cluster.start_all().await?;
    // The new engine has the bug too, so the host that stands in crashes. It may be the one that is asked.
    until("a host stands in", PATIENCE, async || {
        let ran = run(&cluster, &["machine", "resume", MACHINE, "--new-engine"]).await?;
        ensure!(cluster.live().len() < 3, "{ran:?}");
        Ok(())
    })
    .await?;
    let live = cluster.live();
    let crashed: Vec<u64> = cluster.ids().into_iter().filter(|id| !live.contains(id)).collect();
    ensure!(crashed.len() == 1 && until_halted(&mut cluster, &crashed).await? == entry, "{crashed:?}");
    resume(&cluster, &["--skip", &entry.to_string()]).await?;
    until_serving(&cluster, "before later").await?;
    cluster.passed()
}
