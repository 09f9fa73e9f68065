//! Checks the cluster's conditions against what clients see: a machine that fails during a fault has a condition, and
//! all conditions end after the fault.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use telegraft_proto::v1::{GetImport, data_client::DataClient};
use tokio::time::timeout;
use tonic::Code;

use super::{
    hosts::Hosts,
    operator::{Operator, as_admin, channel, groups_at, objects},
    stage::Stage,
};
use crate::plan::Feature;

/// Time limit of one call that shows whether a machine serves.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The time within which a machine must serve again, or have a condition.
const REPORT_TIME: Duration = Duration::from_secs(20);
/// The time within which conditions must end. A host reports a duty that it has passed on for two minutes.
const CLEARING_TIME: Duration = Duration::from_secs(150);

/// The kinds that may outlast an episode.
const LASTING_KINDS: [&str; 10] = [
    // These report what has happened, for a fixed time or until a restart.
    "data_damaged",
    "elections_frequent",
    "host_duplicated",
    "log_was_contradicted",
    // These follow from a world's configuration.
    "host_exposed",
    "memory_short",
    "plaintext_accepted",
    // These wait for an operator's decision, which not every operation makes.
    "calls_held",
    "alarms_held",
    "webhook_held",
];

/// The conditions in the output of `status`.
pub fn conditions(status: &Value) -> impl Iterator<Item = &Value> {
    objects(&status["conditions"])
}

/// Fails if a linearizable read of a machine gets no answer through a host.
async fn probe(host: u8, machine: &str) -> Result<()> {
    let read = async {
        // This read works with any module. That the table does not exist is an answer too.
        let request =
            as_admin(GetImport { machine: machine.to_owned(), table: "probe".into(), ..GetImport::default() })?;
        match DataClient::new(channel(host).await?).progress(request).await {
            Err(status) if matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded) => Err(status.into()),
            _ => anyhow::Ok(()),
        }
    };
    timeout(PROBE_TIMEOUT, read).await?
}

/// Whether a condition fails `status`, and is about this machine, or about a host or the cluster.
fn explains_failure_of(condition: &Value, machine: &str) -> bool {
    let is_severe = matches!(condition["severity"].as_str(), Some("error" | "critical"));
    let is_general = matches!(condition["subject_type"].as_str(), Some("cluster" | "host"));
    is_severe && (is_general || condition["subject"] == machine)
}

/// Whether a replica of this machine waits for the upgrade of other hosts.
fn is_half_upgraded(status: &Value, machine: &str) -> bool {
    conditions(status).any(|condition| condition["kind"] == "replica_awaits_upgrade" && condition["subject"] == machine)
}

/// Whether a machine serves through any of the `hosts`.
async fn serves_anywhere(hosts: &[u8], machine: &str) -> bool {
    for host in hosts {
        if probe(*host, machine).await.is_ok() {
            return true;
        }
    }
    false
}

/// While a fault lasts: checks that `main` and one other machine either serve through `host`, or have a condition.
pub async fn check_failing_machines(stage: &Stage, operator: &Operator, members: &[u8], host: u8) -> Result<()> {
    // A host without a majority may list no machines. Then `main` fails too.
    let groups = timeout(PROBE_TIMEOUT, groups_at(host)).await.ok().and_then(Result::ok).unwrap_or_default();
    let names: Vec<&str> = groups.keys().map(String::as_str).filter(|name| *name != "main").collect();
    let other = (!names.is_empty()).then(|| stage.pick(&names));
    for machine in other.into_iter().chain(["main"]) {
        let serves_or_is_reported = async || {
            let Err(error) = probe(host, machine).await else { return Ok(()) };
            let status = operator.attempt(host, "status").await?;
            // A host whose replica waits forwards its clients' calls, but tells the probe to ask another host.
            if is_half_upgraded(&status.document, machine) && serves_anywhere(members, machine).await {
                return Ok(());
            }
            let is_reported = conditions(&status.document).any(|condition| explains_failure_of(condition, machine));
            ensure!(
                is_reported && !status.is_done,
                "{machine} at host {host}: {error:#}; {}",
                status.document["conditions"]
            );
            stage.occurs(Feature::ReportedFailingMachine);
            Ok(())
        };
        stage.within(REPORT_TIME, "a machine fails, and has no condition", serves_or_is_reported).await?;
    }
    Ok(())
}

/// Whether a condition of this kind may outlast an episode.
fn may_last(kind: &Value, status: &Value, hosts: &Hosts) -> bool {
    // A host that gets another address may get another zone. By default, healing waits five minutes before it uses it.
    // It never separates zones by using a host that is short of memory.
    let may_lack_target = conditions(status).any(|condition| condition["kind"] == "memory_short");
    let awaits_healing = kind == "majority_in_one_zone" && (!hosts.heals_soon() || may_lack_target);
    awaits_healing || LASTING_KINDS.iter().any(|lasting| kind == *lasting)
}

/// After an episode: waits until no condition is left that would raise an alert.
pub async fn until_cleared(operator: &Operator, hosts: &Hosts) -> Result<()> {
    let are_cleared = async || {
        let status = operator.run("status").await?;
        status["conditions"].as_array().context("`status` lists no conditions")?;
        let must_end =
            |condition: &&Value| condition["severity"] != "info" && !may_last(&condition["kind"], &status, hosts);
        let describe = |condition: &Value| format!("{}: {}", condition["kind"], condition["message"]);
        let left: Vec<String> = conditions(&status).filter(must_end).map(describe).collect();
        ensure!(left.is_empty(), "{}", left.join("; "));
        Ok(())
    };
    operator.stage.within(CLEARING_TIME, "a condition does not end", are_cleared).await
}
