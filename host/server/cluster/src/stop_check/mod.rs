//! Answers whether a host may stop now, for all machines and the directory. `/readyz?may_stop` and
//! `telegraft status --may-stop` show the answer, and a host that has just started uses the same assessment for its
//! readiness.
//!
//! | file | owns |
//! |---|---|
//! | `reports` | what each host says of its replicas, and how it is asked |
//! | `assessment` | which voters can be relied on, and which hosts a machine cannot do without; no I/O |
//! | `answer` | the answer in words |
//! | `startup` | when a host that has started becomes ready |
//!
//! The check reserves nothing: two callers may both be told that a host may stop. It costs one linearizable read of the
//! directory and a few calls of each host, and wakes no machine.

mod answer;
pub(crate) mod assessment;
pub mod reports;
pub mod startup;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use telegraft_proto::v1::StopCheck;
use telegraft_raft::NodeId;
use telegraft_server_base::refusal::{Cause, Refusal};
use tokio::task::spawn_blocking;

use self::assessment::{Assessment, Reports, Targets, remember_leaders};
use crate::machines::Machines;

/// Time limit for confirming that this host knows all machines. Slow links extend it.
const DIRECTORY_TIMEOUT: Duration = Duration::from_secs(2);
/// The pauses after which the hosts are asked again while a voter lags. The voters of a busy machine always lack its
/// newest entries, so they only have to reach what was committed when the check began.
const CATCH_UP_PAUSES: [Duration; 3] = [Duration::from_millis(100), Duration::from_millis(400), Duration::from_secs(1)];

/// Whether the host `leaving` may stop now. Without an id, the answer holds for any one host.
///
/// # Errors
///
/// Fails if the cluster has no such host.
pub async fn check(machines: &Arc<Machines>, leaving: Option<NodeId>) -> Result<StopCheck, Refusal> {
    let assessment = match assess(machines).await {
        Ok(assessment) => assessment,
        Err(why) => return Ok(StopCheck { may_stop: false, obstacles: vec![why], notes: Vec::new() }),
    };
    let directory = machines.host.directory.current();
    if let Some(id) = leaving
        && !directory.present_hosts().any(|host| host.id == id)
    {
        return Err(Refusal::new(Cause::NoSuchTarget, format!("there is no host {id}: see `telegraft status`")));
    }
    Ok(answer::describe_assessment(&assessment, leaving))
}

/// Asks all hosts, and assesses all groups. The error says why this host cannot do that.
async fn assess(machines: &Arc<Machines>) -> Result<Assessment, String> {
    machines.directory.check_not_quarantined().map_err(|refusal| refusal.message)?;
    let deadline = Instant::now() + machines.host.majority_timeout(DIRECTORY_TIMEOUT);
    let directory = machines.directory.current_state(deadline).await.map_err(|_| {
        "no majority confirms that this host knows all machines: start the hosts that are down, or ask another host"
            .to_owned()
    })?;
    let mut pauses = CATCH_UP_PAUSES.into_iter();
    let mut first_targets = None;
    let mut earlier_reports = Reports::new();
    loop {
        let mut reports = reports::collect(machines, &directory).await;
        let directory = directory.clone();
        // There may be thousands of groups, which must not delay Raft's messages.
        let assessed = spawn_blocking(move || {
            remember_leaders(&mut reports, &earlier_reports);
            let groups = || directory.machines.values().map(|record| &**record);
            let targets = first_targets.unwrap_or_else(|| Targets::from_reports(groups(), &reports));
            let assessment = Assessment::from_reports(groups(), &reports, &targets, directory.vacancies().collect());
            (assessment, targets, reports)
        });
        let (assessment, targets, reports) = assessed.await.map_err(|_| "this host is stopping".to_owned())?;
        first_targets = Some(targets);
        earlier_reports = reports;
        match pauses.next() {
            Some(pause) if assessment.has_transient_shortcoming() => tokio::time::sleep(pause).await,
            _ => return Ok(assessment),
        }
    }
}
