//! A module's failure with a code that hosts use too, and with details of its own.

use anyhow::{Context, Result, bail, ensure};
use prost::Message as _;
use telegraft_modules::QUEUE;
use telegraft_proto::queue::{NewJob, QueueFull};
use telegraft_tests::{cluster::Cluster, command::at};
use tonic::{Code, Status};

use super::caller::{Caller, MACHINES, callers, failure, plan, start_with_solo};

async fn set_jobs_max(cluster: &Cluster, machine: &str, jobs_max: u32) -> Result<()> {
    let setting = format!("jobs_max={jobs_max}");
    at(cluster.client(1)?, &["--json", "setting", "set", &setting, "--machine", machine]).await?.json()?;
    Ok(())
}

/// Adds a job to a queue that has room for one and is full. Returns the index of the entry that has failed.
async fn index_of_refusal(caller: &Caller) -> Result<u64> {
    let status: Status = caller.queue().enqueue(NewJob::default()).await.err().context("the job was added")?;
    let details = tonic_types::Status::decode(status.details())?.details;
    let [of_host, of_module] = &details[..] else { bail!("expected two details: {details:?}") };
    ensure!(of_host.type_url == "type.googleapis.com/google.rpc.ErrorInfo", "{details:?}");
    ensure!(of_module.type_url == "type.googleapis.com/queue.v1.QueueFull", "{details:?}");
    ensure!(QueueFull::decode(&of_module.value[..])?.jobs_max == 1);

    let info = failure::<()>(Err(status), Code::Unavailable)?;
    ensure!(info["reason"] == "REJECTED" && info["cause"] == "MODULE" && info["applied"] == "no", "{info:?}");
    Ok(info["index"].parse()?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unavailable_with_details_reaches_the_client_through_any_host_and_is_repeated_in_its_session() -> Result<()> {
    let cluster = start_with_solo(plan(3), QUEUE).await?;
    for machine in MACHINES {
        let callers = callers(&cluster, machine);
        set_jobs_max(&cluster, machine, 1).await?;
        callers[0].enqueue().await?;
        let mut indexes = Vec::new();
        for caller in &callers {
            indexes.push(index_of_refusal(&caller.in_session(&caller.name)).await.context(caller.name.clone())?);
        }

        // The queue has room now, so only the session can explain another refusal.
        set_jobs_max(&cluster, machine, 10).await?;
        for (first, index) in callers.iter().zip(indexes) {
            for caller in &callers {
                let repeated = index_of_refusal(&caller.in_session(&first.name)).await.context(caller.name.clone())?;
                ensure!(repeated == index, "{}: index {repeated} instead of {index}", caller.name);
            }
        }
        ensure!(callers[0].enqueue().await?.id == 2);
    }
    cluster.passed()
}
