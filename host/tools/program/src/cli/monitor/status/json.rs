//! What `telegraft status --json` prints. Released keys never change.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use telegraft_cli_base::modules::info_json;
use telegraft_proto::v1::{CallSummary, MachineStatus};

use super::{
    backups::BackupSummary,
    finding::Finding,
    lines::{Line, Lines},
    margin, memory,
    replies::HostReply,
    table::role_name,
    verdict::Verdict,
};

/// The verdict and all hosts' replies for `--json`. A replica's lag is measured against the highest commit index that
/// any host reports for its machine.
pub fn as_json(replies: &[HostReply], verdict: &Verdict) -> Value {
    let mut commits: BTreeMap<&str, u64> = BTreeMap::new();
    for machine in replies.iter().filter_map(|reply| reply.answer.as_ref().ok()).flat_map(|status| &status.machines) {
        let commit = commits.entry(&machine.machine).or_default();
        *commit = machine.commit_index.max(*commit);
    }
    let machine_json = |machine: &MachineStatus| machine_json(machine, commits[&*machine.machine]);
    let hosts: Vec<Value> = replies
        .iter()
        .map(|reply| match &reply.answer {
            Err(why) => json!({ "address": reply.address, "reachable": false, "error": why }),
            Ok(status) => json!({
                "address": reply.address, "reachable": true, "cluster": status.cluster, "host_id": status.host_id,
                "client_address": status.client_address, "version": status.version, "uptime_ms": status.uptime_ms,
                "disk_free_bytes": status.disk_free_bytes, "alarms": status.alarms, "draining": status.draining,
                "memory": status.memory.as_ref().map(memory::to_json), "test_switches": status.test_switches,
                "machines": status.machines.iter().map(machine_json).collect::<Vec<_>>(),
            }),
        })
        .collect();
    let Lines { troubles, notes } = Lines::of(verdict);
    let texts = |lines: Vec<Line>| lines.into_iter().map(|line| line.text).collect::<Vec<_>>();
    json!({
        "ok": verdict.exit().is_none(), "leader": verdict.shown.leader, "troubles": texts(troubles),
        "notes": texts(notes), "conditions": verdict.findings.iter().map(condition_json).collect::<Vec<_>>(),
        "conditions_omitted": verdict.omitted, "margin": verdict.margin.as_ref().map(margin::to_json),
        "backups": verdict.backups.as_ref().map(BackupSummary::to_json), "hosts": hosts,
    })
}

/// One condition for `--json`. `reported_by` is empty if only the command has found it.
fn condition_json(finding: &Finding) -> Value {
    let condition = &finding.condition;
    json!({
        "kind": condition.kind, "severity": finding.severity().name(), "subject_type": condition.subject_type,
        "subject": (!condition.subject.is_empty()).then_some(&condition.subject),
        "machine": (!condition.machine.is_empty()).then_some(&condition.machine), "reported_by": finding.reporters,
        "since_us": (condition.since_us > 0).then_some(condition.since_us), "message": condition.message,
        "action": condition.action, "runbook": condition.runbook,
    })
}

/// One replica for `--json`. `commit` is the machine's highest commit index on any host, from which the lag follows.
fn machine_json(machine: &MachineStatus, commit: u64) -> Value {
    let peers: Vec<Value> = machine
        .peers
        .iter()
        .map(|peer| {
            json!({
                "host_id": peer.host_id, "client_address": peer.client_address, "peer_address": peer.peer_address,
                "connected": peer.connected, "match_index": peer.match_index,
            })
        })
        .collect();
    let calls = machine.calls.map(|CallSummary { pending, oldest_us, handling, parked, held, alarms_held }| {
        let oldest_us = (pending > 0).then_some(oldest_us);
        json!({
            "pending": pending, "oldest_us": oldest_us, "handling": handling, "parked": parked, "held": held,
            "alarms_held": alarms_held,
        })
    });
    json!({
        "machine": machine.machine, "role": role_name(machine.role()), "leader_id": machine.leader_id,
        "leader_address": machine.leader_address, "term": machine.term, "last_index": machine.last_index,
        "commit_index": machine.commit_index, "applied_index": machine.applied_index,
        "lag": commit.saturating_sub(machine.applied_index),
        "module": machine.module.as_ref().map(info_json), "digest": machine.digest, "peers": peers,
        "halted": (!machine.halted.is_empty()).then_some(&machine.halted),
        "changes_engine": machine.changes_engine, "effect_digest": machine.effect_digest,
        "verified_index": machine.verified_index, "engine": machine.engine, "alarms": machine.alarms,
        "troubles": machine.troubles, "voters": machine.voters, "wanted_voters": machine.wanted_voters, "calls": calls,
        "cannot_lead_yet": machine.cannot_lead_yet,
    })
}
